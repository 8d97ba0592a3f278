"""Hands out records with receipts to callers without a stream, and accepts their outcomes (rule Q2).

The lease, its ticket and its deadline are stored before the caller gets the records.
"""

from __future__ import annotations

from collections.abc import Iterable

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import AttemptHistory, Lease, Received, Settled, Settlement
from millpond_broker.core.queues.progress import Redelivery


def receive(
    table: LeaseTable,
    caller: object,
    records_max: int,
    lease_s: float,
    *,
    now: float,
    now_ms: int,
    end: int,
    may_dead_letter: bool = True,
) -> list[Lease]:
    """Lease up to `records_max` records with receipts, new ones up to offset `end`.

    The answer `Received` follows once the leases are stored. `may_dead_letter`: whether the caller has the
    right to make dead letters.
    """
    changes = table.changes
    leases = []
    picked = (
        (part, before)
        for whole, before in table.records.pick(records_max, now, end)
        for part in ([Range(at, at + 1) for at in range(*whole)] if table.has_redriven(whole) else [whole])
    )
    for records, before in picked:
        tried = AttemptHistory(before.failures, before.deaths, may_dead_letter=may_dead_letter)
        is_last = table.outcomes.is_last(before, tried, now_ms)
        ticket = changes.new_ticket()
        lease = Lease(
            ticket, records, before.failures, before.deaths, is_last=is_last, is_fresh=before.is_fresh
        )._replace(is_redriven=table.has_redriven(records))
        deadline_ms = now_ms + round(1000 * lease_s)
        entry = Redelivery(ticket, deadline_ms, before.failures, before.deaths, is_out=True)
        if table.settings.give_up_after_ms is not None:  # only this entry remembers the time of the delivery
            entry = entry._replace(first_ms=before.first_ms or now_ms)
        changes.set_redelivery(records, entry)
        table.receipts.add(records, ticket, now + lease_s)
        if not may_dead_letter:
            table.receipts.forbid_dead_letters(records)
        leases.append(lease)
    table.records.look_ahead(now)
    if leases:
        changes.answer_when_stored(Received(caller, leases))
    return leases


def settle(table: LeaseTable, settlements: Iterable[Settlement], now_ms: int) -> None:
    """Apply the outcomes of records that were leased with receipts. Each gets its own answer, `Settled`."""
    for settlement in settlements:
        parts = table.receipts.held(settlement.ticket, settlement.records)
        tried = AttemptHistory(0, 0)
        for part in parts:
            tried = table.receipts.history_of(part.start)
            table.receipts.end(part)
        table.outcomes.conclude(settlement, parts, tried, now_ms)


def extend(
    table: LeaseTable,
    caller: object,
    held: Iterable[tuple[int, Range]],
    lease_s: float,
    *,
    now: float,
    now_ms: int,
) -> None:
    """Move the deadlines of records, given with their tickets, to `lease_s` from now. The answer `Settled`
    lists the records that the caller no longer held.
    """
    lost = OffsetSet()
    for ticket, records in held:
        lost.add(*records)
        for part in table.receipts.held(ticket, records):
            lost.discard(*part)
            table.receipts.add(part, ticket, now + lease_s)
            for offset in range(*part):
                entry = table.receipts.entry_of(offset)._replace(due_ms=now_ms + round(1000 * lease_s))
                table.changes.replace_redelivery(offset, entry)
    table.changes.answer_when_stored(Settled(caller, tuple(lost)))
