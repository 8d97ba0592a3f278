"""Who gets which messages of a work queue, and when they come again."""

from __future__ import annotations

import pytest

from millpond.wire.ranges import Range
from millpond_broker.core.queues import available_records
from millpond_broker.core.queues import pending_changes as changes
from millpond_broker.core.queues.lease_table import AWAY_SECONDS, SILENCE_SECONDS_MIN
from millpond_broker.core.queues.leases import Settled, Settlement, Verdict
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.pending_dead_letters import Letters
from millpond_broker.core.queues.rate import Bucket
from millpond_broker.core.queues.settings import QueueSettings
from tests.unit.broker.core.queues.leasing import MS, Queue

LEASE_SECONDS = 120.0


def test_each_worker_gets_other_messages():
    queue = Queue(messages=10)
    queue.connect("a")
    queue.connect("b")
    assert [lease.records for lease in (*queue.take("a", 4), *queue.take("b", 9))] == [(0, 4), (4, 10)]
    assert queue.take("a", 1) == []


def test_a_message_that_failed_comes_again_after_its_delay_and_the_others_do_not_wait():
    """Rule Q5."""
    queue = Queue()
    queue.connect(retries_s=(10.0, 60.0))
    (lease,) = queue.take()
    queue.settle(lease, Verdict.NACK, reason="no")
    assert queue.take()[0].records == (1, 2)
    queue.now = 8.0
    assert queue.take()[0].records == (2, 3)
    queue.now = 12.0
    (again,) = queue.take()
    assert (again.records, again.failures) == ((0, 1), 1)
    queue.settle(again, Verdict.NACK)
    queue.now = 50.0
    assert queue.take()[0].records == (3, 4)


def test_a_message_that_was_given_back_has_no_failure_more():
    queue = Queue()
    queue.connect()
    queue.settle(queue.take()[0], Verdict.RELEASE)
    (again,) = queue.take()
    assert (again.records, again.failures) == ((0, 1), 0)


def test_only_what_a_dead_worker_can_have_begun_counts_a_failure():
    """Rule Q6."""
    queue = Queue(messages=5)
    queue.connect(concurrency=2, retries_s=(0.0,))
    queue.take(messages=5)
    queue.table.disconnect("a", queue.now)
    queue.now = AWAY_SECONDS
    queue.store()
    queue.connect("b")
    leases = queue.take("b", 10)
    assert {lease.records.start: lease.failures for lease in leases} == {0: 1, 1: 1, 2: 0, 3: 0, 4: 0}


def test_a_worker_that_comes_back_in_time_keeps_its_messages_and_one_that_was_silent_loses_them():
    """Rule Q2."""
    queue = Queue(messages=2)
    queue.connect()
    (lease,) = queue.take(messages=2)
    queue.table.disconnect("a", queue.now)
    queue.now = AWAY_SECONDS - 1
    queue.connect("a", [(lease.ticket, lease.records)])
    queue.now += AWAY_SECONDS
    queue.store()
    queue.connect("b")
    assert queue.take("b") == []
    queue.now += LEASE_SECONDS
    queue.store()
    queue.connect("b", retries_s=(0.0,))
    (answer,) = queue.settle(lease)
    assert answer.lost == ((0, 2),)


def test_what_a_worker_does_not_name_when_it_comes_back_never_reached_it():
    queue = Queue(messages=2)
    queue.connect()
    queue.take(messages=2)
    queue.connect("a", [])
    assert [lease.records for lease in queue.take(messages=2)] == [(0, 1), (1, 2)]


def test_an_outcome_that_comes_twice_is_told_from_one_that_comes_too_late():
    """Rule Q4."""
    queue = Queue()
    queue.connect()
    (lease,) = queue.take()
    assert queue.settle(lease) == [Settled(None)]
    assert queue.settle(lease) == [Settled(None, (), (Range(0, 1),), ())]


def test_open_messages_have_a_bound(monkeypatch: pytest.MonkeyPatch):
    """Rule Q13."""
    monkeypatch.setattr(available_records, "OPEN_MAX", 5)
    queue = Queue()
    queue.connect()
    leases = queue.take(messages=9)
    assert sum(lease.records.end - lease.records.start for lease in leases) == 5
    queue.settle(leases[0]._replace(records=Range(0, 2)), Verdict.NACK)
    assert queue.take() == []
    queue.settle(leases[0]._replace(records=Range(2, 3)))
    assert queue.take()[0].records == (5, 6)


def test_messages_that_retention_removes_are_not_leased_again():
    queue = Queue(messages=10)
    queue.connect(retries_s=(0.0,))
    queue.settle(queue.take(messages=3)[0], Verdict.NACK)
    queue.table.advance(2, 10)
    assert [lease.records for lease in queue.take(messages=9)] == [(2, 3), (3, 10)]


