"""What a queue's filter rejects among the records that the queue has not reached (rule Q21).

The verdicts take a bit for each offset, and are never stored. A leader settles rejected records only a little
ahead of its leases, since each range between two matches is part of the stored state.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from millpond.wire.filters import Filter
from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range

CHUNK: Final = 4096
"""How many verdicts one integer has."""
AHEAD_MAX: Final = 1 << 26
"""How many offsets are judged ahead, which takes 10 MiB. Those beyond count as backlog."""
RANGES_MAX: Final = 256
"""How many rejected ranges are settled ahead of the next lease."""
_REJECTED: Final = re.compile("1+")
_DIGITS: Final = bytes.maketrans(b"\0\1", b"10")


class FilterVerdicts:
    """The verdicts of one filter from `start` to `end`. Rejected records before `start` are settled."""

    def __init__(self, text: str, parsed: Filter, start: int, doubtful: OffsetSet) -> None:
        """`doubtful`: records before `start` that an earlier leader may not have judged."""
        self.text: Final = text
        self.filter: Final = parsed
        self.doubtful: Final = doubtful
        self.unwanted: Final = OffsetSet()
        """Those of them that it rejects. They are settled unless a worker reclaims them."""
        self.start = self.end = start
        self._first = start // CHUNK
        self._chunks: list[int] = []
        """From chunk number `_first` on, with a set bit for each rejected offset."""
        self._before: list[int] = []
        """How many bits the earlier chunks have or had."""
        self._ahead: deque[int] = deque()
        """The ends of the settled ranges that leasing has not passed."""

    def add(self, accepted: Sequence[bool]) -> None:
        """Take the verdicts for the offsets from `end` on."""
        digits = bytes(accepted).translate(_DIGITS)
        while digits:
            number, at = divmod(self.end, CHUNK)
            if number == self._first + len(self._chunks):
                self._before.append(self._before[-1] + self._chunks[-1].bit_count() if self._chunks else 0)
                self._chunks.append(0)
            some = digits[: CHUNK - at]
            digits = digits[CHUNK - at :]
            self._chunks[-1] |= int(some[::-1], 2) << at
            self.end += len(some)

    def pass_to(self, offset: int) -> None:
        """Forget the verdicts before an offset, where all is settled or has matched."""
        self.start = max(self.start, offset)
        if self.start >= self.end:
            self.end = self.start
            self._chunks = []
            self._before = []
        count = self.start // CHUNK - self._first
        del self._chunks[:count], self._before[:count]
        self._first += count

    def take_rejected(self, next_offset: int) -> list[Range]:
        """Return the next ranges to settle, as far as leasing at `next_offset` leaves room for them."""
        self.pass_to(next_offset)
        ahead = self._ahead
        found = list[Range]()
        while ahead and ahead[0] <= next_offset:
            ahead.popleft()
        reached = self.start
        if len(ahead) <= RANGES_MAX // 2:
            for part in self.rejected(self.start, self.end):
                if ahead and ahead[-1] == part.start:
                    ahead.pop()
                elif len(ahead) >= RANGES_MAX:
                    reached = part.start
                    break
                ahead.append(part.end)
                is_next = found and found[-1].end == part.start
                found.append(Range(found.pop().start, part.end) if is_next else part)
            else:
                reached = self.end
        self.pass_to(reached)
        return found

    def rejected(self, start: int, end: int) -> Iterator[Range]:
        """Yield the rejected offsets of a range that are not settled yet. A range ends with its chunk."""
        start = max(start, self.start)
        end = min(end, self.end)
        while start < end:
            number, at = divmod(start, CHUNK)
            length = min(CHUNK - at, end - start)
            bits = (self._chunks[number - self._first] >> at) & ((1 << length) - 1)
            for run in _REJECTED.finditer(f"{bits:b}"[::-1]):
                yield Range(start + run.start(), start + run.end())
            start += length

    def undecided(self) -> OffsetSet:
        """Return the offsets that count as backlog now, although the filter may yet take them out of it."""
        return OffsetSet([*self.doubtful, *self.unwanted, (self.end, OFFSET_MAX)])

    def first_accepted(self, start: int) -> int:
        """Skip the offsets from `start` on that are rejected and not settled, in logarithmic time."""
        return start + bisect_left(
            range(start, self.end), True, key=lambda at: self.count(start, at + 1) <= at - start
        )

    def count(self, start: int, end: int) -> int:
        """Count those offsets, in constant time."""
        start = max(start, self.start)
        end = min(end, self.end)
        return (
            self._count_through(end - 1) - self._count_through(start) + (start in self) if start < end else 0
        )

    def _count_through(self, offset: int) -> int:
        number, at = divmod(offset - self._first * CHUNK, CHUNK)
        return self._before[number] + (self._chunks[number] & ((2 << at) - 1)).bit_count()

    def __contains__(self, offset: int) -> bool:
        """Whether the offset is rejected, and not settled yet."""
        number, at = divmod(offset - self._first * CHUNK, CHUNK)
        return self.start <= offset < self.end and bool(self._chunks[number] >> at & 1)
