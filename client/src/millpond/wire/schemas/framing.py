"""The Confluent wire format of messages with schemas, and the kinds of schemas.

A value begins with a zero byte and the id of its schema in four bytes. With Protobuf, the position of its
message in the schema follows: how many numbers there are, and the numbers, each as a zigzag varint; the first
message of a schema is a single zero.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple
from urllib.parse import urljoin

from millpond.wire.fields import varint

SCHEMAS_TOPIC: Final = "__schemas"
"""The internal topic whose single partition stores all schemas."""

Kind = Literal["JSON", "AVRO", "PROTOBUF"]
"""The format of a schema: JSON Schema, Avro or Protobuf."""
KINDS: Final[tuple[Kind, ...]] = ("JSON", "AVRO", "PROTOBUF")

LEVELS: Final = (
    "BACKWARD",
    "BACKWARD_TRANSITIVE",
    "FORWARD",
    "FORWARD_TRANSITIVE",
    "FULL",
    "FULL_TRANSITIVE",
    "NONE",
)
"""How compatible new versions of a subject have to be."""
MODES: Final = ("READWRITE", "READONLY", "IMPORT")

MAGIC: Final = 0
HEAD_BYTES: Final = 5
ID_MAX: Final = (1 << 31) - 1
DEPTH_MAX: Final = 100
"""The deepest nesting of a Protobuf message in its schema."""
BASE_URI: Final = "schema:///"
"""The base URI of a JSON Schema without an `$id`."""


def resolve_uri(base: str, name: str) -> str:
    """Resolve a reference of a JSON Schema against a URI or a relative path."""
    try:
        if (
            base.startswith(BASE_URI) and ":" not in name.partition("/")[0]
        ):  # `urljoin` knows only some schemes
            return BASE_URI + urljoin(base.removeprefix(BASE_URI), name).lstrip("/")
        return urljoin(base, name)
    except ValueError:
        return name


def reference_key(kind: str, user: str, name: str) -> str:
    """Return the key that identifies a referenced schema among all schemas that another one uses.

    `name` is the reference as it is written, and `user` is the key of the schema that contains it. In JSON
    Schema, references are relative: `money.json` in `common/line.json` is `common/money.json`.
    """
    return resolve_uri(user, name) if kind == "JSON" else name


class Framed(NamedTuple):
    """The schema id in a value's prefix, and the index of the first byte after that prefix."""

    schema_id: int
    start: int


def framed(schema_id: int, data: bytes, position: tuple[int, ...] | None = None) -> bytes:
    """Prefix `data` with the magic byte, the schema id and, for Protobuf, the message indexes `position`."""
    head = bytes((MAGIC,)) + schema_id.to_bytes(4, "big")
    return head + (b"" if position is None else _position_bytes(position)) + data


def unframed(data: bytes) -> Framed | None:
    """Parse the schema prefix of a value. Returns None if the value has no such prefix."""
    if len(data) < HEAD_BYTES or data[0] != MAGIC:
        return None
    return Framed(int.from_bytes(data[1:HEAD_BYTES], "big"), HEAD_BYTES)


def position_in(data: bytes, start: int) -> tuple[tuple[int, ...], int]:
    """Parse the Protobuf message indexes at `start`. Return them and their end. Raises ValueError."""
    count, start = _read_varint(data, start)
    if not 0 <= count <= DEPTH_MAX:
        raise ValueError(f"{count} numbers cannot be the position of a message")
    if count == 0:
        return (0,), start
    numbers = []
    for _ in range(count):
        number, start = _read_varint(data, start)
        numbers.append(number)
    return tuple(numbers), start


def _position_bytes(position: tuple[int, ...]) -> bytes:
    if position == (0,):
        return b"\0"
    return b"".join(map(_encode_varint, (len(position), *position)))


def _encode_varint(number: int) -> bytes:
    # Zigzag encoding, for numbers that are never negative.
    return varint(number << 1)


def _read_varint(data: bytes, start: int) -> tuple[int, int]:
    value = shift = 0
    while start < len(data) and shift < 35:
        byte = data[start]
        start += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value >> 1 ^ -(value & 1), start
        shift += 7
    raise ValueError("the position of the message is cut off")
