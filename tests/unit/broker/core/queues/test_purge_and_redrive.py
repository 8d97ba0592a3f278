"""Purges and redrives of one dead letter, in every order with the steps that store them (rule Q10)."""

from itertools import product

import pytest

from millpond.wire.ranges import Range
from millpond_broker.core.queues.administration import State, change, locate, without_redriven
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.progress import Progress

LETTER = [Range(1, 2)]
EFFECTS = {
    "redrive": {State.DEAD: State.READY},
    "purge dead": {State.DEAD: State.SETTLED},
    "purge": {State.DEAD: State.SETTLED, State.READY: State.SETTLED},
}


def loaded(progress):
    table = LeaseTable(progress, load=0, epoch_start=3, epoch_began=0, now=0, jitter=float, has_letters=False)
    table.advance(0, 3)
    return table


def store_further(table):
    if table.changes.storing is None:
        table.next_change()
    else:
        table.stored(0, 0)


@pytest.mark.simulations
def test_each_call_counts_the_letter_exactly_if_it_changes_it():
    for steps in product([*EFFECTS, "store", "load"], repeat=5):
        table, state = loaded(Progress()), State.DEAD
        for step in (*steps, "load"):
            if step == "store":
                store_further(table)
            elif step == "load":
                for _ in range(4):
                    store_further(table)
                table = loaded(table.progress)
            else:
                records = without_redriven(table, LETTER) if step == "purge dead" else LETTER
                change(table, None, *(([], records) if step == "redrive" else (records, [])), 0)
                answer = table.changes.pending.answers[-1]
                assert answer.settled + answer.reopened == (state in EFFECTS[step]), steps
                state = EFFECTS[step].get(state, state)
            assert locate(table, 1, 0).state is state, steps
        assert table.progress.count_unsettled(0, table.next_offset) == (state is State.READY), steps
