"""Encodes and decodes the packets of MQTT 3.1, 3.1.1 and 5.0. `Reader` splits bytes into packets.

`connection` reads a client's packets with it, and `sessions.writer` writes the packets for a client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final

from millpond_gateway.mqtt.packets.fields import (
    Body,
    Kind,
    Malformed,
    decode_text,
    encode_binary,
    read_properties,
    text,
    varint,
    write_properties,
)
from millpond_gateway.mqtt.packets.properties import NO_PROPERTIES, Properties
from millpond_gateway.mqtt.packets.reasons import ReasonCode
from millpond_gateway.mqtt.packets.types import (
    Auth,
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    Subscription,
    Unsuback,
    Unsubscribe,
    Version,
    Will,
)

PROTOCOL: Final = "MQTT"
_V5: Final = Version.V5_0
_PUBLISH: Final = int(Kind.PUBLISH)
"""The number of PUBLISH as a plain int. Every packet's type is compared with this number, and Python 3.11 is
slow to look up a member of an enum.
"""
_PROTOCOLS: Final[Mapping[int, str]] = MappingProxyType(
    {Version.V3_1: "MQIsdp", Version.V3_1_1: PROTOCOL, _V5: PROTOCOL}
)
_BRIDGE: Final = 0x80
"""The bit that a bridge sets in the protocol level of its CONNECT."""
_DUPLICATE: Final = 8
"""The flag DUP, in a packet's first byte."""

_FLAGS: Final = MappingProxyType({Kind.PUBREL: 2, Kind.SUBSCRIBE: 2, Kind.UNSUBSCRIBE: 2})
"""The flags that these kinds of packets must have in their first byte: [MQTT-2.1.3-1], [MQTT-3.6.1-1],
[MQTT-3.8.1-1], [MQTT-3.10.1-1]. All other kinds except PUBLISH must have no flags.
"""

_RECEIVED: Final = frozenset((0x00, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99))
_RELEASED: Final = frozenset((0x00, 0x92))
_REASONS: Final[Mapping[Kind, frozenset[int]]] = MappingProxyType(
    {
        Kind.PUBACK: _RECEIVED,  # [MQTT-3.4.2-1]
        Kind.PUBREC: _RECEIVED,  # [MQTT-3.5.2-1]
        Kind.PUBREL: _RELEASED,  # [MQTT-3.6.2-1]
        Kind.PUBCOMP: _RELEASED,  # [MQTT-3.7.2-1]
        Kind.AUTH: frozenset((0x00, 0x18, 0x19)),  # [MQTT-3.15.2-1]
        Kind.DISCONNECT: frozenset((0x00, 0x04, *range(0x80, 0x84), 0x87, 0x89, 0x8B, *range(0x8D, 0xA3))),
    }
)
"""The reason codes that each kind of packet may have."""
_CONNECT_CODES: Final = MappingProxyType(
    {
        ReasonCode.SUCCESS: 0,
        ReasonCode.UNSUPPORTED_PROTOCOL_VERSION: 1,
        ReasonCode.CLIENT_IDENTIFIER_NOT_VALID: 2,
        ReasonCode.SERVER_UNAVAILABLE: 3,
        ReasonCode.BAD_USER_NAME_OR_PASSWORD: 4,
        ReasonCode.NOT_AUTHORIZED: 5,
    }
)
"""The return codes of version 3.1.1. Any other failure becomes "server unavailable"."""


class UnsupportedVersion(Malformed):
    """A CONNECT asks for a protocol other than MQTT 3.1, 3.1.1 or 5.0."""

    def __init__(self, name: str, level: int) -> None:
        what = f"the protocol {name[:20]!r}, level {level}, is not MQTT 3.1, 3.1.1 or 5.0"
        super().__init__(what, ReasonCode.UNSUPPORTED_PROTOCOL_VERSION)
        self.answers_in: Final = _V5 if name == PROTOCOL and level > _V5 else Version.V3_1_1
        """The version in which to encode the CONNACK that refuses the client."""


