"""Encodes and decodes the body of a batch (magic 3): columns of little-endian lengths, and joined blobs.

In order: value lengths, [key lengths], [null-key bitmap], [null-value bitmap], [header counts, name
lengths, value lengths], [i64 timestamp deltas], [u32 offset deltas], then the blobs: keys, values, header
names, header values. A column in brackets is there when its attribute bit is set. Whole columns move
through `array`, `map`, `b"".join` and `BytesIO`, so that the work for each record is done in C.

Every length is checked against the remaining bytes before anything is allocated. Memory is thus bounded by
the size of the body, whatever the counts in it are.

`batch` adds the header and the compression. `compacted`, `excerpts` and `slices` read parts of a body.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import lru_cache
from io import BytesIO
from itertools import accumulate
from operator import countOf
from types import NoneType
from typing import Any, Final, NamedTuple

from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.records.header import Attributes
from millpond.wire.records.record import NOT_PASSED_ON, Headers, join_headers, mark_consumed, split_headers

_U32: Final = "I"
_I64: Final = "q"
_ITEM_BYTES: Final = {_U32: 4, _I64: 8}
_SWAP: Final = sys.byteorder == "big"
assert array(_U32).itemsize == 4, "the type code means 32 bits here"
assert array(_I64).itemsize == 8, "the type code means 64 bits here"

_LENGTH: Final = struct.Struct("<I")
_TWO_LENGTHS: Final = struct.Struct("<II")
_WITH_KEYS: Final = Attributes.COLUMNS | Attributes.KEYS
COLUMNS_BESIDES_VALUES: Final = (
    Attributes.KEYS
    | Attributes.NULL_KEYS
    | Attributes.NULL_VALUES
    | Attributes.HEADERS
    | Attributes.TIMESTAMP_DELTAS
    | Attributes.OFFSET_DELTAS
)
"""The attribute bits of all columns other than the values."""
_IRREGULAR_COLUMNS: Final = COLUMNS_BESIDES_VALUES & ~(Attributes.KEYS | Attributes.TIMESTAMP_DELTAS)

PART_ITEMS: Final = 1 << 13
PART_BYTES: Final = 1 << 20
"""The limits of one part of `decode_column_parts`: PART_ITEMS records, as many headers, and PART_BYTES of
keys and values. A single record that exceeds them is a part by itself.
"""
RECORD_HEADERS_MAX: Final = 1 << 19
"""The most headers of one record that `decode_column_parts` accepts. The lengths of that many would alone
fill a batch of 4 MiB.
"""


class Columns(NamedTuple):
    """The records of one batch as columns of equal length.

    `keys` and `headers` are None if no record has any. `timestamp_deltas` is None if all timestamps are equal
    to the base, and `offset_deltas` if offsets are consecutive.
    """

    values: Sequence[bytes | None]
    keys: Sequence[bytes | None] | None = None
    headers: Sequence[Headers] | None = None
    timestamp_deltas: Sequence[int] | None = None
    offset_deltas: Sequence[int] | None = None


ColumnTuple = tuple[
    Sequence[bytes | None],
    Sequence[bytes | None] | None,
    Sequence[Headers] | None,
    Sequence[int] | None,
    Sequence[int] | None,
]
"""`Columns`, or its fields as a plain tuple, which is cheaper to make."""


class Blobs(NamedTuple):
    """A column of bytes that is not split into items: their lengths, the indexes of None, and all bytes."""

    lengths: array[int] = array(_U32)
    nulls: Sequence[int] = ()
    data: bytes = b""

    def split(self) -> list[Any]:
        """Return the items."""
        return _with_nulls(list(map(BytesIO(self.data).read, self.lengths)), self.nulls, "item")


class PackedColumns(NamedTuple):
    """`Columns` without an object for each record. `header_counts` is None if no record has headers."""

    values: Blobs
    keys: Blobs | None
    header_counts: array[int] | None
    header_names: Blobs
    header_values: Blobs
    timestamp_deltas: Sequence[int] | None
    offset_deltas: Sequence[int] | None

    def headers(self) -> list[Headers] | None:
        """Return the headers of each record. Raises CorruptBatch."""
        if self.header_counts is None:
            return None
        names = _decode_names(self.header_names.lengths, self.header_names.data, len(self.header_counts))
        return split_headers(names, self.header_values.split(), self.header_counts)


def encode_columns(columns: ColumnTuple) -> tuple[int, bytes]:
    """Encode columns. Returns the attribute bits that describe the body, and the uncompressed body.

    Raises TypeError for a value or key that is neither bytes nor None.
    """
    values, keys, headers, timestamp_deltas, offset_deltas = columns
    is_single = len(values) == 1 and headers is None and timestamp_deltas is None and offset_deltas is None
    # A fast path for a single record, as most batches of a web application have.
    if is_single and type(value := values[0]) is bytes:
        if keys is None:
            return Attributes.COLUMNS, _LENGTH.pack(len(value)) + value
        if len(keys) == 1 and type(key := keys[0]) is bytes:
            return _WITH_KEYS, _TWO_LENGTHS.pack(len(value), len(key)) + key + value
    flags = Attributes.COLUMNS
    items: Sequence[Any] = values
    if keys is not None:
        assert len(keys) == len(values), "a key for each value"
        items = [*values, *keys]
        flags = _WITH_KEYS
    nulls: list[bytes] = []
    if countOf(map(type, items), bytes) < len(items):
        if _has_nulls("values", values):
            nulls.append(_encode_null_bitmap(values))
            flags |= Attributes.NULL_VALUES
        if keys is not None and _has_nulls("keys", keys):
            nulls.insert(0, _encode_null_bitmap(keys))
            flags |= Attributes.NULL_KEYS
        items = [item or b"" for item in items]
    head = [_pack_lengths(items), *nulls]
    blobs: list[Any] = [*(keys or ()), *values]
    if nulls:
        blobs = list(filter(None, blobs))
    if headers is not None:
        assert len(headers) == len(values), "headers for each value"
        names, contents, pairs = join_headers(headers)
        name_lengths, name_bytes = _encode_names(names, len(headers))
        head += _pack_lengths(pairs), name_lengths, _pack_lengths(contents)
        blobs.append(name_bytes)
        blobs += contents
        flags |= Attributes.HEADERS
    if timestamp_deltas is not None:
        assert len(timestamp_deltas) == len(values), "a timestamp for each value"
        head.append(struct.pack(f"<{len(values)}q", *timestamp_deltas))
        flags |= Attributes.TIMESTAMP_DELTAS
    if offset_deltas is not None:
        assert len(offset_deltas) == len(values), "an offset for each value"
        head.append(struct.pack(f"<{len(values)}I", *offset_deltas))
        flags |= Attributes.OFFSET_DELTAS
    blobs[:0] = head
    return flags, b"".join(blobs)


def decode_columns(flags: int, count: int, body: bytes, *, is_consumed: bool = False) -> ColumnTuple:
    """Decode the columns of `count` records. Raises CorruptBatch unless the body has exactly these.

    `is_consumed`: apply `mark_consumed` to the headers.
    """
    if count == 1 and flags & COLUMNS_BESIDES_VALUES == Attributes.KEYS and len(body) >= _TWO_LENGTHS.size:
        value_bytes, key_bytes = _TWO_LENGTHS.unpack_from(body)
        # A fast path for one record with a key, such as a single job.
        if (value_at := _TWO_LENGTHS.size + key_bytes) + value_bytes == len(body):
            return [body[value_at:]], [body[_TWO_LENGTHS.size : value_at]], None, None, None
    # The usual columns are unpacked in one call. If they do not fit the body, `_Reader` finds the reason.
    if not flags & _IRREGULAR_COLUMNS:
        blob_count = 2 * count if flags & Attributes.KEYS else count
        delta_count = count if flags & Attributes.TIMESTAMP_DELTAS else 0
        blobs_at = 4 * blob_count + 8 * delta_count
        if 0 < blobs_at <= len(body):
            numbers = _numbers_layout(blob_count, delta_count).unpack_from(body)
            lengths = numbers[count:blob_count] + numbers[:count]  # the keys' blobs precede the values'
            if blobs_at + sum(lengths) == len(body):
                source = BytesIO(body)
                source.seek(blobs_at)
                blobs = [*map(source.read, lengths)]
                return blobs[-count:], blobs[:-count] or None, None, numbers[blob_count:] or None, None
    reader = _Reader(body)
    value_lengths = reader.column(_U32, count)
    key_lengths = reader.column(_U32, count) if flags & Attributes.KEYS else None
    null_keys = reader.bitmap(count) if flags & Attributes.NULL_KEYS else ()
    null_values = reader.bitmap(count) if flags & Attributes.NULL_VALUES else ()
    name_lengths = content_lengths = header_counts = None
    if flags & Attributes.HEADERS:
        header_counts = reader.column(_U32, count)
        pairs = sum(header_counts)
        name_lengths = reader.column(_U32, pairs)
        content_lengths = reader.column(_U32, pairs)
    timestamp_deltas = reader.column(_I64, count) if flags & Attributes.TIMESTAMP_DELTAS else None
    offset_deltas = reader.column(_U32, count) if flags & Attributes.OFFSET_DELTAS else None
    if null_keys and key_lengths is None:
        raise CorruptBatch(reason="null keys without keys")
    keys = None if key_lengths is None else _with_nulls(reader.blobs(key_lengths), null_keys, "key")
    values = _with_nulls(reader.blobs(value_lengths), null_values, "value")
    headers = None
    if header_counts is not None and name_lengths is not None and content_lengths is not None:
        names = _decode_names(name_lengths, reader.take(sum(name_lengths)), count)
        headers = split_headers(names, reader.blobs(content_lengths), header_counts)
        if is_consumed and not NOT_PASSED_ON.isdisjoint(names):
            headers = list(map(mark_consumed, headers))
    reader.finish()
    return values, keys, headers, timestamp_deltas, offset_deltas


@lru_cache(maxsize=256)
def _numbers_layout(length_count: int, delta_count: int) -> struct.Struct:
    return struct.Struct(f"<{length_count}I{delta_count}q")


def packed_columns(flags: int, count: int, body: bytes) -> PackedColumns:
    """Find the columns of `count` records without splitting them. Raises CorruptBatch as `decode_columns`."""
    reader = _Reader(body)
    value_lengths = reader.column(_U32, count)
    key_lengths = reader.column(_U32, count if flags & Attributes.KEYS else 0)
    null_keys = reader.bitmap(count) if flags & Attributes.NULL_KEYS else ()
    null_values = reader.bitmap(count) if flags & Attributes.NULL_VALUES else ()
    header_counts = reader.column(_U32, count if flags & Attributes.HEADERS else 0)
    pairs = sum(header_counts)
    name_lengths = reader.column(_U32, pairs)
    content_lengths = reader.column(_U32, pairs)
    timestamp_deltas = reader.column(_I64, count) if flags & Attributes.TIMESTAMP_DELTAS else None
    offset_deltas = reader.column(_U32, count) if flags & Attributes.OFFSET_DELTAS else None
    if null_keys and not key_lengths:
        raise CorruptBatch(reason="null keys without keys")
    keys = reader.packed(key_lengths, null_keys)
    values = reader.packed(value_lengths, null_values)
    names = reader.packed(name_lengths, ())
    contents = reader.packed(content_lengths, ())
    reader.finish()
    columns = PackedColumns(
        values,
        keys if key_lengths else None,
        header_counts or None,
        names,
        contents,
        timestamp_deltas,
        offset_deltas,
    )
    if not names.data.isascii():
        columns.headers()  # checks that each name is UTF-8
    return columns


def decode_column_parts(flags: int, count: int, body: bytes) -> Iterator[Columns]:
    """Decode `count` records some at a time, so that the objects of all never exist together.

    Raises CorruptBatch as `decode_columns`, and UnsupportedFormat for a record with too many headers.
    """
    layout = locate_columns(flags, count, body)
    value_lengths, key_lengths, null_keys, null_values, header_counts = layout[:5]
    name_lengths, content_lengths, timestamp_deltas, offset_deltas = layout[5:9]
    keys, values, names, contents = (stream_at(body, at) for at in layout[9:])
    if max(header_counts, default=0) > RECORD_HEADERS_MAX:
        raise UnsupportedFormat(what=f"a record with more than {RECORD_HEADERS_MAX} headers")
    pairs = slice(0, 0)
    for part in _parts(key_lengths, value_lengths, header_counts):
        pairs = slice(pairs.stop, pairs.stop + sum(header_counts[part]))
        part_names = names.read(sum(name_lengths[pairs]))
        headers = split_headers(
            _decode_names(name_lengths[pairs], part_names, part.stop - part.start),
            map(contents.read, content_lengths[pairs]),
            header_counts[part],
        )
        yield Columns(
            _with_nulls(list(map(values.read, value_lengths[part])), _within(null_values, part), "value"),
            _with_nulls(list(map(keys.read, key_lengths[part])), _within(null_keys, part), "key") or None,
            headers or None,
            timestamp_deltas[part] or None,
            offset_deltas[part] or range(part.start, part.stop),
        )


def _parts(key_lengths: array[int], value_lengths: array[int], header_counts: array[int]) -> Iterator[slice]:
    """Divide the records into parts that are within PART_ITEMS and PART_BYTES."""
    start = 0
    size = PART_ITEMS
    while start < len(value_lengths):
        part = slice(start, min(start + size, len(value_lengths)))
        part_bytes = sum(key_lengths[part]) + sum(value_lengths[part])
        if size > 1 and (part_bytes > PART_BYTES or sum(header_counts[part]) > PART_ITEMS):
            size //= 2
        else:
            yield part
            start = part.stop
            size = min(2 * size, PART_ITEMS)


def _within(indexes: Sequence[int], part: slice) -> list[int]:
    """Return the sorted indexes that fall into a part, counted from its start."""
    inside = indexes[bisect_left(indexes, part.start) : bisect_left(indexes, part.stop)]
    return [index - part.start for index in inside]


def decode_values(flags: int, count: int, body: bytes, positions: Sequence[int]) -> list[bytes | None]:
    """Decode only the values at some positions of `count` records. If the batch has only values, getting a
    few of many takes a tenth of the time of `decode_columns`.

    Raises CorruptBatch as `decode_columns`.
    """
    if flags & COLUMNS_BESIDES_VALUES:
        values = decode_columns(flags, count, body)[0]
        return [values[position] for position in positions]
    reader = _Reader(body)
    lengths = reader.column(_U32, count)
    ends = list(accumulate(lengths, initial=count * lengths.itemsize))
    if ends[-1] != len(body):
        raise CorruptBatch(reason=f"values that end at {ends[-1]}, and a body of {len(body)} bytes")
    return [body[ends[position] : ends[position + 1]] for position in positions]


def decode_times(flags: int, count: int, body: bytes) -> tuple[array[int] | None, array[int] | None]:
    """Decode only the timestamp and offset deltas of `count` records, without checking the rest.

    Raises CorruptBatch when the body is too short for the columns before them.
    """
    reader = _Reader(body)
    bitmaps = bool(flags & Attributes.NULL_KEYS) + bool(flags & Attributes.NULL_VALUES)
    reader.skip(count * 4 * (2 if flags & Attributes.KEYS else 1) + bitmaps * ((count + 7) // 8))
    if flags & Attributes.HEADERS:
        reader.skip(2 * 4 * sum(reader.column(_U32, count)))
    timestamp_deltas = reader.column(_I64, count) if flags & Attributes.TIMESTAMP_DELTAS else None
    offset_deltas = reader.column(_U32, count) if flags & Attributes.OFFSET_DELTAS else None
    return timestamp_deltas, offset_deltas


def decode_keys(
    flags: int, count: int, body: bytes
) -> tuple[Sequence[bytes | None] | None, Sequence[int], array[int] | None]:
    """Decode only the keys of `count` records, the indexes of those without a value, and the offset deltas.

    Raises CorruptBatch when the body is too short for them; values and headers are not checked.
    """
    reader = _Reader(body)
    reader.skip(count * 4)
    key_lengths = reader.column(_U32, count) if flags & Attributes.KEYS else None
    null_keys = reader.bitmap(count) if flags & Attributes.NULL_KEYS else ()
    null_values = reader.bitmap(count) if flags & Attributes.NULL_VALUES else ()
    if flags & Attributes.HEADERS:
        reader.skip(2 * 4 * sum(reader.column(_U32, count)))
    if flags & Attributes.TIMESTAMP_DELTAS:
        reader.skip(8 * count)
    offset_deltas = reader.column(_U32, count) if flags & Attributes.OFFSET_DELTAS else None
    if key_lengths is None:
        return None, null_values, offset_deltas
    return _with_nulls(reader.blobs(key_lengths), null_keys, "key"), null_values, offset_deltas


class Layout(NamedTuple):
    """The lengths, null indexes and deltas of a body, and the positions at which its four kinds of blobs
    begin. A column that the body lacks is empty. A header's value is called its *content* here.
    """

    value_lengths: array[int]
    key_lengths: array[int]
    null_keys: Sequence[int]
    null_values: Sequence[int]
    header_counts: array[int]
    name_lengths: array[int]
    content_lengths: array[int]
    timestamp_deltas: array[int]
    offset_deltas: array[int]
    keys_at: int
    values_at: int
    names_at: int
    contents_at: int


def locate_columns(flags: int, count: int, body: bytes) -> Layout:
    """Find the columns of `count` records. Raises CorruptBatch unless the body has exactly their size."""
    reader = _Reader(body)
    value_lengths = reader.column(_U32, count)
    key_lengths = reader.column(_U32, count if flags & Attributes.KEYS else 0)
    null_keys = reader.bitmap(count) if flags & Attributes.NULL_KEYS else ()
    null_values = reader.bitmap(count) if flags & Attributes.NULL_VALUES else ()
    header_counts = reader.column(_U32, count if flags & Attributes.HEADERS else 0)
    pairs = sum(header_counts)
    name_lengths = reader.column(_U32, pairs)
    content_lengths = reader.column(_U32, pairs)
    timestamp_deltas = reader.column(_I64, count if flags & Attributes.TIMESTAMP_DELTAS else 0)
    offset_deltas = reader.column(_U32, count if flags & Attributes.OFFSET_DELTAS else 0)
    starts = [reader.skip(sum(each)) for each in (key_lengths, value_lengths, name_lengths, content_lengths)]
    reader.finish()
    if null_keys and not key_lengths:
        raise CorruptBatch(reason="null keys without keys")
    lengths = value_lengths, key_lengths, null_keys, null_values, header_counts, name_lengths, content_lengths
    return Layout._make((*lengths, timestamp_deltas, offset_deltas, *starts))


def _has_nulls(what: str, column: Sequence[Any]) -> bool:
    """Whether any item of a column is None. Raises TypeError for one that is neither bytes nor None."""
    kinds = set(map(type, column))
    if others := kinds - {bytes, NoneType}:  # a str would otherwise fail later, with a less helpful error
        raise TypeError(f"{what} must be bytes or None, not {min(kind.__name__ for kind in others)}")
    return NoneType in kinds


def _encode_null_bitmap(column: Sequence[bytes | None]) -> bytes:
    """Encode one bit per record, least significant first, which is set if the item is None."""
    bits = bytearray((len(column) + 7) // 8)
    for index, item in enumerate(column):
        if item is None:
            bits[index >> 3] |= 1 << (index & 7)
    return bytes(bits)


def _pack_lengths(column: Sequence[Any]) -> bytes:
    return struct.pack(f"<{len(column)}I", *map(len, column))  # faster than filling an array


class _Reader:
    """Reads the columns of a body in order, and checks each size against the remaining bytes."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self._size = len(body)
        self._at = 0

    def skip(self, size: int) -> int:
        """Skip columns of `size` bytes, and return where they begin."""
        end = self._at + size
        if end > self._size:
            raise CorruptBatch(reason=f"a column of {size} bytes, {self._size - self._at} are left")
        self._at = end
        return end - size

    def take(self, size: int) -> bytes:
        return self._body[self.skip(size) : self._at]

    def column(self, code: str, count: int) -> array[int]:
        if not count:
            return array(code)
        column = array(code, self._body[self.skip(count * _ITEM_BYTES[code]) : self._at])
        if _SWAP:
            column.byteswap()
        return column

    def bitmap(self, count: int) -> Sequence[int]:
        """Return the indexes of the set bits. A bit past the last record, or no set bit at all, is damage."""
        bits = int.from_bytes(self.take((count + 7) // 8), "little")
        if bits >> count or not bits:
            raise CorruptBatch(reason="a null bitmap that marks no record")
        # A string is used because shifting a long integer once per bit takes quadratic time.
        return [index for index, bit in enumerate(reversed(f"{bits:b}")) if bit == "1"]

    def blobs(self, lengths: array[int]) -> list[bytes]:
        start = self._at
        end = self._at = start + sum(lengths)
        if end > self._size:
            raise CorruptBatch(reason=f"blobs of {end - start} bytes, {self._size - start} are left")
        if len(lengths) == 1:
            return [self._body[start:end]]
        return list(map(stream_at(self._body, start).read, lengths))

    def packed(self, lengths: array[int], nulls: Sequence[int]) -> Blobs:
        if any(map(lengths.__getitem__, nulls)):
            raise CorruptBatch(reason="a null key or value with bytes")
        return Blobs(lengths, nulls, self.take(sum(lengths)))

    def finish(self) -> None:
        if self._at != self._size:
            raise CorruptBatch(reason=f"{self._size - self._at} bytes after the last column")


def stream_at(body: bytes, at: int) -> BytesIO:
    """Return a stream that stands at a position. It copies nothing, and reads thrice as fast as slicing."""
    source = BytesIO(body)
    source.seek(at)
    return source


def _with_nulls(items: list[bytes], nulls: Sequence[int], what: str) -> list[bytes | None]:
    column: list[bytes | None] = items  # type: ignore[assignment]  # the list can be widened
    for index in nulls:
        if items[index]:
            raise CorruptBatch(reason=f"a null {what} with bytes")
        column[index] = None
    return column


def _encode_names(names: list[str], count: int) -> tuple[bytes, bytes]:
    """Return the lengths and bytes of the header names of `count` records. The inverse of `_decode_names`."""
    repeats = 1
    if count > 1 and (first := names[: len(names) // count]) * count == names:
        names, repeats = first, count
    encoded = list(map(str.encode, names))
    return _pack_lengths(encoded) * repeats, b"".join(encoded) * repeats


def _decode_names(lengths: array[int], data: bytes, count: int) -> list[str]:
    """Decode the header names of `count` records. If all have the same names, those are decoded once."""
    repeats = 1
    if count > 1:
        first_lengths = lengths[: len(lengths) // count]
        if first_lengths * count == lengths and data[: len(data) // count] * count == data:
            lengths, repeats = first_lengths, count
    try:
        return list(map(bytes.decode, map(BytesIO(data).read, lengths))) * repeats
    except UnicodeDecodeError:
        raise CorruptBatch(reason="a header name that is not UTF-8") from None
