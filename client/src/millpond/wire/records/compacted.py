"""Batch operations for compaction: decodes only the keys, and rewrites batches with some records removed.

A batch that compaction has written may have fewer records than offsets, down to none.

If it has tombstones, it also stores the time from which they may be removed. That time takes the place of
`base_timestamp`, and the attribute DELETE_HORIZON says so. The records then always have a column of timestamp
deltas from that base, so readers get the right timestamps without knowing of the attribute.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

from millpond.wire.records.batch import (
    BODY_SIZE,
    TIMESTAMP_MAX_MS,
    Batch,
    DecodedBatch,
    decode_batch,
    offsets_of,
    seal,
    unpacked_body,
)
from millpond.wire.records.columns import Columns, decode_keys, encode_columns
from millpond.wire.records.compression import Codec, compress
from millpond.wire.records.header import HEADER_BYTES, LENGTH_END, MAGIC_COLUMNS, Attributes, BatchHeader

T = TypeVar("T")

NO_TIME_MS: Final = -TIMESTAMP_MAX_MS
"""The `max_timestamp` of a batch without records, so that a search by time skips it."""
NO_RECORDS: Final = DecodedBatch([], None, None, [], [])


class BatchKeys(NamedTuple):
    """The keys, or None if no record has one; the indexes of records without a value; the offsets."""

    keys: Sequence[bytes | None] | None
    valueless: Sequence[int]
    offsets: Sequence[int]


def keys_of(batch: Batch) -> BatchKeys:
    """Decode only the keys, which is much cheaper than `decode_batch`. Raises CorruptBatch, and
    UnsupportedFormat if the compression is not installed.
    """
    header = batch.header
    keys, valueless, deltas = decode_keys(header.attributes, header.record_count, unpacked_body(batch))
    return BatchKeys(keys, valueless, offsets_of(header, deltas))


def decode_kept_records(batch: Batch, kept: Sequence[int] | None) -> DecodedBatch:
    """Decode the records with these indexes, or all for None. Raises as `decode_batch`."""
    decoded = decode_batch(batch)
    if kept is None:
        return decoded
    keys = None
    if decoded.keys is not None:
        keys = _select_rows(decoded.keys, kept)
    headers = None
    if decoded.headers is not None:
        headers = _select_rows(decoded.headers, kept)
    return DecodedBatch(
        _select_rows(decoded.values, kept),
        keys,
        headers,
        _select_rows(decoded.timestamps, kept),
        _select_rows(decoded.offsets, kept),
    )


def _select_rows(column: Sequence[T], kept: Sequence[int]) -> list[T]:
    return [column[index] for index in kept]


def delete_at_ms(header: BatchHeader) -> int | None:
    """When the tombstones of a batch may be removed; None if that is not known yet."""
    return header.base_timestamp if header.attributes & Attributes.DELETE_HORIZON else None


def rewritten(
    header: BatchHeader, records: DecodedBatch, codec: Codec, delete_at: int | None = None
) -> Batch:
    """Encode the records that compaction keeps of one or several consecutive batches as a new batch.

    `header` gives the result its range of offsets, its producer and its leader epoch. The records must lie
    within that range. `delete_at`: see `delete_at_ms`.
    """
    count = len(records.values)
    span = header.last_offset_delta + 1
    latest = max(records.timestamps, default=NO_TIME_MS)
    base = latest if count == 0 else records.timestamps[0]
    flags = 0
    if delete_at is not None:
        base = delete_at
        flags = Attributes.DELETE_HORIZON
    is_same_time = delete_at is None and min(records.timestamps, default=base) == latest == base
    columns = Columns(
        records.values,
        records.keys,
        records.headers,
        None if is_same_time else [timestamp - base for timestamp in records.timestamps],
        None if count == span else [offset - header.base_offset for offset in records.offsets],
    )
    column_flags, body = encode_columns(columns)
    block = compress(codec, body)
    if len(block) >= len(body):
        codec = Codec.NONE
        block = body
    unchecked = header._replace(
        batch_length=HEADER_BYTES - LENGTH_END + BODY_SIZE.size + len(block),
        magic=MAGIC_COLUMNS,
        attributes=flags | column_flags | codec,
        base_timestamp=base,
        max_timestamp=latest,
        record_count=count,
    )
    return seal(unchecked, BODY_SIZE.pack(len(body)) + block)


def marked_as_lost(empty: Batch) -> Batch:
    """Mark an empty batch as standing for damaged records that an administrator has given up (rule 52).

    The mark is LOG_APPEND_TIME, which means nothing without records, so older versions just skip the batch.
    """
    assert not empty.header.record_count, "nothing is left of them"
    header = empty.header._replace(attributes=empty.header.attributes | Attributes.LOG_APPEND_TIME)
    return seal(header, memoryview(empty.data)[HEADER_BYTES:])


def is_lost(header: BatchHeader) -> bool:
    """Whether a batch stands in place of records that were given up."""
    return not header.record_count and bool(header.attributes & Attributes.LOG_APPEND_TIME)
