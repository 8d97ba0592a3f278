"""Converts record batches between Kafka's format and the cluster's.

Both formats have the same header. Behind it, the cluster's format has columns, which brokers and clients of
every version read. One batch always becomes one batch, with the same offsets and the same sequence numbers.
`handlers.produce` converts batches that come in, and `fetched` those that go out.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import cache
from itertools import repeat
from time import time
from typing import Any, Final, NamedTuple

from aiokafka.errors import CorruptRecordException
from aiokafka.record.default_records import DefaultRecordBatch, DefaultRecordBatchBuilder
from crc32c import crc32c

from millpond.errors import CorruptBatch, InvalidRecord, UnsupportedFormat
from millpond.gateways import (
    CUT,
    Batch,
    BatchProducer,
    Codec,
    Headers,
    declared_body_bytes,
    decode_batch_parts,
    encode_batch,
    positions_in,
)
from millpond_gateway.kafka.protocol.batch_limits import (
    LARGEST,
    SMALL,
    BatchLimits,
    check_count,
    check_headers,
)
from millpond_gateway.kafka.protocol.compression import (
    GZIP,
    LZ4,
    SNAPPY,
    ZSTD,
    DecompressionFailed,
    pack,
    unpack,
)

HEADER: Final = struct.Struct(">qiibIhiqqqhii")
LENGTH_END: Final = 12
"""The bytes that a batch's length does not include: the base offset, and the length itself."""
CRC_END: Final = 21
"""Where the bytes that the CRC covers begin."""
MAGIC: Final = 2
CODECS: Final = 0b111
LOG_APPEND_TIME = 1 << 3
TRANSACTIONAL = 1 << 4
CONTROL = 1 << 5
RECORD_BYTES_MIN: Final = 7
"""The size of a record without key and value."""
NULL_HEADERS: Final = "kafka-null-headers"
"""The cluster's headers cannot have null values. So a record with null headers gets this further header,
which lists their positions, as in `0,2`.
"""
_CODECS: Final = {0: Codec.NONE, GZIP: Codec.GZIP, SNAPPY: Codec.LZ4, LZ4: Codec.LZ4, ZSTD: Codec.ZSTD}
_NO_HEADERS: Final = Headers()


class Header(NamedTuple):
    """The header of a Kafka record batch, with its fields in wire order."""

    base_offset: int
    batch_length: int
    leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    base_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int

    @property
    def is_transactional(self) -> bool:
        """Whether the batch belongs to a transaction."""
        return bool(self.attributes & TRANSACTIONAL)


def header_of(data: bytes | memoryview) -> Header:
    """Parse and validate the header of a produced batch. `data` must hold exactly one batch.

    Raises CorruptBatch, InvalidRecord and UnsupportedFormat.
    """
    if len(data) > LENGTH_END + 4 and data[16] < MAGIC:
        raise UnsupportedFormat(what=f"records of magic {data[16]}; clients since Kafka 0.11 write {MAGIC}")
    if len(data) < HEADER.size:
        raise InvalidRecord(reason=f"{len(data)} bytes are not a batch of records")
    header = Header._make(HEADER.unpack_from(data))
    if header.magic != MAGIC:
        raise UnsupportedFormat(what=f"records of magic {header.magic}")
    if header.batch_length + LENGTH_END != len(data):
        raise InvalidRecord(reason=f"a batch of {header.batch_length + LENGTH_END} bytes in {len(data)}")
    if crc32c(memoryview(data)[CRC_END:]) != header.crc:
        raise CorruptBatch(reason="checksum")
    if header.attributes & CONTROL:
        raise InvalidRecord(reason="clients may not write control batches")
    if header.record_count < 1 or header.record_count != header.last_offset_delta + 1:
        counts = f"{header.record_count} records, last offset delta {header.last_offset_delta}"
        raise InvalidRecord(reason=counts)
    if header.attributes & CODECS not in _CODECS:
        raise UnsupportedFormat(what=f"compression {header.attributes & CODECS}")
    return header


class Converted(NamedTuple):
    """A batch in the cluster's format, and its keys, if it has any."""

    data: bytes
    keys: Sequence[bytes | None]


