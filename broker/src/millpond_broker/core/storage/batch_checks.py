"""Validates a producer's batch before the leader appends it, by its header and checksums.

Records are not decoded here, because a body that does not match its header harms only its consumers, which
get an error. Batches that could harm the log are refused: timestamps that prevent retention (rule 35), wrong
record counts that use up offsets, and attributes that only the broker sets.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from millpond.wire.errors import InvalidRecord, RecordTooLarge
from millpond.wire.records.batch import BODY_BYTES_MAX, Batch, declared_body_bytes, parse_batch
from millpond.wire.records.header import KEYED_ID_MIN, NO_PRODUCER_ID, Attributes, BatchHeader

_BROKER_BITS: Final = (
    Attributes.CONTROL | Attributes.DELETE_HORIZON | Attributes.LOG_APPEND_TIME | Attributes.OFFSET_DELTAS
)
_COLUMN_BYTES_MIN: Final = 4
"""The body contains at least the value length of each record."""
_RECORD_OVERHEAD_BYTES: Final = 32
"""The maximum size of a record's columns in the body if it has no headers: the lengths of value and key, null
bits, timestamp and offset."""

_BESIDE_RECORD_BYTES: Final = 1024
"""The space in a batch for its header and for the columns of one record."""


@dataclass(frozen=True, kw_only=True)
class AdmissionLimits:
    """Limits for the batches of producers."""

    batch_bytes_max: int = 4 << 20
    """The size limit for a batch as it is sent, which bounds the memory for one producer's message."""
    timestamp_ahead_ms_max: int = 3_600_000
    """How far a timestamp may be in the future. It delays retention of its segment by as much."""

    @property
    def record_bytes_max(self) -> int:
        """The largest record that fits into a batch, with the space that a producer reserves."""
        return max(self.batch_bytes_max // 2, self.batch_bytes_max - _BESIDE_RECORD_BYTES)


def admit(data: bytes | memoryview, limits: AdmissionLimits, now_ms: int) -> Batch:
    """Parse and validate a producer's batch.

    Raises RecordTooLarge, CorruptBatch, UnsupportedFormat or InvalidRecord, which all mean that nothing was
    written. `now_ms` is in milliseconds UTC.
    """
    if len(data) > limits.batch_bytes_max:
        raise RecordTooLarge(size_bytes=len(data), limit_bytes=limits.batch_bytes_max)
    batch = parse_batch(data)
    header = batch.header
    if header.attributes & _BROKER_BITS:
        raise InvalidRecord(reason=f"attributes {header.attributes:#06x} have bits that only a broker sets")
    body_bytes = declared_body_bytes(batch)
    if header.record_count < 1:
        raise InvalidRecord(reason="a batch without records")
    if body_bytes > BODY_BYTES_MAX:
        raise RecordTooLarge(size_bytes=body_bytes, limit_bytes=BODY_BYTES_MAX)
    if header.record_count * _COLUMN_BYTES_MIN > body_bytes:
        raise InvalidRecord(reason=f"{header.record_count} records in a body of {body_bytes} bytes")
    if not 0 <= header.base_timestamp <= header.max_timestamp:
        stated = f"timestamps from {header.base_timestamp} to {header.max_timestamp}"
        raise InvalidRecord(reason=f"{stated} are not in order from 1970 on")
    latest = now_ms + limits.timestamp_ahead_ms_max
    if header.max_timestamp > latest:
        reason = f"timestamp {header.max_timestamp} lies too far ahead; {latest} is allowed"
        raise InvalidRecord(reason=reason, timestamp_max=latest)
    _check_producer_fields(header)
    return batch


def check_record_size(batch: Batch, record_bytes_max: int) -> None:
    """Raise RecordTooLarge if the batch must contain a record above the topic's limit.

    The check uses the average size, because records are not decoded. It is exact for a single record, and
    never refuses batches within the limit. Batches with headers are accepted, since their columns grow with
    the number of headers.
    """
    if batch.header.attributes & Attributes.HEADERS:
        return
    share_bytes = declared_body_bytes(batch) // batch.header.record_count
    if share_bytes > record_bytes_max + _RECORD_OVERHEAD_BYTES:
        raise RecordTooLarge(size_bytes=share_bytes, limit_bytes=record_bytes_max)


def _check_producer_fields(header: BatchHeader) -> None:
    """Raise InvalidRecord unless producer id, epoch and sequence are all set or all absent. A transactional
    batch must have them, and its id must not be that of an idempotency key.
    """
    stated = (header.producer_id, header.producer_epoch, header.base_sequence)
    is_valid = header.producer_id >= 0 and header.producer_epoch >= 0 and header.base_sequence >= 0
    if header.attributes & Attributes.TRANSACTIONAL:
        is_valid &= header.producer_id < KEYED_ID_MIN
    elif header.producer_id == NO_PRODUCER_ID:
        is_valid = stated == (-1, -1, -1)
    if not is_valid:
        raise InvalidRecord(reason=f"producer id, epoch and sequence {stated} do not go together")
