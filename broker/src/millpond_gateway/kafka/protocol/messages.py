"""Requests and answers of Kafka's protocol, in the version that a client speaks. It does no I/O.

The library `kio` has one class for each message in each version, generated from Kafka's own definitions.
`connection` gets the `Types` for each request, and the handler builds its response with them.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import MISSING, fields
from datetime import timedelta
from functools import cache, partial
from io import BytesIO
from types import ModuleType
from typing import Any, Final, NamedTuple, get_origin

from kio.index import load_payload_module
from kio.schema.errors import ErrorCode
from kio.schema.index import api_key_map
from kio.serial import entity_writer
from kio.static.constants import EntityType

from millpond_gateway.kafka.protocol.errors import explained
from millpond_gateway.kafka.protocol.old_versions import list_offsets_v0, offset_commit_v1
from millpond_gateway.kafka.protocol.reading import Cursor, Malformed, TooManyItems, reader_of

HEADER: Final = struct.Struct(">hhih")
"""API key, version, correlation id, and the length of the client id, which is -1 for none."""
NO_TIME: Final = timedelta(0)
LIST_OFFSETS: Final = 2
OFFSET_COMMIT: Final = 8
PARTS_MAX: Final = 1 << 18
"""The limit for the parts of one answer. It is needed because a short request can ask for the same long list
many times.
"""
_EMPTY: Final = {"string": "", "bytes": b"", "bool": False, "records": b"", "uuid": None, "float64": 0.0}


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


class _Schema(NamedTuple):
    """The classes of one version of one API."""

    request: Any
    response: Any
    parts: ModuleType


class Types:
    """Reads one request and builds its response, in one version of one API. Its attributes construct parts of
    the response by class name, such as `types.MetadataResponse(…)`.

    These constructors take the fields of all versions, and leave out those that this version does not have.
    They raise TooManyItems after PARTS_MAX parts.
    """

    def __init__(self, schema: _Schema) -> None:
        self._request, self._kind, self._parts = schema
        self.part_count = 0
        """How many parts have been constructed."""

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return partial(self._make, _lenient_constructor(getattr(self._parts, name)))

    def _make(self, construct: Callable[[dict[str, Any]], Any], /, **values: Any) -> Any:
        self.part_count += 1
        if self.part_count > PARTS_MAX:
            raise TooManyItems(f"the answer would have more than {PARTS_MAX} items")
        return construct(values)

    def read(self, frame: bytes, at: int, items_max: int) -> tuple[Any, int]:
        """Decode the request that follows the header's client id at position `at`, and return it with the
        number of its items. Raises Malformed, which is TooManyItems for more than `items_max`.
        """
        cursor = Cursor(frame, at, items_max)
        if self._request.__flexible__:
            cursor.tagged_fields({}, {})  # Kafka defines no tagged fields for headers
        return reader_of(self._request)(cursor), cursor.items

    def write(self, correlation_id: int, answer: Any) -> bytes:
        """Encode a response as a frame with its size and correlation id."""
        buffer = BytesIO()
        buffer.write(bytes(8) + b"\0" * self._kind.__header_schema__.__flexible__)
        entity_writer(self._kind)(buffer, answer)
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


def types_of(key: int, version: int) -> Types:
    """Return the `Types` for one request with this API key and supported version."""
    return Types(_schema_of(key, version))


@cache
def _schema_of(key: int, version: int) -> _Schema:
    request, response = _schema_modules(key, version)
    return _Schema(_top_level_class(request, "Request"), _top_level_class(response, "Response"), response)


def _schema_modules(key: int, version: int) -> tuple[ModuleType, ModuleType]:
    """Return the modules that define the request's classes and the response's classes."""
    if (key, version) == (LIST_OFFSETS, 0):
        return list_offsets_v0, list_offsets_v0
    if (key, version) == (OFFSET_COMMIT, 1):  # its response is the same as that of version 2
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


@cache
def _lenient_constructor(kind: type) -> Callable[[dict[str, Any]], Any]:
    """Return a constructor for this class that ignores fields which the class does not have."""
    names = frozenset(field.name for field in fields(kind))

    def make(values: dict[str, Any]) -> Any:
        if values.keys() <= names:
            return kind(**values)
        # If this version has no field for the message, the log still gets it.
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
