"""Messages that are settled as part of a transaction."""

from __future__ import annotations

import pytest

from millpond.wire.ranges import Range
from millpond_broker.core.queues import joining
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Settled, Verdict
from millpond_broker.core.transactions.log import Transaction
from tests.unit.broker.core.queues.leasing import Queue
from tests.unit.broker.core.queues.receipts import after_a_fail_over, now_ms, received, settled

TRANSACTION = Transaction(16, 3)


def joined(queue, ticket, start, end, transaction=TRANSACTION):
    joining.join(queue.table, None, transaction, [(ticket, Range(start, end))])
    (answer,) = queue.store()
    assert isinstance(answer, Settled)
    return answer.lost


def ended(queue, *, is_committed, transaction=TRANSACTION):
    found = joining.end(queue.table, None, transaction, now_ms(queue), is_committed=is_committed)
    assert len(queue.store()) == found
    return found


@pytest.mark.parametrize("is_committed", [False, True])
def test_messages_of_a_worker_become_what_the_transaction_becomes(is_committed):
    """Rule 23."""
    queue = Queue(messages=10)
    queue.connect("w")
    (lease,) = queue.take("w", 3)
    assert joined(queue, lease.ticket, 0, 2) == ()
    assert joined(queue, lease.ticket, 0, 2) == (), "asked again"
    queue.table.leave("w", now_ms(queue))
    queue.now += 10_000
    after_a_fail_over(queue)
    queue.now += 10_000
    queue.table.tick(queue.now, now_ms(queue))
    queue.store()
    assert list(joining.joined(queue.table)) == [TRANSACTION], "no time and no death ends that"
    assert ended(queue, is_committed=is_committed) == 2
    assert ended(queue, is_committed=is_committed) == 0, "told twice"
    assert [queue.progress.is_open(offset) for offset in range(3)] == [
        not is_committed,
        not is_committed,
        True,
    ]
    if not is_committed:
        assert queue.progress.redeliveries[0].failures == 0


def test_what_the_caller_has_no_more_is_named():
    queue = Queue(messages=10)
    (lease,) = received(queue, 2)
    settled(queue, lease, 1, Verdict.RELEASE)
    assert joined(queue, lease.ticket, 0, 2) == ((1, 2),)
    assert joined(queue, lease.ticket + 5, 0, 1) == ((0, 1),)


def test_a_repeated_outcome_is_answered_only_when_the_first_is_stored():
    queue = Queue(messages=1)
    (lease,) = received(queue, 1)
    joined(queue, lease.ticket, 0, 1)
    for caller in ("first", "repeated"):
        assert joining.end(queue.table, caller, TRANSACTION, now_ms(queue), is_committed=True) == 1
    assert not queue.table.changes.answers
    assert [answer.caller for answer in queue.store()] == ["first", "repeated"]


def test_a_new_leader_leases_nothing_of_a_transaction_that_is_still_open():
    """Rule 21. The last leader had stored that it might lease all three, and the last two are undecided."""
    queue = Queue(messages=1)
    queue.connect("gone")
    queue.table = LeaseTable(
        queue.progress, load=2, epoch_start=3, epoch_began=0.0, now=0.0, jitter=lambda: 0.5
    )
    queue.table.advance(0, 1)
    queue.now = 100.0
    queue.connect("w")
    assert [lease.records for lease in queue.take("w", 9)] == [(0, 1)]
    assert not queue.table.records.available(queue.now)
    queue.table.advance(0, 3)
    assert [lease.records for lease in queue.take("w", 9)] == [(1, 2), (2, 3)]


def test_a_message_that_retention_took_from_under_its_worker_leaves_no_receipt():
    queue = Queue(messages=10)
    queue.connect("w")
    (lease,) = queue.take("w", 3)
    queue.table.advance(1, 10)
    assert joined(queue, lease.ticket, 0, 2) == ()
    assert joined(queue, lease.ticket, 0, 2) == (Range(0, 1),), "asked again"
    assert ended(queue, is_committed=True) == 1
    assert not len(queue.table.receipts)
