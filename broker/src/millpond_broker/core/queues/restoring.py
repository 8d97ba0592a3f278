"""Converts a work queue's state from a backup to steps that recreate it at another cluster's coordinator.

`queues/backup.py` stores the steps.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar

from millpond.wire.clocks import is_ahead
from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.deferred.store import DeferredMessages, Piece
from millpond_broker.core.queues.machine import RANGES_MAX, ROWS_MAX, Loaded
from millpond_broker.core.queues.progress import Change, Redelivery

T = TypeVar("T")


class RestoreSteps:
    """The changes that recreate a saved state: `first`, then `of_piece` for each piece of its deferred
    records, then `settling`, then `last`.

    Records from `log_end` on are left out, because the restored log lacks them. So are tickets and the
    producer of dead letters, which belonged to the other cluster. Only the last step has `leased_to` and the
    counters, so a state without them is not completely restored.
    """

    def __init__(self, saved: Loaded, log_end: int, now_ms: int) -> None:
        progress = saved.progress
        self._set_back: tuple[int, int] | None = None
        """The wrong time and the right one, if the waits were stored by a clock that was ahead (rule S5)."""
        if is_ahead(saved.clock_ms, now_ms):
            self._set_back = saved.clock_ms, now_ms
            progress.set_clock_back(*self._set_back)
        progress.truncate_from(log_end)
        # Nobody holds a record in the new cluster, so the cancelled ones can be settled.
        cancelled = [Range(at, at + 1) for at, entry in progress.redeliveries.items() if entry.is_cancelled]
        progress.apply(Change(settled=cancelled))
        self._progress = progress
        self._whole = progress.whole()
        self._log_end = log_end
        self._page: DeferredMessages | None = None
        """Collects the pieces of one page."""
        self._last_page = -1
        """The first offset of the latest complete page."""

    def first(self) -> Iterator[Change]:
        """Yield the changes for all but the deferred records.

        They list the deferred records as settled, which also removes the pages of an earlier attempt.
        """
        whole = self._whole
        redeliveries = [(offset, _in_new_cluster(entry)) for offset, entry in whole.redeliveries]
        for settled in _chunks(whole.settled, RANGES_MAX):
            yield Change(settled=settled)
        for entries in _chunks(redeliveries, ROWS_MAX):
            yield Change(redeliveries=entries)
        for finished in _chunks(whole.finished, RANGES_MAX):
            yield Change(finished=finished)
        for cancelled in _chunks(whole.cancelled, RANGES_MAX):
            yield Change(cancelled=cancelled)
        for reopened in _chunks(whole.reopened, RANGES_MAX):
            yield Change(reopened=reopened)

    def of_piece(self, piece: Piece) -> list[Change]:
        """Take the next piece of a page. Once the page is complete, check it and return its changes.

        The check matters because a coordinator must never store a page that it cannot load. Raises
        ValueError, TypeError and LookupError.
        """
        first = piece.first_offset
        is_after_last_page = type(first) is int and first > self._last_page
        must_begin_page = self._page is None
        if not is_after_last_page or piece.is_first != must_begin_page:
            raise ValueError("its pages are out of order")
        deferred = self._page or DeferredMessages()
        self._page = deferred
        deferred.put(piece)
        if not piece.is_last:
            return []
        self._page = None
        self._last_page = first
        end = deferred.check_page(first)
        if deferred.page_of(end - 1) != first:
            raise ValueError("a page has offsets of another")
        deferred.discard(self._log_end, max(end, OFFSET_MAX))
        open_parts = self._progress.passed.missing(max(first, self._progress.head), end)
        if any(deferred.count_in(*part) for part in open_parts):
            raise ValueError("a page has messages that are open")
        if self._set_back is not None:
            deferred.set_clock_back(*self._set_back)
        return [Change(pages=[checked_piece]) for checked_piece in deferred.pieces()]

    def settling(self, dead_offsets: Iterable[int]) -> list[Change]:
        """Return the changes that settle the messages whose dead letters the backup has (rule 60)."""
        dead = OffsetSet(Range(at, at + 1) for at in sorted(dead_offsets) if at < self._log_end)
        return [Change(settled=settled) for settled in _chunks([*dead], RANGES_MAX)]

    def last(self) -> Change:
        """Return the change that completes the state. Raises ValueError."""
        if self._page is not None:
            raise ValueError("its last page is incomplete")
        whole = self._whole
        return Change(
            leased_to=whole.leased_to, expired=whole.expired, dead=whole.dead, is_closed=whole.is_closed
        )


def _in_new_cluster(entry: Redelivery) -> Redelivery:
    """Return a record's history without its ticket, receipt, limit and slot."""
    due_ms = 0 if entry.is_out else entry.due_ms  # for a record that is out, it is the receipt's deadline
    return entry._replace(ticket=0, due_ms=due_ms, is_out=False, limit=None, has_slot=False)


def _chunks(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    for at in range(0, len(items), size):
        yield items[at : at + size]
