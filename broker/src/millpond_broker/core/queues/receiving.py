"""Hands out records with receipts to callers without a stream, and accepts their outcomes (rule Q2).

The lease, its ticket and its deadline are stored before the caller gets the records.
"""

from __future__ import annotations

from collections.abc import Iterable

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Lease, Received, Settled, Settlement, Tried
from millpond_broker.core.queues.progress import Redelivery


def receive(
    delivery: LeaseTable,
    caller: object,
    records_max: int,
    lease_s: float,
    *,
    now: float,
    now_ms: int,
    end: int,
    may_bury: bool = True,
) -> list[Lease]:
    """Hand out up to this many records, new ones up to `end`. `Received` says when that is stored.
    `may_bury`: whether the caller has the right to make dead letters.
    """
    book, leases = delivery.book, []
    for records, known, _ in delivery.pick(records_max, now, end):
        is_last = delivery.outcomes.is_last(Tried(known.failures, known.deaths, may_bury=may_bury))
        lease = Lease(book.new_ticket(), records, known.failures, known.deaths, is_last=is_last)
        due_ms = now_ms + round(1000 * lease_s)
        book.again(records, Redelivery(lease.ticket, due_ms, known.failures, known.deaths, is_out=True))
        delivery.receipts.add(records, lease.ticket, now + lease_s)
        if not may_bury:
            delivery.receipts.not_to_bury.update(range(*records))
        leases.append(lease)
    delivery.look_ahead(now)
    if leases:
        book.pending.answers.append(Received(caller, leases))
    return leases


def settle(delivery: LeaseTable, settlements: Iterable[Settlement], now_ms: int) -> None:
    """Accept outcomes. Each gets its own answer, `Settled`."""
    for settlement in settlements:
        parts = delivery.receipts.held(settlement.ticket, settlement.records)
        tried = Tried(0, 0)
        for part in parts:
            known = delivery.book.latest(part.start)
            assert known is not None, "it is out"
            tried = Tried(known.failures, known.deaths)  # the same for all records of a ticket
            delivery.receipts.end(part)
        delivery.outcomes.conclude(settlement, parts, tried, now_ms)


def extend(
    delivery: LeaseTable,
    caller: object,
    held: Iterable[tuple[int, Range]],
    lease_s: float,
    *,
    now: float,
    now_ms: int,
) -> None:
    """Extend deadlines. `Settled` lists the records that the caller no longer held."""
    lost = OffsetSet()
    for ticket, records in held:
        lost.add(*records)
        for part in delivery.receipts.held(ticket, records):
            lost.discard(*part)
            delivery.receipts.add(part, ticket, now + lease_s)
            for offset in range(*part):
                known = delivery.book.latest(offset)
                assert known is not None, "it is out"
                delivery.book.pending.again[offset] = known._replace(due_ms=now_ms + round(1000 * lease_s))
    delivery.book.pending.answers.append(Settled(caller, tuple(lost)))
