"""Caches the records that a group of workers has read lately, so that leases do not decode a batch again.

Each group's thread (`work`) has a cache of its own, which it also passes to `_letters`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable
from itertools import accumulate, takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from millpond.embedded.partition import Partition, RawRecord

READ_BYTES: Final = 1 << 20
"""The largest read. A read that continues an earlier chunk asks for twice that chunk's size, up to this."""
BYTES_MAX: Final = 16 << 20
CHUNKS_MAX: Final = 256
SCATTERED_BYTES: Final = BYTES_MAX // CHUNKS_MAX
"""The least that is kept of a *scattered* read: one for a lease out of log order, as when many keys take
turns whose records lie in distant batches.
"""
RECORD_BYTES: Final = 200
"""The approximate memory that the objects of a record take besides their contents."""
_OFFSET: Final = attrgetter("offset")


class Chunk(NamedTuple):
    """The records of one read, from offset `start` up to `end`."""

    place: int
    start: int
    end: int
    records: list[RawRecord]
    size_bytes: int

    def between(self, start: int, end: int) -> list[RawRecord]:
        """Return the records between two offsets."""
        records = self.records
        return records[bisect_left(records, start, key=_OFFSET) : bisect_left(records, end, key=_OFFSET)]


def size_of(records: Iterable[RawRecord]) -> int:
    """Estimate the memory that records take."""
    size = 0
    for _, _, _, _, key, value, headers in records:
        size += RECORD_BYTES + len(key or b"") + len(value or b"")
        for _, content in headers.multi_items():
            size += RECORD_BYTES + len(content)
    return size


class ReadAhead:
    """Keeps the latest chunks of a queue's logs, within BYTES_MAX and CHUNKS_MAX."""

    def __init__(self, log_at: Callable[[int], Partition]) -> None:
        self._log_at = log_at
        self._chunks: list[Chunk] = []
        """The most recently used chunk comes first."""

    def chunk_at(self, place: int, offset: int, *, is_scattered: bool = False) -> Chunk | None:
        """Return the chunk with this offset, or None at the end of the log. Raises as `Partition.read`.

        With `is_scattered`, only the first records of a new read are kept, so that the cache has room for
        chunks from many parts of the log.
        """
        chunks = self._chunks
        read_bytes = 1
        share = max(SCATTERED_BYTES, BYTES_MAX // (4 * len(chunks) + 4))
        for at, chunk in enumerate(chunks):
            if chunk.place == place and chunk.start <= offset <= chunk.end:
                if offset < chunk.end:
                    chunks.insert(0, chunks.pop(at))
                    return chunk
                read_bytes = min(share if is_scattered else READ_BYTES, READ_BYTES, 2 * chunk.size_bytes)
        if not (records := self._log_at(place).read(offset, read_bytes)):
            return None
        if is_scattered:
            sizes = accumulate(size_of([record]) for record in records)
            del records[1 + sum(1 for _ in takewhile(lambda size: size < share, sizes)) :]
        # A chunk that ends where the new one begins has been used up.
        chunks[:] = [chunk for chunk in chunks if (chunk.place, chunk.end) != (place, offset)]
        chunks.insert(0, Chunk(place, offset, records[-1].offset + 1, records, size_of(records)))
        del chunks[CHUNKS_MAX:]
        while len(chunks) > 1 and sum([chunk.size_bytes for chunk in chunks]) > BYTES_MAX:
            chunks.pop()
        return chunks[0]