class Reader:
    """Decodes packets from a stream of bytes. `version` is None until a CONNECT has been read."""

    def __init__(self, packet_bytes_max: int, version: Version | None = None) -> None:
        self.version = version
        self._bytes_max = packet_bytes_max
        self._rest = bytearray()
        """The beginning of a packet that is not complete."""
        self._needed = 0
        """How many bytes `_rest` must have before it can be a whole packet."""

    @property
    def partial(self) -> tuple[int, int]:
        """How many bytes of an incomplete packet have arrived, and how many it lacks at least."""
        arrived = len(self._rest)
        return arrived, max(self._needed - arrived, 1) if arrived else 0

    def feed(self, data: bytes) -> Iterator[Packet]:
        """Yield the packets that this data completes. Exhaust the iterator before the next call.

        Raises Malformed at an invalid packet, after it has yielded the packets before that one. The stream
        cannot be read any further then.
        """
        if self._rest:
            self._rest += data
            if len(self._rest) < self._needed:
                return
            data = bytes(self._rest)
            self._rest.clear()
        at = 0
        end = len(data)
        while at < end:
            body_at, stop = self._packet_bounds(data, at, end)
            if not body_at or stop > end:
                self._needed = stop - at
                self._rest += data[at:]
                return
            packet = decode(data[at], data[body_at:stop], self.version)
            if type(packet) is Connect and self.version is None:
                self.version = packet.version
            at = stop
            yield packet

    def _packet_bounds(self, data: bytes, at: int, end: int) -> tuple[int, int]:
        """Parse a fixed header. Returns where the body begins (0 if not known yet), and where the packet
        ends.
        """
        if self.version is None and data[at] != Kind.CONNECT << 4:
            raise Malformed("the first packet is not CONNECT", ReasonCode.PROTOCOL_ERROR)  # [MQTT-3.1.0-1]
        length = shift = 0
        for position in range(at + 1, at + 5):
            if position >= end:
                return 0, at + 2
            byte = data[position]
            length |= (byte & 0x7F) << shift
            if byte < 0x80:
                if shift and not byte and self.version is _V5:
                    raise Malformed("the length has more bytes than it needs")  # [MQTT-1.5.5-1]
                stop = position + 1 + length
                if stop - at > self._bytes_max:
                    what = f"a packet of {stop - at} bytes is larger than {self._bytes_max}"
                    raise Malformed(what, ReasonCode.PACKET_TOO_LARGE)
                return position + 1, stop
            shift += 7
        raise Malformed("the length has more than four bytes")


# --- reading ----------------------------------------------------------------------------------------------


def decode(first: int, data: bytes, version: Version | None) -> Packet:
    """Decode a packet from its first byte and its body. Raises Malformed."""
    number = first >> 4
    if number == _PUBLISH:
        return _read_publish(first, data, version)
    # The fast path for an acknowledgement that has only a packet id, which may not be 0.
    if len(data) == 2 and (plain := _PLAIN.get(first)) is not None and data != b"\0\0":
        return plain(int.from_bytes(data))
    if not number:
        raise Malformed("there is no packet of type 0")
    kind = Kind(number)
    if version is Version.V3_1 and kind in _FLAGS:
        first &= ~_DUPLICATE  # version 3.1 also sets DUP on these packets when it repeats them
    if first & 15 != _FLAGS.get(kind, 0):
        raise Malformed(f"{kind.name} has flags that it may not have")
    body = Body(data)
    if kind in _ACKNOWLEDGEMENTS:
        packet_id = _read_packet_id(body)
        reason, properties = _read_reason(body, kind, version)
        packet: Packet = _ACKNOWLEDGEMENTS[kind](packet_id, reason, properties)
    else:
        packet = _READERS[kind](body, version or _V5)
    if not body.is_at_end:
        raise Malformed(f"{kind.name} is longer than its fields")
    return packet


def _read_publish(first: int, data: bytes, version: Version | None) -> Publish:
    qos = first >> 1 & 3
    if qos == 3:
        raise Malformed("there is no QoS 3")  # [MQTT-3.3.1-4]
    is_duplicate = first & 8 != 0
    if is_duplicate and not qos:
        raise Malformed("a message with QoS 0 is marked as a duplicate")  # [MQTT-3.3.1-2]
    at = 2 + int.from_bytes(data[:2])
    if len(data) < at + (2 if qos else 0) or len(data) < 2:
        raise Malformed("the packet ends within a field")
    topic = decode_text(data[2:at])
    packet_id = 0
    if qos:
        packet_id = int.from_bytes(data[at : at + 2])
        at += 2
        if not packet_id:
            raise Malformed("a packet id is 0")  # [MQTT-2.2.1-3]
    properties = NO_PROPERTIES
    if version is _V5:
        if len(data) > at and not data[at]:
            at += 1
        else:
            body = Body(data)
            body.at = at
            properties = read_properties(body, Kind.PUBLISH)
            at = body.at
    return Publish(topic, data[at:], qos, first & 1 != 0, is_duplicate, packet_id, properties)


