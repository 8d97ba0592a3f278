"""Converts a work queue's state from a backup to steps that recreate it at another cluster's coordinator."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeVar

from millpond.wire.ranges import Range
from millpond_broker.core.queues.machine import RANGES_MAX, ROWS_MAX
from millpond_broker.core.queues.progress import Change, Progress

T = TypeVar("T")


def restore_steps(progress: Progress, log_end: int) -> Iterator[Change]:
    """Yield the changes that recreate `progress`, without the records from `log_end` on, which the log lacks.

    Tickets, and the producer of dead letters, belonged to the other cluster. The last step has `leased_to`
    and the counters, so a state without them is not completely restored.
    """
    progress.cut_from(log_end)
    progress.apply(Change([Range(at, at + 1) for at, entry in progress.again.items() if entry.is_cancelled]))
    whole = progress.whole()
    unlimited = [(offset, entry._replace(limit=None, has_slot=False)) for offset, entry in whole.again]
    again = [
        (offset, entry._replace(ticket=0, is_out=False, due_ms=0 if entry.is_out else entry.due_ms))
        for offset, entry in unlimited
    ]
    for settled in _chunks(whole.settled, RANGES_MAX):
        yield Change(settled=settled)
    for entries in _chunks(again, ROWS_MAX):
        yield Change(again=entries)
    for finished in _chunks(whole.finished, RANGES_MAX):
        yield Change(finished=finished)
    for reopened in _chunks(whole.reopened, RANGES_MAX):
        yield Change(reopened=reopened)
    for piece in progress.shelf.pieces():
        yield Change(pages=[piece])
    yield Change(leased_to=whole.leased_to, expired=whole.expired, dead=whole.dead, is_closed=whole.is_closed)


def _chunks(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    for at in range(0, len(items), size):
        yield items[at : at + size]
