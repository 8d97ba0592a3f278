"""Decides which open records of an ordered queue may be leased, and to whom (rule Q7).

A window's first record is *offered* to any worker once none of the window's records is busy. A few successors
are offered too, but only the worker that has the busy records can get them. If another worker comes for work
and meets one, the window gets no more until its busy records have ended. So a key never stays with a worker
while others are idle.

Offered records that have failed, are not due or need a slot go to `waiting` or `parked`, as in any queue, and
only if they are first. The other offered records are in a heap here. `in_order` decides which records are
open.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from heapq import heappop, heappush
from typing import Final

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.placement.basic import Places
from millpond_broker.core.queues.placement.open_records import KeyPace, KeyWindow, KeyWindows
from millpond_broker.core.queues.progress import Redelivery
from millpond_broker.core.queues.waiting import among

_TURN: Final = 1 << 63
"""An entry of the heap is a multiple of this, plus an offset."""
_LAST_TURN: Final = _TURN << 62


class ByKey:
    """Offers the records of `windows`: by offset, or with `is_fair` in the order that keys become free."""

    def __init__(self, places: Places, windows: KeyWindows, pace: KeyPace, *, is_fair: bool) -> None:
        self._changes: Final = places.changes
        self._redeliveries: Final = places.changes.progress.redeliveries
        self._waiting: Final = places.waiting
        self._parked: Final = places.parked
        self._records: Final = windows.records
        self._pace: Final = pace
        self._is_fair: Final = is_fair
        self.admitted: Final[set[int]] = set()
        """The records that nobody holds, whose last change is stored, and that wait in no other place."""
        self.offered: Final[dict[int, int]] = {}
        """The admitted records that can be leased now, each with its entry in the heap."""
        self._heap: Final[list[int]] = []
        """An entry for each offered record, and obsolete ones."""
        self._turn = 0
        self._end = 0
        """No record from this offset on is offered."""
        self._held_back: dict[KeyWindow, None] = {}
        """The windows that wait for `_end` to move."""
        self.taken = 0
        """How many records were leased so far."""
        self.now = 0.0
        self.now_ms = 0
        """The time of the latest tick or step, on both clocks."""

    # --- offering -------------------------------------------------------------------------------------

    def offer_until(self, end: int) -> None:
        """Offer no further record from this offset on, until the next call."""
        has_moved_on = end > self._end
        self._end = end
        if has_moved_on and self._held_back:
            windows, self._held_back = self._held_back, {}
            for window in windows:
                self.offer(window)

    def offer(self, window: KeyWindow) -> None:
        """Offer as many records of a window as a worker may get now."""
        if self._is_fair and window.worker is not None and not window.busy:
            self.withdraw(window)  # a successor has become the first, and needs a turn
        free = window.free
        at = window.offered
        if window.busy:
            if window.worker is None:
                return
        elif at and free[0] not in self.offered:
            return  # the first record waits for its time or a slot
        end = 1
        if window.busy or len(free) > 1:  # the pace limits only successors
            end = max(0, self._pace.leased_max(window.key) - len(window.busy))
        for offset in free[at:end]:
            if offset not in self.admitted:
                break
            if offset >= self._end:
                self._held_back[window] = None
                break
            is_first = not (at or window.busy)
            entry = self._redeliveries.get(offset)
            if entry is not None and (entry.failures or entry.limit or entry.due_ms > self.now_ms):
                if is_first:
                    self._wait(offset, entry)
                    at = 1
                break
            entry_in_heap = offset
            if self._is_fair:
                self._turn += _TURN
                entry_in_heap += self._turn if is_first else _LAST_TURN
            self.offered[offset] = entry_in_heap
            heappush(self._heap, entry_in_heap)
            at += 1
        window.offered = at

    def _wait(self, offset: int, entry: Redelivery) -> None:
        self.admitted.remove(offset)
        if entry.limit is not None and entry.is_parked:
            self._parked.add(offset, entry.limit)
        else:
            self._waiting.add(offset, entry.due_at(self.now, self.now_ms))

    def withdraw(self, window: KeyWindow) -> None:
        """Take back the offers of a window, and make none until its busy records have ended."""
        window.worker = None
        for offset in window.free[: window.offered]:
            if offset in self.offered:
                del self.offered[offset]
            elif offset in self._waiting:
                self._waiting.remove(offset)
                self.admitted.add(offset)
            elif offset in self._parked:
                self._parked.discard(OffsetSet([(offset, offset + 1)]))
                self.admitted.add(offset)
        window.offered = 0
        if len(self._heap) > 4 * len(self.offered):  # most of the heap is obsolete
            self._heap[:] = sorted(self.offered.values())

    def readmit(self, window: KeyWindow, offset: int) -> None:
        """Take a record of a window that has come back."""
        self.withdraw(window)
        self._pace.forget(window.key)
        if is_busy(window, offset):
            del window.busy[bisect_left(window.busy, offset)]
            insort(window.free, offset)
        self.admitted.add(offset)

    # --- leasing --------------------------------------------------------------------------------------

    def first(self) -> int | None:
        """Return the offered record that is next."""
        heap = self._heap
        while heap:
            offset = heap[0] % _TURN
            if self.offered.get(offset) == heap[0]:
                return offset
            heappop(heap)
        return None

    def turn_to(self, worker: str | None) -> None:
        """Withdraw offers until the `first` one is for this worker. None: it takes no successors."""
        while (offset := self.first()) is not None:
            window, _ = self._records[offset]
            if not window.busy or self._may_follow(window, worker, self._returning()):
                return
            self.withdraw(window)

    def _returning(self) -> list[dict[int, Redelivery]]:
        return [step.redeliveries for step in self._changes.unstored_steps() if step.redeliveries]

    def _may_follow(
        self, window: KeyWindow, worker: str | None, returning: list[dict[int, Redelivery]]
    ) -> bool:
        """Whether a worker may get a successor. It must still hold the record before, or have finished it."""
        if worker is None or window.worker != worker:
            return False
        return not (returning and any(window.busy[-1] in records for records in returning))

    def take(self, end: int, worker: str | None) -> Range:
        """Lease `first`, and the records before `end` that may share its lease. Call `turn_to` before."""
        start = self.first()
        assert start is not None, "a record is offered"
        at = start
        if start in self._redeliveries:
            end = start + 1
        returning = self._returning()
        while True:
            heappop(self._heap)
            del self.offered[at]
            self.admitted.remove(at)
            self.note_leased(at, worker)
            at += 1
            if at >= end or self.first() != at or at in self._redeliveries:
                return Range(start, at)
            window, _ = self._records[at]
            if window.busy and not self._may_follow(window, worker, returning):
                return Range(start, at)

    def note_leased(self, offset: int, worker: str | None) -> None:
        """Note that the first free record of a window is leased."""
        window, _ = self._records[offset]
        assert window.free[0] == offset, "no record passes an earlier one of its key"
        del window.free[0]
        window.busy.append(offset)
        window.offered -= 1
        window.worker = worker
        self.taken += 1
        if worker is None and window.offered:
            self.withdraw(window)

    def busy_behind(self, records: OffsetSet) -> list[int]:
        """Return the records that somebody may hold behind any of these in their windows, in order."""
        firsts = {self._records[at][0]: at for at in sorted(among(self._records, records), reverse=True)}
        return sorted(
            at for window, first in firsts.items() for at in window.busy[bisect_right(window.busy, first) :]
        )


def is_busy(window: KeyWindow, offset: int) -> bool:
    """Whether a record of a window is among its busy ones."""
    busy = window.busy
    return bool(busy) and busy[bisect_right(busy, offset) - 1] == offset
