"""The control packets of all versions, one immutable class for each. Only version 5 has properties."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from millpond_gateway.mqtt.packets.properties import NO_PROPERTIES, Properties
from millpond_gateway.mqtt.packets.reasons import ReasonCode


class Version(IntEnum):
    """The MQTT version, with its protocol level in CONNECT as the value."""

    V3_1 = 3
    V3_1_1 = 4
    V5_0 = 5


class Publish(NamedTuple):
    """PUBLISH: a message from a client, or to one. It is a tuple because every message makes one or two, and
    a frozen dataclass takes several times as long to make.
    """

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


@dataclass(frozen=True, slots=True, kw_only=True)
class Connect:
    """CONNECT: a client's first packet, with its id, credentials and will."""

    client_id: str
    version: Version = Version.V5_0
    clean_start: bool = True
    """Whether to discard an earlier session. Version 3.1.1 calls this flag "clean session", and there it also
    makes the new session end with the connection.
    """
    keep_alive_s: int = 0
    will: Will | None = None
    user_name: str | None = None
    password: bytes | None = None
    is_bridge: bool = False
    """Whether the protocol level has its top bit set, as the bridges of Mosquitto and others do."""
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Connack:
    """The answer to CONNECT."""

    reason: ReasonCode = ReasonCode.SUCCESS
    session_present: bool = False
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class _Acknowledgement:
    packet_id: int
    reason: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Puback(_Acknowledgement):
    """PUBACK: acknowledges a message with QoS 1."""


@dataclass(frozen=True, slots=True)
class Pubrec(_Acknowledgement):
    """PUBREC: the receiver's first acknowledgement of a message with QoS 2."""


@dataclass(frozen=True, slots=True)
class Pubrel(_Acknowledgement):
    """The sender's answer to PUBREC."""


@dataclass(frozen=True, slots=True)
class Pubcomp(_Acknowledgement):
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


@dataclass(frozen=True, slots=True)
class Subscribe:
    """SUBSCRIBE: a client's request for the messages that match some topic filters."""

    packet_id: int
    subscriptions: tuple[Subscription, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Suback:
    """SUBACK: the answer to SUBSCRIBE, with one reason code for each subscription, in order."""

    packet_id: int
    reasons: tuple[ReasonCode, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Unsubscribe:
    """UNSUBSCRIBE: a client's request to remove the subscriptions with these filters."""

    packet_id: int
    filters: tuple[str, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Unsuback:
    """UNSUBACK: the answer to UNSUBSCRIBE, with one reason code for each filter. Version 3.1.1 has no
    codes.
    """

    packet_id: int
    reasons: tuple[ReasonCode, ...] = ()
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Pingreq:
    """PINGREQ: a client's keep-alive."""


@dataclass(frozen=True, slots=True)
class Pingresp:
    """PINGRESP: the server's answer to PINGREQ."""


@dataclass(frozen=True, slots=True)
class Disconnect:
    """The last packet of a connection. In version 3.1.1 only clients send it."""

    reason: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Auth:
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
