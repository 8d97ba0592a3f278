"""Encodes columns of records to a record batch, and decodes them again.

A batch has a header (`header`), the u32 size of its uncompressed body, and the body (`columns`), compressed
as one block (`compression`). Brokers need only the header to pass a batch on. Producers encode the records,
and consumers decode them.

A reader first calls `parse_batch`, which checks the header and the checksum, and then one of the `decode_`
functions.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from crc32c import crc32c

from millpond.wire.errors import CorruptBatch, InvalidRecord, RecordTooLarge
from millpond.wire.records.columns import PART_BYTES, decode_column_parts, decode_columns, encode_columns
from millpond.wire.records.columns import decode_times as decode_time_columns
from millpond.wire.records.columns import decode_values as decode_value_column
from millpond.wire.records.compression import Codec, compress, decompress
from millpond.wire.records.header import (
    CHECKED_LAYOUT,
    CODEC_MASK,
    CRC_START,
    HEADER_BYTES,
    LENGTH_END,
    MAGIC_COLUMNS,
    NO_PRODUCER_ID,
    RECORDS_MAX,
    Attributes,
    BatchHeader,
    check_header,
    parse_header,
)
from millpond.wire.records.record import Headers, Record, build_records

BODY_SIZE: Final = struct.Struct("<I")
"""The size of the uncompressed body, which stands between the header and the body."""
BODY_BYTES_MAX: Final = 64 << 20
"""The largest uncompressed body that a decoder accepts, which bounds the memory that one batch takes."""
_UNCHECKED_LAYOUT: Final = struct.Struct(">qiibI")
"""The header before CHECKED_LAYOUT: base offset, batch length, leader epoch, magic and checksum."""
_EMPTY_LENGTH: Final = HEADER_BYTES - LENGTH_END + BODY_SIZE.size
"""The `batch_length` of a batch without its body."""

MESSAGE_BATCHES_MAX: Final = 1000
"""The limit of batches in one message of a produce stream. Brokers refuse more."""
TIMESTAMP_MAX_MS: Final = 1 << 62
"""The limit of timestamps, so that the difference of any two fits in 64 bits."""


class Batch(NamedTuple):
    """One batch with its parsed header. `data` is the whole encoded batch, header included."""

    header: BatchHeader
    data: bytes | memoryview


class Producer(NamedTuple):
    """The producer of a batch, and the batch's position in that producer's sequence (rules 16 to 19)."""

    producer_id: int = NO_PRODUCER_ID
    epoch: int = -1
    base_sequence: int = -1


ANONYMOUS: Final = Producer()
ProducerFields = tuple[int, int, int]
"""A `Producer`, or its fields as a plain tuple."""
RecordColumns = tuple[
    Sequence[bytes | None], Sequence[bytes | None] | None, Sequence[Headers] | None, Sequence[int] | int
]
"""The values, keys, headers and timestamps of records, as `encode_batch` takes them."""


class DecodedBatch(NamedTuple):
    """The records of one batch as columns of equal length.

    `keys` and `headers` are None if no record has any. `timestamps` are milliseconds UTC. `offsets` are
    absolute and strictly increasing.
    """

    values: Sequence[bytes | None]
    keys: Sequence[bytes | None] | None
    headers: Sequence[Headers] | None
    timestamps: Sequence[int]
    offsets: Sequence[int]

    def records(self, topic: str, partition: int) -> list[Record[bytes | None, bytes | None]]:
        """Return the records."""
        key = topic, partition
        return build_records(key, self.offsets, self.timestamps, self.keys, self.values, self.headers)


def encode_batch(
    values: Sequence[bytes | None],
    timestamps: Sequence[int] | int,
    *,
    keys: Sequence[bytes | None] | None = None,
    headers: Sequence[Headers] | None = None,
    codec: Codec = Codec.NONE,
    producer: Producer = ANONYMOUS,
    is_transactional: bool = False,
) -> Batch:
    """Encode records as one batch, with base offset 0 and leader epoch -1, which the leader replaces.

    There is at least one record, and all columns have the same length; a single timestamp applies to all
    records. The body is stored uncompressed if the codec does not make it smaller. Raises TypeError for an
    item that is neither bytes nor None, and RecordTooLarge or InvalidRecord for a body or timestamp that
    decoders would refuse. `is_transactional`: the batch belongs to the transaction that the id and epoch of
    its producer name.
    """
    data = pack_batch((values, keys, headers, timestamps), codec, producer, is_transactional=is_transactional)
    return Batch(parse_header(data), data)


def pack_batch(
    records: RecordColumns, codec: Codec, producer: ProducerFields, *, is_transactional: bool = False
) -> bytes:
    """Like `encode_batch`, for a caller that needs only the bytes."""
    values, keys, headers, timestamps = records
    count = len(values)
    assert 1 <= count <= RECORDS_MAX, "a batch has at least one record, and no more than decoders accept"
    if isinstance(timestamps, int):
        base = timestamps
        latest = timestamps
        earliest = timestamps
        deltas = None
    else:
        assert len(timestamps) == count, "there is one timestamp for each value"
        base = timestamps[0]
        distinct = set(timestamps)  # usually a few
        latest = max(distinct)
        earliest = min(distinct)
        deltas = None if latest == earliest else [timestamp - base for timestamp in timestamps]
    if earliest < -TIMESTAMP_MAX_MS or latest > TIMESTAMP_MAX_MS:
        wrong = earliest if earliest < -TIMESTAMP_MAX_MS else latest
        raise InvalidRecord(reason=f"timestamp {wrong} ms is out of range for a record")
    flags, body = encode_columns((values, keys, headers, deltas, None))
    if is_transactional:
        flags |= Attributes.TRANSACTIONAL
    body_bytes = len(body)
    if body_bytes > BODY_BYTES_MAX:
        raise RecordTooLarge(size_bytes=body_bytes, limit_bytes=BODY_BYTES_MAX)
    if codec and len(block := compress(codec, body)) < body_bytes:
        flags |= codec
        body = block
    producer_id, epoch, sequence = producer
    checked = CHECKED_LAYOUT.pack(flags, count - 1, base, latest, producer_id, epoch, sequence, count)
    checked += BODY_SIZE.pack(body_bytes)
    crc = crc32c(body, crc32c(checked))
    return _UNCHECKED_LAYOUT.pack(0, _EMPTY_LENGTH + len(body), -1, MAGIC_COLUMNS, crc) + checked + body


def seal(header: BatchHeader, *parts: bytes | memoryview) -> Batch:
    """Join a header and the bytes that follow it to a batch, and set its checksum."""
    crc = crc32c(header.pack()[CRC_START:])
    for part in parts:
        crc = crc32c(part, crc)
    header = header._replace(crc=crc)
    return Batch(header, b"".join((header.pack(), *parts)))


def parse_batch(data: bytes | memoryview) -> Batch:
    """Parse `data` as exactly one batch, and check its format, header, length and checksum.

    Raises CorruptBatch or UnsupportedFormat. The body is not decoded.
    """
    header = parse_header(data)
    if LENGTH_END + header.batch_length != len(data):
        raise CorruptBatch(reason=f"a batch of {header.size_bytes} bytes in {len(data)}")
    check_header(header)
    if crc32c(memoryview(data)[CRC_START:]) != header.crc:
        raise CorruptBatch(reason="checksum")
    return tuple.__new__(Batch, (header, data))


def declared_body_bytes(batch: Batch) -> int:
    """The declared size of the uncompressed body. Raises CorruptBatch if the batch is too short for it."""
    try:
        size: int = BODY_SIZE.unpack_from(batch.data, HEADER_BYTES)[0]
    except struct.error:
        raise CorruptBatch(reason="no room for the size of the body") from None
    return size


def decode_batch(batch: Batch) -> DecodedBatch:
    """Decode the records of a batch that was checked by `parse_batch` or by its frame.

    The declared size of the body, at most BODY_BYTES_MAX, bounds the memory: twice that size for
    decompression, and the objects of the records. Raises CorruptBatch for a body that does not match the
    header exactly.
    """
    header = batch.header
    columns = decode_columns(header.attributes, header.record_count, unpacked_body(batch))
    values, keys, headers, timestamp_deltas, offset_deltas = columns
    timestamps = timestamps_of(header, timestamp_deltas)
    return DecodedBatch(values, keys, headers, timestamps, offsets_of(header, offset_deltas))


def decode_batch_parts(batch: Batch) -> Iterator[DecodedBatch]:
    """Decode a batch some records at a time. However many records and headers it has, this takes little more
    memory than twice its body.

    Raises CorruptBatch, and UnsupportedFormat for a record with more than 524,288 headers.
    """
    header = batch.header
    if declared_body_bytes(batch) <= PART_BYTES:
        yield decode_batch(batch)
        return
    last_offset = header.base_offset - 1
    for part in decode_column_parts(header.attributes, header.record_count, unpacked_body(batch)):
        offsets = offsets_of(header, part.offset_deltas)
        if offsets[0] <= last_offset:
            raise CorruptBatch(reason="offsets that do not increase")
        last_offset = offsets[-1]
        timestamps = timestamps_of(header._replace(record_count=len(offsets)), part.timestamp_deltas)
        yield DecodedBatch(part.values, part.keys, part.headers, timestamps, offsets)


def decode_values(batch: Batch, positions: Sequence[int]) -> list[bytes | None]:
    """Decode only the values of some records, by their positions in the batch. Raises CorruptBatch."""
    header = batch.header
    return decode_value_column(header.attributes, header.record_count, unpacked_body(batch), positions)


def decode_times(batch: Batch) -> tuple[Sequence[int], Sequence[int]]:
    """Decode only the timestamps and offsets of the records, which is much cheaper than `decode_batch`.

    If the header has all the information, the body is not decoded at all. Raises CorruptBatch if the body is
    damaged before the end of these columns; the rest is not checked.
    """
    header = batch.header
    deltas: tuple[Sequence[int] | None, Sequence[int] | None] = (None, None)
    if header.attributes & (Attributes.TIMESTAMP_DELTAS | Attributes.OFFSET_DELTAS):
        deltas = decode_time_columns(header.attributes, header.record_count, unpacked_body(batch))
    return timestamps_of(header, deltas[0]), offsets_of(header, deltas[1])


def unpacked_body(batch: Batch) -> bytes:
    """Return the columns of a batch as `columns` encodes them. Raises as `decode_batch`."""
    size = declared_body_bytes(batch)
    if size > BODY_BYTES_MAX:
        raise CorruptBatch(reason=f"a body of {size} bytes; {BODY_BYTES_MAX} are allowed")
    block = memoryview(batch.data)[HEADER_BYTES + BODY_SIZE.size :]
    if not batch.header.attributes & CODEC_MASK and len(block) == size:
        return block.tobytes()
    return decompress(batch.header.codec, block, size)


def timestamps_of(header: BatchHeader, deltas: Sequence[int] | None) -> Sequence[int]:
    """Return the timestamps of the records, in milliseconds UTC."""
    if header.attributes & Attributes.LOG_APPEND_TIME:
        return [header.max_timestamp] * header.record_count
    if deltas is None:
        return [header.base_timestamp] * header.record_count
    base = header.base_timestamp
    return [base + delta for delta in deltas]


def offsets_of(header: BatchHeader, deltas: Sequence[int] | None) -> Sequence[int]:
    """Return the offsets of the records. Raises CorruptBatch if the deltas do not fit the header."""
    base = header.base_offset
    if deltas is None:
        return range(base, base + header.record_count)
    offsets = [base + delta for delta in deltas]
    if any(left >= right for left, right in pairwise(offsets)):
        raise CorruptBatch(reason="offsets that do not increase")
    if offsets and offsets[-1] >= header.next_offset:
        raise CorruptBatch(reason="an offset past the end of the batch")
    return offsets
