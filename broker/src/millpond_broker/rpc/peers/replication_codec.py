"""Converts replication messages to the envelopes of a peer stream and back. `KINDS` has both directions
for each protobuf message. Messages for many partitions go to `replication_rows`.

The batches of a push are sent as the body of the envelope and not in the message, which saves copying them.
`stream.py` chooses this codec for replication streams.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from millpond_broker.core.metadata.commands import ID_BYTES
from millpond_broker.core.replication.messages import (
    Answer,
    Diverging,
    FencedLeaderEpoch,
    FetchPosition,
    OutOfRange,
    Serving,
    UnknownLeaderEpoch,
)
from millpond_broker.peers.replication_messages import (
    Answered,
    FetchPositionMessage,
    FromFollower,
    FromLeader,
    Hello,
    Rows,
)
from millpond_broker.rpc.peers.frames import PeerEnvelope
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason
from millpond_broker.rpc.peers.replication_rows import LAYOUTS, pack_rows, unpack_rows
from millpond_broker.v1 import replication_pb2 as pb


@dataclass(frozen=True, slots=True)
class Kind:
    """The encoding of one kind of message: its field in the oneof, and both conversions."""

    field: str
    encode: Callable[[Any], Message]
    decode: Callable[[Any], FromFollower | FromLeader]


def _encode_session(m: FetchPositionMessage | Answered, leader_epoch: int, session: int) -> pb.ReplicaSession:
    return pb.ReplicaSession(
        topic_id=m.topic_id, partition=m.partition, leader_epoch=leader_epoch, session=session
    )


def _encode_fetch_position(m: FetchPositionMessage) -> pb.ReplicaStatement:
    s = m.report
    return pb.ReplicaStatement(
        session=_encode_session(m, s.leader_epoch, s.session),
        follower=s.follower,
        broker_epoch=s.broker_epoch,
        fetch_offset=s.fetch_offset,
        last_epoch=s.last_epoch,
        durable_end=s.durable_end,
        stated_in=s.reported_in,
        write_error=s.write_error,
        cleaned_to=s.cleaned_to,
        lacks_keys_below=s.lacks_keys_below,
        lacks_producers=s.lacks_producers,
        log_start=s.log_start,
    )


def _decode_fetch_position(m: pb.ReplicaStatement) -> FetchPositionMessage:
    report = FetchPosition(
        follower=m.follower,
        broker_epoch=m.broker_epoch,
        leader_epoch=m.session.leader_epoch,
        session=m.session.session,
        fetch_offset=m.fetch_offset,
        last_epoch=m.last_epoch if m.HasField("last_epoch") else None,
        durable_end=m.durable_end,
        reported_in=m.stated_in,
        write_error=m.write_error,
        cleaned_to=m.cleaned_to,
        lacks_keys_below=m.lacks_keys_below,
        lacks_producers=m.lacks_producers,
        log_start=m.log_start,
    )
    return FetchPositionMessage(_checked_topic_id(m.session.topic_id), m.session.partition, report)


def _wrap_answer(s: pb.ReplicaSession, answer: Answer) -> Answered:
    return Answered(_checked_topic_id(s.topic_id), s.partition, answer)


KINDS: Final[dict[type, Kind]] = {
    Hello: Kind(
        "hello",
        lambda m: pb.ReplicaHello(broker_id=m.broker_id, broker_epoch=m.broker_epoch, number=m.number),
        lambda m: Hello(m.broker_id, m.broker_epoch, m.number),
    ),
    FetchPositionMessage: Kind("stated", _encode_fetch_position, _decode_fetch_position),
    # An `Answered` is encoded by the type of its answer.
    Serving: Kind(
        "serving",
        lambda m: pb.ReplicaServing(
            session=_encode_session(m, m.answer.leader_epoch, m.answer.session),
            from_offset=m.answer.from_offset,
            high_watermark=m.answer.high_watermark,
            has_keys=m.answer.has_keys,
            has_producers=m.answer.has_producers,
            log_start=m.answer.log_start,
        ),
        lambda m: _wrap_answer(
            m.session,
            Serving(
                m.session.leader_epoch,
                m.session.session,
                m.from_offset,
                m.high_watermark,
                m.log_start,
                m.has_keys,
                m.has_producers,
            ),
        ),
    ),
    Diverging: Kind(
        "diverging",
        lambda m: pb.ReplicaDiverging(
            session=_encode_session(m, m.answer.leader_epoch, m.answer.session),
            epoch=m.answer.epoch,
            end=m.answer.end,
        ),
        lambda m: _wrap_answer(
            m.session, Diverging(m.session.leader_epoch, m.session.session, m.epoch, m.end)
        ),
    ),
    OutOfRange: Kind(
        "out_of_range",
        lambda m: pb.ReplicaOutOfRange(
            session=_encode_session(m, m.answer.leader_epoch, m.answer.session),
            log_start=m.answer.log_start,
            log_end=m.answer.log_end,
            starts_at=m.answer.starts_at,
        ),
        lambda m: _wrap_answer(
            m.session,
            OutOfRange(m.session.leader_epoch, m.session.session, m.log_start, m.log_end, m.starts_at),
        ),
    ),
    FencedLeaderEpoch: Kind(
        "fenced",
        lambda m: pb.ReplicaFenced(
            session=_encode_session(m, m.answer.leader_epoch, m.answer.session),
            current_epoch=m.answer.current_epoch,
        ),
        lambda m: _wrap_answer(
            m.session, FencedLeaderEpoch(m.session.leader_epoch, m.session.session, m.current_epoch)
        ),
    ),
    UnknownLeaderEpoch: Kind(
        "unknown_epoch",
        lambda m: pb.ReplicaUnknownEpoch(
            session=_encode_session(m, m.answer.leader_epoch, m.answer.session),
            current_epoch=m.answer.current_epoch,
        ),
        lambda m: _wrap_answer(
            m.session, UnknownLeaderEpoch(m.session.leader_epoch, m.session.session, m.current_epoch)
        ),
    ),
}
"""All kinds of messages. A test compares them with the unions and the protobuf fields."""

_BY_FIELD: Final = {kind.field: kind for kind in KINDS.values()}


def encode(message: FromFollower | FromLeader) -> PeerEnvelope:
    """Encode a message. Raises if a number does not fit its field, which is a bug."""
    if isinstance(message, Rows):
        return pack_rows(message)
    kind = KINDS[type(message.answer) if type(message) is Answered else type(message)]
    head = pb.ReplicationMessage()
    getattr(head, kind.field).CopyFrom(kind.encode(message))
    return head.SerializeToString(), b""


def decode(head: bytes, body: bytes) -> FromFollower | FromLeader:
    """Decode a message. Raises LinkRefused."""
    if head[:1] in LAYOUTS:
        return unpack_rows(head, body)
    try:
        message = pb.ReplicationMessage.FromString(head)
    except DecodeError:
        raise LinkRefused(Reason.MALFORMED, "not a valid replication message") from None
    field = message.WhichOneof("kind")
    if field is None:
        raise LinkRefused(Reason.MALFORMED, "a replication message of an unknown kind")
    if body:
        raise LinkRefused(Reason.MALFORMED, f"{len(body)} bytes after a message without a body")
    return _BY_FIELD[field].decode(getattr(message, field))


def _checked_topic_id(data: bytes) -> bytes:
    if len(data) != ID_BYTES:
        raise LinkRefused(Reason.MALFORMED, f"a topic id of {len(data)} bytes")
    return data
