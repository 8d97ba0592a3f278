"""Converts the messages of metadata observers to parcels of a peer stream and back. Each kind has one row.

An image is sent as the body of its parcel, since it may have tens of MiB.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from millpond_broker.peers.observer_messages import (
    Delta,
    Progress,
    Refused,
    SnapshotMessage,
    Subscribe,
    Subscription,
)
from millpond_broker.rpc.peers.frames import Parcel
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason
from millpond_broker.v1 import subscription_pb2 as pb


@dataclass(frozen=True, slots=True)
class Row:
    """The encoding of one kind of message: its field in the oneof, and both conversions."""

    field: str
    encode: Callable[[Any], Message]
    decode: Callable[[Any, bytes], Subscription]


def _commands(m: Delta) -> pb.SubscriptionCommands:
    commands = [pb.SubscriptionCommand(index=index, envelope=envelope) for index, envelope in m.entries]
    return pb.SubscriptionCommands(after=m.after, commands=commands)


def _refused(m: Refused) -> pb.SubscriptionRefused:
    voters = [pb.SubscriptionVoter(broker_id=key, address=address) for key, address in m.voters]
    reason = m.reason.encode(errors="backslashreplace").decode()  # a path may contain invalid Unicode
    return pb.SubscriptionRefused(reason=reason, voters=voters, for_good=m.for_good)


ROWS: Final[dict[type, Row]] = {
    Subscribe: Row("subscribe", lambda m: pb.Subscribe(after=m.after), lambda m, _: Subscribe(m.after)),
    SnapshotMessage: Row(
        "whole",
        lambda m: pb.SubscriptionWhole(version=m.version),
        lambda m, body: SnapshotMessage(m.version, body),
    ),
    Delta: Row(
        "commands",
        _commands,
        lambda m, _: Delta(m.after, tuple((entry.index, entry.envelope) for entry in m.commands)),
    ),
    Progress: Row(
        "at",
        lambda m: pb.SubscriptionAt(version=m.version, leader=m.leader),
        lambda m, _: Progress(m.version, m.leader if m.HasField("leader") else None),
    ),
    Refused: Row(
        "refused",
        _refused,
        lambda m, _: Refused(
            m.reason, tuple((voter.broker_id, voter.address) for voter in m.voters), for_good=m.for_good
        ),
    ),
}
"""All kinds of messages. A test compares them with the union and the protobuf fields."""

_BY_FIELD: Final = {row.field: row for row in ROWS.values()}


def encode(message: Subscription) -> Parcel:
    """Encode a message. Raises ValueError if a number does not fit its field, which is a bug."""
    row = ROWS[type(message)]
    whole = pb.SubscriptionMessage(**{row.field: row.encode(message)})  # type: ignore[arg-type]  # by its name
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
    return _BY_FIELD[field].decode(getattr(message, field), body)
