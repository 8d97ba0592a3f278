"""`give_up_after` makes a failure final once a time has passed since the first delivery (rule Q5)."""

from __future__ import annotations

import json
import zlib

import pytest

from millpond_broker.core.queues import receiving
from millpond_broker.core.queues.deferred.store import DeferredMessages
from millpond_broker.core.queues.leases import Settlement, Verdict
from millpond_broker.core.queues.machine import change_of, changed
from millpond_broker.core.queues.progress import Change, Move, Progress, Redelivery
from millpond_broker.core.queues.settings import QueueSettings
from tests.unit.broker.core.queues.leasing import MS, Queue


def queue_with(seconds, **options):
    queue = Queue(1, **options)
    queue.now = 5.0
    limit_ms = None if seconds is None else 1000 * seconds
    queue.table.follow(QueueSettings(retries_ms=(40_000,) * 50, give_up_after_ms=limit_ms))
    queue.connect()
    return queue


def attempt(queue, seconds, verdict=Verdict.NACK):
    """Wait for the record, and fail after `seconds`. Return when it began, `is_last`, and whether it died."""
    while not (leases := queue.take()):
        queue.now += 1
        queue.store()
    began, queue.now = queue.now, queue.now + seconds
    (answer,) = queue.settle(leases[0], verdict)
    return began, leases[0].is_last, bool(answer.dead)


def test_handling_and_waiting_both_count_and_the_last_wait_is_cut():
    queue = queue_with(60)
    assert attempt(queue, 10) == (5, False, False)
    assert attempt(queue, 1) == (55, False, False)
    assert attempt(queue, 1) == (65, True, True)


def test_one_long_attempt_is_the_last():
    assert attempt(queue_with(60), 61) == (5, False, True)


def test_it_is_off_by_default_and_stores_nothing_then():
    queue = queue_with(None)
    assert attempt(queue, 100) == (5, False, False)
    assert queue.progress.redeliveries[0].first_ms == 0


def test_a_release_does_not_restart_the_clock():
    queue = queue_with(60)
    attempt(queue, 1)
    attempt(queue, 30, Verdict.RELEASE)
    assert attempt(queue, 1) == (76, True, True)


def test_what_cannot_become_a_dead_letter_keeps_its_waits():
    queue = queue_with(1, has_letters=False)
    assert [attempt(queue, 2) for _ in range(2)] == [(5, False, False), (47, False, False)]


def test_a_receipt_counts_from_its_delivery():
    queue = queue_with(60)
    (lease,) = receiving.receive(queue.table, None, 1, 100.0, now=5.0, now_ms=MS + 5000, end=1)
    queue.store()
    queue.now = 70.0
    receiving.settle(queue.table, [Settlement(None, lease.ticket, lease.records, Verdict.NACK)], MS + 70_000)
    assert queue.store()[0].dead


@pytest.mark.parametrize("first_ms", [0, MS])
def test_the_time_outlasts_a_new_leader_and_being_deferred(first_ms):
    entry = Redelivery(7, MS + 5, 1, first_ms=first_ms)
    event, *marks = changed(("g", "t", 0), 1, Change(redeliveries=[(0, entry)], leased_to=1))
    assert len(marks) == bool(first_ms), "older brokers need no new event"
    progress = Progress()
    progress.apply(change_of(event, None, *marks))
    progress.move(Move(0, 1))
    packed = progress.deferred._pages[0].pack()
    (note,) = json.loads(zlib.decompress(packed.partition(b"\n")[2]).partition(b"\n")[0])[1]
    assert len(note) == 7 + bool(first_ms)
    loaded = DeferredMessages()
    for piece in progress.deferred.pieces():
        loaded.put(piece)
    progress.deferred = loaded
    progress.move(Move(0, 1, ticket=7))
    assert progress.redeliveries[0] == entry
