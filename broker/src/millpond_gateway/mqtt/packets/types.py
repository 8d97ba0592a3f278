"""The control packets of all versions, one immutable class for each. Only version 5 has properties.

Packets are structs, since making a frozen dataclass costs as much as all the rest of decoding a packet.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from msgspec import Struct

from millpond_gateway.mqtt.packets.properties import NO_PROPERTIES, Properties
from millpond_gateway.mqtt.packets.reasons import ReasonCode


class Version(IntEnum):
    """The MQTT version, with its protocol level in CONNECT as the value."""

    V3_1 = 3
    V3_1_1 = 4
    V5_0 = 5


class Publish(Struct, frozen=True):
    """PUBLISH: a message from a client, or to one."""

    topic: str
    """Empty if a topic alias stands for it. The session resolves aliases before it passes a message on."""
    payload: bytes
    qos: int = 0
    retain: bool = False
    is_duplicate: bool = False
    packet_id: int = 0
    """0 for QoS 0, which has no packet id."""
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Will:
    """The message that is published for a client whose connection ends without a DISCONNECT."""

    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    properties: Properties = NO_PROPERTIES


class Connect(Struct, frozen=True, kw_only=True):
    """CONNECT: a client's first packet, with its id, credentials and will."""

    client_id: str
    version: Version = Version.V5_0
    clean_start: bool = True
    """Version 3.1.1 calls it clean session, where it also ends the session with the connection."""
    keep_alive_s: int = 0
    will: Will | None = None
    user_name: str | None = None
    password: bytes | None = None
    is_bridge: bool = False
    """Whether the protocol level has its top bit set, as the bridges of Mosquitto and others do."""
    properties: Properties = NO_PROPERTIES


class Connack(Struct, frozen=True):
    """The answer to CONNECT."""

    reason: ReasonCode = ReasonCode.SUCCESS
    session_present: bool = False
    properties: Properties = NO_PROPERTIES


class _Acknowledgement(Struct, frozen=True):
    packet_id: int
    reason: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


class Puback(_Acknowledgement, frozen=True):
    """PUBACK: acknowledges a message with QoS 1."""


class Pubrec(_Acknowledgement, frozen=True):
    """PUBREC: the receiver's first acknowledgement of a message with QoS 2."""


class Pubrel(_Acknowledgement, frozen=True):
    """The sender's answer to PUBREC."""


class Pubcomp(_Acknowledgement, frozen=True):
    """PUBCOMP: the answer to PUBREL, which completes a delivery with QoS 2."""


@dataclass(frozen=True, slots=True)
class Subscription:
    """One topic filter of a SUBSCRIBE, with its options."""

    filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0
    """0: retained messages are sent; 1: only if the subscription is new; 2: not at all."""


class Subscribe(Struct, frozen=True):
    """SUBSCRIBE: a client's request for the messages that match some topic filters."""

    packet_id: int
    subscriptions: tuple[Subscription, ...]
    properties: Properties = NO_PROPERTIES


class Suback(Struct, frozen=True):
    """SUBACK: the answer to SUBSCRIBE, with one reason code for each subscription, in order."""

    packet_id: int
    reasons: tuple[ReasonCode, ...]
    properties: Properties = NO_PROPERTIES


class Unsubscribe(Struct, frozen=True):
    """UNSUBSCRIBE: a client's request to remove the subscriptions with these filters."""

    packet_id: int
    filters: tuple[str, ...]
    properties: Properties = NO_PROPERTIES


class Unsuback(Struct, frozen=True):
    """UNSUBACK: the answer to UNSUBSCRIBE, with one reason code for each filter. Version 3.1.1 has no
    codes.
    """

    packet_id: int
    reasons: tuple[ReasonCode, ...] = ()
    properties: Properties = NO_PROPERTIES


class Pingreq(Struct, frozen=True):
    """PINGREQ: a client's keep-alive."""


class Pingresp(Struct, frozen=True):
    """PINGRESP: the server's answer to PINGREQ."""


class Disconnect(Struct, frozen=True):
    """The last packet of a connection. In version 3.1.1 only clients send it."""

    reason: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


class Auth(Struct, frozen=True):
    """AUTH: one step of enhanced authentication. Only version 5 has it."""

    reason: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


Packet = (
    Connect
    | Connack
    | Publish
    | Puback
    | Pubrec
    | Pubrel
    | Pubcomp
    | Subscribe
    | Suback
    | Unsubscribe
    | Unsuback
    | Pingreq
    | Pingresp
    | Disconnect
    | Auth
)
