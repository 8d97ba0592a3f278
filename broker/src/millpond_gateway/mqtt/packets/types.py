"""The control packets of both versions, one immutable class for each. Version 3.1.1 has no properties."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from millpond_gateway.mqtt.packets.properties import NO_PROPERTIES, Properties
from millpond_gateway.mqtt.packets.reasons import ReasonCode


class Version(IntEnum):
    """The protocol's level, as CONNECT has it."""

    V3_1_1 = 4
    V5_0 = 5


@dataclass(frozen=True, slots=True)
class Publish:
    """A message from a client, or to one."""

    topic: str
    """Empty if a topic alias stands for it. What the session hands on always has a topic."""
    payload: bytes
    qos: int = 0
    retain: bool = False
    is_duplicate: bool = False
    packet_id: int = 0
    """0 with QoS 0, which has none."""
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
    """A client's first packet."""

    client_id: str
    version: Version = Version.V5_0
    clean_start: bool = True
    """Version 3.1.1 calls it clean session, where it also ends the session with the connection."""
    keep_alive_s: int = 0
    will: Will | None = None
    user_name: str | None = None
    password: bytes | None = None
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
    """Settles a message with QoS 1."""


@dataclass(frozen=True, slots=True)
class Pubrec(_Acknowledgement):
    """The first answer to a message with QoS 2."""


@dataclass(frozen=True, slots=True)
class Pubrel(_Acknowledgement):
    """The sender's answer to PUBREC."""


@dataclass(frozen=True, slots=True)
class Pubcomp(_Acknowledgement):
    """Settles a message with QoS 2."""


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
    """Asks for the messages of some topics."""

    packet_id: int
    subscriptions: tuple[Subscription, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Suback:
    """One reason for each subscription, in their order."""

    packet_id: int
    reasons: tuple[ReasonCode, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Unsubscribe:
    """Ends some subscriptions."""

    packet_id: int
    filters: tuple[str, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Unsuback:
    """One reason for each filter, in their order. Version 3.1.1 sends none."""

    packet_id: int
    reasons: tuple[ReasonCode, ...] = ()
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Pingreq:
    """Says that the client is there."""


@dataclass(frozen=True, slots=True)
class Pingresp:
    """Says that the server is there."""


@dataclass(frozen=True, slots=True)
class Disconnect:
    """The last packet of a connection. In version 3.1.1 only clients send it."""

    reason: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Auth:
    """A step of an extended authentication, which version 5 knows."""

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
