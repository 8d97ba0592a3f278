"""The delivery of work queues in a world of faults, and with planted bugs, which the judge has to name."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import pytest

from millpond_broker.core.coordination import Decision
from millpond_broker.core.queues import lease_table as table
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Settled
from millpond_broker.core.queues.machine import QueueMachine, StoreProgress, changed
from millpond_broker.core.queues.pending_changes import PendingChanges, Step
from millpond_broker.core.queues.receipts import Receipts
from tests.property.queue_world import Violation, run
from tests.support.seeds import seeds

SEEDS = seeds(40, in_search=400)
SEEDS_MAX = 300


@pytest.mark.search
def test_each_message_is_settled_once_and_worked_on_by_one_worker_at_a_time():
    """Rules Q1 to Q6 and Q10."""
    worlds = [run(seed) for seed in SEEDS]
    assert sum(len(world.epochs) for world in worlds) > 3 * len(SEEDS), "leaders changed"
    assert sum(world.failures.total() for world in worlds) > 10 * len(SEEDS), "handlers failed"
    assert sum(len(world.letters) for world in worlds) > len(SEEDS) / 4, "some never succeeded"


@pytest.mark.search
def test_a_change_of_the_leader_repeats_no_message():
    for seed in SEEDS:
        assert set(run(seed, calm=True).leased.values()) == {1}


# --- planted bugs --------------------------------------------------------------------------------------

_receipts_init = Receipts.__init__
_book_settle, _step_change = PendingChanges.settle, Step.change
_init, _take, _settle, _adopt = (
    LeaseTable.__init__,
    LeaseTable.take,
    LeaseTable.settle,
    LeaseTable._reclaim_doubtful_records,
)


def any_leader_may_store(self, request):
    """Rule Q1."""
    return Decision(changed(request.key, request.step, request.change))


def new_leaders_do_not_wait_for_workers(self, progress, **others):
    """Rule Q3."""
    _init(self, progress, **others)
    self._doubtful_until = others["now"]


def leases_are_not_announced(self, worker, records_max, now):
    """`leased_to` is stored before anything below it is leased."""
    stored, self.progress.leased_to = self.progress.leased_to, 1 << 60
    try:
        return _take(self, worker, records_max, now)
    finally:
        self.progress.leased_to = stored


def void_tickets_count(self, worker, ticket, records):
    """Rule Q2."""
    _adopt(self, worker, 1 << 60, records)


def answers_do_not_wait_until_they_are_stored(self, worker, settlement, now_ms):
    """Rule H4."""
    _settle(self, worker, settlement, now_ms)
    self.changes.answers.append(Settled(settlement.caller))


def letters_go_under_a_new_id_after_each_election(self, progress, **others):
    """Rule Q9."""
    _init(self, progress, **others)
    progress.letter_producer = None


def purged_records_are_not_stored(self, records, **how):
    """Rule Q10."""
    if records.end - records.start == 1:
        _book_settle(self, records, **how)


def reopened_records_are_not_stored(self):
    """Rule Q10."""
    return _step_change(self)._replace(reopened=())


def receipts_are_forgotten_by_the_next_leader(self, changes, now, now_ms, **others):
    """Rule Q2."""
    _receipts_init(self, changes, now, now_ms, **others)
    self._out.clear()


class Bug(NamedTuple):
    """`named`: what the judge says about it."""

    owner: object
    name: str
    instead: Callable
    named: str


BUGS = [
    Bug(QueueMachine, "_decide_store", any_leader_may_store, "came again|by two|all are settled|void before"),
    Bug(LeaseTable, "__init__", new_leaders_do_not_wait_for_workers, "by two"),
    Bug(LeaseTable, "take", leases_are_not_announced, "by two|came again"),
    Bug(LeaseTable, "_reclaim_doubtful_records", void_tickets_count, "by two"),
    Bug(LeaseTable, "settle", answers_do_not_wait_until_they_are_stored, "came again"),
    Bug(LeaseTable, "__init__", letters_go_under_a_new_id_after_each_election, "produced twice"),
    Bug(PendingChanges, "settle", purged_records_are_not_stored, "came again"),
    Bug(Step, "change", reopened_records_are_not_stored, "never came"),
    Bug(Receipts, "__init__", receipts_are_forgotten_by_the_next_leader, "void before|never settled"),
    Bug(table, "AWAY_SECONDS", 1.0, "by two"),
]


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: getattr(bug.instead, "__name__", bug.name))
@pytest.mark.planted
def test_a_planted_bug_is_found_by_name(bug, monkeypatch, begin_search):
    monkeypatch.setattr(bug.owner, bug.name, bug.instead)
    if bug.name == "_decide_store":
        monkeypatch.setitem(QueueMachine._deciders, StoreProgress, bug.instead)
    begin_search((bug.owner, bug.name))
    with pytest.raises(Violation, match=bug.named):
        deque((run(seed) for seed in range(SEEDS_MAX)), maxlen=0)
