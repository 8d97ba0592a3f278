"""The data types that packets are made of (section 1.5), and the properties of version 5 (section 2.2.2).

`codec` builds packets from them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields
from enum import IntEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from millpond_gateway.mqtt.packets.properties import NO_PROPERTIES, Properties
from millpond_gateway.mqtt.packets.reasons import ReasonCode

VARINT_MAX: Final = 268_435_455
STRING_BYTES_MAX: Final = 65_535


class Malformed(ValueError):
    """The received bytes are not a valid packet, or the packet is not allowed at this point. The gateway
    closes the connection, with `reason` as the reason code.
    """

    def __init__(self, text: str, reason: ReasonCode = ReasonCode.MALFORMED_PACKET) -> None:
        super().__init__(text)
        self.reason: Final = reason


class Kind(IntEnum):
    """The MQTT packet types. WILL stands for the properties of a will, inside a CONNECT."""

    CONNECT = 1
    CONNACK = 2
    PUBLISH = 3
    PUBACK = 4
    PUBREC = 5
    PUBREL = 6
    PUBCOMP = 7
    SUBSCRIBE = 8
    SUBACK = 9
    UNSUBSCRIBE = 10
    UNSUBACK = 11
    PINGREQ = 12
    PINGRESP = 13
    DISCONNECT = 14
    AUTH = 15
    WILL = 16


class Body:
    """Reads the fields of a packet's body in order. Each method raises Malformed if the body is too short."""

    __slots__ = ("at", "data")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    @property
    def is_at_end(self) -> bool:
        """Whether the whole body has been read."""
        return self.at == len(self.data)

    def take(self, count: int) -> bytes:
        """Read the next `count` bytes."""
        start = self.at
        self.at = start + count
        if self.at > len(self.data):
            raise Malformed("the packet ends within a field")
        return self.data[start : self.at]

    def number(self, size: int) -> int:
        """Read a big-endian integer of `size` bytes."""
        return int.from_bytes(self.take(size))

    def varint(self) -> int:
        """Read a variable byte integer, which must use as few bytes as possible ([MQTT-1.5.5-1])."""
        value = 0
        for shift in (0, 7, 14, 21):
            byte = self.take(1)[0]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                if shift and not byte:
                    raise Malformed("an integer has more bytes than it needs")
                return value
        raise Malformed("an integer has more than four bytes")

    def binary(self) -> bytes:
        """Read length-prefixed binary data."""
        return self.take(self.number(2))

    def text(self) -> str:
        """Read a length-prefixed UTF-8 string. A leading byte order mark is kept ([MQTT-1.5.4-3])."""
        return decode_text(self.binary())


def decode_text(data: bytes) -> str:
    """Decode a string. Raises Malformed unless it is well-formed UTF-8 without surrogates ([MQTT-1.5.4-1])
    and without NUL ([MQTT-1.5.4-2]).
    """
    try:
        text = data.decode()
    except UnicodeDecodeError:
        raise Malformed("a string is not UTF-8") from None
    if "\0" in text:
        raise Malformed("a string has a NUL character")
    return text


def varint(value: int) -> bytes:
    """Encode a variable byte integer."""
    if value < 0x80:
        return bytes((value,))
    if value < 0x4000:
        return bytes((value & 0x7F | 0x80, value >> 7))
    if value > VARINT_MAX:
        raise ValueError(f"{value} is too large for a packet")
    data = bytearray()
    while value >= 0x80:
        data.append(value & 0x7F | 0x80)
        value >>= 7
    data.append(value)
    return bytes(data)


def encode_binary(data: bytes) -> bytes:
    """Encode binary data with its length prefix."""
    if len(data) > STRING_BYTES_MAX:
        raise ValueError(f"a field of {len(data)} bytes is longer than {STRING_BYTES_MAX}")
    return len(data).to_bytes(2) + data


def text(value: str) -> bytes:
    """Encode a string as UTF-8 with its length prefix."""
    return encode_binary(value.encode())


# --- properties -------------------------------------------------------------------------------------------


class _DataType(NamedTuple):
    """The functions that read and write one of MQTT's data types."""

    read: Callable[[Body], Any]
    write: Callable[[Any], bytes]


def _integer_type(size: int) -> _DataType:
    return _DataType(lambda body: body.number(size), lambda value: int(value).to_bytes(size))


_BYTE: Final = _integer_type(1)
_TWO: Final = _integer_type(2)
_FOUR: Final = _integer_type(4)
_VARINT: Final = _DataType(Body.varint, varint)
_BINARY: Final = _DataType(Body.binary, encode_binary)
_TEXT: Final = _DataType(Body.text, text)
_PAIR: Final = _DataType(
    lambda body: (body.text(), body.text()),
    lambda pair: text(pair[0]) + text(pair[1]),  # [MQTT-1.5.7-1]
)


class _Property(NamedTuple):
    """One property: its field in `Properties`, data type, allowed packet types, and range of values."""

    field: str
    type: _DataType
    kinds: frozenset[Kind]
    least: int = 0
    most: int | None = None


def _kind_set(*kinds: Kind) -> frozenset[Kind]:
    return frozenset(kinds)