def test_a_dead_letter_never_has_the_sequence_of_one_that_retention_removed():
    """Rule Q9: it would be taken for a repetition, and be lost."""
    queue = Queue()
    queue.connect()
    for lease in (queue.take()[0], queue.take()[0]):
        queue.settle(lease, Verdict.REJECT)
    queue.table.letters.set_producer_id(7)
    queue.store()
    first = queue.table.letters.next()
    queue.table.advance(1, 100)  # while the first one is being produced
    queue.table.letters.produced(first)
    queue.store()
    assert [offset for offset, _ in queue.table.letters.next()] == [1]
    assert queue.table.letters.producer.producer_id != 7


def test_a_dead_letter_that_is_refused_does_not_hold_up_the_others():
    queue = Queue()
    queue.connect()
    for lease in (queue.take()[0], queue.take()[0]):
        queue.settle(lease, Verdict.REJECT)
    queue.table.letters.set_producer_id(7)
    queue.store()
    letters = queue.table.letters
    letters.refused(letters.next())
    assert letters.next() == [], "the new order is not stored yet"
    queue.store()
    producer_id = letters.producer.producer_id
    assert producer_id != 7, "a state that has lost this step gives that sequence to the refused letter"
    letters.produced(letters.next())
    queue.store()
    assert [offset for offset, _ in letters.next()] == [0]
    assert letters.producer == (producer_id, 1, 0)


def test_several_dead_letters_go_together_and_the_next_leader_produces_the_same_ones():
    """Rule Q9: otherwise the log does not recognise them."""
    queue = Queue()
    queue.connect()
    for lease in [queue.take()[0] for _ in range(5)]:
        queue.settle(lease, Verdict.REJECT)
    letters = queue.table.letters
    letters.set_producer_id(7)
    queue.store()
    letters.produced(letters.next(), together=3)
    queue.store()
    queue.settle(queue.take()[0], Verdict.REJECT)
    queue.table.advance(4, 100)  # retention removes some of them before it is known that they are produced
    queue.store()
    following = Letters(PendingChanges(queue.progress.copy(), load=2))
    assert [offset for offset, _ in following.next()] == [1, 2, 3]
    assert following.producer == (7, 1, 3)
    letters.produced(letters.next())
    queue.store()
    assert letters.offsets() == [4, 5]
    assert letters.producer == (7, 4, 0)


def test_letters_that_wait_for_their_topic_do_not_keep_what_retention_has_removed():
    queue = Queue()
    queue.connect()
    for lease in [queue.take()[0] for _ in range(3)]:
        queue.settle(lease, Verdict.REJECT)
    queue.table.letters.set_producer_id(7)
    queue.store()
    queue.table.letters.produced(queue.table.letters.next(), together=2)
    queue.settle(queue.take()[0], Verdict.NACK)
    queue.table.advance(50, 100)
    queue.store()
    assert queue.table.next_offset == 50
    assert queue.table.letters.offsets() == [1, 2]
    queue.table.letters.produced(queue.table.letters.next())
    queue.store()
    assert queue.progress.head == 50


def test_of_letters_that_are_refused_together_fewer_are_tried():
    queue = Queue()
    queue.connect()
    for lease in [queue.take()[0] for _ in range(6)]:
        queue.settle(lease, Verdict.REJECT)
    letters = queue.table.letters
    letters.set_producer_id(7)
    queue.store()
    letters.produced(letters.next(), together=5)
    tried = []
    for _ in range(3):
        queue.store()
        tried.append(len(letters.next()))
        letters.refused(letters.next())
    assert tried == [5, 2, 1]


@pytest.mark.parametrize(("retries_s", "deaths"), [((), [1]), ((0.0,), [1, 2, 2])])
def test_a_message_that_dies_with_its_worker_has_a_last_attempt_alone(retries_s, deaths):
    """Rule Q6: another one may have killed the worker. With no retries, nothing is ever repeated."""
    queue = Queue(messages=1)
    seen = []
    for worker in "abcd":
        queue.connect(worker, concurrency=2, retries_s=retries_s)
        leases = queue.take(worker)
        seen += [lease.deaths for lease in leases]
        queue.table.disconnect(worker, queue.now)
        queue.now += AWAY_SECONDS
        queue.store()
    assert seen == [0, *deaths][: len(deaths)]
    assert queue.table.letters.offsets() == [0]


def test_the_coordinator_hears_of_messages_that_retention_removed():
    queue = Queue()
    queue.connect()
    queue.settle(queue.take()[0], Verdict.NACK)
    queue.table.advance(5, 100)
    assert Range(0, 5) in queue.table.next_change().settled


def test_a_step_has_a_bound_and_its_answers_leave_with_the_last_part():
    """Each step is one record of the coordinator's log."""
    queue = Queue(messages=100)
    queue.connect()
    (lease,) = queue.take(messages=100)
    for offset in range(100):
        records = Range(offset, offset + 1)
        failed = Settlement(offset, lease.ticket, records, Verdict.NACK, reason="x" * 100_000)
        queue.table.settle("a", failed, MS)
    steps = 0
    while (change := queue.table.next_change()) is not None:
        assert sum(len(again.reason) for _, again in change.redeliveries) <= changes.STEP_CHARACTERS_MAX
        assert not queue.table.changes.answers
        queue.table.stored(0.0, MS)
        steps += 1
    assert steps > 1
    assert len(queue.table.changes.answers) == 100


