"""Cancels one record, and says whether a handler may have begun it (rule Q15).

A record that nobody can hold is settled at once. Any other is stored as cancelled, and its holder is told.
`PendingChanges.set_redelivery` then settles the record where it would otherwise come again.

`queues/single_messages.py` and the embedded queue cancel. `queues/dispatcher.py` and the embedded queue tell
the holders.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.administration import State, locate
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.progress import NEVER_LEASED


def cancel(table: LeaseTable, offset: int, now_ms: int, *, may_be_held: bool = True) -> bool:
    """Cancel a record below the high watermark. Return False if it has ended in another way.

    `may_be_held`: False if the caller has checked that no worker or receipt holds the record.
    """
    changes = table.changes
    if locate(table, offset, now_ms).state in (State.SETTLED, State.DEAD):
        return offset in changes.never_ran  # an earlier call has cancelled it
    entry = changes.latest_redelivery(offset)
    has_holder = may_be_held and is_held(table, offset)
    if has_holder or offset in table.doubtful:
        changes.mark_cancelled(offset, entry or NEVER_LEASED)
        return True
    never_ran = table.records.is_unleased(offset) if entry is None else entry.is_fresh
    if never_ran:
        changes.note_never_ran(offset)
    records = Range(offset, offset + 1)
    changes.undo_reopening(records)
    changes.settle(records)
    table.drop(OffsetSet([records]))
    return True


def cancel_unheld(table: LeaseTable, offsets: Sequence[int], now_ms: int) -> dict[int, bool]:
    """Cancel those of these ascending offsets that nobody can hold. Return for each whether it never ran."""
    leased: set[int] = set()
    for worker in table.workers.values():
        for held in worker.held.values():
            for start, end in held.left:
                leased.update(offsets[bisect_left(offsets, start) : bisect_left(offsets, end)])
    never_ran = {}
    for offset in offsets:
        may_be_held = offset in leased or offset in table.receipts or offset in table.doubtful
        if not may_be_held and cancel(table, offset, now_ms, may_be_held=False):
            never_ran[offset] = offset in table.changes.never_ran
    return never_ran


def is_held(table: LeaseTable, offset: int) -> bool:
    """Whether a worker, the owner of a receipt, or a transaction holds a record."""
    if offset in table.receipts:
        return True
    return any(offset in held.left for worker in table.workers.values() for held in worker.held.values())


def to_be_stopped(table: LeaseTable) -> Iterator[tuple[str, int, int]]:
    """Yield the worker, ticket and offset of each leased record whose cancellation is stored."""
    changes = table.changes
    if not changes.cancelled:
        return
    redeliveries = table.progress.redeliveries
    for name, worker in table.workers.items():
        for ticket, held in worker.held.items():
            for part in (part for left in held.left for part in changes.cancelled_in(left)):
                for offset in range(*part):
                    if (
                        redeliveries.get(offset, NEVER_LEASED).is_cancelled
                        and offset not in changes.may_finish
                    ):
                        yield name, ticket, offset
