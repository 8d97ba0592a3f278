"""Decides which open records of an ordered queue may be leased, and to whom (rule Q7).

A line's first record is *offered* to any worker once none of the line's records is busy. A few successors are
offered too, but only the worker that has the busy records can get them. If another worker comes for work and
meets one, the line gets no more until its busy records have ended. So a key never stays with a worker while
others are idle.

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
from millpond_broker.core.queues.placement.open_records import KeyPace, Line, Lines
from millpond_broker.core.queues.progress import Redelivery
from millpond_broker.core.queues.waiting import among

_TURN: Final = 1 << 63
"""An entry of the heap is a multiple of this, plus an offset."""
_LAST_TURN: Final = _TURN << 62


class ByKey:
    """Offers the records of `lines`: by offset, or with `is_fair` in the order in which keys become free."""

    def __init__(self, places: Places, lines: Lines, pace: KeyPace, *, is_fair: bool) -> None:
        self._changes: Final = places.changes
        self._redeliveries: Final = places.changes.progress.redeliveries
        self._waiting: Final = places.waiting
        self._parked: Final = places.parked
        self._records: Final = lines.records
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
        self._held_back: dict[Line, None] = {}
        """The lines that wait for `_end` to move."""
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
            lines, self._held_back = self._held_back, {}
            for line in lines:
                self.offer(line)

    def offer(self, line: Line) -> None:
        """Offer as many records of a line as a worker may get now."""
        if self._is_fair and line.worker is not None and not line.busy:
            self.withdraw(line)  # a successor has become the first, and needs a turn
        free = line.free
        at = line.offered
        if line.busy:
            if line.worker is None:
                return
        elif at and free[0] not in self.offered:
            return  # the first record waits for its time or a slot
        end = 1
        if line.busy or len(free) > 1:  # the pace limits only successors
            end = max(0, self._pace.leased_max(line.key) - len(line.busy))
        for offset in free[at:end]:
            if offset not in self.admitted:
                break
            if offset >= self._end:
                self._held_back[line] = None
                break
            is_first = not (at or line.busy)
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
        line.offered = at

    def _wait(self, offset: int, entry: Redelivery) -> None:
        self.admitted.remove(offset)
        if entry.limit is not None and entry.is_parked:
            self._parked.add(offset, entry.limit)
        else:
            self._waiting.add(offset, entry.due_at(self.now, self.now_ms))

    def withdraw(self, line: Line) -> None:
        """Take back the offers of a line, and make none until its busy records have ended."""
        line.worker = None
        for offset in line.free[: line.offered]:
            if offset in self.offered:
                del self.offered[offset]
            elif offset in self._waiting:
                self._waiting.remove(offset)
                self.admitted.add(offset)
            elif offset in self._parked:
                self._parked.discard(OffsetSet([(offset, offset + 1)]))
                self.admitted.add(offset)
        line.offered = 0
        if len(self._heap) > 4 * len(self.offered):  # most of the heap is obsolete
            self._heap[:] = sorted(self.offered.values())

    def readmit(self, line: Line, offset: int) -> None:
        """Take a record of a line that has come back."""
        self.withdraw(line)
        self._pace.forget(line.key)
        if is_busy(line, offset):
            del line.busy[bisect_left(line.busy, offset)]
            insort(line.free, offset)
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
            line, _ = self._records[offset]
            if not line.busy or self._may_follow(line, worker, self._returning()):
                return
            self.withdraw(line)

    def _returning(self) -> list[dict[int, Redelivery]]:
        return [step.redeliveries for step in self._changes.unstored_steps() if step.redeliveries]

    def _may_follow(self, line: Line, worker: str | None, returning: list[dict[int, Redelivery]]) -> bool:
        """Whether a worker may get a successor. It must still hold the record before, or have finished it."""
        if worker is None or line.worker != worker:
            return False
        return not (returning and any(line.busy[-1] in records for records in returning))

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
            line, _ = self._records[at]
            if line.busy and not self._may_follow(line, worker, returning):
                return Range(start, at)

    def note_leased(self, offset: int, worker: str | None) -> None:
        """Note that the first free record of a line is leased."""
        line, _ = self._records[offset]
        assert line.free[0] == offset, "no record passes an earlier one of its key"
        del line.free[0]
        line.busy.append(offset)
        line.offered -= 1
        line.worker = worker
        self.taken += 1
        if worker is None and line.offered:
            self.withdraw(line)

    def busy_behind(self, records: OffsetSet) -> list[int]:
        """Return the records that somebody may hold behind any of these in their lines, in order."""
        firsts = {self._records[at][0]: at for at in sorted(among(self._records, records), reverse=True)}
        return sorted(
            at for line, first in firsts.items() for at in line.busy[bisect_right(line.busy, first) :]
        )


def is_busy(line: Line, offset: int) -> bool:
    """Whether a record of a line is among its busy ones."""
    busy = line.busy
    return bool(busy) and busy[bisect_right(busy, offset) - 1] == offset
