"""Decodes requests into `kio`'s classes, within limits. It does no I/O.

`kio`'s own reader is not used, for two reasons. It reserves memory for whatever count a list claims, which
can abort the process. And it refuses unknown tagged fields, which KIP-482 tells servers to skip.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import Field, fields
from datetime import timedelta
from functools import cache, partial
from types import NoneType, UnionType
from typing import Any, Final, TypeAlias, get_args, get_origin
from uuid import UUID

STRING_BYTES_MAX: Final = 0x7FFF
"""The longest string, even in the versions whose length fields could express more. Kafka has
the same limit.
"""
_NUMBERS: Final = {"bool": "?", "int8": "b", "int16": "h", "uint16": "H", "int32": "i", "int64": "q"}
_LAYOUTS: Final = {name: struct.Struct(f">{letter}") for name, letter in _NUMBERS.items()}
_NULLABLE_LISTS: Final = frozenset({"configuration_keys", "subscribed_topic_names"})
"""The lists of strings that may be null. `kio` marks only lists of structures as nullable."""


class Malformed(Exception):
    """The bytes are not a valid request. The connection is closed, as Kafka does."""


class TooManyItems(Malformed):
    """A request or its answer has more items than are allowed."""


class Cursor:
    """A position in the bytes of a request. Its methods read on, and raise Malformed."""

    __slots__ = ("_at", "_data", "_items_max", "items")

    def __init__(self, data: bytes, at: int, items_max: int) -> None:
        self._data = data
        self._at = at
        self._items_max = items_max
        self.items = 0
        """How many items of lists and tagged fields the request has announced so far."""

    def take(self, size: int) -> bytes:
        """Read this many bytes."""
        at = self._at
        self._at = self._at + size
        if self._at > len(self._data):
            raise Malformed(f"a field of {size} bytes does not fit into the request")
        return self._data[at : self._at]

    def view(self, size: int) -> memoryview:
        """Read this many bytes without copying them."""
        at = self._at
        self._at = self._at + size
        if self._at > len(self._data):
            raise Malformed(f"records of {size} bytes do not fit into the request")
        return memoryview(self._data)[at : self._at]

    def number(self, layout: struct.Struct) -> Any:
        """Read a number of fixed size."""
        return layout.unpack(self.take(layout.size))[0]

    def varint(self) -> int:
        """Read an unsigned number of one to five bytes."""
        number = 0
        for shift in range(0, 35, 7):
            (byte,) = self.take(1)
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                return number
        raise Malformed("a number has more than five bytes")

    def count(self, items: int) -> range:
        """Check the number of items that a list announces, and return a range to read them with. Each item
        takes at least one byte, so there cannot be more items than bytes left.
        """
        if items > len(self._data) - self._at:
            raise Malformed(f"a list of {items} items does not fit into the request")
        self.items += items
        if self.items > self._items_max:
            raise TooManyItems(f"the request's lists have more than {self._items_max} items")
        return range(items)

    def tagged_fields(self, known: dict[int, tuple[str, Read]], values: dict[str, Any]) -> None:
        """Read the tagged fields that end a structure into `values`, and skip those that are not known."""
        for _ in self.count(self.varint()):
            tag = self.varint()
            size = self.varint()
            if tag not in known:
                self.take(size)
                continue
            name, read = known[tag]
            values[name] = read(self)


Read: TypeAlias = Callable[[Cursor], Any]


@cache
def reader_of(kind: Any) -> Read:
    """Return the function that reads an instance of one of `kio`'s classes."""
    is_flexible = kind.__flexible__
    plain = []
    tagged = {}
    for field in fields(kind):
        entry = field.name, _field_reader(field, is_flexible=is_flexible)
        if "tag" in field.metadata:
            tagged[field.metadata["tag"]] = entry
        else:
            plain.append(entry)

    def read(cursor: Cursor) -> Any:
        values = {name: read_field(cursor) for name, read_field in plain}
        if is_flexible:
            cursor.tagged_fields(tagged, values)
        return kind(**values)

    return read


def _field_reader(field: Field[Any], *, is_flexible: bool) -> Read:
    kind: Any = field.type
    is_nullable = field.name in _NULLABLE_LISTS
    if get_origin(kind) is UnionType:
        (kind,), is_nullable = set(get_args(kind)) - {NoneType}, True
    if get_origin(kind) is not tuple:
        return _value_reader(kind, field, is_flexible=is_flexible, is_nullable=is_nullable)
    read_item = _value_reader(get_args(kind)[0], field, is_flexible=is_flexible, is_nullable=False)

    def read_list(cursor: Cursor, length: int) -> tuple[Any, ...]:
        return tuple([read_item(cursor) for _ in cursor.count(length)])

    return _with_length(read_list, None if is_flexible else "int32", field.name, is_nullable=is_nullable)


def _value_reader(kind: Any, field: Field[Any], *, is_flexible: bool, is_nullable: bool) -> Read:
    if "kafka_type" not in field.metadata:
        assert not is_nullable, "no request that is answered has a structure that may be null"
        return reader_of(kind)
    match name := field.metadata["kafka_type"]:
        case "string":
            return _with_length(_text, None if is_flexible else "int16", field.name, is_nullable=is_nullable)
        case "bytes" | "records":
            width = None if is_flexible else "int32"
            read = Cursor.take if name == "bytes" else Cursor.view
            return _with_length(read, width, field.name, is_nullable=is_nullable)
        case "uuid":
            return _uuid
        case "timedelta_i32":
            return lambda cursor: timedelta(milliseconds=cursor.number(_LAYOUTS["int32"]))
        case "timedelta_i64":
            return _long_duration
    return partial(Cursor.number, layout=_LAYOUTS[name])


def _with_length(
    read_rest: Callable[[Cursor, int], Any], width: str | None, name: str, *, is_nullable: bool
) -> Read:
    """Return the reader of a value that follows its length. Without a `width` the length is a varint."""
    layout = None if width is None else _LAYOUTS[width]

    def read(cursor: Cursor) -> Any:
        length = cursor.varint() - 1 if layout is None else cursor.number(layout)
        if length >= 0:
            return read_rest(cursor, length)
        if not is_nullable:
            raise Malformed(f"{name} is null")
        return None

    return read


def _text(cursor: Cursor, length: int) -> str:
    if length > STRING_BYTES_MAX:
        raise Malformed(f"a string has {length} bytes, and the limit is {STRING_BYTES_MAX}")
    try:
        return cursor.take(length).decode()
    except UnicodeDecodeError:
        raise Malformed("a string is not UTF-8") from None


def _uuid(cursor: Cursor) -> UUID | None:
    data = cursor.take(16)
    return UUID(bytes=data) if any(data) else None


def _long_duration(cursor: Cursor) -> timedelta:
    try:
        return timedelta(milliseconds=cursor.number(_LAYOUTS["int64"]))
    except OverflowError:  # clients say "for ever" with the largest number
        return timedelta.max
