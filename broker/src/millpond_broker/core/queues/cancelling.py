"""Cancels one record, and says whether a handler may have begun it (rule Q15).

A record that nobody can hold is settled at once. Any other is stored as cancelled, and its holder is told.
`PendingChanges.set_redelivery` then settles it where it would otherwise come again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.administration import State, locate
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.progress import NEVER_LEASED


def cancel(table: LeaseTable, offset: int, now_ms: int, *, may_be_held: bool = True) -> bool:
    """Cancel a record below the high watermark. Return False if it has ended in another way."""
    changes = table.changes
    records = Range(offset, offset + 1)
    if locate(table, offset, now_ms).state in (State.SETTLED, State.DEAD):
        return offset in changes.never_ran
    entry = changes.latest_redelivery(offset)
    if (may_be_held and is_held(table, offset)) or offset in table.doubtful:
        if offset not in changes.cancelled:
            changes.cancelled.add(*records)
            changes.pending.redeliveries[offset] = (entry or NEVER_LEASED)._replace(is_cancelled=True)
        return True
    if table.is_unleased(offset) if entry is None else entry.is_fresh:
        changes.note_never_ran(offset)
    changes.pending.reopened.discard(*records)
    changes.settle(records)
    table.drop(OffsetSet([records]))
    return True


def cancel_unheld(table: LeaseTable, offsets: Sequence[int], now_ms: int) -> dict[int, bool]:
    """Cancel those of these ascending offsets that nobody can hold. Return for each whether it never ran."""
    leased = {
        offset
        for worker in table.workers.values()
        for held in worker.held.values()
        for start, end in held.left
        for offset in offsets[bisect_left(offsets, start) : bisect_left(offsets, end)]
    }
    return {
        offset: offset in table.changes.never_ran
        for offset in offsets
        if not (offset in leased or offset in table.receipts or offset in table.doubtful)
        and cancel(table, offset, now_ms, may_be_held=False)
    }


def is_held(table: LeaseTable, offset: int) -> bool:
    """Whether a worker, the owner of a receipt, or a transaction holds a record."""
    return offset in table.receipts or any(
        offset in held.left for worker in table.workers.values() for held in worker.held.values()
    )


def to_be_stopped(table: LeaseTable) -> Iterator[tuple[str, int, int]]:
    """Yield the worker, ticket and offset of each leased record whose cancellation is stored."""
    cancelled = table.changes.cancelled
    redeliveries = table.changes.progress.redeliveries
    for name, worker in table.workers.items():
        for ticket, held in worker.held.items():
            for part in (each for left in held.left for each in cancelled.within(*left)):
                for offset in range(*part):
                    if redeliveries.get(offset, NEVER_LEASED).is_cancelled:
                        yield name, ticket, offset
