"""Converts fetched batches to records or to a `RecordBatch`, with deserialized keys and values.

A batch is processed as a whole, column by column. A *bad* record, which cannot be deserialized, is either
delivered raw with its error, or it splits the batch into the records before it, the error, and the records
after it.

Workers, tables and the embedded queue use the same conversions.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, NamedTuple, TypeAlias, TypeVar

from millpond._core.consumer.arrow import ArrowSource, stream_capsule, struct_array
from millpond._serde.serdes import (
    Decode,
    Deserializer,
    SerdeContext,
    decode_column,
    decode_with,
    is_stateless,
)
from millpond.wire.errors import CorruptBatch, DeserializationError, MillpondError, UnsupportedFormat
from millpond.wire.records.batch import Batch, decode_batch, offsets_of, timestamps_of, unpacked_body
from millpond.wire.records.columns import decode_columns, encode_columns, packed_columns
from millpond.wire.records.header import Attributes
from millpond.wire.records.record import (
    NO_HEADERS,
    BadRecord,
    Headers,
    Record,
    TopicPartition,
    build_records,
    mark_consumed,
)

if TYPE_CHECKING:
    from millpond._core.consumer.fetch_buffer import FetchedBatch

K = TypeVar("K")
V = TypeVar("V")

_ANY_VALUE: Final = SerdeContext("", "value")


class RecordBatch(Generic[K, V]):
    """Records from one `topic` and `partition`, as equal-length columns in offset order.

    `Consumer.batches` yields these. If the consumer has no deserializers, you can pass a batch to
    `polars.DataFrame`, `pyarrow.record_batch` or any other reader of the Arrow format. It then has the same
    columns as `ArrowRecords`.
    """

    __slots__ = (
        "_headers",
        "_keys",
        "errors",
        "next_offset",
        "offsets",
        "partition",
        "timestamps",
        "topic",
        "values",
    )

    def __init__(
        self,
        key: TopicPartition,
        values: Sequence[V],
        offsets: Sequence[int],
        timestamps: Sequence[int],
        *,
        keys: Sequence[K] | None = None,
        headers: Sequence[Headers] | None = None,
        errors: Mapping[int, MillpondError] | None = None,
        next_offset: int,
    ) -> None:
        self.topic, self.partition = key
        self.values = values
        """The value of each record, or None for a tombstone."""
        self.offsets = offsets
        """The offset of each record. There can be gaps, for example in a compacted topic."""
        self.timestamps = timestamps
        """The timestamp of each record, in milliseconds since the Unix epoch (UTC)."""
        self.errors = errors or {}
        """The errors of records that could not be deserialized, by index in the batch.

        Only `on_bad_record="deliver"` delivers such records. Their keys and values are raw bytes.
        """
        self.next_offset = next_offset
        """The offset at which reading resumes after this batch."""
        self._keys = keys
        self._headers = headers

    def __len__(self) -> int:
        return len(self.values)

    def __repr__(self) -> str:
        where = f"{self.topic}-{self.partition}"
        return f"<RecordBatch {where}: {len(self)} records, next offset {self.next_offset}>"

    @property
    def keys(self) -> Sequence[K]:
        """The key of each record, or None for a record without a key."""
        if self._keys is None:
            nothing: Any = None
            self._keys = [nothing] * len(self.values)
        return self._keys

    @property
    def headers(self) -> Sequence[Headers]:
        """The headers of each record, empty for a record without any."""
        if self._headers is None:
            self._headers = [NO_HEADERS] * len(self)
        return self._headers

    @property
    def has_headers(self) -> bool:
        """Whether any record may have headers. If False, none does."""
        return self._headers is not None

    def records(self) -> list[Record[K, V]]:
        """Return the batch as a list of `Record` objects."""
        key = self.topic, self.partition
        records = build_records(key, self.offsets, self.timestamps, self._keys, self.values, self._headers)
        for index, error in self.errors.items():
            records[index] = BadRecord.of(records[index], error)
        return records

    def slice(self, start: int, stop: int, next_offset: int | None = None) -> RecordBatch[K, V]:
        """Return a range of the records as a new batch.

        Args:
            start: The index in this batch of the first record to include.
            stop: The index at which to stop, exclusive.
            next_offset: The new batch's `next_offset`. None keeps this batch's value.
        """
        return RecordBatch(
            TopicPartition(self.topic, self.partition),
            self.values[start:stop],
            self.offsets[start:stop],
            self.timestamps[start:stop],
            keys=None if self._keys is None else self._keys[start:stop],
            headers=None if self._headers is None else self._headers[start:stop],
            errors={index - start: error for index, error in self.errors.items() if start <= index < stop},
            next_offset=self.next_offset if next_offset is None else next_offset,
        )

    def __arrow_c_array__(self, requested_schema: object = None) -> tuple[object, object]:
        del requested_schema  # the interface lets us ignore it: the caller converts what it gets
        capsules: tuple[object, object] = struct_array(self._arrow_source()).__arrow_c_array__()
        return capsules

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        del requested_schema  # as above
        return stream_capsule([struct_array(self._arrow_source())])

    def _arrow_source(self) -> ArrowSource:
        for error in self.errors.values():
            raise error  # a frame could not tell such a record from the others
        columns: Any = (self.values, self._keys, self._headers, None, None)
        try:
            flags, body = encode_columns(columns)
        except TypeError as error:
            raise TypeError(f"for Arrow's format, read without deserializers: {error}") from None
        packed = packed_columns(flags, len(self), body)
        return ArrowSource(self.topic, self.partition, self.offsets, self.timestamps, packed)


class PackedBatch(RecordBatch[Any, Any]):
    """A whole batch that makes the objects of a column only when the column is first used."""

    __slots__ = ("_columns", "_header")

    def __init__(self, key: TopicPartition, batch: Batch) -> None:
        """Check the batch as `decode_batch` does, so that nothing fails later. Raises what that raises."""
        self._header = header = batch.header
        self._columns = packed_columns(header.attributes, header.record_count, unpacked_body(batch))
        self.topic, self.partition = key
        self.offsets = offsets_of(header, self._columns.offset_deltas)
        self.errors = {}
        self.next_offset = header.next_offset

    def __getattr__(self, name: str) -> Any:
        """Compute an attribute that is not set yet. Python calls this only for those."""
        column: Any
        match name:
            case "values":
                column = self._columns.values.split()
            case "_keys":
                column = None if self._columns.keys is None else self._columns.keys.split()
            case "_headers":
                column = _marked(self._columns.headers())
            case "timestamps":
                column = timestamps_of(self._header, self._columns.timestamp_deltas)
            case _:
                raise AttributeError(f"'RecordBatch' object has no attribute {name!r}")
        setattr(self, name, column)
        return column

    def __len__(self) -> int:
        return len(self.offsets)

    def _arrow_source(self) -> ArrowSource:
        timestamps = timestamps_of(self._header, self._columns.timestamp_deltas)
        return ArrowSource(self.topic, self.partition, self.offsets, timestamps, self._columns)


Records: TypeAlias = list[Record[Any, Any]] | RecordBatch[Any, Any]
"""Records of one batch."""
Form: TypeAlias = Literal["list", "columns", "packed"]
"""What to decode a batch to: a list of records, a `RecordBatch`, or if possible a `PackedBatch`."""


class Refused(NamedTuple):
    """An error to raise in place of a record or a batch, and the offset after it."""

    error: DeserializationError
    next_offset: int


class Reading(NamedTuple):
    """How to deserialize records. Without a decoder, keys or values stay bytes."""

    decode_key: Decode | None = None
    decode_value: Decode | None = None
    deliver_bad: bool = False
    """Whether bad records are delivered raw with their error, instead of raising it."""
    has_value_context: bool = True
    """False if `decode_value` ignores the topic and the headers, so that all records can share a context."""

    @classmethod
    def of(
        cls, key: Deserializer[Any] | None, value: Deserializer[Any] | None, *, deliver_bad: bool = False
    ) -> Reading:
        """Check the arguments `key_deserializer` and `value_deserializer`. Raises TypeError."""
        decode_key = None if key is None else decode_with(key, "key_deserializer")
        decode_value = None if value is None else decode_with(value, "value_deserializer")
        return cls(
            decode_key, decode_value, deliver_bad, decode_value is None or not is_stateless(decode_value)
        )


def deserialize_record(raw: Record[Any, Any], reading: Reading) -> Record[Any, Any]:
    """Deserialize the key and value of a single record. Raises DeserializationError."""
    # This runs for each record, so it avoids the named tuples' constructors, which are written in Python.
    topic, partition, offset, timestamp, key, value, headers = raw
    decode_key, decode_value, _, has_value_context = reading
    field = "key"
    try:
        if decode_key is not None and key is not None:
            key = decode_key(key, tuple.__new__(SerdeContext, (topic, field, headers)))
        field = "value"
        if decode_value is not None and value is not None:
            context = (
                tuple.__new__(SerdeContext, (topic, field, headers)) if has_value_context else _ANY_VALUE
            )
            value = decode_value(value, context)
    except Exception as error:  # the user's function may raise anything
        raise _deserialization_error(raw, field, error) from error
    return tuple.__new__(Record, (topic, partition, offset, timestamp, key, value, headers))


def open_batch(item: FetchedBatch, reading: Reading) -> list[RecordBatch[Any, Any] | Refused]:
    """Decode and deserialize a fetched batch. The result is empty if none of its records is for the user."""
    content = decode_fetched(item, reading, "columns")
    if isinstance(content, list):
        return []
    if isinstance(content, Refused) or content.errors:
        return [content]
    return deserialize_batch(content, reading)


def decode_fetched(item: FetchedBatch, reading: Reading, form: Form) -> Records | Refused:
    """Decode the records of a batch that are for the user, without deserializing them.

    In every `form`, the result is an empty list if there are none. A batch that cannot be decoded becomes a
    `Refused`, or with `deliver_bad` a `RecordBatch` of one bad record.
    """
    batch = item.batch
    header = batch.header
    if header.attributes & Attributes.CONTROL:
        return []  # such as a transaction's marker
    key = item.cursor.key
    try:
        if item.unreadable is not None:
            raise item.unreadable
        if form == "packed" and item.is_whole:
            return PackedBatch(key, batch) or []
        columns = decode_columns(
            header.attributes, header.record_count, unpacked_body(batch), is_consumed=True
        )
        values, keys, headers, timestamp_deltas, offset_deltas = columns
        offsets = offsets_of(header, offset_deltas)
    except (CorruptBatch, UnsupportedFormat) as error:
        return _undecodable_batch_result(item, error, reading)
    timestamps = timestamps_of(header, timestamp_deltas)
    if form == "list" and item.is_whole:
        return build_records(key, offsets, timestamps, keys, values, headers)
    decoded: RecordBatch[Any, Any] = RecordBatch(
        key, values, offsets, timestamps, keys=keys, headers=headers, next_offset=item.next_offset
    )
    if not item.is_whole:
        decoded = decoded.slice(bisect_left(offsets, item.start), bisect_left(offsets, item.next_offset))
    return decoded.records() if form == "list" else decoded or []


def stamped_in(times: range, content: Records | Refused) -> Records | Refused:
    """Return those of the decoded records whose timestamps are in a range."""
    if isinstance(content, list):
        return [record for record in content if times.start <= record.timestamp < times.stop]
    if isinstance(content, Refused) or content.errors:
        return content  # a batch that cannot be decoded may have such records
    if min(content.timestamps) in times and max(content.timestamps) in times:
        return content
    records = [record for record in content.records() if record.timestamp in times]
    return records and as_batch(records, content.next_offset)


def without_skipped(
    skips: Mapping[int, int], item: FetchedBatch, content: Records | Refused
) -> Records | Refused:
    """Remove the decoded records that have the offset and the timestamp of one of `skips`."""
    if not any(item.batch.header.base_offset <= offset < item.next_offset for offset in skips):
        return content
    if isinstance(content, Refused):
        return [] if skips.get(content.error.record.offset) == content.error.record.timestamp else content
    records = content if isinstance(content, list) else content.records()
    kept = [record for record in records if skips.get(record.offset) != record.timestamp]
    return kept if isinstance(content, list) or not kept else as_batch(kept, content.next_offset)


def as_batch(records: Records, next_offset: int) -> RecordBatch[Any, Any]:
    """Return the records as columns. There must be at least one."""
    if isinstance(records, RecordBatch):
        return records
    columns: list[list[Any]] = [list(column) for column in zip(*records, strict=True)]
    topics, partitions, offsets, timestamps, keys, values, headers = columns
    return RecordBatch(
        TopicPartition(topics[0], partitions[0]),
        values,
        offsets,
        timestamps,
        keys=keys,
        headers=headers if any(headers) else None,
        errors={index: record.error for index, record in enumerate(records) if record.error is not None},
        next_offset=next_offset,
    )


def decode_own_batch(
    key: TopicPartition, batch: Batch, base_offset: int, reading: Reading
) -> RecordBatch[Any, Any]:
    """Decode a batch that this program has written at that offset. Bad records are delivered."""
    decoded = decode_batch(batch)
    offsets = range(base_offset, base_offset + len(decoded.values))
    raw: RecordBatch[Any, Any] = RecordBatch(
        key,
        decoded.values,
        offsets,
        decoded.timestamps,
        keys=decoded.keys,
        headers=decoded.headers,
        next_offset=offsets.stop,
    )
    (deserialized,) = deserialize_batch(raw, reading._replace(deliver_bad=True))
    assert isinstance(deserialized, RecordBatch), "nothing is refused"
    return deserialized


def _undecodable_batch_result(
    item: FetchedBatch, error: MillpondError, reading: Reading
) -> RecordBatch[Any, Any] | Refused:
    """Present a batch that cannot be decoded as one bad record, whose value is the batch's bytes."""
    header = item.batch.header
    key = item.cursor.key
    offset = max(header.base_offset, item.start)
    data = bytes(item.batch.data)
    if reading.deliver_bad:
        return RecordBatch(
            key, [data], [offset], [header.max_timestamp], errors={0: error}, next_offset=item.next_offset
        )
    raw: Record[Any, Any] = Record(*key, offset, header.max_timestamp, None, data)
    refusal = DeserializationError(record=BadRecord.of(raw, error), reason=f"the whole batch: {error}")
    refusal.__cause__ = error
    return Refused(refusal, item.next_offset)