def from_kafka(
    data: bytes | memoryview, header: Header, producer: BatchProducer, bytes_max: int, limits: BatchLimits
) -> Converted:
    """Convert a Kafka batch to the cluster's format, with this producer id, epoch and sequence. `bytes_max`:
    the largest batch that brokers accept.

    Raises CorruptBatch, InvalidRecord, RecordTooLarge, and BatchTooLarge.
    """
    codec = header.attributes & CODECS
    records = _records_of(data, header, limits)
    keys: Sequence[bytes | None] | None = [record.key for record in records]
    if keys is not None and keys.count(None) == len(keys):
        keys = None
    headers: Sequence[Headers] | None = None
    if any(record.headers for record in records):
        check_count(sum(len(record.headers) for record in records), limits.headers, "headers")
        headers = [
            _from_kafka_headers(record.headers) if record.headers else _NO_HEADERS for record in records
        ]
    values = [record.value for record in records]
    times = [record.timestamp for record in records]
    del records  # their memory is needed for the columns
    if None in times or min(times) < 0:  # old clients leave the timestamp to the broker
        now_ms = round(1000 * time())
        times = [now_ms if each is None or each < 0 else each for each in times]

    def encode_with(codec: Codec) -> bytes:
        batch = encode_batch(
            values,
            times,
            keys=keys,
            headers=headers,
            codec=codec,
            producer=producer,
            is_transactional=header.is_transactional,
        )
        return bytes(batch.data)

    found = encode_with(_CODECS[codec])
    if len(found) > bytes_max and not codec:
        # For very small records, the columns are larger than Kafka's format. They compress well.
        found = encode_with(Codec.LZ4)
    check_count(len(found), bytes_max, "bytes as the brokers store it (limits.batch_bytes_max)")
    return Converted(found, keys or ())


def refused_records(data: bytes, error: InvalidRecord) -> list[int]:
    """Return the indexes of the records for which a leader has refused a batch. The list is empty unless the
    error identifies all invalid records, since clients assume that the others are valid.
    """
    if error.positions is not None:
        return [] if error.positions.endswith(CUT) else sorted(positions_in(error.positions))
    if error.keyless_in is None and error.timestamp_max is None:
        return []
    records = enumerate(_records_of(data, header_of(data), LARGEST))
    if error.timestamp_max is None:
        return [index for index, record in records if record.key is None]
    return [index for index, record in records if (record.timestamp or 0) > error.timestamp_max]


def _records_of(data: bytes | memoryview, header: Header, limits: BatchLimits) -> list[Any]:
    """Unpack and parse the records of a batch."""
    check_count(header.record_count, limits.records, "records")
    if codec := header.attributes & CODECS:
        plain = HEADER.pack(*header._replace(attributes=header.attributes & ~CODECS))
        try:
            data = plain + unpack(codec, bytes(data[HEADER.size :]), limits.unpacked_bytes)
        except DecompressionFailed as error:
            raise CorruptBatch(reason=f"compressed records: {error}") from None
    check_count(len(data) - HEADER.size, limits.unpacked_bytes, "unpacked bytes")
    if header.record_count * RECORD_BYTES_MIN > len(data):
        raise InvalidRecord(reason=f"{header.record_count} records in {len(data)} bytes")
    check_headers(data, HEADER.size, header.record_count)
    try:
        return list(DefaultRecordBatch(data))
    # A length near 2**63 passes the library's check of bounds, and then cannot be allocated.
    except (CorruptRecordException, ValueError, IndexError, OverflowError, MemoryError) as error:
        raise InvalidRecord(reason=f"the records cannot be read: {error}") from None


def _from_kafka_headers(headers: Sequence[tuple[str, bytes | None]]) -> Headers:
    nulls = [str(index) for index, (_, value) in enumerate(headers) if value is None]
    if not nulls:
        return Headers.from_items(tuple(headers))  # type: ignore[arg-type]  # none is None
    pairs = tuple((name, value or b"") for name, value in headers)
    return Headers.from_items((*pairs, (NULL_HEADERS, ",".join(nulls).encode())))


def _to_kafka_headers(headers: Headers) -> list[tuple[str, bytes | None]]:
    pairs: list[tuple[str, bytes | None]] = list(headers.multi_items())
    if not pairs or pairs[-1][0] != NULL_HEADERS:
        return pairs
    _, told = pairs.pop()
    for index in (told or b"").split(b","):
        if index.isdigit() and int(index) < len(pairs):
            pairs[int(index)] = pairs[int(index)][0], None
    return pairs


