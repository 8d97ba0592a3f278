"""The open records of an ordered queue by key, and how many of them a key needs (rules Q7 and Q18).

A key's open records are its *window*, and those behind the first one are its *successors*. A worker may keep
successors in memory although it cannot start them, so their size has a bound.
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
PERIOD_MS: Final = 250
"""A key's pace is what it has finished in the current period and the one before."""


class KeyWindow:
    """The open records of one key."""

    __slots__ = ("busy", "bytes", "free", "key", "offered", "worker")

    def __init__(self, key: int) -> None:
        self.key: Final = key
        self.busy: Final[list[int]] = []
        """The records that somebody may hold, or whose outcome is not stored yet, in order."""
        self.free: Final[list[int]] = []
        """The other records, in order."""
        self.offered = 0
        """How many of the first `free` records are up for a lease."""
        self.worker: str | None = None
        """The worker that may get successors while records are `busy`; None if nobody may."""
        self.bytes = 0
        """Roughly the size of the successors."""

    def __len__(self) -> int:
        return len(self.busy) + len(self.free)


class KeyWindows:
    """The windows of one partition. No window is empty."""

    def __init__(self) -> None:
        self.by_key: Final[dict[int, KeyWindow]] = {}
        self.records: Final[dict[int, tuple[KeyWindow, int]]] = {}
        """The window and the size of each record, by offset."""
        self.bytes = 0
        """The size of all successors."""
        self.share_among(1)

    def share_among(self, partitions: int) -> None:
        """Set the room for a topic with this many partitions. The least size of a record shrinks with the
        room, so the number of tiny records that fit stays the same.
        """
        parts = max(partitions, FULL_PARTITIONS)
        self._bytes_max = BYTES_MAX * FULL_PARTITIONS // parts
        self._size_min = max(1, SIZE_BYTES_MIN * FULL_PARTITIONS // parts)

    def room(self, window: KeyWindow | None, size_bytes: int) -> int:
        """Return how many more records of this size a key may open. Its first record always has room."""
        # A key may grow while SHARES times its size is less than the free room. Each record adds its size
        # SHARES times to one side of that, and takes it once from the other.
        spare_bytes = self._bytes_max - self.bytes - (0 if window is None else SHARES * window.bytes)
        record_bytes = (SHARES + 1) * max(size_bytes, self._size_min)
        return max(0, -(-spare_bytes // record_bytes)) + (window is None)

    def add(self, offset: int, key: int, size_bytes: int, *, is_busy: bool = False) -> KeyWindow:
        """Add a record that is not here, and return its window. It must not go before an offered record."""
        size_bytes = max(size_bytes, self._size_min)
        window = self.by_key.get(key)
        if window is None:
            window = self.by_key[key] = KeyWindow(key)
        else:
            window.bytes += size_bytes
            self.bytes += size_bytes
        self.records[offset] = window, size_bytes
        insort(window.busy if is_busy else window.free, offset)
        return window

    def remove(self, offset: int, *, is_busy: bool) -> None:
        """Remove a record that is here, and is not offered."""
        window, size_bytes = self.records.pop(offset)
        offsets = window.busy if is_busy else window.free
        del offsets[bisect_left(offsets, offset)]
        left = len(window.busy) + len(window.free)
        if left <= 1 or size_bytes > window.bytes:
            size_bytes = window.bytes
        window.bytes -= size_bytes
        self.bytes -= size_bytes
        if not left:
            del self.by_key[window.key]


class KeyPace:
    """How many records each key has finished lately. A slow key needs few successors, and each one that a
    worker has would delay the key's move to another worker.
    """

    def __init__(self) -> None:
        self._latest: Counter[int] = Counter()
        self._before: Counter[int] = Counter()
        self._period = 0

    def tick(self, now_ms: int) -> None:
        """In a new period, keep only the counts of the last one."""
        period = now_ms // PERIOD_MS
        if period != self._period:
            self._before = self._latest if period == self._period + 1 else Counter()
            self._latest = Counter()
            self._period = period

    def note(self, key: int, count: int) -> None:
        """Count finished records of a key. Keys without further records need not be counted."""
        self._latest[key] += count

    def forget(self, key: int) -> None:
        """Count a key as slow again, because one of its records has come back."""
        self._latest.pop(key, None)
        self._before.pop(key, None)

    def leased_max(self, key: int) -> int:
        """Return how many records of a key a worker may have. It is a power of two, so that keys with about
        the same pace advance together, and their records share leases.
        """
        count = self._latest.get(key, 0) + self._before.get(key, 0)
        return 1 << (count | 1).bit_length() - 1

    def open_max(self, key: int) -> int:
        """Return how many open records a key needs."""
        return OPEN_MIN + 4 * (self._latest.get(key, 0) + self._before.get(key, 0))
