"""Encodes packets for one client, within what its CONNECT allows. It does no I/O.

Each `session.MqttSession` has one `Writer`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from millpond_gateway.mqtt.packets import NO_PROPERTIES, Connect, Packet, Properties, Publish, Version
from millpond_gateway.mqtt.packets.codec import encode
from millpond_gateway.mqtt.sessions.outgoing import OutgoingMessage

ALIASES_MAX: Final = 100
"""How many topic aliases are used for one client, whatever it allows."""
PACKET_BYTES_MAX: Final = 268_435_460
"""The largest packet that MQTT can express, for a client that sets no limit."""


class Writer:
    """Encodes packets for one client, with its version, Maximum Packet Size and topic aliases."""

    __slots__ = ("_alias_max", "_aliases", "_bytes_max", "_is_kept", "_wants_reasons", "is_plain", "version")

    def __init__(self, connect: Connect) -> None:
        properties = connect.properties
        self.version: Final = connect.version
        self._bytes_max = properties.packet_bytes_max or PACKET_BYTES_MAX
        self._alias_max = min(properties.topic_alias_max or 0, ALIASES_MAX)
        self._aliases: dict[str, int] = {}
        self._is_kept = bool(properties.session_expiry_s)
        """Whether the client has asked for a persistent session."""
        self.is_plain: Final = properties.packet_bytes_max is None and not self._alias_max
        """Whether this client can be sent the same bytes as others: it has no size limit and no aliases."""
        self._wants_reasons = properties.request_problem_information != 0

    def encode_message(self, due: OutgoingMessage, now_ms: int) -> bytes | None:
        """Encode a PUBLISH. Returns None if it is too large for this client, or the message has expired."""
        try:
            return self._encode_or_raise(due, now_ms)
        except (ValueError, OverflowError):  # a field of the message does not fit into a packet
            return None

    def _encode_or_raise(self, due: OutgoingMessage, now_ms: int) -> bytes | None:
        message = due.message
        left_s = message.expires_in_s(now_ms)
        if left_s is not None and left_s < 1 and not due.is_duplicate:
            return None  # [MQTT-3.3.2-5]
        if self.version is Version.V5_0 and (self._alias_max or due.subscription_ids or left_s is not None):
            return self._encode_for_this_client(due, left_s)
        head, tail = message.encoded(self.version, due.qos, retain=due.retain)
        if len(head) + len(tail) + (2 if due.qos else 0) > self._bytes_max:
            return None  # [MQTT-3.1.2-24] and -25
        if not due.qos:
            return head + tail
        if due.is_duplicate:  # [MQTT-3.3.1-1]
            head = bytes((head[0] | 8,)) + head[1:]
        return head + due.packet_id.to_bytes(2) + tail

    def _encode_for_this_client(self, due: OutgoingMessage, left_s: int | None) -> bytes | None:
        """Encode a PUBLISH with this client's own alias, subscription ids or remaining expiry."""
        topic = due.message.topic
        used = len(self._aliases)
        alias = self._aliases.get(topic)
        # A message with QoS 2 waits until a persistent session is stored, and other messages may overtake it
        # meanwhile. So it must not introduce an alias, which those would then rely on.
        may_name = used < self._alias_max and not (due.qos == 2 and self._is_kept)
        if alias is not None or may_name:  # [MQTT-3.1.2-26] and -27
            data = self._encode_publish(due, left_s, topic if alias is None else "", alias or used + 1)
            if len(data) <= self._bytes_max:
                self._aliases.setdefault(topic, used + 1)
                return data  # otherwise the packet may still fit without the alias
        data = self._encode_publish(due, left_s, topic, None)
        return data if len(data) <= self._bytes_max else None

    def _encode_publish(
        self, due: OutgoingMessage, left_s: int | None, topic: str, alias: int | None
    ) -> bytes:
        message = due.message
        properties = replace(
            message.properties,
            message_expiry_s=None if left_s is None else max(left_s, 0),  # [MQTT-3.3.2-6]
            subscription_ids=due.subscription_ids,  # [MQTT-3.3.4-3] and -4
            topic_alias=alias,
        )
        publish = Publish(
            topic, message.payload, due.qos, due.retain, due.is_duplicate, due.packet_id, properties
        )
        return encode(publish, self.version)

    def encode_packet(self, packet: Packet) -> bytes:
        """Encode a packet other than PUBLISH. Its reason string and user properties are left out if the
        client does not want them, or has no room for them. [MQTT-3.1.2-29], [MQTT-3.4.2-2] and similar rules.
        """
        properties: Properties = getattr(packet, "properties", NO_PROPERTIES)
        data = encode(packet, self.version)
        if properties is NO_PROPERTIES or (self._wants_reasons and len(data) <= self._bytes_max):
            return data
        if properties.reason_string is None and not properties.user_properties:
            return data
        less = replace(properties, reason_string=None, user_properties=())
        found: Any = packet
        return encode(
            replace(found, properties=NO_PROPERTIES if less == NO_PROPERTIES else less), self.version
        )
