"""Messages that are handed out with a receipt."""

from __future__ import annotations

from millpond.wire.ranges import Range
from millpond_broker.core.queues import receiving
from millpond_broker.core.queues.administration import State, list_records
from millpond_broker.core.queues.leases import Verdict
from millpond_broker.core.queues.settings import QueueSettings
from tests.unit.broker.core.queues.leasing import MS, Queue
from tests.unit.broker.core.queues.receipts import LEASE_SECONDS, after_a_fail_over, now_ms, received, settled


def test_a_receipt_counts_after_any_fail_over():
    """Rule Q2."""
    queue = Queue(messages=10)
    (lease,) = received(queue, 3)
    after_a_fail_over(queue)
    assert [each.offset for each in list_records(queue.table, State.LEASED, MS, 0, 9)] == [0, 1, 2]
    assert settled(queue, lease, 1).lost == ()
    assert settled(queue, lease, 1).unknown == ((1, 2),), "it came twice"
    assert settled(queue, lease._replace(ticket=1), 2).lost == ((2, 3),)
    assert [*queue.progress.passed] == [(1, 2)]


def test_a_message_that_is_not_settled_in_time_has_failed_unless_its_deadline_was_put_off():
    """Rule Q2."""
    queue = Queue(messages=10)
    queue.table.follow(QueueSettings(retries_ms=(0,)))
    (lease,) = received(queue, 2)
    queue.now = LEASE_SECONDS / 2
    held = [(lease.ticket, Range(0, 1)), (lease.ticket - 1, Range(1, 2))]
    receiving.extend(queue.table, None, held, LEASE_SECONDS, now=queue.now, now_ms=now_ms(queue))
    assert queue.store()[0].lost == ((1, 2),)
    queue.now = LEASE_SECONDS
    queue.store()
    assert settled(queue, lease, 1).lost == ((1, 2),)
    (again,) = received(queue, 1)
    assert (again.records, again.failures) == ((1, 2), 1)
    after_a_fail_over(queue)
    assert settled(queue, lease, 0, Verdict.NACK, reason="no").lost == ()
    queue.now += LEASE_SECONDS
    queue.store()
    assert [offset for offset, _ in queue.table.letters.next()] == [1], "that was its last attempt"


def test_a_message_that_is_out_and_removed_from_the_log_disturbs_nobody():
    queue = Queue(messages=10)
    (lease,) = received(queue, 2)
    queue.table.advance(5, 10)
    queue.now = 2 * LEASE_SECONDS
    queue.store()
    assert settled(queue, lease, 1).unknown == ((1, 2),)


def test_no_deadline_counts_before_a_new_leader_could_be_told():
    """Rule Q3: whoever has the receipt may have tried all the time."""
    queue = Queue(messages=10)
    (lease,) = received(queue, 1)
    queue.now = LEASE_SECONDS + 1
    after_a_fail_over(queue)
    queue.store()
    assert settled(queue, lease, 0).lost == ()
