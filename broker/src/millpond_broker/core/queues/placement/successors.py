"""The open records of an ordered queue by key, and the room for their successors (rule Q18).

A key's *successors* are its open records behind the first one.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from typing import Final

BYTES_MAX: Final = 16 << 20
"""The size of all successors of one partition, which a worker may have in memory."""
FULL_PARTITIONS: Final = 3
"""More partitions than these share what these would have, since one worker may have them all."""
SIZE_BYTES_MIN: Final = 4 << 10
"""The least size that a record counts with, which bounds the number of successors."""
OPEN_MIN: Final = 16
"""How many open records a key may have that has finished none lately, if there is room."""
SHARES: Final = 4
"""One key's successors may take this fraction of what is free, so that some room is left for any key."""


class Successors:
    """Counts the bytes of the open records that wait for an earlier one of their key."""

    def __init__(self) -> None:
        self.offsets: Final[dict[int, list[int]]] = {}
        """The open records of each key, in order."""
        self.known: Final[dict[int, tuple[int, int]]] = {}
        """The key and size of each of them."""
        self.bytes_of: Final[dict[int, int]] = {}
        self.bytes = 0
        self.share_among(1)

    def share_among(self, partitions: int) -> None:
        """Set the room for a topic with this many partitions. As many tiny records fit as before."""
        parts = max(partitions, FULL_PARTITIONS)
        self._bytes_max = BYTES_MAX * FULL_PARTITIONS // parts
        self._size_min = max(1, SIZE_BYTES_MIN * FULL_PARTITIONS // parts)

    def room(self, key: int, offset: int, size_bytes: int) -> int:
        """Return how many more records of this size a key may open, from this offset on."""
        offsets = self.offsets.get(key)
        free = self._bytes_max - self.bytes - SHARES * self.bytes_of.get(key, 0)
        count = max(0, -(-free // ((SHARES + 1) * max(size_bytes, self._size_min))))
        return count + (offsets is None or offset < offsets[0])

    def add(self, offset: int, key: int, size_bytes: int) -> None:
        """Add a record that is not here."""
        self.known[offset] = key, max(size_bytes, self._size_min)
        if (offsets := self.offsets.get(key)) is None:
            self.offsets[key], self.bytes_of[key] = [offset], 0
            return
        size_bytes = self.known[max(offset, offsets[0])][1]
        insort(offsets, offset)
        self.bytes_of[key] += size_bytes
        self.bytes += size_bytes

    def remove(self, offset: int) -> int:
        """Remove a record that is here, and return its key."""
        key, size_bytes = self.known.pop(offset)
        offsets = self.offsets[key]
        del offsets[bisect_left(offsets, offset)]
        if not offsets:
            del self.offsets[key], self.bytes_of[key]
            return key
        if offset < offsets[0]:
            size_bytes = self.known[offsets[0]][1]
        self.bytes_of[key] -= size_bytes
        self.bytes -= size_bytes
        return key

    def is_much(self, size_bytes: int) -> bool:
        """Whether this is over half of the room."""
        return 2 * size_bytes > self._bytes_max


class KeyThroughput:
    """How many records each key has finished in the last second or two. A slow key needs few successors, and
    each one would prolong a fail-over, or a hand-over to another worker.
    """

    def __init__(self) -> None:
        self._latest: Counter[int] = Counter()
        self._before: Counter[int] = Counter()
        self._second = 0

    def tick(self, now_ms: int) -> None:
        """Forget what was long ago."""
        if now_ms // 1000 != self._second:
            self._second, self._before, self._latest = now_ms // 1000, self._latest, Counter()

    def note(self, key: int, count: int) -> None:
        """Count finished records of a key that has more."""
        self._latest[key] += count

    def open_max(self, key: int) -> int:
        """Return how many open records a key needs."""
        return OPEN_MIN + 2 * (self._latest.get(key, 0) + self._before.get(key, 0))