def _read_packet_id(body: Body) -> int:
    number = body.number(2)
    if not number:
        raise Malformed("a packet id is 0")  # [MQTT-2.2.1-3]
    return number


def _read_reason(body: Body, kind: Kind, version: Version | None) -> tuple[ReasonCode, Properties]:
    """Read the reason code and properties, which a packet may omit at its end."""
    if version is not _V5 or body.is_at_end:
        return ReasonCode.SUCCESS, NO_PROPERTIES
    number = body.number(1)
    if number not in _REASONS[kind]:
        raise Malformed(f"{kind.name} has no reason {number:#04x}", ReasonCode.PROTOCOL_ERROR)
    properties = NO_PROPERTIES if body.is_at_end else read_properties(body, kind)
    return ReasonCode(number), properties


def _read_connect(body: Body, _: Version) -> Connect:
    name = body.text()
    level = body.number(1)
    is_bridge = level & _BRIDGE != 0
    level = level & ~_BRIDGE
    if name != _PROTOCOLS.get(level):
        raise UnsupportedVersion(name, level)  # [MQTT-3.1.2-1], [MQTT-3.1.2-2]
    version = Version(level)
    flags = body.number(1)
    has_will = flags & 4 != 0
    will_qos = flags >> 3 & 3
    if flags & 1:
        raise Malformed("a reserved flag is set")  # [MQTT-3.1.2-3]
    if will_qos == 3 or (not has_will and flags & 0x38):
        raise Malformed("the flags of the will are not valid")  # [MQTT-3.1.2-11], -12, -13
    if version is not _V5 and flags & 0xC0 == 0x40:
        raise Malformed("there is a password without a user name")  # [MQTT-3.1.2-22] of version 3.1.1
    keep_alive_s = body.number(2)
    properties = read_properties(body, Kind.CONNECT) if version is _V5 else NO_PROPERTIES
    client_id = body.text()  # [MQTT-3.1.3-1] fixes the order of what follows
    will = None
    if has_will:
        will_properties = read_properties(body, Kind.WILL) if version is _V5 else NO_PROPERTIES
        topic = body.text()
        payload = body.binary()
        will = Will(topic, payload, will_qos, flags & 0x20 != 0, will_properties)
    return Connect(
        client_id=client_id,
        version=version,
        clean_start=flags & 2 != 0,
        keep_alive_s=keep_alive_s,
        will=will,
        user_name=body.text() if flags & 0x80 else None,
        password=body.binary() if flags & 0x40 else None,
        is_bridge=is_bridge,
        properties=properties,
    )


def _read_connack(body: Body, version: Version) -> Connack:
    flags = body.number(1)
    number = body.number(1)
    if flags > 1:
        raise Malformed("a reserved flag is set")  # [MQTT-3.2.2-1]
    if version is _V5:
        return Connack(_to_reason_code(number), flags == 1, read_properties(body, Kind.CONNACK))
    for reason, code in _CONNECT_CODES.items():
        if code == number:
            return Connack(reason, flags == 1)
    raise Malformed(f"there is no return code {number}")


def _to_reason_code(number: int) -> ReasonCode:
    try:
        return ReasonCode(number)
    except ValueError:
        raise Malformed(f"there is no reason {number:#04x}", ReasonCode.PROTOCOL_ERROR) from None


def _read_subscribe(body: Body, version: Version) -> Subscribe:
    packet_id = _read_packet_id(body)
    properties = read_properties(body, Kind.SUBSCRIBE) if version is _V5 else NO_PROPERTIES
    subscriptions = []
    while not body.is_at_end:
        topic_filter = body.text()
        options = body.number(1)
        qos = options & 3
        retain_handling = options >> 4 & 3
        if qos == 3 or options & (0xC0 if version is _V5 else 0xFC):
            raise Malformed("the options of a subscription are not valid")  # [MQTT-3.8.3-5]
        if retain_handling == 3:
            raise Malformed("there is no retain handling 3", ReasonCode.PROTOCOL_ERROR)
        subscriptions.append(
            Subscription(topic_filter, qos, options & 4 != 0, options & 8 != 0, retain_handling)
        )
    if not subscriptions:
        raise Malformed("SUBSCRIBE names no topic filter", ReasonCode.PROTOCOL_ERROR)  # [MQTT-3.8.3-2]
    return Subscribe(packet_id, tuple(subscriptions), properties)


