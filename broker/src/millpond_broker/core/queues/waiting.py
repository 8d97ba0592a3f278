"""The queue of open records that await a lease."""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection

from millpond.wire.ranges import OFFSET_MAX, OffsetSet


class Waiting:
    """Records ordered by due time, or by offset in ordered delivery (rule Q7)."""

    def __init__(self) -> None:
        self.is_in_order = False
        self.next_at = math.inf
        """From when the next record can be leased. In ordered delivery, that is before it is due."""
        self.taken = 0
        """How many records were popped so far."""
        self._there: dict[int, tuple[float, int, float]] = {}
        """(sort key, offset, due time) of each record."""
        self._heap: list[tuple[float, int, float]] = []
        """The same, and obsolete items, of which none is first."""
        self._end = OFFSET_MAX
        self._greatest = -1
        """No record with a greater offset was ever added."""

    def __contains__(self, offset: int) -> bool:
        return offset in self._there

    def __len__(self) -> int:
        return len(self._there)

    def sort(self, *, in_order: bool) -> None:
        """Order the records by offset (ordered queues) or by due time."""
        if in_order is not self.is_in_order:
            self.is_in_order = in_order
            self._sort_again()

    def hold_from(self, end: int) -> None:
        """Let no record from this offset on become due."""
        before = self._end
        self._end = end
        if self.is_in_order:
            self._update_next_at()
        elif before != end and min(before, end) <= self._greatest:
            self._sort_again()

    def _entry(self, offset: int, due_at: float) -> tuple[float, int, float]:
        return 0.0 if self.is_in_order else due_at if offset < self._end else math.inf, offset, due_at

    def _sort_again(self) -> None:
        self._there = {offset: self._entry(offset, due_at) for _, offset, due_at in self._there.values()}
        self._heap = sorted(self._there.values())
        self._update_next_at()

    def _update_next_at(self) -> None:
        heap = self._heap
        while heap and self._there.get(heap[0][1]) is not heap[0]:
            heapq.heappop(heap)
        if not heap or heap[0][1] >= self._end:
            self.next_at = math.inf
        else:
            self.next_at = -math.inf if self.is_in_order else heap[0][2]

    def add(self, offset: int, due_at: float) -> None:
        """Add a record that may be leased from `due_at` on."""
        entry = self._there[offset] = self._entry(offset, due_at)
        self._greatest = max(offset, self._greatest)
        heapq.heappush(self._heap, entry)
        self._update_next_at()

    def first(self) -> tuple[int, float] | None:
        """The offset and due time of the next record, or None."""
        return self._heap[0][1:] if self._heap else None

    def pop(self) -> tuple[int, float]:
        """Remove the next record, and return its offset and due time."""
        _, offset, due_at = heapq.heappop(self._heap)
        del self._there[offset]
        self.taken += 1
        self._update_next_at()
        return offset, due_at

    def pop_if_next(self, offset: int, now: float) -> bool:
        """Remove a record if it is the next one, and can be leased now."""
        return self.next_at <= now and self._heap[0][1] == offset and bool(self.pop())

    def remove(self, offset: int) -> None:
        """Remove a record that is here."""
        del self._there[offset]
        if len(self._heap) > 2 * len(self._there):
            self._heap = sorted(self._there.values())
        self._update_next_at()

    def discard(self, records: OffsetSet) -> list[int]:
        """Remove records, and return those that were here."""
        found = among(self._there, records)
        for offset in found:
            self.remove(offset)
        return found

    def offsets(self) -> list[int]:
        """The offsets of all waiting records, in no order."""
        return list(self._there)


def among(offsets: Collection[int], records: OffsetSet) -> list[int]:
    """Return the offsets that are in both, at the cost of the smaller one."""
    if records.count < len(offsets):
        return [offset for part in records for offset in range(*part) if offset in offsets]
    return [offset for offset in offsets if offset in records]