def _marked(headers: Sequence[Headers] | None) -> list[Headers] | None:
    return None if headers is None else list(map(mark_consumed, headers))


def deserialize_batch(
    batch: RecordBatch[Any, Any], reading: Reading
) -> list[RecordBatch[Any, Any] | Refused]:
    """Apply the deserializers. Returns one batch, or the pieces between the bad records and their errors."""
    if reading.decode_value is None and reading.decode_key is None:
        return [batch]
    failed: dict[int, tuple[str, Exception]] = {}
    keys, values, headers = batch._keys, batch.values, batch._headers  # noqa: SLF001 - None where there are none
    if reading.decode_value is not None:
        values, errors = decode_column(reading.decode_value, batch.topic, "value", values, headers)
        failed |= {index: ("value", error) for index, error in errors.items()}
    if reading.decode_key is not None and keys is not None:
        keys, errors = decode_column(reading.decode_key, batch.topic, "key", keys, headers)
        failed |= {index: ("key", error) for index, error in errors.items()}
    deserialized: RecordBatch[Any, Any] = RecordBatch(
        TopicPartition(batch.topic, batch.partition),
        values,
        batch.offsets,
        batch.timestamps,
        keys=keys,
        headers=headers,
        next_offset=batch.next_offset,
    )
    if not failed:
        return [deserialized]
    raw = batch.records()
    refusals = {index: _deserialization_error(raw[index], *failed[index]) for index in sorted(failed)}
    if reading.deliver_bad:
        return _with_raw_bad_records(deserialized, raw, refusals)
    return _split_at_bad_records(deserialized, refusals)