def _read_suback(body: Body, version: Version) -> Suback:
    packet_id = _read_packet_id(body)
    properties = read_properties(body, Kind.SUBACK) if version is _V5 else NO_PROPERTIES
    return Suback(packet_id, _read_reason_list(body), properties)


def _read_reason_list(body: Body) -> tuple[ReasonCode, ...]:
    return tuple(map(_to_reason_code, body.take(len(body.data) - body.at)))


def _read_unsubscribe(body: Body, version: Version) -> Unsubscribe:
    packet_id = _read_packet_id(body)
    properties = read_properties(body, Kind.UNSUBSCRIBE) if version is _V5 else NO_PROPERTIES
    filters = []
    while not body.is_at_end:
        filters.append(body.text())
    if not filters:
        raise Malformed("UNSUBSCRIBE names no topic filter", ReasonCode.PROTOCOL_ERROR)  # [MQTT-3.10.3-2]
    return Unsubscribe(packet_id, tuple(filters), properties)


def _read_unsuback(body: Body, version: Version) -> Unsuback:
    packet_id = _read_packet_id(body)
    if version is not _V5:
        return Unsuback(packet_id)
    properties = read_properties(body, Kind.UNSUBACK)
    return Unsuback(packet_id, _read_reason_list(body), properties)


def _read_auth(body: Body, version: Version) -> Auth:
    if version is not _V5:
        raise Malformed("version 3.1.1 has no AUTH", ReasonCode.PROTOCOL_ERROR)
    return Auth(*_read_reason(body, Kind.AUTH, version))


_ACKNOWLEDGEMENTS: Final[Mapping[Kind, type[Puback | Pubrec | Pubrel | Pubcomp]]] = MappingProxyType(
    {Kind.PUBACK: Puback, Kind.PUBREC: Pubrec, Kind.PUBREL: Pubrel, Kind.PUBCOMP: Pubcomp}
)
_PLAIN: Final = MappingProxyType(
    {kind << 4 | _FLAGS.get(kind, 0): found for kind, found in _ACKNOWLEDGEMENTS.items()}
)
"""By first byte, the classes of the packets that may consist of only a packet id. Nearly all acknowledgements
have that form.
"""
_READERS: Final[Mapping[Kind, Callable[[Body, Version], Packet]]] = MappingProxyType(
    {
        Kind.CONNECT: _read_connect,
        Kind.CONNACK: _read_connack,
        Kind.SUBSCRIBE: _read_subscribe,
        Kind.SUBACK: _read_suback,
        Kind.UNSUBSCRIBE: _read_unsubscribe,
        Kind.UNSUBACK: _read_unsuback,
        Kind.PINGREQ: lambda _body, _version: Pingreq(),
        Kind.PINGRESP: lambda _body, _version: Pingresp(),
        Kind.DISCONNECT: lambda body, version: Disconnect(*_read_reason(body, Kind.DISCONNECT, version)),
        Kind.AUTH: _read_auth,
    }
)


# --- writing ----------------------------------------------------------------------------------------------


def encode(packet: Packet, version: Version) -> bytes:
    """Encode a packet. For version 3.1.1, the fields of version 5 are left out."""
    if type(packet) is Publish:
        flags = packet.is_duplicate << 3 | packet.retain
        head, tail = encode_publish(
            packet.topic, packet.payload, packet.properties, version, qos=packet.qos, flags=flags
        )
        return head + packet.packet_id.to_bytes(2) + tail if packet.qos else head + tail
    kind, write = _WRITERS[type(packet)]
    body = write(packet, version)
    return bytes((kind << 4 | _FLAGS.get(kind, 0),)) + varint(len(body)) + body


def encode_publish(
    topic: str, payload: bytes, properties: Properties, version: Version, *, qos: int, flags: int
) -> tuple[bytes, bytes]:
    """Encode a PUBLISH as the bytes before and after its packet id, so that many clients can share them.
    `flags`: its bits RETAIN (1) and DUP (8).
    """
    tail = write_properties(properties) + payload if version is _V5 else payload
    name = text(topic)
    length = len(name) + len(tail) + (2 if qos else 0)
    return bytes((_PUBLISH << 4 | qos << 1 | flags,)) + varint(length) + name, tail


