"""The queue of open records that await a lease.

It has the records that come again. The placements and `slots` add
them, and `available_records` takes them.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection

from millpond.wire.ranges import OFFSET_MAX, OffsetSet

_Entry = tuple[float, int, float]
"""A record's sort key, offset and due time. It is a plain tuple, since one is made for each record."""


class Waiting:
    """Records ordered by due time. Times are monotonic."""

    def __init__(self) -> None:
        self.next_at = math.inf
        """From when the first record can be leased."""
        self._entries: dict[int, _Entry] = {}
        """The entry of each record, by offset."""
        self._heap: list[_Entry] = []
        """The same entries, and obsolete ones of records that were removed. The first is never obsolete."""
        self._held_from = OFFSET_MAX
        """No record from this offset on can be leased."""
        self._greatest = -1
        """No record with a greater offset was ever added."""

    def __contains__(self, offset: int) -> bool:
        return offset in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    def hold_from(self, end: int) -> None:
        """Let no record from this offset on be leased, until the next call."""
        before = self._held_from
        self._held_from = end
        if before != end and min(before, end) <= self._greatest:  # the sort key of a record may change
            self._sort_again()

    def _entry(self, offset: int, due_at: float) -> _Entry:
        if offset >= self._held_from:
            return math.inf, offset, due_at  # behind all records that can be leased
        return due_at, offset, due_at

    def _sort_again(self) -> None:
        self._entries = {offset: self._entry(offset, due_at) for _, offset, due_at in self._entries.values()}
        self._heap = sorted(self._entries.values())
        self._update_next_at()

    def _update_next_at(self) -> None:
        """Drop obsolete entries from the top of the heap, and set `next_at` from the first record."""
        heap = self._heap
        while heap:
            _, offset, due_at = entry = heap[0]
            if self._entries.get(offset) is not entry:
                heapq.heappop(heap)
            elif offset >= self._held_from:
                break
            else:
                self.next_at = due_at
                return
        self.next_at = math.inf

    def add(self, offset: int, due_at: float) -> None:
        """Add a record that is due at `due_at`."""
        entry = self._entries[offset] = self._entry(offset, due_at)
        self._greatest = max(offset, self._greatest)
        heapq.heappush(self._heap, entry)
        self._update_next_at()

    def first_offset(self) -> int | None:
        """The offset of the first record; None if no record waits."""
        if not self._heap:
            return None
        _, offset, _ = self._heap[0]
        return offset

    def first_due_at(self) -> float | None:
        """The due time of the first record; None if no record waits."""
        if not self._heap:
            return None
        _, _, due_at = self._heap[0]
        return due_at

    def pop(self) -> None:
        """Remove the first record."""
        _, offset, _ = heapq.heappop(self._heap)
        del self._entries[offset]
        self._update_next_at()

    def pop_if_next(self, offset: int, now: float) -> bool:
        """Remove a record if it is the first one, and can be leased now. Return whether it was removed."""
        if self.next_at > now:
            return False
        _, first, _ = self._heap[0]
        if first != offset:
            return False
        self.pop()
        return True

    def remove(self, offset: int) -> None:
        """Remove a record that is here."""
        del self._entries[offset]
        if len(self._heap) > 2 * len(self._entries):  # over half of the heap is obsolete
            self._heap = sorted(self._entries.values())
        self._update_next_at()

    def discard(self, records: OffsetSet) -> list[int]:
        """Remove records, and return those that were here."""
        removed = among(self._entries, records)
        for offset in removed:
            self.remove(offset)
        return removed

    def offsets(self) -> list[int]:
        """The offsets of all waiting records, in no order."""
        return list(self._entries)


def among(offsets: Collection[int], records: OffsetSet) -> list[int]:
    """Return the offsets that are in both collections. The cost is the size of the smaller one."""
    if records.count < len(offsets):
        return [offset for part in records for offset in range(*part) if offset in offsets]
    return [offset for offset in offsets if offset in records]