def is_large(batch: Batch) -> bool:
    """Whether decoding a stored batch takes too long for the event loop. Raises CorruptBatch."""
    records = batch.header.record_count
    return records > SMALL.records or (records > 0 and declared_body_bytes(batch) > SMALL.unpacked_bytes)


def to_kafka(batch: Batch, *, has_zstd: bool = True, is_ordinary: bool = False) -> bytes:
    """Convert a stored batch with records to Kafka's format, at the same offsets. It ends with its last
    record. `is_ordinary`: do not mark it as part of a transaction.

    Raises CorruptBatch, and UnsupportedFormat for what a later version has written.
    """
    header = batch.header
    attributes = header.attributes & (LOG_APPEND_TIME if is_ordinary else LOG_APPEND_TIME | TRANSACTIONAL)
    body, base_timestamp, max_timestamp, last_offset = _encode_kafka_records(batch)
    codec = int(header.codec)
    if codec == ZSTD and not has_zstd:
        codec = LZ4
    if codec:
        body = pack(codec, body)
    converted = Header(*header)._replace(
        attributes=attributes | codec,
        last_offset_delta=last_offset - header.base_offset,
        base_timestamp=base_timestamp,
        max_timestamp=max_timestamp,
    )
    return _seal(converted, body)


def control_batch(batch: Batch, offset: int, *, is_committed: bool) -> bytes:
    """Return Kafka's marker of a transaction at an offset, in place of a stored batch."""
    header = batch.header
    converted = Header(*header)._replace(
        base_offset=offset,
        attributes=TRANSACTIONAL | CONTROL,
        last_offset_delta=0,
        base_timestamp=header.max_timestamp,
        producer_id=max(0, header.producer_id),
        producer_epoch=max(0, header.producer_epoch),
        base_sequence=-1,
        record_count=1,
    )
    return _seal(converted, _control_record(is_committed))


@cache
def _control_record(is_committed: bool) -> bytes:
    """Return the encoded record of a marker. Its key has a version and the outcome, and its value has a
    version and the coordinator's epoch.
    """
    builder = DefaultRecordBatchBuilder(MAGIC, 0, 0, -1, -1, -1, 1 << 10)
    builder.append(0, 0, struct.pack(">hh", 0, is_committed), struct.pack(">hi", 0, 0), [])
    return bytes(memoryview(builder.build())[HEADER.size :])


def next_offset_of(data: bytes) -> int:
    """Return the offset after a batch in Kafka's format."""
    header = Header._make(HEADER.unpack_from(data))
    return header.base_offset + header.last_offset_delta + 1


def extended_to(data: bytes, next_offset: int) -> bytes:
    """Return a batch in Kafka's format, extended to cover all offsets before `next_offset`. It then looks as
    if compaction had removed its last records.
    """
    header = Header._make(HEADER.unpack_from(data))
    delta = min(next_offset - 1 - header.base_offset, (1 << 31) - 1)
    return _seal(header._replace(last_offset_delta=delta), data[HEADER.size :])


def _encode_kafka_records(batch: Batch) -> tuple[bytes | memoryview, int, int, int]:
    """Return the uncompressed records, the timestamp of the first, the greatest timestamp, and the last
    offset.
    """
    builder = DefaultRecordBatchBuilder(MAGIC, 0, 0, -1, -1, -1, 1 << 30)
    append = builder.append
    offset = base_offset = batch.header.base_offset
    nothing: list[Any] = []
    times: list[int] = []
    for part in decode_batch_parts(batch):
        times += part.timestamps[0], max(part.timestamps)
        keys = repeat(None) if part.keys is None else part.keys
        headers = repeat(nothing) if part.headers is None else map(_to_kafka_headers, part.headers)
        columns = zip(part.offsets, part.timestamps, keys, part.values, headers, strict=False)
        for offset, timestamp, key, value, pairs in columns:
            append(offset - base_offset, timestamp, key, value, pairs)
    return memoryview(builder.build())[HEADER.size :], times[0], max(times), offset


def _seal(header: Header, body: bytes | memoryview) -> bytes:
    """Return a batch in Kafka's format, with its length, magic and checksum."""
    header = header._replace(batch_length=HEADER.size - LENGTH_END + len(body), magic=MAGIC)
    checked = HEADER.pack(*header)[CRC_END:]
    return HEADER.pack(*header._replace(crc=crc32c(body, crc32c(checked)))) + body
