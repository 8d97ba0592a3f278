"""Keeps the last batches of a log that this broker leads in memory.

Followers, consumers and workers that keep up then get each small batch without a read from the disk. The
cache answers only while it agrees with the log; otherwise its caller reads the log.

`partition` fills the cache and reads from it, and `push_reader` reads from it.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from millpond_broker.storage.log import Log
from millpond_broker.storage.scan import StoredBatch

BYTES_MAX: Final = 16 << 10
"""The size of the cache of each partition that this broker leads, in bytes of the log. Each batch takes about
900 bytes more in memory, so a cache of the smallest batches takes ten times this size.
"""


class LatestBatches:
    """A cache of a log's last batches. They are contiguous and end at offset `_end`."""

    def __init__(self) -> None:
        self._batches: deque[StoredBatch] = deque()
        self._size_bytes = 0
        self._end = 0

    def add(self, offset: int, next_offset: int, stored: StoredBatch | None) -> None:
        """Add a batch that was appended. `stored` is None if the batch is too large to cache."""
        if stored is None or offset != self._end:
            self.clear()
        self._end = next_offset
        if stored is not None:
            self._batches.append(stored)
            self._size_bytes += len(stored.framed)
            while self._size_bytes > BYTES_MAX:
                self._size_bytes -= len(self._batches.popleft().framed)

    def reaches(self, offset: int) -> bool:
        """Whether the cache goes back to this offset."""
        return bool(self._batches) and self._batches[0].batch.header.base_offset <= offset

    def clear(self) -> None:
        """Empty the cache."""
        self._batches.clear()
        self._size_bytes = 0

    def read(self, log: Log, offset: int, bytes_max: int, below: int) -> list[StoredBatch]:
        """Like `Log.read`, but return an empty list if the batches are not all cached or may differ from the
        log.
        """
        if log.log_end != self._end or log.corruption is not None:
            return []
        if offset < log.compacted_to or not log.log_start <= offset < below:
            return []
        if self._batches and self._batches[-1].batch.header.base_offset == offset:
            return [self._batches[-1]]  # what readers that keep up ask for
        newest_first: list[StoredBatch] = []
        for stored in reversed(self._batches):
            header = stored.batch.header
            if header.next_offset <= offset:
                return []  # no cached batch has this offset
            if header.base_offset < below:
                newest_first.append(stored)
            if header.base_offset <= offset:
                break
        else:
            return []  # the cache does not go back to this offset
        batches: list[StoredBatch] = []
        size_bytes = 0
        for stored in reversed(newest_first):
            size_bytes += stored.batch.header.size_bytes
            if batches and size_bytes > bytes_max:  # the first batch is returned whatever its size
                break
            batches.append(stored)
        return batches
