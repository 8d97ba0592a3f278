"""The open records of an ordered queue by key, and the room for their successors (rule Q18).

A key's *successors* are its open records behind the first one. A worker keeps them in memory although it
cannot start them, so their size has a bound.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from typing import Final

BYTES_MAX: Final = 16 << 20
"""The size of all successors of one partition, which a worker may have in memory."""
FULL_PARTITIONS: Final = 3
"""Up to this many partitions of a topic each get BYTES_MAX. More share that total, since one worker may have
them all.
"""
SIZE_BYTES_MIN: Final = 4 << 10
"""The least size that a record counts with, which bounds the number of successors."""
OPEN_MIN: Final = 16
"""How many records a key may have open, given room, if it has finished none lately."""
SHARES: Final = 4
"""One key's successors may take up to the free room divided by this, so that some is left for any
other key.
"""


class Successors:
    """The open records of each key, and the bytes of those that wait for an earlier record of their key.

    `in_order` reads the attributes, and only the methods change them.
    """

    def __init__(self) -> None:
        self.offsets: Final[dict[int, list[int]]] = {}
        """The open records of each key, in order. No list is empty."""
        self.records: Final[dict[int, tuple[int, int]]] = {}
        """The key and the size of each open record, by offset."""
        self.bytes_of: Final[dict[int, int]] = {}
        """The size of each key's successors. A key's first record does not count."""
        self.bytes = 0
        """The sum of `bytes_of`."""
        self.share_among(1)

    def share_among(self, partitions: int) -> None:
        """Set the room for a topic with this many partitions. The least size of a record shrinks with the
        room, so the number of tiny records that fit stays the same.
        """
        parts = max(partitions, FULL_PARTITIONS)
        self._bytes_max = BYTES_MAX * FULL_PARTITIONS // parts
        self._size_min = max(1, SIZE_BYTES_MIN * FULL_PARTITIONS // parts)

    def room(self, key: int, offset: int, size_bytes: int) -> int:
        """Return how many more records of this size a key may open, from this offset on."""
        # A key may grow while SHARES times its size is less than the free room. Each record adds its size
        # SHARES times to one side of that, and takes it once from the other.
        spare_bytes = self._bytes_max - self.bytes - SHARES * self.bytes_of.get(key, 0)
        record_bytes = (SHARES + 1) * max(size_bytes, self._size_min)
        count = max(0, -(-spare_bytes // record_bytes))
        offsets = self.offsets.get(key)
        if offsets is None or offset < offsets[0]:
            count += 1  # a key's first record is always admitted
        return count

    def add(self, offset: int, key: int, size_bytes: int) -> None:
        """Add a record that is not here."""
        self.records[offset] = key, max(size_bytes, self._size_min)
        offsets = self.offsets.get(key)
        if offsets is None:
            self.offsets[key] = [offset]
            self.bytes_of[key] = 0
            return
        # The new successor is this record, or else the one that was first until now.
        _, successor_bytes = self.records[max(offset, offsets[0])]
        insort(offsets, offset)
        self.bytes_of[key] += successor_bytes
        self.bytes += successor_bytes

    def remove(self, offset: int) -> int:
        """Remove a record that is here, and return its key."""
        key, size_bytes = self.records.pop(offset)
        offsets = self.offsets[key]
        del offsets[bisect_left(offsets, offset)]
        if not offsets:
            del self.offsets[key]
            del self.bytes_of[key]
            return key
        if offset < offsets[0]:  # it was the first, so the next record is no successor any more
            _, size_bytes = self.records[offsets[0]]
        self.bytes_of[key] -= size_bytes
        self.bytes -= size_bytes
        return key

    def is_over_half(self, size_bytes: int) -> bool:
        """Whether this size is over half of the room."""
        return 2 * size_bytes > self._bytes_max


class KeyThroughput:
    """How many records each key has finished in the last second or two. A slow key needs few successors, and
    each successor would prolong a fail-over, or a hand-over to another worker.
    """

    def __init__(self) -> None:
        self._latest: Counter[int] = Counter()
        self._before: Counter[int] = Counter()
        self._second = 0

    def tick(self, now_ms: int) -> None:
        """In a new second, keep only the counts of the last one."""
        second = now_ms // 1000
        if second != self._second:
            self._second = second
            self._before = self._latest
            self._latest = Counter()

    def note(self, key: int, count: int) -> None:
        """Count finished records of a key. Keys without further records need not be counted."""
        self._latest[key] += count

    def open_max(self, key: int) -> int:
        """Return how many open records a key needs."""
        return OPEN_MIN + 2 * (self._latest.get(key, 0) + self._before.get(key, 0))
