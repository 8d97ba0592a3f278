"""Hands records to Polars, DuckDB, pyarrow and others through the Arrow PyCapsule interface.

A batch is stored as columns already, so its keys, values and headers become Arrow buffers as they are. The C
structures of the interface are made by nanoarrow, which the extra `arrow` installs. `RecordBatch` exports one
batch, and `read_all` collects many in `ArrowRecords`.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import accumulate
from typing import Any, NamedTuple

from millpond.wire.records.columns import Blobs, PackedColumns


class ArrowSource(NamedTuple):
    """The records of one batch, in the form from which they become Arrow columns."""

    topic: str
    partition: int
    offsets: Sequence[int]
    timestamps: Sequence[int]
    columns: PackedColumns


class ArrowRecords:
    """Records in Arrow format, as returned by `Consumer.read_all`.

    Pass the object to `polars.DataFrame` or `pyarrow.table`, or use its variable name as a table in a DuckDB
    query. It can be read any number of times.

    The columns are `topic`, `partition`, `offset`, `timestamp` (UTC), `key` and `value` (binary or null), and
    `headers` (a list of structs with `name` and `value`).

    Raises:
        ImportError: The `arrow` extra is not installed.
    """

    def __init__(self) -> None:
        self._schema = _schema()
        self._arrays: list[Any] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __repr__(self) -> str:
        return f"<ArrowRecords: {len(self):,} rows; pass them to polars.DataFrame or pyarrow.table>"

    def _add(self, source: ArrowSource) -> None:
        self._arrays.append(struct_array(source))
        self._count += len(source.offsets)

    def __arrow_c_schema__(self) -> object:
        return self._schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        del requested_schema  # the interface lets us ignore it: the caller converts what it gets
        return stream_capsule(self._arrays)


def stream_capsule(arrays: list[Any]) -> object:
    """Return a new stream of arrays that `struct_array` has made."""
    stream = _nanoarrow().c_array_stream(_nanoarrow().Array.from_chunks(arrays or [_empty()], validate=False))
    return stream.__arrow_c_stream__()


def struct_array(source: ArrowSource) -> Any:
    """Return the records as an Arrow array with a child for each column."""
    count = len(source.offsets)
    columns = source.columns
    topic = source.topic.encode()
    topic_type, partition_type, offset_type, time_type, key_type, value_type, headers_type = (
        _schema().children
    )
    topic_ends = array("q", range(0, (count + 1) * len(topic), len(topic)))
    children = [
        _array(topic_type, count, None, topic_ends, topic * count),
        _array(partition_type, count, None, array("i", [source.partition]) * count),
        _array(offset_type, count, None, array("q", source.offsets)),
        _array(time_type, count, None, array("q", source.timestamps)),
        _no_blobs(key_type, count) if columns.keys is None else _blobs(key_type, columns.keys),
        _blobs(value_type, columns.values),
        _headers(headers_type, count, columns),
    ]
    return _array(_schema(), count, None, children=children)


def _headers(kind: Any, count: int, columns: PackedColumns) -> Any:
    """Return the column of headers: for each record, a list of (name, value)."""
    pair_type = kind.child(0)
    names = columns.header_names
    contents = columns.header_values
    children = [_blobs(pair_type.child(0), names), _blobs(pair_type.child(1), contents)]
    pairs = _array(pair_type, len(names.lengths), None, children=children)
    ends = _zeros(count + 1) if columns.header_counts is None else _ends(columns.header_counts)
    return _array(kind, count, None, ends, children=[pairs])


def _blobs(kind: Any, blobs: Blobs) -> Any:
    """Return a column of byte strings. In Arrow's validity bitmap, a cleared bit marks a null."""
    count = len(blobs.lengths)
    validity = None
    if blobs.nulls:
        validity = bytearray(b"\xff") * ((count + 7) // 8)
        for index in blobs.nulls:
            validity[index >> 3] ^= 1 << (index & 7)
    return _array(kind, count, validity, _ends(blobs.lengths), blobs.data, nulls=len(blobs.nulls))


def _no_blobs(kind: Any, count: int) -> Any:
    """Return a column of `count` nulls."""
    return _array(kind, count, bytes((count + 7) // 8), _zeros(count + 1), b"", nulls=count)


def _ends(lengths: Iterable[int]) -> array[int]:
    """Return Arrow's offsets for items of these lengths: 0, and then where each item ends."""
    return array("q", accumulate(lengths, initial=0))


def _zeros(count: int) -> array[int]:
    return array("q", [0]) * count


def _array(kind: Any, count: int, *buffers: object, children: Sequence[Any] = (), nulls: int = 0) -> Any:
    """Return an Arrow array. The first buffer is the validity bitmap, or None if no item is null."""
    return _nanoarrow().c_array_from_buffers(kind, count, buffers, null_count=nulls, children=children)


def _empty() -> Any:
    return _nanoarrow().c_array([], _schema())


@cache
def _schema() -> Any:
    arrow = _nanoarrow()
    header = arrow.struct({"name": arrow.large_string(), "value": arrow.large_binary()})
    fields = {
        "topic": arrow.large_string(),
        "partition": arrow.int32(),
        "offset": arrow.int64(),
        "timestamp": arrow.timestamp("ms", "UTC"),
        "key": arrow.large_binary(),
        "value": arrow.large_binary(),
        "headers": arrow.large_list(header),
    }
    return arrow.c_schema(arrow.struct(fields, nullable=False))


@cache
def _nanoarrow() -> Any:
    try:
        import nanoarrow  # noqa: PLC0415 - needs the extra
    except ImportError as error:
        raise ImportError("records in Arrow's format need: pip install 'millpond[arrow]'") from error
    return nanoarrow
