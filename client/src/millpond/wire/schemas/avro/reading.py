"""Decodes and checks values in Avro's binary form, with work in proportion to their size.

A pair of types, the writer's and the reader's, is compiled once into a function that reads at a cursor.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import cache, partial
from typing import Any, Final, NoReturn

from millpond.wire.schemas.avro.mismatch import Mismatch, OverLimit
from millpond.wire.schemas.avro.resolution import matching_fields, matching_type, mismatch, unmatched_fields
from millpond.wire.schemas.avro.schema import NO_DEFAULT, Field, Type
from millpond.wire.schemas.avro.writing import BITS, FLOATS, encode_default

Converter = Callable[[Type], Callable[[Any], Any] | None]
"""Returns the function, if any, that converts values of a primitive or fixed type. It may raise Mismatch."""

PARTS_FREE: Final = 10_000
PARTS_PER_BYTE: Final = 8
"""A value may have PARTS_FREE fields and items, plus this many for each of its bytes. Its size alone would
not limit them, because nulls take no bytes.
"""
_CUT_OFF: Final = "the value ends too early"


class _Cursor:
    __slots__ = ("at", "data", "parts_left")

    def __init__(self, data: bytes, at: int, parts_left: int) -> None:
        self.data = data
        self.at = at
        self.parts_left = parts_left


_Read = Callable[[_Cursor], Any]


class Reader:
    """Decodes values that were written with the type `writer` into the shape of the type `reader`.

    With `names_branches`, a record or map in a union of several becomes {"its name": value}. With
    `omits_defaults`, a field that the writer lacks is left out, so that a model can apply its own default.
    """

    def __init__(
        self,
        writer: Type,
        reader: Type,
        converter: Converter,
        *,
        names_branches: bool = False,
        omits_defaults: bool = False,
    ) -> None:
        self._omits_defaults = omits_defaults
        self._names_branches = names_branches
        self._converter = converter
        self._compiled: dict[tuple[Type, Type], _Read] = {}
        self._read = self._compile(writer, reader)

    def read(self, data: bytes, start: int, *, parts_max: int = 1 << 62, allow_rest: bool = False) -> Any:
        """Return the value at `start`. Raises Mismatch, also for bytes after it unless `allow_rest`."""
        cursor = _Cursor(data, start, min(parts_max, PARTS_FREE + PARTS_PER_BYTE * len(data)))
        try:
            value = self._read(cursor)
        except RecursionError:
            raise OverLimit("it is nested too deeply") from None
        if cursor.at < len(data) and not allow_rest:
            raise Mismatch("it has more bytes than its schema describes")
        return value

    def _compile(self, writer: Type, reader: Type) -> _Read:
        if writer.kind == "union":
            return _union(writer, [self._branch(writer, each, reader) for each in writer.members])
        if (found := matching_type(reader, writer)) is None:
            return partial(_fail, mismatch(reader, writer))
        if writer.members:
            member = self._compile(writer.members[0], found.members[0])
            return partial(_collection, writer.kind == "map", member)
        if (writer, found) not in self._compiled:
            make = {"record": self._record, "enum": _enum}.get(writer.kind, self._simple)
            self._compiled[writer, found] = make(writer, found)
        return self._compiled[writer, found]

    def _branch(self, union: Type, branch: Type, reader: Type) -> _Read:
        read = self._compile(branch, reader)
        if self._names_branches and union.has_several_objects and branch.kind in ("record", "map"):
            return lambda cursor: {branch.name or branch.kind: read(cursor)}
        return read

    def _simple(self, writer: Type, reader: Type) -> _Read:
        if writer.size != reader.size:
            return partial(_fail, f"{writer} has {writer.size} bytes, not {reader.size}")
        # The writer's logical type says what the number means, whatever the reader takes it for.
        its = reader if writer.logical is None else writer
        convert = self._converter(its)
        if writer.kind == "fixed":
            read: _Read = partial(_take, writer.size)
        else:
            read = _PRIMITIVES[its.kind if its.kind in ("bytes", "string") else writer.kind]
        if convert is None and writer.kind in BITS and reader.kind in FLOATS:
            convert = float
        return read if convert is None else lambda cursor: convert(read(cursor))

    def _record(self, writer: Type, reader: Type) -> _Read:
        # Compiled at the first value and not now, because a record may contain itself.
        @cache
        def compile_fields() -> Sequence[tuple[str | None, _Read]]:
            matching = matching_fields(reader, writer)
            return [
                (matching[name].name, self._compile(each.type, matching[name].type))
                if name in matching
                else (None, self._compile(each.type, each.type))
                for name, each in writer.fields.items()
            ] + [
                (each.name, self._default(each))
                for each in unmatched_fields(reader, matching)
                if not self._omits_defaults or each.default is NO_DEFAULT
            ]

        parts = len(writer.fields)

        def read(cursor: _Cursor) -> Any:
            cursor.parts_left -= parts
            if cursor.parts_left < 0:
                _too_many_parts()
            record = {}
            name = None
            try:
                for name, read_field in compile_fields():
                    record[name] = read_field(cursor)
            except Mismatch as error:
                error.path.append(name or "a field that the reader skips")
                raise
            # Fields that the reader lacks were read under the name None.
            record.pop(None, None)
            return record

        return read

    def _default(self, field: Field) -> _Read:
        if field.default is NO_DEFAULT:
            return partial(_fail, "the writer lacks this field, and it has no default")
        try:
            data = encode_default(field)
        except Mismatch:
            # A new schema with an invalid default is refused, but one may be registered already.
            return lambda _: deepcopy(field.default)
        read = self._compile(field.type, field.type)
        return lambda _: read(_Cursor(data, 0, PARTS_FREE + PARTS_PER_BYTE * len(data)))


def _fail(reason: str, _cursor: _Cursor) -> NoReturn:
    raise Mismatch(reason)


def _too_many_parts() -> NoReturn:
    raise OverLimit(
        f"it has too many fields and items: {PARTS_FREE:,} and {PARTS_PER_BYTE} a byte are allowed"
    )


def _union(writer: Type, branches: list[_Read]) -> _Read:
    def read(cursor: _Cursor) -> Any:
        if not 0 <= (index := _int(cursor)) < len(branches):
            raise Mismatch(f"the {writer} has no branch {index}")
        return branches[index](cursor)

    return read


def _enum(writer: Type, reader: Type) -> _Read:
    written = list(writer.symbols)

    def read(cursor: _Cursor) -> str:
        if not 0 <= (index := _int(cursor)) < len(written):
            raise Mismatch(f"{writer} has no symbol {index}")
        symbol = written[index] if written[index] in reader.symbols else reader.default_symbol
        if symbol is None:
            raise Mismatch(f"the reader's {reader} lacks the symbol {written[index]!r}, and has no default")
        return symbol

    return read


def _collection(is_map: bool, read: _Read, cursor: _Cursor) -> Any:
    """Read the blocks of an array or a map. After a negative count comes the size of the block."""
    items: list[Any] = []
    while count := _long(cursor):
        end = _long(cursor) + cursor.at if count < 0 else None
        cursor.parts_left -= abs(count)
        if cursor.parts_left < 0:
            _too_many_parts()
        for _ in range(abs(count)):
            key = _string(cursor) if is_map else len(items)
            try:
                items.append((key, read(cursor)) if is_map else read(cursor))
            except Mismatch as error:
                error.path.append(key)
                raise
        if end is not None and end != cursor.at:
            raise Mismatch("a block does not have the size that it states")
    return dict(items) if is_map else items


def _long(cursor: _Cursor) -> int:
    data = cursor.data
    at = cursor.at
    try:
        number = byte = data[at]
        if byte > 0x7F:
            number = number & 0x7F
            shift = 0
            while byte > 0x7F and shift < 63:
                at, shift = at + 1, shift + 7
                byte = data[at]
                number |= (byte & 0x7F) << shift
            if byte > 0x7F or number >> 64:
                raise Mismatch("a number is outside the range of a long")
    except IndexError:
        raise Mismatch(_CUT_OFF) from None
    cursor.at = at + 1
    return number >> 1 ^ -(number & 1)


def _int(cursor: _Cursor) -> int:
    start = cursor.at
    number = _long(cursor)
    if not -(1 << 31) <= number < 1 << 31:
        raise Mismatch(f"{number} is outside the range of an int")
    if cursor.at - start > 5:
        raise Mismatch("an int has more than five bytes")
    return number


def _take(size: int, cursor: _Cursor) -> bytes:
    start = cursor.at
    cursor.at = end = start + size
    if size < 0 or end > len(cursor.data):
        raise Mismatch(_CUT_OFF if size >= 0 else "a length is negative")
    return cursor.data[start:end]


def _string(cursor: _Cursor) -> str:
    try:
        return _take(_long(cursor), cursor).decode()
    except UnicodeDecodeError:
        raise Mismatch("a string is not UTF-8") from None


def _boolean(cursor: _Cursor) -> bool:
    if (byte := _take(1, cursor)[0]) > 1:
        raise Mismatch(f"a boolean is {byte}, not 0 or 1")
    return byte == 1


_PRIMITIVES: Final[dict[str, _Read]] = {
    "null": lambda _: None,
    "boolean": _boolean,
    "int": _int,
    "long": _long,
    "float": lambda cursor: FLOATS["float"].unpack(_take(4, cursor))[0],
    "double": lambda cursor: FLOATS["double"].unpack(_take(8, cursor))[0],
    "bytes": lambda cursor: _take(_long(cursor), cursor),
    "string": _string,
}
