"""An MQTT message as the gateway holds it, and its conversion to and from a record of the cluster.

The record has the MQTT topic as its key, the payload as its value, and the rest as headers, so that every
program can read and write such records. User properties are headers of the same name.

`storing` and `routing.live` write such records, and `routing.log` decodes them. Retained messages and wills
are stored as single values instead, with `encode_message`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from millpond.errors import RecordTooLarge
from millpond_gateway.mqtt.packets import NO_PROPERTIES, Properties, Publish, Version, Will
from millpond_gateway.mqtt.packets.codec import Reader, encode, encode_publish
from millpond_gateway.mqtt.packets.fields import STRING_BYTES_MAX

HEADER_PREFIX: Final = "mqtt-"
"""The prefix of the gateway's own headers."""
USER: Final = "mqtt-user-"
"""The prefix for a user property whose name is empty, or could be taken for one of the gateway's headers."""
SENDER: Final = "mqtt-client"
QOS: Final = "mqtt-qos"
RETAIN: Final = "mqtt-retain"
SERVED: Final = "mqtt-served"
"""The header for `Message.served`."""
AFTER: Final = "mqtt-after"
"""The header for `Message.after`."""
EXPIRY: Final = "mqtt-expiry"
FORMAT: Final = "mqtt-payload-format"
CONTENT_TYPE: Final = "content-type"
RESPONSE_TOPIC: Final = "mqtt-response-topic"
CORRELATION: Final = "mqtt-correlation-data"
RECORD_BYTES_MAX: Final = 1 << 20
"""The largest record of the topics that the gateway creates."""
_ADDED_BYTES: Final = 256
"""Room for what the gateway adds to a message that it forwards or retains."""
_STORED_BYTES_MAX: Final = 1 << 28
_TEXTS: Final = MappingProxyType({CONTENT_TYPE: "content_type", RESPONSE_TOPIC: "response_topic"})


class Mark(NamedTuple):
    """Identifies an earlier message of a publisher, which a later message must not overtake.

    For a message in the log, `place` is its partition, and `number` is the offset after it. For a message
    with QoS 0 that was forwarded, `place` is the id of the sending session pool, and `number` is its sequence
    number in that pool.
    """

    place: str
    number: int

    def to_bytes(self) -> bytes:
        """Encode the mark as the value of a header."""
        return f"{self.place}:{self.number}".encode()

    @classmethod
    def from_bytes(cls, value: bytes) -> Mark | None:
        """Decode the value of a header. Returns None for anything but a mark."""
        place, _, number = value.partition(b":")
        is_valid = place.isalnum() and number.isdigit() and len(value) < 40
        return cls(place.decode(), int(number)) if is_valid else None


class Message:
    """An MQTT application message. `partition` and `offset` are its position in the log, or -1."""

    __slots__ = (
        "_encoded",
        "after",
        "at_ms",
        "offset",
        "partition",
        "payload",
        "properties",
        "qos",
        "retain",
        "sender",
        "served",
        "topic",
    )

    def __init__(
        self,
        topic: str,
        payload: bytes,
        *,
        qos: int,
        retain: bool,
        properties: Properties,
        sender: str,
        at_ms: int,
        partition: int = -1,
        offset: int = -1,
    ) -> None:
        self.topic = topic
        self.payload = payload
        self.qos = qos
        self.retain = retain
        self.properties = properties
        self.sender = sender
        """The client id of the publisher."""
        self.at_ms = at_ms
        """When the message was published."""
        self.partition = partition
        self.offset = offset
        self.served: frozenset[str] = frozenset()
        """The shared subscriptions for which the sending pool has already delivered this message to one of
        its own clients. Only for messages with QoS 0.
        """
        self.after: Mark | None = None
        """The message of the same publisher that subscribers must get before this one."""
        self._encoded: dict[tuple[Version, int, bool], tuple[bytes, bytes]] = {}
        """The cache of `encoded`, by version, QoS and retain flag."""

    @classmethod
    def of(cls, publish: Publish | Will, sender: str, at_ms: int) -> Message:
        """Return the message that a client has published, without its topic alias and subscription ids."""
        properties = publish.properties
        if properties is not NO_PROPERTIES:
            properties = replace(properties, topic_alias=None, subscription_ids=(), will_delay_s=None)
        return cls(
            publish.topic,
            publish.payload,
            qos=publish.qos,
            retain=publish.retain,
            properties=properties,
            sender=sender,
            at_ms=at_ms,
        )

    def expires_in_s(self, now_ms: int) -> int | None:
        """Return the seconds left until the message expires. The result is below 1 if the message has
        expired, and None if it never expires.
        """
        expiry_s = self.properties.message_expiry_s
        return None if expiry_s is None else expiry_s - max(0, now_ms - self.at_ms) // 1000

    def encoded(self, version: Version, qos: int, *, retain: bool) -> tuple[bytes, bytes]:
        """Return the bytes of the PUBLISH before and after its packet id. They are cached, so that all
        subscribers share one encoding.
        """
        found = self._encoded.get((version, qos, retain))
        if found is None:
            found = encode_publish(self.topic, self.payload, self.properties, version, qos=qos, flags=retain)
            self._encoded[version, qos, retain] = found
        return found


# --- records ----------------------------------------------------------------------------------------------


