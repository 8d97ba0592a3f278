"""Converts the values of one registered schema to JSON, and back."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final, NoReturn, Protocol

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import Error as ProtobufError

from millpond.wire.schemas.avro import json_form, writing
from millpond.wire.schemas.avro.reading import Reader
from millpond.wire.schemas.avro.schema import Type
from millpond.wire.schemas.framing import HEAD_BYTES, framed, position_in
from millpond.wire.schemas.protobuf import MessageClasses, position_of

PARTS_MAX: Final = 250_000
"""The fields and items of one Avro value. Each becomes an object in memory."""
JSON_BYTES_MAX: Final = 16 << 20
JSON_BYTES_FREE: Final = 4096
JSON_BYTES_PER_BYTE: Final = 64
"""The JSON of a value may have JSON_BYTES_FREE, plus this much for each byte of the value. JSON is larger
because it repeats the names that the binary form omits.
"""
TYPE_KEY: Final = "@type"
"""The JSON key that names a value's Protobuf message type, unless that is the first type of its schema."""

_BASE64: Final = re.compile(r"[A-Za-z0-9+/_-]*={0,2}")
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False)


class JsonCodec(Protocol):
    """Converts values that begin with their schema's id. Raises ValueError and RecursionError."""

    def to_json(self, value: bytes) -> bytes:
        """Return a value as one line of JSON."""

    def from_json(self, text: bytes) -> bytes:
        """Return the value that JSON stands for."""


class JsonSchemaCodec:
    """Values of a JSON Schema are JSON already, with or without an id."""

    def to_json(self, value: bytes) -> bytes:
        _parse(value[HEAD_BYTES:], float, None)
        return b" ".join(value[HEAD_BYTES:].splitlines())

    def from_json(self, text: bytes) -> bytes:
        return text


class AvroCodec:
    """Uses the plain JSON of `json_form`."""

    def __init__(self, schema_id: int, its: Type) -> None:
        self._id = schema_id
        self._type = its
        self._reader = Reader(its, its, json_form.to_json, names_branches=True)
        branches = its.members if its.kind == "union" else [its]
        self._takes_text = any(each.kind in ("string", "enum") for each in branches)

    def to_json(self, value: bytes) -> bytes:
        return _format(self._reader.read(value, HEAD_BYTES, parts_max=PARTS_MAX), len(value))

    def from_json(self, text: bytes) -> bytes:
        try:
            return self._encode(_parse(text, Decimal))
        except ValueError:
            if not self._takes_text or text.lstrip().startswith(b"{"):
                raise
        # A plain string may be given without JSON's quotes.
        return self._encode(text.decode())

    def from_text(self, text: bytes) -> bytes:
        """Return a text as a string or symbol. If the schema takes none, the text is read as JSON."""
        if self._takes_text:
            with suppress(ValueError):
                return self._encode(text.decode())
        return self.from_json(text)

    def _encode(self, value: Any) -> bytes:
        return framed(self._id, writing.encode(self._type, value, json_form.from_json))


class ProtobufCodec:
    """Uses Protobuf's own JSON, with fields named as in the schema."""

    def __init__(self, schema_id: int, descriptor: bytes, used: Mapping[str, bytes]) -> None:
        self._id = schema_id
        own = FileDescriptorProto.FromString(descriptor)
        files = [(name, FileDescriptorProto.FromString(each)) for name, each in used.items()]
        self._classes = MessageClasses(own, files)
        self._file_name = own.name

    def to_json(self, value: bytes) -> bytes:
        position, start = position_in(value, HEAD_BYTES)
        try:
            message = self._classes.at(position).FromString(value[start:])
            found = json_format.MessageToDict(
                message, preserving_proto_field_name=True, descriptor_pool=self._classes.pool
            )
        except (ProtobufError, json_format.Error, TypeError) as error:  # TypeError: an unknown type in an Any
            raise ValueError(str(error)) from None
        return _format(
            found if position == (0,) else {TYPE_KEY: message.DESCRIPTOR.full_name} | found, len(value)
        )

    def from_json(self, text: bytes) -> bytes:
        if not isinstance(found := _parse(text, float), dict):
            raise ValueError("it is not a JSON object")  # noqa: TRY004 - of the input
        position = self._position_of(str(found.pop(TYPE_KEY))) if TYPE_KEY in found else (0,)
        _check_message(self._classes.at(position).DESCRIPTOR, found)
        try:
            message = json_format.ParseDict(
                found, self._classes.at(position)(), descriptor_pool=self._classes.pool
            )
            return framed(self._id, message.SerializeToString(deterministic=True), position)
        except (ProtobufError, json_format.Error, TypeError, OverflowError) as error:
            raise ValueError(" ".join(str(error).split())[:400]) from None

    def _position_of(self, name: str) -> tuple[int, ...]:
        with suppress(KeyError):
            if (found := self._classes.pool.FindMessageTypeByName(name)).file.name == self._file_name:
                return position_of(found)
        raise ValueError(f"the schema has no message {name[:100]!r}")


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a number")


def _object_of(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(found := dict(pairs)) < len(pairs):
        name, _ = Counter(name for name, _ in pairs).most_common(1)[0]
        raise ValueError(f"{name[:100]!r} is given twice")
    return found


def _check_message(its: Descriptor, found: Any) -> None:
    """Raise ValueError for JSON that Protobuf's parser would take for another value."""
    # Protobuf's well-known types have JSON forms of their own.
    if not isinstance(found, dict) or its.file.package == "google.protobuf":
        return
    for field in its.fields:
        given = [found[name] for name in {field.name, field.json_name} if name in found]
        if len(given) > 1:
            raise ValueError(f"{field.name} is given twice, also as {field.json_name}")
        for value in given:
            entry = field.message_type
            if entry is not None and entry.GetOptions().map_entry and isinstance(value, dict):
                _check_items(field.name, entry.fields_by_name["value"], value.values())
            else:
                _check_items(field.name, field, value if isinstance(value, list) else [value])


def _check_items(name: str, field: FieldDescriptor, items: Iterable[Any]) -> None:
    for item in items:
        if field.message_type is not None:
            _check_message(field.message_type, item)
        elif field.type == field.TYPE_BYTES and isinstance(item, str) and not _BASE64.fullmatch(item):
            raise ValueError(f"{name}: bytes are written in base64")
        elif (isinstance(item, bool) and field.type != field.TYPE_BOOL) or (
            field.type == field.TYPE_ENUM and isinstance(item, float) and not item.is_integer()
        ):
            raise ValueError(f"{name}: {json.dumps(item)} is not a value of its type")


def _parse(text: bytes, fraction: type, object_of: Callable[[Any], Any] | None = _object_of) -> Any:
    try:
        return json.loads(
            text.decode(), parse_float=fraction, parse_constant=_refuse_constant, object_pairs_hook=object_of
        )
    except (ValueError, ArithmeticError) as error:
        raise ValueError(f"it is not JSON: {error}") from None


def _format(value: Any, size_bytes: int) -> bytes:
    size_max = min(JSON_BYTES_MAX, JSON_BYTES_FREE + JSON_BYTES_PER_BYTE * size_bytes)
    text = bytearray()
    for piece in _ENCODER.iterencode(value):
        text += piece.encode()
        if len(text) > size_max:
            raise ValueError(f"its JSON has more than {size_max:,} bytes")
    return bytes(text)
