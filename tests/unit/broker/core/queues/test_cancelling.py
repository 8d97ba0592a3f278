"""Cancelling one message, and whether it may have run (rule Q15)."""

from __future__ import annotations

import pytest

from millpond.wire.ranges import Range
from millpond_broker.core.queues import receiving
from millpond_broker.core.queues.cancelling import cancel, to_be_stopped
from millpond_broker.core.queues.lease_table import AWAY_SECONDS, LEADER_LEASE_SECONDS, LeaseTable
from millpond_broker.core.queues.leases import Verdict
from millpond_broker.core.queues.machine import Loaded
from millpond_broker.core.queues.messages import decode_reply, encode_reply
from millpond_broker.core.queues.restoring import RestoreSteps
from tests.unit.broker.core.queues.leasing import MS, Queue


def fail_over(queue):
    """Give the queue a new leader, which has only what a coordinator stores."""
    queue.progress = decode_reply(encode_reply(Loaded(2, queue.progress))).progress
    end, now = queue.table.high_watermark, queue.now
    queue.table = LeaseTable(
        queue.progress, load=2, epoch_start=end, epoch_began=now, now=now, jitter=lambda: 0.5
    )
    queue.table.advance(0, end)


def leased(**terms):
    queue = Queue(messages=3)
    queue.connect(**terms)
    return queue, queue.take()[0]


def test_a_message_that_was_never_leased_is_settled_at_once_and_never_ran():
    queue, _ = leased()
    assert cancel(queue.table, 1, MS)
    queue.store()
    assert [lease.records for lease in queue.take(messages=5)] == [(2, 3)]
    assert list(queue.table.changes.never_ran) == [1]
    assert cancel(queue.table, 1, MS), "a repeated request has the same answer"


@pytest.mark.parametrize("is_unstarted", [True, False])
def test_only_a_message_that_is_given_back_as_unstarted_stays_fresh(is_unstarted):
    queue, lease = leased()
    queue.settle(lease, Verdict.RELEASE, is_unstarted=is_unstarted)
    (again,) = queue.take()
    assert (lease.is_fresh, again.is_fresh) == (True, is_unstarted)
    queue.settle(again, Verdict.RELEASE, is_unstarted=True)
    assert cancel(queue.table, 0, MS)
    assert (0 in queue.table.changes.never_ran) == is_unstarted


@pytest.mark.parametrize("verdict", Verdict)
def test_the_holder_is_told_once_that_is_stored_and_any_outcome_settles_the_message(verdict):
    queue, lease = leased(retries_s=(0.0,))
    assert cancel(queue.table, 0, MS)
    assert list(to_be_stopped(queue.table)) == []
    queue.store()
    assert list(to_be_stopped(queue.table)) == [("a", lease.ticket, 0)]
    assert queue.take()[0].records == (1, 2)
    queue.settle(lease, verdict)
    assert queue.progress.head == 1
    changes = queue.table.changes
    assert (len(queue.table.letters), changes.never_ran, changes.cancelled.count) == (0, {}, 0)


def test_a_message_that_has_ended_is_left_alone():
    queue, lease = leased()
    queue.settle(lease)
    queue.settle(queue.take()[0], Verdict.REJECT)
    assert not cancel(queue.table, 0, MS)
    assert not cancel(queue.table, 1, MS)
    assert queue.table.letters.offsets() == [1]


@pytest.mark.parametrize("comes_back", [True, False])
def test_the_next_leader_tells_the_holder_or_does_not_know_whether_the_message_ran(comes_back):
    queue, lease = leased()
    cancel(queue.table, 0, MS)
    queue.store()
    fail_over(queue)
    if comes_back:
        queue.connect(holds=[(lease.ticket, lease.records)])
        assert list(to_be_stopped(queue.table)) == [("a", lease.ticket, 0)]
        queue.settle(lease, Verdict.RELEASE, is_unstarted=True)
    queue.now += LEADER_LEASE_SECONDS + AWAY_SECONDS
    queue.store()
    assert queue.progress.head == 1
    assert (0 in queue.table.changes.never_ran) == comes_back


def test_a_cancelled_message_whose_receipt_runs_out_does_not_come_again():
    queue, _ = leased()
    receiving.receive(queue.table, None, 1, 1.0, now=0.0, now_ms=MS, end=3)
    cancel(queue.table, 1, MS)
    queue.store()
    assert queue.progress.is_open(1)
    queue.now += 2
    queue.store()
    assert not queue.progress.is_open(1)


def test_a_restore_settles_what_was_cancelled():
    queue, _ = leased()
    cancel(queue.table, 0, MS)
    queue.store()
    assert next(RestoreSteps(Loaded(0, queue.progress), 3, 0).first()).settled == [Range(0, 1)]