def headers_of(publish: Publish | Will, sender: str, after: Mark | None = None) -> list[tuple[str, bytes]]:
    """Return the record headers that carry a message's sender, QoS, retain flag and properties."""
    headers = [(SENDER, sender.encode())]
    if after is not None:
        headers.append((AFTER, after.to_bytes()))
    if publish.qos != 1:
        headers.append((QOS, b"%d" % publish.qos))
    if publish.retain:
        headers.append((RETAIN, b"1"))
    properties = publish.properties
    if properties is NO_PROPERTIES:
        return headers
    if properties.message_expiry_s is not None:
        headers.append((EXPIRY, b"%d" % properties.message_expiry_s))
    if properties.payload_format is not None:
        headers.append((FORMAT, b"%d" % properties.payload_format))
    if properties.content_type is not None:
        headers.append((CONTENT_TYPE, properties.content_type.encode()))
    if properties.response_topic is not None:
        headers.append((RESPONSE_TOPIC, properties.response_topic.encode()))
    if properties.correlation_data is not None:
        headers.append((CORRELATION, properties.correlation_data))
    for name, value in properties.user_properties:
        is_plain = name and name != CONTENT_TYPE and not name.startswith(HEADER_PREFIX)
        headers.append((name if is_plain else USER + name, value.encode()))
    return headers


def check_fits_any_record(publish: Publish, sender: str) -> None:
    """Raise RecordTooLarge unless the message also fits into the records that forward and retain it. The
    gateway writes those records after subscribers have got the message, when it is too late to refuse it.
    """
    if len(publish.payload) < RECORD_BYTES_MAX // 2 and not publish.properties.user_properties:
        return  # it fits: each of the other fields has at most 64 KiB
    size_bytes = len(publish.payload) + 2 * len(publish.topic.encode()) + _ADDED_BYTES
    size_bytes += sum(len(name.encode()) + len(value) + 8 for name, value in headers_of(publish, sender))
    if size_bytes > RECORD_BYTES_MAX:
        raise RecordTooLarge(size_bytes=size_bytes, limit_bytes=RECORD_BYTES_MAX)


def message_of(
    topic: str,
    payload: bytes | None,
    headers: Iterable[tuple[str, bytes]],
    *,
    at_ms: int,
    partition: int = -1,
    offset: int = -1,
) -> Message:
    """Return the message of a record, which any program may have written. Headers that MQTT cannot express
    are left out.
    """
    sender = ""
    qos = 1
    retain = False
    served = frozenset[str]()
    after: Mark | None = None
    found: dict[str, Any] = {}
    users: list[tuple[str, str]] = []
    for name, value in headers:
        if name == SENDER:
            sender = value.decode(errors="replace")
        elif name == QOS:
            qos = min(_parse_uint32(value) or 0, 2)
        elif name == RETAIN:
            retain = True
        elif name == SERVED:
            served = frozenset(value.decode(errors="replace").split("\0"))
        elif name == AFTER:
            after = Mark.from_bytes(value)
        elif name == EXPIRY:
            found["message_expiry_s"] = _parse_uint32(value)
        elif name == FORMAT:
            found["payload_format"] = 1 if value == b"1" else None
        elif name in _TEXTS:
            found[_TEXTS[name]] = _to_mqtt_string(value)
        elif name == CORRELATION:
            found["correlation_data"] = value if len(value) <= STRING_BYTES_MAX else None
        elif name.startswith(USER) or not name.startswith(HEADER_PREFIX):
            key = _to_mqtt_string(name.removeprefix(USER).encode())
            text = _to_mqtt_string(value)
            if key is not None and text is not None:
                users.append((key, text))
    properties = Properties(**found, user_properties=tuple(users)) if found or users else NO_PROPERTIES
    message = Message(
        topic,
        payload or b"",
        qos=qos,
        retain=retain,
        properties=properties,
        sender=sender,
        at_ms=at_ms,
        partition=partition,
        offset=offset,
    )
    message.served = served
    message.after = after
    return message


def _parse_uint32(value: bytes) -> int | None:
    return min(int(value), 0xFFFF_FFFF) if value.isdigit() and len(value) < 20 else None


def _to_mqtt_string(value: bytes) -> str | None:
    """Convert a header's bytes to an MQTT string, which has no NUL. Returns None above 65,535 bytes."""
    text = value.decode(errors="replace").replace("\0", "\ufffd")
    is_short = len(value) <= STRING_BYTES_MAX // 3  # each byte that is not valid UTF-8 becomes three bytes
    return text if is_short or len(text.encode()) <= STRING_BYTES_MAX else None


# --- values of tables -------------------------------------------------------------------------------------


def encode_message(message: Message) -> bytes:
    """Encode a message as one value: its time, its sender, and its PUBLISH in version 5."""
    sender = message.sender.encode()
    publish = Publish(
        message.topic,
        message.payload,
        message.qos,
        message.retain,
        packet_id=1 if message.qos else 0,
        properties=message.properties,
    )
    head = message.at_ms.to_bytes(8) + len(sender).to_bytes(2) + sender
    return head + encode(publish, Version.V5_0)


def decode_message(value: bytes) -> Message:
    """Decode a value from `encode_message`. Raises ValueError for anything else."""
    at_ms = int.from_bytes(value[:8])
    length = int.from_bytes(value[8:10])
    packets = list(Reader(_STORED_BYTES_MAX, Version.V5_0).feed(value[10 + length :]))
    if len(packets) != 1 or not isinstance(packets[0], Publish):
        raise ValueError("this is not a stored message")
    return Message.of(packets[0], value[10 : 10 + length].decode(), at_ms)
