"""Sets of offsets, kept as ranges: for example the settled, leased or aborted offsets of a partition."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

OFFSET_MAX: Final = 1 << 63
"""Greater than any offset."""


class Range(NamedTuple):
    """Offsets from `start` up to, but not including, `end`."""

    start: int
    end: int

    def __contains__(self, offset: object) -> bool:
        return isinstance(offset, int) and self.start <= offset < self.end


class OffsetSet:
    """Offsets as disjoint ranges with gaps between them. A change costs the number of ranges behind it."""

    __slots__ = ("_ends", "_starts", "count")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self.count = 0
        """The number of offsets."""
        self._starts: list[int] = []
        self._ends: list[int] = []
        for start, end in ranges:
            self.add(start, end)

    def add(self, start: int, end: int) -> None:
        """Add a range. Some of it may be there already."""
        if start >= end:
            return
        starts = self._starts
        ends = self._ends
        if ends and start == ends[-1]:  # the usual case: in order
            self.count += end - start
            ends[-1] = end
            return
        if not ends or start > ends[-1]:
            self.count += end - start
            starts.append(start)
            ends.append(end)
            return
        first = bisect_left(ends, start)
        last = bisect_right(starts, end)
        self.count -= sum(ends[first:last]) - sum(starts[first:last])
        if first < last:
            start = min(start, starts[first])
            end = max(end, ends[last - 1])
        self.count += end - start
        starts[first:last], ends[first:last] = [start], [end]

    def discard(self, start: int, end: int) -> None:
        """Remove a range. Some of it may be missing."""
        if start >= end:
            return
        starts = self._starts
        ends = self._ends
        first = bisect_right(ends, start)
        last = bisect_left(starts, end)
        if first >= last:
            return
        lowest = starts[first]
        highest = ends[last - 1]
        self.count -= sum(ends[first:last]) - sum(starts[first:last])
        del starts[first:last], ends[first:last]
        for kept_start, kept_end in (end, highest), (lowest, start):
            if kept_start < kept_end:
                self.count += kept_end - kept_start
                starts.insert(first, kept_start)
                ends.insert(first, kept_end)

    def pop(self, records: Range) -> list[Range]:
        """Remove a range, and return the parts of it that were in the set."""
        if self._starts == [records.start] and self._ends == [records.end]:  # the usual case: all there is
            self._starts = []
            self._ends = []
            self.count = 0
            return [records]
        parts = list(self.within(*records))
        self.discard(*records)
        return parts

    def within(self, start: int, end: int) -> Iterator[Range]:
        """The offsets of this range that are in the set, in order. The set must not change meanwhile."""
        if start >= end:
            return
        starts = self._starts
        ends = self._ends
        for at in range(bisect_right(ends, start), bisect_left(starts, end)):
            yield Range(max(starts[at], start), min(ends[at], end))

    def count_before(self, offset: int) -> int:
        """The number of lower offsets. It costs the number of ranges on the side that has fewer."""
        starts = self._starts
        ends = self._ends
        at = bisect_left(starts, offset)
        beyond = max(0, ends[at - 1] - offset) if at else 0
        if 2 * at < len(starts):
            return sum(ends[:at]) - sum(starts[:at]) - beyond
        return self.count - sum(ends[at:]) + sum(starts[at:]) - beyond

    def missing(self, start: int, end: int) -> Iterator[Range]:
        """The offsets of this range that are not in the set, in order. The set must not change meanwhile."""
        at = start
        for part in self.within(start, end):
            if at < part.start:
                yield Range(at, part.start)
            at = part.end
        if at < end:
            yield Range(at, end)

    def __contains__(self, offset: int) -> bool:
        at = bisect_right(self._starts, offset) - 1
        return at >= 0 and offset < self._ends[at]

    def __iter__(self) -> Iterator[Range]:
        return map(Range, self._starts, self._ends)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OffsetSet) and (self._starts, self._ends) == (other._starts, other._ends)

    __hash__ = None  # type: ignore[assignment] # it changes

    def __repr__(self) -> str:
        return f"OffsetSet({[tuple(part) for part in self]})"

    def copy(self) -> OffsetSet:
        """Return another set with the same offsets."""
        made = OffsetSet()
        made._starts, made._ends, made.count = self._starts.copy(), self._ends.copy(), self.count
        return made


def ranges_of(offsets: Iterable[int]) -> list[tuple[int, int]]:
    """Return distinct offsets, in any order, as sorted ranges with exclusive ends."""
    ordered = sorted(offsets)
    if ordered and ordered[-1] - ordered[0] + 1 == len(ordered):  # the usual case: no gaps
        return [(ordered[0], ordered[-1] + 1)]
    made: list[tuple[int, int]] = []
    for offset in ordered:
        if made and made[-1][1] == offset:
            made[-1] = (made[-1][0], offset + 1)
        else:
            made.append((offset, offset + 1))
    return made


def first_unskipped(offset: int, skipped: Container[int]) -> int:
    """Return the first offset from this one on that is not skipped."""
    while offset in skipped:
        offset += 1
    return offset
