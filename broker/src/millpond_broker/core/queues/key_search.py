"""Finds the messages with a key in a partition that is not compacted (rules Q14 and Q27).

The index is one array of key hashes by offset. Searching a million of them takes a few milliseconds, and
needs no hash table that would have to be kept up to date while nobody asks.

`single_messages` and `selections` in `queues/`, and the SDK's embedded queue, run the searches.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from millpond.wire.errors import InvalidRequest
from millpond.wire.ranges import Range
from millpond.wire.records.batch import Batch, decode_batch
from millpond.wire.records.compacted import keys_of
from millpond.wire.records.header import Attributes
from millpond.wire.records.record import Record
from millpond_broker.core.queues.lease_table import LeaseTable

HASH_BYTES: Final = 4
SETTLED_MAX: Final = 1_000_000
"""How many records before a group's first unsettled one can be found."""
INDEXED_MAX: Final = 16_000_000
"""How many of a partition's newest records can be found, which limits an index to 64 MB."""
READ_BYTES: Final = 128 << 10
"""How much of the log is indexed in one step: some milliseconds' work if each record is a batch."""
PART_MAX: Final = 2000
"""How many offsets one step finds."""

Message = Record[bytes | None, bytes | None]


class Log(NamedTuple):
    """The committed records of a partition."""

    name: tuple[str, int]
    start: int
    end: int
    read: Callable[[int, int], Sequence[Batch]]
    """Given an offset and a size limit, returns the batches from the one with that offset on. Aborted batches
    are empty.
    """
    is_cached: Callable[[int, int], bool] = lambda _offset, _bytes_max: True
    """Asked before each `read`. If the answer is False, the search yields first, so the caller can wait."""


class KeyHashes:
    """The hashes of the keys of some consecutive records, extended at each search."""

    def __init__(self) -> None:
        self._start = 0
        """The offset of the first hash."""
        self._hashes = bytearray()
        """HASH_BYTES for each offset from `_start` on."""

    @property
    def _end(self) -> int:
        return self._start + len(self._hashes) // HASH_BYTES

    def offsets_of(self, keys: Iterable[bytes], offsets: Range, log: Log) -> Iterator[list[int] | None]:
        """Yield the offsets whose records may have these keys, in parts, and None after other work. No other
        search may use this object meanwhile.
        """
        for start in range(offsets.start, offsets.end, INDEXED_MAX):
            end = min(offsets.end, start + INDEXED_MAX)
            if start < self._start:
                self._start = start
                self._hashes.clear()
            self._drop_before(start)
            yield from self._extend(end, log)
            for key in keys:
                before: int | None = end
                while before is not None:
                    part = list[int]()
                    while len(part) < PART_MAX and (before := self._last_before(key, before)) is not None:
                        part.append(before)
                    yield part

    def _extend(self, end: int, log: Log) -> Iterator[None]:
        while self._end < end:
            if not log.is_cached(self._end, READ_BYTES):
                yield None
            batches = log.read(self._end, READ_BYTES)
            if not batches:
                break
            for batch in batches:
                self._add(batch)
            yield None

    def _drop_before(self, offset: int) -> None:
        if offset > self._start:
            del self._hashes[: (offset - self._start) * HASH_BYTES]
            self._start = offset

    def _add(self, batch: Batch) -> None:
        """Extend the index to the end of a batch. Offsets without a key, or without a record, get 0."""
        header = batch.header
        end = self._end
        hashes = array("I", bytes(HASH_BYTES * max(0, header.next_offset - end)))
        if header.record_count and not header.attributes & Attributes.CONTROL:
            keys, _, offsets = keys_of(batch)
            for offset, key in zip(offsets, keys or (), strict=False):
                if key is not None and offset >= end:
                    hashes[offset - end] = _hash_of(key)
        self._hashes += hashes

    def _last_before(self, key: bytes, offset: int) -> int | None:
        """Return the last offset before this one whose key has the same hash."""
        wanted = _hash_of(key).to_bytes(HASH_BYTES, sys.byteorder)
        end = (offset - self._start) * HASH_BYTES
        while end > 0:
            at = self._hashes.rfind(wanted, 0, end)
            if at < 0:
                break
            if at % HASH_BYTES == 0:
                return self._start + at // HASH_BYTES
            end = at + HASH_BYTES - 1  # the match straddles two hashes, so search on before it
        return None


class KeySearch(KeyHashes):
    """Finds the newest of one group's messages with a key."""

    def __init__(self, group: str) -> None:
        super().__init__()
        self._group = group.encode()

    def search(self, key: bytes, log: Log, table: LeaseTable) -> Iterator[Message | None]:
        """Yield None after each step of work, and last the newest message with this key, if there is one.

        The caller lets other work run between the steps, including other searches of this index. Raises
        InvalidRequest if nothing was found, but unsettled messages lie before the INDEXED_MAX newest.
        """
        start = max(log.start, log.end - INDEXED_MAX)
        # SETTLED_MAX does not apply in a dead-letter topic, where all letters count as settled.
        if table.has_letters:
            start = max(start, table.progress.head - SETTLED_MAX)
        self._drop_before(start)
        yield from self._extend(log.end, log)
        # Read the records with the key's hash, the newest first, until one really has the key.
        before = self._end
        while (offset := self._last_before(key, before)) is not None:
            if not log.is_cached(offset, 1):
                yield None
            message = _read_message(log, offset)
            before = offset
            if message is not None and self._is_match(message, key, table):
                yield message
                return
            yield None
        if log.end - INDEXED_MAX > max(log.start, table.progress.head):
            raise InvalidRequest(reason=f"only the newest {INDEXED_MAX} messages of a partition can be found")

    def _is_match(self, message: Message, key: bytes, table: LeaseTable) -> bool:
        """Whether a message has the key and is the group's. Groups share a dead-letter topic."""
        if message.key != key:
            return False
        return table.has_letters or message.headers.get("millpond-dead-group") == self._group


def _read_message(log: Log, offset: int) -> Message | None:
    """Return the message at an offset; None if there is none."""
    for batch in log.read(offset, 1)[:1]:
        if not batch.header.record_count:
            continue
        for message in decode_batch(batch).records(*log.name):
            if message.offset == offset:
                return message
    return None


def _hash_of(key: bytes) -> int:
    return crc32(key) or 1  # 0 stands for an offset without a key
