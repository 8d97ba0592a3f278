"""Hashes the keys by which the records of a batch are ordered or take turns.

A *source* says where such a key comes from: it is one of the constants below, or HEADER and a name. The
hashes are stored with deferred records, so they must not change between versions.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import mmh3

from millpond.wire.errors import CorruptBatch
from millpond.wire.records.batch import Batch, declared_body_bytes, decode_batch_parts
from millpond.wire.records.compacted import keys_of
from millpond.wire.records.header import Attributes
from millpond_broker.core.queues.deferred.keys import ORDER, key_of_kind

KEY: Final = "key"
"""The source for the record's key. Records without one share a key."""
KEY_IF_ANY: Final = "key if any"
"""The source for the record's key, where records without one do not wait for each other."""
ONE_KEY: Final = "one key"
"""The source for which all records have the same key."""
HEADER: Final = "header:"
"""The beginning of a source that names a header."""
NO_RECORD: Final = 0
"""In place of a hash, for an offset that has no record for workers."""
_NO_KEY: Final = 1
"""In place of a hash, for a record without a key."""
UNORDERED: Final = 4
"""In place of a hash, for a record that waits for no other. If it is deferred, it gets an `own_key`."""


class RecordKeys(NamedTuple):
    """A hash for each offset from `start` on, and roughly the size of each record."""

    start: int
    hashes: Sequence[int]
    size_bytes: int = 0

    @property
    def end(self) -> int:
        return self.start + len(self.hashes)


def record_keys(batch: Batch, source: str) -> RecordKeys:
    """Return the keys of a batch that has records. Raises UnsupportedFormat, if it has to decompress."""
    header = batch.header
    span = range(header.base_offset, header.next_offset)
    offsets: Sequence[int] = span
    keys: Sequence[bytes | None] | None = None
    try:
        size_bytes = declared_body_bytes(batch) // header.record_count
        if source != ONE_KEY:
            offsets, keys = _decode(batch, source)
    except CorruptBatch:  # workers get such records without keys, and reject them
        size_bytes = 0
    return hashed(span, offsets, keys or [None] * len(offsets), source, size_bytes)


def _decode(batch: Batch, source: str) -> tuple[Sequence[int], Sequence[bytes | None] | None]:
    """Return the offsets of a batch's records, and their keys. None for the keys: no record has one."""
    if not source.startswith(HEADER):
        decoded = keys_of(batch)
        return decoded.offsets, decoded.keys
    name = source.removeprefix(HEADER)
    offsets = list[int]()
    keys = list[bytes | None]()
    for part in decode_batch_parts(batch):
        offsets += part.offsets
        if part.headers is None:
            keys += [None] * len(part.offsets)
        else:
            keys += [headers.get(name) for headers in part.headers]
    return offsets, keys


def hashed(
    span: range, offsets: Sequence[int], keys: Sequence[bytes | None], source: str, size_bytes: int = 0
) -> RecordKeys:
    """Hash the keys of the records at `offsets`. The other offsets of `span` get NO_RECORD."""
    hash_of: dict[bytes | None, int] = {None: UNORDERED if source == KEY_IF_ANY else _NO_KEY}
    for key in set(keys):
        if key is not None:
            hash_of[key] = _hash(key)
    hashes = list(map(hash_of.__getitem__, keys))
    if len(offsets) < len(span):
        by_offset = dict(zip(offsets, hashes, strict=True))
        hashes = [by_offset.get(offset, NO_RECORD) for offset in span]
    # The size is rounded up to a power of two, so that similar records share their `Note` when deferred.
    return RecordKeys(span.start, hashes, 1 << size_bytes.bit_length())


def order_key(key: bytes) -> int:
    """Return the number by which an ordered queue knows a record's key."""
    return key_of_kind(ORDER, _hash(key))


def borrowed_order_keys(key: bytes) -> tuple[int, ...]:
    """Return the numbers of a key that dead letters borrow. The empty key also stands for none."""
    return (order_key(key),) if key else (order_key(key), key_of_kind(ORDER, _NO_KEY))


def held_keys(paused: Mapping[int, bytes], borrowed: Mapping[int, bytes]) -> Mapping[int, bytes]:
    """Return all keys whose messages are not leased (rules Q25 and Q28), without copying them."""
    if not borrowed:
        return paused
    keyless = dict.fromkeys(borrowed_order_keys(b""), b"") if order_key(b"") in borrowed else {}
    return ChainMap(keyless, paused, borrowed)  # type: ignore[arg-type] # it is never changed


def own_key(offset: int) -> int:
    """Return the hash of a key that no other record has."""
    return _hash(b"\0offset %d" % offset)


def _hash(key: bytes) -> int:
    return mmh3.hash64(key, 1, signed=False)[0] | 2  # the set bit keeps it apart from the constants above


def has_records(batch: Batch) -> bool:
    """Whether a batch has records for workers, unless it is aborted."""
    return batch.header.record_count > 0 and not batch.header.attributes & Attributes.CONTROL
