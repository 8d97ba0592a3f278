"""What a key index reads from its log: batches to catch up with, values, and the keys that have expired.

A key's *version* is the offset of its latest record plus one. Each function or step does a bounded amount of
work, and raises what `read` raises.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from millpond.wire.companions import EXPIRES
from millpond.wire.jobs import FAILED_MS, JOB
from millpond.wire.records.batch import decode_batch
from millpond.wire.records.slices import Slices
from millpond.wire.uptime import Uptime
from millpond_broker.core.keys.index import STEP_RECORDS, KeyIndex, digest_of
from millpond_broker.storage.log import Log
from millpond_broker.storage.scan import StoredBatch

Read = Callable[[int, int], Sequence[StoredBatch]]
"""`Log.read` up to the end of the log. The arguments are an offset and the most bytes."""
IsCached = Callable[[int, int], bool]
"""Whether a `Read` with these arguments would not wait for the disk. Otherwise the step ends without that
read.
"""

OVERFLOW: Final = 2
"""An index stops at this many times `keys_max`. The margin is for a log that has more keys than are accepted
now. Keys of open transactions do not count, since an index that has stopped would never reach their markers.
"""
STEP_BYTES: Final = 256 << 10
"""How much a reader of single records reads between two pauses."""
_FEED_BYTES: Final = (16 << 10, 256 << 10)
"""The least and the most of the log that an index is given at a time."""
_FEED_BATCHES: Final = 64
"""Between these bounds, it is given about this many batches, by the size of the last ones."""
_READ_COST_BYTES: Final = 8 << 10
"""The fixed cost of a read: it takes as long as this many bytes, besides its own."""
_EXPIRED_MAX: Final = 1 << 14
"""How many expired keys are looked up in the log together, in the order of their offsets."""


def is_current(index: KeyIndex, log: Log) -> bool:
    """Whether the index has applied the whole log."""
    return index.end == log.log_end and not index.is_busy


def _always(_offset: int, _bytes_max: int) -> bool:
    return True


def catch_up(index: KeyIndex, log: Log, read: Read, is_cached: IsCached = _always) -> None:
    """Do one step towards the end of the log."""
    if not index.is_busy and index.end < log.log_end:
        least, most = _FEED_BYTES
        bytes_max = min(most, max(least, _FEED_BATCHES * index.batch_bytes))
        bytes_max = bytes_max * index.step_records // STEP_RECORDS
        if not is_cached(index.end, bytes_max):
            return
        batches = [stored.batch for stored in read(index.end, bytes_max)]
        if batches:
            index.batch_bytes = sum(len(batch.data) for batch in batches) // len(batches)
            index.feed(batches, log.producers.transactions)
        else:
            index.end = log.log_end  # only a gap is left
    index.work(1)


class RecordReader:
    """Reads records by their versions. It keeps the last batch, so ask in the order of versions."""

    def __init__(self, read: Read) -> None:
        self.cost_bytes = 0
        """The work done so far, counted as bytes. The caller pauses by it, and may reset it."""
        self._read = read
        self._records: Slices | None = None
        self._offsets = range(0)

    def has(self, version: int) -> bool:
        """Whether this version needs no further read."""
        return version - 1 in self._offsets

    def key(self, version: int) -> bytes | None:
        """Return the key of a version, or None if compaction has removed its record."""
        return self._part(version - 1, Slices.key)

    def value(self, version: int) -> bytes | None:
        """Return the value of a version, or None if compaction has removed its record."""
        return self._part(version - 1, Slices.value)

    def _part(self, offset: int, part: Callable[[Slices, int], bytes]) -> bytes | None:
        if offset not in self._offsets:
            self.cost_bytes += _READ_COST_BYTES
            for stored in self._read(offset, 1):
                header = stored.batch.header
                self._records = Slices(stored.batch)
                self._offsets = range(header.base_offset, header.next_offset)
                self.cost_bytes += header.size_bytes
        if self._records is None:
            return None
        position = self._records.position_of(offset)
        if position is None:
            return None
        data = part(self._records, position)
        self.cost_bytes += len(data) + _READ_COST_BYTES // 16
        return data


class Lifetime(NamedTuple):
    """When the record of a version was written, by its timestamp, and when it expires."""

    version: int
    written_ms: int
    expires_ms: int


def lifetimes(versions: Iterable[int], read: Read) -> Iterator[Lifetime]:
    """Yield the lifetimes of those versions whose records the log still has. All must have an expiry."""
    remaining = sorted(versions, reverse=True)  # the lowest is taken from the end
    while remaining:
        first = remaining.pop()
        wanted = {first}
        for stored in read(first - 1, 1):
            while remaining and remaining[-1] <= stored.batch.header.next_offset:  # in the same batch
                wanted.add(remaining.pop())
            records = decode_batch(stored.batch)
            for offset, written_ms, headers in zip(
                records.offsets, records.timestamps, records.headers or (), strict=False
            ):
                if offset + 1 in wanted:
                    yield Lifetime(offset + 1, written_ms, int(headers[EXPIRES]))


def with_their_uptime(
    index: KeyIndex, due: Iterable[bytes], read: Read, uptime: Uptime, now_ms: int
) -> list[bytes]:
    """Return those of the `due` keys of an app's state that may expire now, and put off the expiry of the
    others (rule K5).

    A key that was to live for FAILED_MS or longer must also have had that much uptime. Such keys are failed
    jobs, which somebody may want to retry, and what the continuation of a batch needs.
    """
    key_by_version = {}
    for key in due:
        version, _ = index.entries.get(digest_of(key))
        key_by_version[version] = key
    reader = RecordReader(read)
    for version, written_ms, expires_ms in lifetimes(key_by_version, read):
        if expires_ms - written_ms < FAILED_MS:
            continue
        left_ms = FAILED_MS - uptime.since_ms(written_ms)
        if left_ms > 0 and not _is_only_result(key_by_version[version], reader.value(version)):
            key = key_by_version.pop(version)
            index.entries.put(digest_of(key), version, now_ms + left_ms)
    return list(key_by_version.values())


def _is_only_result(key: bytes, value: bytes | None) -> bool:
    """Whether a record is that of a done job in no batch. Such a record needs no uptime: it lives for the
    `keep` that a user has set.
    """
    if not key.startswith(JOB.encode()):
        return False
    try:
        status = json.loads(value or b"")
        if status.get("phase") != "done":
            return False
        is_in_batch = status["call"].get("member") or status.get("is_adopted")
    except (ValueError, RecursionError, AttributeError, KeyError):
        return False  # any writer of the topic can store a malformed record
    return not is_in_batch


def expiring_keys(
    index: KeyIndex, read: Read, now_ms: int, is_cached: IsCached = _always
) -> Iterator[list[bytes]]:
    """Yield, step by step, the keys that had expired at this time. A step may yield none. A key may have been
    written again before it is yielded, so pass them through `KeyIndex.expired_among`.
    """
    versions: list[int] = []
    for expired in index.entries.expired(now_ms):
        versions += expired
        if len(versions) >= _EXPIRED_MAX:
            yield from _keys_of(versions, read, is_cached)
            versions = []
        yield []
    yield from _keys_of(versions, read, is_cached)


def _keys_of(versions: list[int], read: Read, is_cached: IsCached) -> Iterator[list[bytes]]:
    """Yield the keys of these versions, step by step. A step ends after STEP_BYTES, or at a record that is
    not cached.
    """
    reader = RecordReader(read)
    keys = list[bytes]()
    for version in sorted(versions):
        while not (reader.has(version) or is_cached(version - 1, 1)):
            yield keys
            keys = []
        if (key := reader.key(version)) is not None:
            keys.append(key)
        if reader.cost_bytes >= STEP_BYTES:
            yield keys
            reader.cost_bytes = 0
            keys = []
    yield keys