def _deserialization_error(raw: Record[Any, Any], field: str, error: Exception) -> DeserializationError:
    where = f"{raw.topic}-{raw.partition} offset {raw.offset}"
    refusal = DeserializationError(
        record=raw, reason=f"the {field} of {where}: {type(error).__name__}: {error}"
    )
    refusal.__cause__ = error
    return refusal


def _with_raw_bad_records(
    batch: RecordBatch[Any, Any],
    raw: Sequence[Record[Any, Any]],
    refusals: Mapping[int, DeserializationError],
) -> list[RecordBatch[Any, Any] | Refused]:
    """Return the batch with the raw key and value of each bad record, and with their errors."""
    values = list(batch.values)
    keys = list(batch.keys)
    for index in refusals:
        values[index] = raw[index].value
        keys[index] = raw[index].key
    delivered: RecordBatch[Any, Any] = RecordBatch(
        TopicPartition(batch.topic, batch.partition),
        values,
        batch.offsets,
        batch.timestamps,
        keys=keys,
        headers=batch.headers,
        errors=refusals,
        next_offset=batch.next_offset,
    )
    return [delivered]


def _split_at_bad_records(
    batch: RecordBatch[Any, Any], refusals: Mapping[int, DeserializationError]
) -> list[RecordBatch[Any, Any] | Refused]:
    """Return the runs of good records, with a `Refused` in place of each bad record."""
    pieces: list[RecordBatch[Any, Any] | Refused] = []
    start = 0
    for index, error in refusals.items():
        if start < index:
            pieces.append(batch.slice(start, index, batch.offsets[index]))
        is_last = index + 1 == len(batch)
        next_offset = batch.next_offset if is_last else batch.offsets[index + 1]
        pieces.append(Refused(error, next_offset))
        start = index + 1
    if start < len(batch):
        pieces.append(batch.slice(start, len(batch)))
    return pieces