def _write_acknowledgement(packet: Any, version: Version) -> bytes:
    data: bytes = packet.packet_id.to_bytes(2)
    return data + _write_reason(packet, version)


def _write_reason(packet: Any, version: Version) -> bytes:
    if version is not _V5 or (packet.reason == 0 and packet.properties is NO_PROPERTIES):
        return b""
    has_properties = packet.properties is not NO_PROPERTIES
    return bytes((packet.reason,)) + (write_properties(packet.properties) if has_properties else b"")


def _write_auth(packet: Auth, _: Version) -> bytes:
    return bytes((packet.reason,)) + write_properties(packet.properties)


def _write_connect(packet: Connect, _: Version) -> bytes:
    version = packet.version
    will = packet.will
    flags = packet.clean_start << 1
    flags |= (packet.user_name is not None) << 7 | (packet.password is not None) << 6
    payload = text(packet.client_id)
    if will is not None:
        flags |= 4 | will.qos << 3 | will.retain << 5
        payload += write_properties(will.properties) if version is _V5 else b""
        payload += text(will.topic) + encode_binary(will.payload)
    payload += b"" if packet.user_name is None else text(packet.user_name)
    payload += b"" if packet.password is None else encode_binary(packet.password)
    level = version | (_BRIDGE if packet.is_bridge else 0)
    head = text(_PROTOCOLS[version]) + bytes((level, flags)) + packet.keep_alive_s.to_bytes(2)
    return head + (write_properties(packet.properties) if version is _V5 else b"") + payload


def _write_connack(packet: Connack, version: Version) -> bytes:
    if version is _V5:
        return bytes((packet.session_present, packet.reason)) + write_properties(packet.properties)
    is_present = packet.session_present and version is not Version.V3_1  # version 3.1 has no such flag
    return bytes((is_present, _CONNECT_CODES.get(packet.reason, 3)))


def _write_subscribe(packet: Subscribe, version: Version) -> bytes:
    data = packet.packet_id.to_bytes(2)
    if version is _V5:
        data += write_properties(packet.properties)
    for each in packet.subscriptions:
        options = each.qos
        if version is _V5:
            options |= each.no_local << 2 | each.retain_as_published << 3 | each.retain_handling << 4
        data += text(each.filter) + bytes((options,))
    return data


def _write_suback(packet: Suback, version: Version) -> bytes:
    if version is _V5:
        return packet.packet_id.to_bytes(2) + write_properties(packet.properties) + bytes(packet.reasons)
    return packet.packet_id.to_bytes(2) + bytes(min(reason, 0x80) for reason in packet.reasons)


def _write_unsubscribe(packet: Unsubscribe, version: Version) -> bytes:
    data = packet.packet_id.to_bytes(2)
    if version is _V5:
        data += write_properties(packet.properties)
    return data + b"".join(map(text, packet.filters))


def _write_unsuback(packet: Unsuback, version: Version) -> bytes:
    data = packet.packet_id.to_bytes(2)
    return data + write_properties(packet.properties) + bytes(packet.reasons) if version is _V5 else data


def _write_empty_body(_packet: Any, _version: Version) -> bytes:
    return b""


_WRITERS: Final[Mapping[type, tuple[Kind, Callable[[Any, Version], bytes]]]] = MappingProxyType(
    {
        Connect: (Kind.CONNECT, _write_connect),
        Connack: (Kind.CONNACK, _write_connack),
        Puback: (Kind.PUBACK, _write_acknowledgement),
        Pubrec: (Kind.PUBREC, _write_acknowledgement),
        Pubrel: (Kind.PUBREL, _write_acknowledgement),
        Pubcomp: (Kind.PUBCOMP, _write_acknowledgement),
        Subscribe: (Kind.SUBSCRIBE, _write_subscribe),
        Suback: (Kind.SUBACK, _write_suback),
        Unsubscribe: (Kind.UNSUBSCRIBE, _write_unsubscribe),
        Unsuback: (Kind.UNSUBACK, _write_unsuback),
        Pingreq: (Kind.PINGREQ, _write_empty_body),
        Pingresp: (Kind.PINGRESP, _write_empty_body),
        Disconnect: (Kind.DISCONNECT, _write_reason),
        Auth: (Kind.AUTH, _write_auth),
    }
)