def test_messages_that_are_due_wait_for_a_worker_and_not_for_a_time():
    queue = Queue()
    queue.connect()
    queue.settle(queue.take()[0], Verdict.RELEASE)
    assert queue.table.wake_at(queue.now) == LEASE_SECONDS


def test_a_worker_that_was_given_up_is_told_so():
    queue = Queue()
    queue.connect()
    assert queue.table.renew("a", queue.now)
    queue.now += LEASE_SECONDS
    queue.store()
    assert not queue.table.renew("a", queue.now)


def test_a_new_group_begins_where_its_first_worker_says():
    queue = Queue(messages=10)
    queue.connect("a", begin=4)
    queue.connect("b", begin=8)
    (lease,) = queue.take("b", 10)
    assert lease.records == (4, 10)
    queue.settle(lease, Verdict.EXPIRE, worker="b")
    assert queue.progress.head == 10


# --- settings ------------------------------------------------------------------------------------------


def test_the_settings_of_a_queue_count_for_each_lease():
    queue = Queue(messages=10)
    queue.connect()
    (lease, other) = queue.take()[0], queue.take()[0]
    queue.table.follow(QueueSettings(retries_ms=(), dead_letter=False, is_paused=True))
    assert (queue.take(), queue.table.records.available(queue.now)) == ([], 0)
    (answer,) = queue.settle(lease, Verdict.NACK, reason="no")
    assert (answer.dead, queue.progress.head, queue.progress.dead) == ((Range(0, 1),), 1, {"no": 1})
    queue.table.follow(QueueSettings(lease_ms=1000))
    queue.table.tick(SILENCE_SECONDS_MIN, MS)
    assert queue.table.workers == {}
    assert other.records == (1, 2)


def test_a_delay_that_a_handler_chooses_uses_up_an_attempt():
    """Rule Q5."""
    queue = Queue()
    queue.connect(retries_s=(60.0,))
    for _ in range(2):
        (answer,) = queue.settle(queue.take()[0], Verdict.NACK, delay_s=0.0)
    assert answer.dead == (Range(0, 1),)


def test_a_rate_is_kept_with_a_short_burst():
    """Rule Q13."""
    bucket, sent = Bucket(0.0), 0
    for now in range(1000):
        room = bucket.room(50.0, now / 100)
        bucket.take(room)
        sent += room
    assert sent == pytest.approx(500, abs=5)
    assert bucket.room(50.0, 1000.0) == 5


def test_order_ends_with_the_last_worker_that_wants_it():
    """Rule Q7."""
    queue = Queue(messages=9)
    queue.connect("a", order="key")
    queue.connect("b")
    assert queue.table.is_in_order
    queue.table.leave("a", MS)
    queue.store()
    assert queue.take("b", 9)[0].records == (0, 9)


def test_a_failure_that_is_told_twice_is_not_lost():
    """Rule Q4: its answer was."""
    queue = Queue()
    queue.connect(retries_s=(60.0,))
    (lease,) = queue.take()
    queue.settle(lease, Verdict.NACK)
    assert queue.settle(lease, Verdict.NACK) == [Settled(None)]
    assert queue.settle(lease) == [Settled(None, (Range(0, 1),), (), ())]


def test_a_queue_whose_rate_was_off_for_a_while_goes_on_at_once():
    """Rule Q13."""
    bucket = Bucket(0.0)
    bucket.room(10.0, 0.0)
    bucket.take(1_000_000)
    assert bucket.room(10.0, 1.0) == 1


def test_a_message_that_kills_its_workers_dies_alone():
    """Rule Q6. Suspects run one at a time, when nothing else does."""
    queue, retries_s = Queue(messages=20), (0.0, 0.0, 0.0)
    for number in range(12):
        worker = f"{number}"
        queue.connect(worker, concurrency=8, retries_s=retries_s)
        messages = {
            lease.records.start + at: lease
            for lease in queue.take(worker, 20)
            for at in range(lease.records.end - lease.records.start)
        }
        suspects = [offset for offset, lease in messages.items() if lease.deaths >= 2]
        for offset in [offset for offset in messages if offset not in suspects]:
            if len(suspects) == 0 and offset == 3:
                break  # it dies
            if offset != 3:
                lease = messages.pop(offset)
                settlement = Settlement(None, lease.ticket, Range(offset, offset + 1), Verdict.ACK)
                queue.table.settle(worker, settlement, MS)
        for offset in suspects:
            if offset == 3:
                break  # it dies
            lease = messages.pop(offset)
            settlement = Settlement(None, lease.ticket, Range(offset, offset + 1), Verdict.ACK)
            queue.table.settle(worker, settlement, MS)
        queue.store()
        queue.table.disconnect(worker, queue.now)
        queue.now += AWAY_SECONDS
        queue.store()
    assert queue.table.letters.offsets() == [3]
    assert queue.table.records.open_count == 1
