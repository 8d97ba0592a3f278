"""Requests and answers of Kafka's protocol, in the version that a client speaks. It does no I/O.

`kio` has one class for each message in each version, generated from Kafka's own definitions.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import MISSING, fields
from datetime import timedelta
from functools import cache
from io import BytesIO
from types import ModuleType
from typing import Any, Final, NamedTuple, get_origin

from kio.index import load_payload_module
from kio.schema.errors import ErrorCode
from kio.schema.index import api_key_map
from kio.serial import entity_reader, entity_writer
from kio.serial.errors import SerialError
from kio.static.constants import EntityType

from millpond_gateway.kafka.protocol.errors import explained
from millpond_gateway.kafka.protocol.old_versions import list_offsets_v0, offset_commit_v1

HEADER: Final = struct.Struct(">hhih")
"""API key, version, correlation id, and the length of the client id, which is -1 for none."""
NO_TIME: Final = timedelta(0)
LIST_OFFSETS: Final = 2
OFFSET_COMMIT: Final = 8
_EMPTY: Final = {"string": "", "bytes": b"", "bool": False, "records": b"", "uuid": None, "float64": 0.0}


class Malformed(Exception):
    """The bytes are not a valid request. The connection is closed, as Kafka does."""


class Header(NamedTuple):
    """The common start of every request. `end` is the position of the rest of the header."""

    key: int
    version: int
    correlation_id: int
    client_id: str
    end: int

    def __str__(self) -> str:
        name = api_key_map.get(self.key, "request").title().replace("_", "")
        return f"{name} (key {self.key}) in version {self.version}"


def header_of(frame: bytes) -> Header:
    """Read the part of a header that is the same in all versions. Raises Malformed."""
    if len(frame) < HEADER.size:
        raise Malformed(f"{len(frame)} bytes are too few for a request")
    key, version, correlation_id, length = HEADER.unpack_from(frame)
    end = HEADER.size + max(length, 0)
    if end > len(frame) or length < -1:
        raise Malformed("the client id is longer than the request")
    return Header(key, version, correlation_id, frame[HEADER.size : end].decode("utf-8", "replace"), end)


class Types:
    """Reads requests and builds responses for one version of one API. Its attributes construct parts of a
    response by class name, such as `types.MetadataResponse(…)`.

    They take the fields of all versions, and leave out those that this one does not have.
    """

    def __init__(self, key: int, version: int) -> None:
        self._request, self._response = _schema_modules(key, version)
        request = _top_level_class(self._request, "Request")
        self._is_flexible = request.__flexible__
        self._read = entity_reader(request)
        self._kind = _top_level_class(self._response, "Response")
        self._has_tags = self._kind.__header_schema__.__flexible__
        self._write = entity_writer(self._kind)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        kind = getattr(self._response, name)
        if not isinstance(kind, type):
            raise AttributeError(name)  # noqa: TRY004 - that is what a missing attribute raises
        make = _lenient_constructor(kind)
        setattr(self, name, make)
        return make

    def read(self, frame: bytes, at: int) -> Any:
        """Decode the request that follows the header's client id at position `at`. Raises Malformed."""
        try:
            if self._is_flexible:
                at = _skip_tagged_fields(frame, at)
            return self._read(frame, at)[0]
        except (SerialError, ValueError, IndexError, OverflowError, struct.error) as error:
            raise Malformed(f"no {self._kind.__name__.removesuffix('Response')} request: {error}") from None

    def write(self, correlation_id: int, answer: Any) -> bytes:
        """Encode a response as a frame with its size and correlation id."""
        buffer = BytesIO()
        buffer.write(bytes(8) + b"\0" * self._has_tags)
        self._write(buffer, answer)
        size = buffer.tell()
        buffer.seek(0)
        buffer.write(struct.pack(">ii", size - 4, correlation_id))
        return buffer.getvalue()

    def error_response(self, code: ErrorCode) -> Any | None:
        """Return a response with only this error code, or None if the API has no top-level error code."""
        if all(field.name != "error_code" for field in fields(self._kind)):
            return None
        values = {field.name: _empty_value(field) for field in fields(self._kind) if _is_required(field)}
        return self._kind(**values | {"error_code": code})


@cache
def types_of(key: int, version: int) -> Types:
    """Return the cached `Types` for an API key and a supported version."""
    return Types(key, version)


def _schema_modules(key: int, version: int) -> tuple[ModuleType, ModuleType]:
    """Return the modules that define the request's classes and the response's classes."""
    if (key, version) == (LIST_OFFSETS, 0):
        return list_offsets_v0, list_offsets_v0
    if (key, version) == (OFFSET_COMMIT, 1):  # it is answered like the next one
        return offset_commit_v1, load_payload_module(key, 2, EntityType.response)
    request = load_payload_module(key, version, EntityType.request)
    return request, load_payload_module(key, version, EntityType.response)


def _top_level_class(module: Any, suffix: str) -> Any:
    (name,) = [
        name
        for name in vars(module)
        if name.endswith(suffix) and getattr(module, name).__type__.name == suffix.lower()
    ]
    return getattr(module, name)


def _lenient_constructor(kind: type) -> Callable[..., Any]:
    """Return a constructor for this class that ignores fields which the class does not have."""
    names = frozenset(field.name for field in fields(kind))

    def make(**values: Any) -> Any:
        if values.keys() <= names:
            return kind(**values)
        if reason := values.get("error_message"):
            explained(values["error_code"], reason)
        return kind(**{name: value for name, value in values.items() if name in names})

    return make


def _is_required(field: Any) -> bool:
    return field.default is MISSING and field.default_factory is MISSING


def _empty_value(field: Any) -> Any:
    if get_origin(field.type) is tuple:
        return ()
    kind = field.metadata.get("kafka_type", "")
    return NO_TIME if kind.startswith("timedelta") else _EMPTY.get(kind, 0)


def _skip_tagged_fields(frame: bytes, at: int) -> int:
    """Return the position after a header's tagged fields. Kafka defines none, so they are skipped."""
    count, at = _read_varint(frame, at)
    for _ in range(count):
        _, at = _read_varint(frame, at)
        size, at = _read_varint(frame, at)
        at += size
        if at > len(frame):
            raise Malformed("the header is longer than the request")
    return at


def _read_varint(frame: bytes, at: int) -> tuple[int, int]:
    number = 0
    for shift in range(0, 35, 7):
        number |= (frame[at] & 0x7F) << shift
        at += 1
        if frame[at - 1] < 0x80:
            break
    return number, at