_MESSAGES: Final = _kind_set(Kind.PUBLISH, Kind.WILL)
_OPENING: Final = _kind_set(Kind.CONNECT, Kind.CONNACK)
_ANSWERS: Final = _kind_set(
    Kind.CONNACK, Kind.PUBACK, Kind.PUBREC, Kind.PUBREL, Kind.PUBCOMP, Kind.SUBACK, Kind.UNSUBACK
) | _kind_set(Kind.DISCONNECT, Kind.AUTH)
_CONNACK_ONLY: Final = _kind_set(Kind.CONNACK)

PROPERTIES: Final[Mapping[int, _Property]] = MappingProxyType(
    {
        0x01: _Property("payload_format", _BYTE, _MESSAGES, 0, 1),
        0x02: _Property("message_expiry_s", _FOUR, _MESSAGES),
        0x03: _Property("content_type", _TEXT, _MESSAGES),
        0x08: _Property("response_topic", _TEXT, _MESSAGES),
        0x09: _Property("correlation_data", _BINARY, _MESSAGES),
        0x0B: _Property("subscription_ids", _VARINT, _kind_set(Kind.PUBLISH, Kind.SUBSCRIBE), 1),
        0x11: _Property("session_expiry_s", _FOUR, _OPENING | _kind_set(Kind.DISCONNECT)),
        0x12: _Property("assigned_client_id", _TEXT, _CONNACK_ONLY),
        0x13: _Property("server_keep_alive_s", _TWO, _CONNACK_ONLY),
        0x15: _Property("authentication_method", _TEXT, _OPENING | _kind_set(Kind.AUTH)),
        0x16: _Property("authentication_data", _BINARY, _OPENING | _kind_set(Kind.AUTH)),
        0x17: _Property("request_problem_information", _BYTE, _kind_set(Kind.CONNECT), 0, 1),
        0x18: _Property("will_delay_s", _FOUR, _kind_set(Kind.WILL)),
        0x19: _Property("request_response_information", _BYTE, _kind_set(Kind.CONNECT), 0, 1),
        0x1A: _Property("response_information", _TEXT, _CONNACK_ONLY),
        0x1C: _Property("server_reference", _TEXT, _CONNACK_ONLY | _kind_set(Kind.DISCONNECT)),
        0x1F: _Property("reason_string", _TEXT, _ANSWERS),
        0x21: _Property("receive_max", _TWO, _OPENING, 1),
        0x22: _Property("topic_alias_max", _TWO, _OPENING),
        0x23: _Property("topic_alias", _TWO, _kind_set(Kind.PUBLISH)),
        0x24: _Property("qos_max", _BYTE, _CONNACK_ONLY, 0, 1),
        0x25: _Property("retain_available", _BYTE, _CONNACK_ONLY, 0, 1),
        0x26: _Property("user_properties", _PAIR, frozenset(Kind) - _kind_set(Kind.PINGREQ, Kind.PINGRESP)),
        0x27: _Property("packet_bytes_max", _FOUR, _OPENING, 1),
        0x28: _Property("wildcard_subscription_available", _BYTE, _CONNACK_ONLY, 0, 1),
        0x29: _Property("subscription_ids_available", _BYTE, _CONNACK_ONLY, 0, 1),
        0x2A: _Property("shared_subscription_available", _BYTE, _CONNACK_ONLY, 0, 1),
    }
)
_REPEATED: Final = ("subscription_ids", "user_properties")
"""The properties that are tuples, since a packet may have them several times. As an exception, a SUBSCRIBE
may have only one subscription identifier.
"""
_IDS: Final = MappingProxyType({found.field: number for number, found in PROPERTIES.items()})
assert set(_IDS) == {field.name for field in fields(Properties)}, "each field has a number"


def read_properties(body: Body, kind: Kind) -> Properties:
    """Read the properties of a packet of this kind."""
    length = body.varint()
    if not length:
        return NO_PROPERTIES
    inner = Body(body.take(length))
    found: dict[str, Any] = {}
    while not inner.is_at_end:
        known = PROPERTIES.get(inner.varint())
        if known is None or kind not in known.kinds:
            raise Malformed(f"{kind.name} has a property that it may not have")
        value = known.type.read(inner)
        if isinstance(value, int) and (
            value < known.least or (known.most is not None and value > known.most)
        ):
            raise Malformed(f"{known.field} may not be {value}", ReasonCode.PROTOCOL_ERROR)
        if known.field in _REPEATED and (kind is not Kind.SUBSCRIBE or known.field != "subscription_ids"):
            found.setdefault(known.field, []).append(value)
        elif known.field in found:
            raise Malformed(f"{known.field} comes twice", ReasonCode.PROTOCOL_ERROR)
        else:
            found[known.field] = [value] if known.field in _REPEATED else value
    for field in _REPEATED:
        if field in found:
            found[field] = tuple(found[field])
    return Properties(**found)


def write_properties(properties: Properties) -> bytes:
    """Encode properties with their length prefix, which is zero if there are none ([MQTT-2.2.2-1])."""
    if properties is NO_PROPERTIES:
        return b"\0"
    data = bytearray()
    for number, known in PROPERTIES.items():
        value = getattr(properties, known.field)
        if value is None or value == ():
            continue
        for each in value if known.field in _REPEATED else (value,):
            data += varint(number) + known.type.write(each)
    return varint(len(data)) + data
