"""The errors of records and batches."""

from __future__ import annotations

from typing import Any

from millpond.wire.errors.base import MillpondError, Outcome
from millpond.wire.errors.codes import ErrorCode


class RecordTooLarge(MillpondError, code=ErrorCode.RECORD_TOO_LARGE, status="INVALID_ARGUMENT"):
    """A record or batch exceeds the size limit.

    `size_bytes` is its size, and `limit_bytes` is the limit.
    """

    size_bytes: int
    limit_bytes: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "{size_bytes} bytes are more than the {limit_bytes} allowed"
    _advice = ""  # not a fact, since released versions cannot make an error with a fact that they do not know

    def __str__(self) -> str:
        text = super().__str__()
        return f"{text}; {self._advice}" if self._advice else text


class InvalidRecord(MillpondError, code=ErrorCode.INVALID_RECORD, status="INVALID_ARGUMENT"):
    """A record or batch has an invalid field, such as a timestamp too far in the future."""

    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    timestamp_max: int | None = None
    """The latest allowed timestamp, in milliseconds since the Unix epoch, if the record exceeded it."""
    keyless_in: str | None = None
    """The topic that requires keys, if the record was rejected for having none."""
    positions: str | None = None
    """The zero-based indexes of the invalid records in the batch, such as `0-4,7`. None if unknown."""
    message = "{reason}"


class CorruptBatch(MillpondError, code=ErrorCode.CORRUPT_BATCH, status="DATA_LOSS"):
    """A record batch is corrupt: a checksum, length or column is invalid.

    `offset` is where the corruption starts, if known. Earlier records are intact.
    """

    reason: str
    offset: int | None = None
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "corrupt batch: {reason}"


class UnsupportedFormat(MillpondError, code=ErrorCode.UNSUPPORTED_FORMAT, status="UNIMPLEMENTED"):
    """The data or request is valid, but this version or installation does not support it."""

    what: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "{what}"


class DeserializationError(MillpondError, code=ErrorCode.DESERIALIZATION, status="INVALID_ARGUMENT"):
    """A deserializer failed.

    `record` contains the raw bytes. A consumer with a group stays before the record, and raises again until
    `on_bad_record`, `seek` or `millpond group skip` passes it. Any other consumer continues after it.
    """

    record: Any
    reason: str
    message = "cannot deserialize a record: {reason}"
