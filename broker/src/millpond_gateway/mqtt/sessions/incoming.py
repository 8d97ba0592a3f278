"""Checks a client's CONNECT and the messages that it publishes (sections 3.1, 3.3 and 4.3). It does no I/O.

Each `session.MqttSession` has one `Incoming`.
"""

from __future__ import annotations

from typing import Final

from millpond_gateway.mqtt.packets import Connect, Publish, ReasonCode, Version
from millpond_gateway.mqtt.packets.fields import Malformed
from millpond_gateway.mqtt.routing.filters import is_topic

RECEIVE_MAX: Final = 256
"""How many messages with QoS 1 and 2 a client of version 5 may have under way."""
TOPIC_ALIAS_MAX: Final = 100
WILL_BYTES_MAX: Final = 512 << 10
"""The largest will. It is stored with its session, in one record."""


def check_connect(connect: Connect) -> None:
    """Raise Malformed if the client asks for something that cannot be granted."""
    if not connect.client_id and connect.version is not Version.V5_0 and not connect.clean_start:
        # [MQTT-3.1.3-8] of version 3.1.1
        raise Malformed("a client without an id has no session", ReasonCode.CLIENT_IDENTIFIER_NOT_VALID)
    if connect.properties.authentication_method is not None:  # [MQTT-4.12.0-1]
        raise Malformed("enhanced authentication is not supported", ReasonCode.BAD_AUTHENTICATION_METHOD)
    will = connect.will
    if will is not None and not is_topic(will.topic):
        raise Malformed("the topic of the will is not a valid topic name", ReasonCode.TOPIC_NAME_INVALID)
    if will is not None and len(will.payload) > WILL_BYTES_MAX:
        raise Malformed(f"a will may have at most {WILL_BYTES_MAX} bytes", ReasonCode.QUOTA_EXCEEDED)


class Incoming:
    """Validates a client's PUBLISH packets, and tracks its topic aliases and unacknowledged messages."""

    __slots__ = ("_aliases", "held", "limits", "storing")

    def __init__(self, *, limits: bool) -> None:
        self.limits = limits
        """Whether RECEIVE_MAX is enforced. Version 3.1.1 has no way to tell a client that limit, so the
        gateway pauses reading from such a client instead.
        """
        self._aliases: dict[int, str] = {}
        """The client's topic aliases, which end with the connection. [MQTT-3.3.2-7]."""
        self.storing = 0
        """How many messages with QoS 1 are not acknowledged yet."""
        self.held: dict[int, bool] = {}
        """The packet ids of messages with QoS 2, from their PUBLISH until their PUBCOMP. The value says
        whether the message is stored.
        """

    def must_wait(self, publish: Publish) -> bool:
        """Whether a message exceeds RECEIVE_MAX, but should wait for earlier messages to be stored instead of
        being refused. Some libraries ignore the limit, because they never reach it with brokers that
        acknowledge from memory.
        """
        if not (self.limits and publish.qos and self.storing):
            return False
        return self.storing + len(self.held) >= RECEIVE_MAX

    def accept(self, publish: Publish) -> Publish | None:
        """Check a PUBLISH, and return it with its alias resolved. Returns None for a duplicate with QoS 2.

        Raises Malformed.
        """
        properties = publish.properties
        alias = properties.topic_alias
        if alias is not None:
            publish = self._resolve_alias(publish, alias)
        elif not publish.topic:
            raise Malformed("there is neither a topic nor an alias", ReasonCode.PROTOCOL_ERROR)
        if not is_topic(publish.topic):
            raise Malformed(
                f"{publish.topic[:100]!r} is not a valid topic name", ReasonCode.TOPIC_NAME_INVALID
            )
        if properties.subscription_ids:  # [MQTT-3.3.4-6]
            raise Malformed("a client sent a subscription identifier", ReasonCode.PROTOCOL_ERROR)
        if properties.response_topic is not None and not is_topic(properties.response_topic):
            # [MQTT-3.3.2-14]
            raise Malformed("the response topic is not a valid topic name", ReasonCode.PROTOCOL_ERROR)
        if not publish.qos:
            return publish
        if publish.qos == 2 and publish.packet_id in self.held:
            return None  # [MQTT-4.3.3-10]
        if self.limits and self.storing + len(self.held) >= RECEIVE_MAX:
            what = f"more than {RECEIVE_MAX} messages are not acknowledged"
            raise Malformed(what, ReasonCode.RECEIVE_MAXIMUM_EXCEEDED)
        if publish.qos == 1:
            self.storing += 1
        else:
            self.held[publish.packet_id] = False
        return publish

    def _resolve_alias(self, publish: Publish, alias: int) -> Publish:
        if not 0 < alias <= TOPIC_ALIAS_MAX:  # [MQTT-3.3.2-8] and -9
            raise Malformed(f"the topic alias {alias} is not valid", ReasonCode.TOPIC_ALIAS_INVALID)
        if publish.topic:
            self._aliases[alias] = publish.topic  # [MQTT-3.3.2-12]
            return publish
        if alias not in self._aliases:
            raise Malformed(f"the topic alias {alias} has not been set", ReasonCode.TOPIC_ALIAS_INVALID)
        return publish._replace(topic=self._aliases[alias])

    def acknowledged(self, publish: Publish, reason: ReasonCode) -> None:
        """Record that the PUBACK or PUBREC for a message is being sent."""
        if publish.qos == 1:
            self.storing -= 1
        elif reason.is_failure:
            del self.held[publish.packet_id]  # [MQTT-4.3.3-9]
        else:
            self.held[publish.packet_id] = True

    def release(self, packet_id: int) -> ReasonCode:
        """Handle a PUBREL, and return the reason for its PUBCOMP. [MQTT-4.3.3-11] and -12."""
        if self.held.pop(packet_id, None) is None:
            return ReasonCode.PACKET_IDENTIFIER_NOT_FOUND
        return ReasonCode.SUCCESS
