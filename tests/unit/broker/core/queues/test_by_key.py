"""The cases of rule Q7 that random runs rarely reach."""

from __future__ import annotations

from millpond.wire.ranges import Range
from millpond_broker.core.queues.administration import change
from millpond_broker.core.queues.leases import Settlement, Verdict
from millpond_broker.core.queues.progress import Limit
from tests.unit.broker.core.queues.placing import ACK, Queue


def test_a_key_moves_to_another_worker_only_once_its_outcomes_are_stored():
    queue = Queue("aa", order="key")
    queue.table.connect("other", (), queue.now, queue.terms)
    queue.run(lambda *_: None, steps=4)
    queue.table.settle("w", Settlement(None, queue.held[0].ticket, Range(0, 1), **ACK), queue.now_ms)
    queue.lead()
    assert queue.table.take("other", 5, queue.now) == []
    queue.store()
    assert [lease.records for lease in queue.table.take("other", 5, queue.now)] == [(1, 2)]


def test_a_key_that_was_fast_alone_gets_its_turns_when_others_come():
    queue = Queue("a" * 30, order="key", fair="key")
    while len(queue.done) < 6:
        queue.run(steps=1, credit=1)
    queue.keys += [b"%d" % (number % 10) for number in range(150)]
    queue.run(steps=60, credit=1)
    assert sum(offset < 30 for offset in queue.done[6:]) >= 4


def test_a_replayed_message_goes_before_those_of_its_key_that_have_a_turn():
    queue = Queue("a" * 30, order="key", fair="key")
    while len(queue.done) < 2:
        queue.run(steps=1, credit=1)
    queue.run(steps=1, credit=0)
    change(queue.table, None, [], [Range(0, 1)], queue.now)
    queue.run(steps=2, credit=0)
    queue.run(steps=100, credit=1)
    assert queue.done == [0, 1, 0, *range(2, 30)]


def test_a_replayed_message_gets_the_slot_that_a_later_one_of_its_key_had():
    def handle(_offset, lease):
        asks = {"verdict": Verdict.RELEASE, "limit": Limit(7, 1), "is_unstarted": True}
        return asks if lease.slot is None else ACK

    queue = Queue("aaa", order="key")
    while 1 not in queue.table.progress.slots:
        queue.run(handle, steps=1, credit=1)
    change(queue.table, None, [], [Range(0, 1)], queue.now)
    queue.run(handle, steps=4, credit=0)
    queue.run(handle, steps=100, credit=1)
    assert queue.done == [0, 0, 1, 2]


def test_a_worker_is_interrupted_when_retention_removes_what_its_successors_wait_for():
    queue = Queue("a" * 30, order="key")
    queue.run(lambda offset, _: ACK if offset < 4 else None, steps=8)
    assert len(queue.held) > 1
    queue.table.advance(5, 30)
    assert queue.table.take_interrupted() == ["w"]


def test_records_that_a_key_has_left_behind_its_running_one_do_not_count_as_blocked():
    queue = Queue("a" * 5, order="key")
    queue.run(lambda *_: None, steps=4)
    assert queue.counts() == (4, 1, 0)
