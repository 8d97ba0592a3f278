"""The queue of records that await redelivery."""

from __future__ import annotations

import heapq
import math

from millpond.wire.ranges import OFFSET_MAX, OffsetSet


class Waiting:
    """Redeliveries, ordered by due time, or by offset in ordered delivery (rule Q7)."""

    def __init__(self) -> None:
        self.is_in_order = False
        self.next_at = math.inf
        """From when the next record can be leased. In ordered delivery, that is before it is due."""
        self._heap: list[tuple[float, int, float]] = []
        """(sort key, offset, due time) of each record."""
        self._there: dict[int, None] = {}
        self._end = OFFSET_MAX
        self._greatest = -1
        """No record with a greater offset was ever added."""

    def __contains__(self, offset: int) -> bool:
        return offset in self._there

    def __len__(self) -> int:
        return len(self._heap)

    def sort(self, *, in_order: bool) -> None:
        """Order redeliveries by offset (ordered queues) or by due time."""
        if in_order is not self.is_in_order:
            self.is_in_order = in_order
            self._sort_again()

    def hold_from(self, end: int) -> None:
        """Let no record from this offset on become due. A new leader redelivers all that the last one may
        have leased, which can include records of open transactions (rule 21).
        """
        before, self._end = self._end, end
        if before != end and min(before, end) <= self._greatest:
            self._sort_again()

    def _entry(self, offset: int, due_at: float) -> tuple[float, int, float]:
        if offset >= self._end:
            return math.inf, offset, due_at
        return 0.0 if self.is_in_order else due_at, offset, due_at

    def _sort_again(self) -> None:
        self._heap = [self._entry(offset, due_at) for _, offset, due_at in self._heap]
        heapq.heapify(self._heap)
        self._update_next_at()

    def _update_next_at(self) -> None:
        if not self._heap or self._heap[0][1] >= self._end:
            self.next_at = math.inf
        else:
            self.next_at = -math.inf if self.is_in_order else self._heap[0][2]

    def add(self, offset: int, due_at: float) -> None:
        """Add a record that may be leased again from `due_at` on."""
        self._there[offset] = None
        self._greatest = max(offset, self._greatest)
        heapq.heappush(self._heap, self._entry(offset, due_at))
        self._update_next_at()

    def first(self) -> tuple[int, float] | None:
        """The offset and due time of the next record, or None."""
        return self._heap[0][1:] if self._heap else None

    def pop(self) -> tuple[int, float]:
        """Remove the next record, and return its offset and due time."""
        _, offset, due_at = heapq.heappop(self._heap)
        self._there.pop(offset, None)
        self._update_next_at()
        return offset, due_at

    def discard(self, records: OffsetSet) -> bool:
        """Remove records that are settled. Return whether any of them was waiting."""
        kept = [item for item in self._heap if item[1] not in records]
        if len(kept) == len(self._heap):
            return False
        heapq.heapify(kept)
        self._heap = kept
        self._update_next_at()
        self._there = dict.fromkeys(offset for _, offset, _ in kept)
        return True

    def offsets(self) -> list[int]:
        """The offsets of all waiting records, in no order."""
        return [offset for _, offset, _ in self._heap]
