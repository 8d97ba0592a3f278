"""Receives and settles messages without a worker."""

from __future__ import annotations

from millpond.wire.ranges import Range
from millpond_broker.core.queues import receiving
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Received, Settlement, Verdict
from millpond_broker.core.queues.settings import QueueSettings
from tests.unit.broker.core.queues.leasing import MS

LEASE_SECONDS = 30.0


def now_ms(queue):
    return MS + round(1000 * queue.now)


def received(queue, messages):
    queue.table.records.look_ahead(queue.now)
    queue.store()
    receiving.receive(
        queue.table, None, messages, LEASE_SECONDS, now=queue.now, now_ms=now_ms(queue), end=1 << 62
    )
    (answer,) = queue.store()
    assert isinstance(answer, Received)
    return answer.leases


def settled(queue, lease, offset, verdict=Verdict.ACK, **facts):
    named = Settlement(None, lease.ticket, Range(offset, offset + 1), verdict, **facts)
    receiving.settle(queue.table, [named], now_ms(queue))
    return queue.store()[-1]


def after_a_fail_over(queue):
    queue.table = LeaseTable(
        queue.progress.copy(),
        load=2,
        epoch_start=100,
        epoch_began=queue.now,
        now=queue.now,
        now_ms=now_ms(queue),
        jitter=lambda: 0.5,
    )
    queue.table.follow(QueueSettings(retries_ms=(0,)))
    queue.progress = queue.table.progress
    queue.table.advance(0, 100)
