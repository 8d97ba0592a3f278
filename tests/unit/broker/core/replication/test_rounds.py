"""A round runs each step once, in the order of its stages, and forgets none (rule 75)."""

from functools import partial

import pytest

from millpond_broker.core.replication.rounds import Rounds

STAGES = ["append", "push", "acknowledge", "respond", "deliver", "sync"]


class Broker:
    def __init__(self):
        self.scheduled, self.ran = [], []
        self.rounds = Rounds(self.scheduled.append)
        self.steps = {name: partial(self.ran.append, name) for name in STAGES}

    def add(self, *names):
        for name in names:
            getattr(self.rounds, name).add(self.steps[name])

    def end_turn(self):
        assert len(self.scheduled) == 1
        self.ran.clear()
        self.scheduled.pop()()
        return self.ran


def test_each_step_runs_once_at_the_end_of_the_turn():
    broker = Broker()
    broker.add(*reversed(STAGES), *STAGES)
    assert broker.ran == []
    assert broker.end_turn() == STAGES
    assert not broker.scheduled


def test_a_step_for_a_stage_that_has_begun_waits_for_the_next_round():
    broker = Broker()
    broker.rounds.push.add(partial(broker.add, "append", "push", "sync"))
    assert broker.end_turn() == ["sync"]
    assert broker.end_turn() == ["append", "push"]


@pytest.mark.parametrize("is_open", [False, True])
def test_replies_to_a_sync_do_not_wait_for_the_end_of_the_turn(is_open):
    broker = Broker()
    if is_open:
        broker.add("sync")
    broker.rounds.apply_and_reply(broker.add, *STAGES)
    assert broker.ran == ["acknowledge", "deliver", "respond"]
    assert broker.end_turn() == ["append", "push", "sync"]


def test_a_producer_does_not_wait_for_many_readers():
    broker = Broker()
    for number in range(3):
        broker.rounds.deliver.add(partial(broker.ran.append, number))
    broker.rounds.apply_and_reply(broker.add, "respond")
    assert broker.ran == ["respond", 0, 1, 2]


def test_a_step_that_raises_loses_no_other():
    broker = Broker()
    broker.rounds.push.add(lambda: 1 / 0)
    broker.add("push", "sync")
    with pytest.raises(ZeroDivisionError):
        broker.end_turn()
    assert broker.end_turn() == ["push", "sync"]
