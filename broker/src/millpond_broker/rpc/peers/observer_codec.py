"""Converts the messages of metadata observers to the envelopes of a peer stream and back.

An image is sent as the body of its envelope, since it may have tens of MiB. `stream.py` chooses this codec
for subscriptions.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from google.protobuf.message import DecodeError

from millpond_broker.metadata.mapper import TEXT_ESCAPED, Conversion, Mapper, Oneof
from millpond_broker.peers.observer_messages import (
    Delta,
    Progress,
    Refused,
    SnapshotMessage,
    Subscribe,
    Subscription,
)
from millpond_broker.rpc.peers.frames import PeerEnvelope
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason
from millpond_broker.v1 import subscription_pb2 as pb


def _encode_delta(m: Delta) -> pb.SubscriptionCommands:
    commands = [pb.SubscriptionCommand(index=index, envelope=envelope) for index, envelope in m.entries]
    return pb.SubscriptionCommands(after=m.after, commands=commands)


FIELDS: Final[dict[type, str]] = {
    Subscribe: "subscribe",
    SnapshotMessage: "whole",
    Delta: "commands",
    Progress: "at",
    Refused: "refused",
}
"""The protobuf field for each kind of message."""
_BY_HAND: Final = {
    str: TEXT_ESCAPED,
    SnapshotMessage: Conversion(
        lambda m: pb.SubscriptionWhole(version=m.version), lambda m: SnapshotMessage(m.version, b"")
    ),
    Delta: Conversion(
        _encode_delta, lambda m: Delta(m.after, tuple((c.index, c.envelope) for c in m.commands))
    ),
}
_KINDS: Final = Oneof(pb.SubscriptionMessage, FIELDS, Mapper(_BY_HAND))


def encode(message: Subscription) -> PeerEnvelope:
    """Encode a message. Raises ValueError if a number does not fit its field, which is a bug."""
    whole = pb.SubscriptionMessage(**_KINDS.encode(message))
    return whole.SerializeToString(), message.data if isinstance(message, SnapshotMessage) else b""


def decode(head: bytes, body: bytes) -> Subscription:
    """Decode a message. Raises LinkRefused."""
    try:
        message = pb.SubscriptionMessage.FromString(head)
    except DecodeError:
        raise LinkRefused(Reason.MALFORMED, "not a valid observer message") from None
    field = message.WhichOneof("kind")
    if field is None:
        raise LinkRefused(Reason.MALFORMED, "an observer message of an unknown kind")
    if bool(body) != (field == "whole"):
        raise LinkRefused(Reason.MALFORMED, f"{len(body)} bytes after an observer message of kind {field}")
    decoded: Subscription = _KINDS.decode(message, field)
    return replace(decoded, data=body) if isinstance(decoded, SnapshotMessage) else decoded
