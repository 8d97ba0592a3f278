"""Builds requests of any API from its schema, and record batches byte by byte."""

from __future__ import annotations

import dataclasses
import random
import struct
from collections.abc import Callable, Iterator
from datetime import timedelta
from io import BytesIO
from typing import Any
from uuid import UUID

from crc32c import crc32c
from kio.serial import entity_writer
from kio.serial._introspect import classify_field

from millpond_gateway.kafka.apis import APIS
from millpond_gateway.kafka.protocol.messages import _schema_of

NOW_MS = 1_700_000_000_000


def request_classes() -> Iterator[tuple[int, int, Any]]:
    """The key, version and class of each request that the gateway answers."""
    for key, api in sorted(APIS.items()):
        for version in range(api.lowest, api.highest + 1):
            yield key, version, _schema_of(key, version).request


def sample(kind: Any, chance: random.Random, length: Callable[[str], int]) -> Any:
    """A request or a part of one, with random values. `length` says how long the list of that name is."""
    values = {}
    for field in dataclasses.fields(kind):
        found = classify_field(field)

        def one(field=field, found=found) -> Any:
            if dataclasses.is_dataclass(found.type_):
                return sample(found.type_, chance, length)
            return _value(field.metadata["kafka_type"], chance)

        values[field.name] = tuple(one() for _ in range(length(field.name))) if found.is_array else one()
    return kind(**values)


def _value(kafka_type: str, chance: random.Random) -> Any:
    match kafka_type:
        case "string":
            return f"n{chance.randrange(1 << 30)}"
        case "bytes" | "records":
            return chance.randbytes(chance.randrange(9))
        case "bool":
            return chance.random() < 0.5
        case "uuid":
            return UUID(int=1 + chance.getrandbits(100))
        case "timedelta_i32" | "timedelta_i64":
            return timedelta(milliseconds=chance.randrange(100))
    return chance.randrange(-2, 5)


def frame_of(key: int, version: int, request: Any, client_id: bytes = b"raw") -> bytes:
    """A request with its header, and without its size."""
    buffer = BytesIO()
    buffer.write(struct.pack(">hhih", key, version, 1, len(client_id)) + client_id)
    buffer.write(b"\0" * request.__flexible__)
    entity_writer(type(request))(buffer, request)
    return buffer.getvalue()


def varint(number: int) -> bytes:
    """A signed number, as records have them."""
    number, found = (number << 1) ^ (number >> 63), bytearray()
    while number > 0x7F:
        found.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*found, number))


def record(offset: int, value: bytes, headers: int = 0, header: bytes = b"\0\0") -> bytes:
    """A record without a key, which has the same header so many times."""
    rest = b"\0\0" + varint(offset) + varint(-1) + varint(len(value)) + value + varint(headers)
    return varint(len(rest) + len(header) * headers) + rest + header * headers


def sealed(
    body: bytes, count: int, attributes: int = 0, producer: tuple[int, int, int] = (-1, -1, -1)
) -> bytes:
    """A batch with a right length and checksum, whatever its body is."""
    checked = struct.pack(">hiqqqhii", attributes, count - 1, NOW_MS, NOW_MS, *producer, count) + body
    return struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, crc32c(checked)) + checked
