"""Keeps the last batches of a log that this broker leads in memory.

Followers, consumers and workers that keep up then get each small batch without a read from the disk. The
cache answers only while it agrees with the log; otherwise its caller reads the log.

`partition` fills the cache and reads from it, and `push_reader` and `serving/fetch.py` read from it.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from millpond.wire.records.batch import Batch
from millpond.wire.records.frame import FRAME_BYTES
from millpond.wire.records.header import parse_header
from millpond_broker.storage.log import Log
from millpond_broker.storage.log.state import WrittenBytes
from millpond_broker.storage.scan import StoredBatch

BYTES_MAX: Final = 16 << 10
"""The size of the cache of each partition that this broker leads, in bytes of the log. Each batch takes about
200 bytes more in memory, so a cache of the smallest batches takes four times this size.
"""


class LatestBatches:
    """A cache of a log's last batches. They are contiguous, from offset `_start` to `_end`."""

    def __init__(self) -> None:
        self._batches: deque[WrittenBytes] = deque()  # the newest first
        self._size_bytes = 0
        self._start = self._end = 0

    def add(self, offset: int, next_offset: int, written: list[WrittenBytes]) -> None:
        """Add the batches of an append. `written` is `Log.last_append`."""
        if not written or offset != self._end:
            self._end = offset if written else next_offset
            self.clear()
        self._end = next_offset
        for batch in written:
            self._batches.appendleft(batch)
            self._size_bytes += len(batch[-1])
            while self._size_bytes > BYTES_MAX:
                _, self._start, _, framed = self._batches.pop()
                self._size_bytes -= len(framed)

    def reaches(self, offset: int) -> bool:
        """Whether the cache goes back to this offset."""
        return self._size_bytes > 0 and self._start <= offset

    def clear(self) -> None:
        """Empty the cache."""
        self._batches.clear()
        self._size_bytes = 0
        self._start = self._end

    def read(self, log: Log, offset: int, bytes_max: int, below: int) -> list[StoredBatch]:
        """Like `Log.read`, but return an empty list if the batches are not all cached or may differ from the
        log.
        """
        batches = []
        for _, _, position, framed in self._find(log, offset, bytes_max, below):
            view = memoryview(framed)
            batch = Batch(parse_header(framed, FRAME_BYTES), view[FRAME_BYTES:])
            batches.append(StoredBatch(position, batch, view))
        return batches

    def read_bytes(
        self, log: Log, offset: int, bytes_max: int, below: int, *, with_frames: bool
    ) -> tuple[list[bytes], int]:
        """Like `read`, but return only the bytes of each batch, and the offset after the last."""
        batches = []
        for _, next_offset, _, framed in self._find(log, offset, bytes_max, below):
            batches.append(framed if with_frames else framed[FRAME_BYTES:])
            offset = next_offset
        return batches, offset

    def _find(self, log: Log, offset: int, bytes_max: int, below: int) -> list[WrittenBytes]:
        if not self._start <= offset < self._end == log.log_end or log.corruption is not None:
            return []
        if offset < log.compacted_to or not log.log_start <= offset < below:
            return []
        if self._batches[0][0] == offset:
            return [self._batches[0]]  # what readers that keep up ask for
        found = []
        for batch in self._batches:
            base_offset = batch[0]
            if base_offset < below:
                found.append(batch)
            if base_offset <= offset:
                break
        found.reverse()
        if bytes_max < self._size_bytes:
            for count, (*_, framed) in enumerate(found):
                bytes_max -= len(framed) - FRAME_BYTES
                if count and bytes_max < 0:  # the first batch is returned whatever its size
                    return found[:count]
        return found
