"""Converts control messages to the envelopes of a peer stream and back.

Most are converted by the names of their fields (`metadata/mapper.py`). Commands are encoded as in the
metadata log (`metadata/command_codec.py`), and their results here. `stream.py` chooses this codec for control
streams.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

from millpond.wire.errors import ErrorCode, InternalError
from millpond_broker.core.cluster.clocks import ClockReport
from millpond_broker.core.cluster.comparison import LogReport
from millpond_broker.core.cluster.disk_latency import DiskReport
from millpond_broker.core.cluster.log_reports import Key, LogChanges
from millpond_broker.core.cluster.room import Room
from millpond_broker.core.cluster.sessions import Heartbeat, HeartbeatResult
from millpond_broker.core.groups.lag import Lag
from millpond_broker.core.metadata.commands import Envelope, Undecodable
from millpond_broker.core.metadata.outcomes import NotApplied, Ok, ProposeOutcome, Unknown
from millpond_broker.core.metadata.results import Applied, CommandResult, Fact, Refused, RefusedItem, Value
from millpond_broker.metadata import command_codec
from millpond_broker.metadata.mapper import TEXT_ESCAPED, Conversion, Mapper, Oneof, escaped
from millpond_broker.peers.control_messages import (
    AskAboutJobs,
    Asked,
    BootstrapQuery,
    BootstrapReply,
    Control,
    Coordinate,
    Coordinated,
    Failed,
    HandOver,
    HeartbeatReply,
    HeartbeatRequest,
    LagQuery,
    LagReply,
    Ping,
    Pong,
    PostBatch,
    Propose,
    Proposed,
    Question,
    Ready,
    ReadyToVote,
    ReplicaFetch,
    Replied,
    SchemaQuery,
    StagedQuery,
    Transact,
    TunnelNotice,
)
from millpond_broker.rpc.peers.frames import PeerEnvelope
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason
from millpond_broker.v1 import control_pb2 as pb

_NUMBER_END: Final = 1 << 63
"""The exclusive limit for values that are sent as signed numbers."""


# --- results of commands -----------------------------------------------------------------------------------


def _encode_fact(name: str, value: Fact) -> pb.ControlFact:
    if value is None:
        return pb.ControlFact(name=name)
    if isinstance(value, int) and -_NUMBER_END <= value < _NUMBER_END:
        return pb.ControlFact(name=name, number=value)
    return pb.ControlFact(name=name, text=escaped(str(value)))


def _decode_fact(message: pb.ControlFact) -> tuple[str, Fact]:
    match message.WhichOneof("value"):
        case "text":
            return message.name, message.text
        case "number":
            return message.name, message.number
    return message.name, None


def _encode_refused(refused: Refused) -> pb.ControlRefused:
    facts = [_encode_fact(name, value) for name, value in refused.facts]
    return pb.ControlRefused(code=str(refused.code), facts=facts)


def _decode_refused(message: pb.ControlRefused) -> Refused:
    """Decode a refusal. An unknown code or unknown fields, from a newer broker, become an InternalError."""
    try:
        refused = Refused(ErrorCode(message.code), tuple(map(_decode_fact, message.facts)))
        refused.error  # noqa: B018 - checks here whether the error can be raised later
    except (TypeError, ValueError):
        return Refused.of(InternalError(reason=f"{message.code[:64]!r}, which is unknown here"))
    return refused


def _encode_value(value: Value) -> pb.ControlValue:
    match value:
        case int():
            return pb.ControlValue(number=value)
        case bytes():
            return pb.ControlValue(data=value)
        case None:
            return pb.ControlValue()
    items = [
        pb.ControlRefusedItem(position=item.position, refused=_encode_refused(item.refused)) for item in value
    ]
    return pb.ControlValue(refused=pb.ControlRefusedItems(items=items))


def _decode_value(message: pb.ControlValue) -> Value:
    match message.WhichOneof("kind"):
        case "number":
            return message.number
        case "data":
            return message.data
        case "refused":
            items = message.refused.items
            return tuple(RefusedItem(item.position, _decode_refused(item.refused)) for item in items)
    return None


def _decode_result(message: pb.ControlCommitted) -> CommandResult:
    match message.WhichOneof("result"):
        case "applied":
            return Applied(_decode_value(message.applied))
        case "refused":
            return _decode_refused(message.refused)
    raise LinkRefused(Reason.MALFORMED, "a committed command without a result")


def _encode_proposed(m: Proposed) -> pb.ControlProposed:
    match m.outcome:
        case Ok(index, Applied(value)):
            ok = pb.ControlCommitted(index=index, applied=_encode_value(value))
            return pb.ControlProposed(leader=m.leader, ok=ok)
        case Ok(index, Refused() as refused):
            ok = pb.ControlCommitted(index=index, refused=_encode_refused(refused))
            return pb.ControlProposed(leader=m.leader, ok=ok)
        case NotApplied(reason, is_duplicate):
            not_applied = pb.ControlNotApplied(reason=escaped(reason), is_duplicate=is_duplicate)
            return pb.ControlProposed(leader=m.leader, not_applied=not_applied)
        case Unknown(reason, sequence):
            unknown = pb.ControlUnknown(reason=escaped(reason), sequence=sequence)
            return pb.ControlProposed(leader=m.leader, unknown=unknown)
    raise AssertionError("all kinds of outcomes are covered")


def _decode_proposed(m: pb.ControlProposed) -> Proposed:
    outcome: ProposeOutcome
    match m.WhichOneof("outcome"):
        case "ok":
            outcome = Ok(m.ok.index, _decode_result(m.ok))
        case "not_applied":
            outcome = NotApplied(m.not_applied.reason, m.not_applied.is_duplicate)
        case "unknown":
            outcome = Unknown(m.unknown.reason, m.unknown.sequence)
        case _:
            raise LinkRefused(Reason.MALFORMED, "an answer to a proposal without an outcome")
    return Proposed(outcome, m.leader if m.HasField("leader") else None)


# --- other messages ----------------------------------------------------------------------------------------


def _decode_envelope(data: bytes) -> Envelope:
    envelope = command_codec.decode(data)
    if isinstance(envelope.command, Undecodable):
        # This broker cannot pass on a command that it does not know: it would encode it differently. A newer
        # broker proposes such commands only once the feature level is raised.
        raise LinkRefused(Reason.MALFORMED, f"a proposal of {envelope.command.reason}")
    return envelope


_CLOCK: Final = Mapper().conversion(ClockReport, pb.ControlClock.DESCRIPTOR)
_ROOM: Final = Mapper().conversion(Room, pb.ControlRoom.DESCRIPTOR)
_DISK: Final = Mapper().conversion(DiskReport, pb.ControlDisk.DESCRIPTOR)
_LOG: Final = Mapper().conversion(LogReport, pb.ControlLog.DESCRIPTOR)
_LOG_KEY: Final = Mapper().conversion(Key, pb.ControlLogKey.DESCRIPTOR)


def _encode_heartbeat(m: HeartbeatRequest) -> pb.ControlBeat:
    h = m.heartbeat
    return pb.ControlBeat(
        broker_id=h.broker_id,
        broker_epoch=h.broker_epoch,
        applied_index=h.applied_index,
        feature_level=h.feature_level,
        loop_lag_ms=h.loop_lag_ms,
        digest=m.digest,
        clock=None if h.clock is None else _CLOCK.encode(h.clock),
        logs=map(_LOG.encode, h.logs.reports),
        withdrawn_logs=map(_LOG_KEY.encode, h.logs.withdrawn),
        logs_base_version=h.logs.base_version,
        logs_version=h.logs.version,
        unreached=h.unreached,
        disk=None if h.disk is None else _DISK.encode(h.disk),
        room=None if h.room is None else _ROOM.encode(h.room),
    )


def _decode_heartbeat(m: pb.ControlBeat) -> HeartbeatRequest:
    heartbeat = Heartbeat(
        broker_id=m.broker_id,
        broker_epoch=m.broker_epoch,
        applied_index=m.applied_index,
        feature_level=m.feature_level,
        loop_lag_ms=m.loop_lag_ms,
        clock=_CLOCK.decode(m.clock) if m.HasField("clock") else None,
        logs=LogChanges(
            reports=tuple(map(_LOG.decode, m.logs)),
            withdrawn=tuple(map(_LOG_KEY.decode, m.withdrawn_logs)),
            base_version=m.logs_base_version,
            version=m.logs_version,
        ),
        unreached=tuple(m.unreached),
        disk=_DISK.decode(m.disk) if m.HasField("disk") else None,
        room=_ROOM.decode(m.room) if m.HasField("room") else None,
    )
    return HeartbeatRequest(heartbeat, m.digest)


HEARD: Final[dict[HeartbeatResult | None, pb.ControlHeard]] = {
    None: pb.CONTROL_HEARD_UNSPECIFIED,
    HeartbeatResult.EXTENDED: pb.CONTROL_HEARD_EXTENDED,
    HeartbeatResult.FENCED: pb.CONTROL_HEARD_FENCED,
    HeartbeatResult.IGNORED: pb.CONTROL_HEARD_IGNORED,
    HeartbeatResult.STRANGER: pb.CONTROL_HEARD_STRANGER,
}
_HEARD_BACK: Final = {number: heard for heard, number in HEARD.items()}


def _decode_heartbeat_result(number: pb.ControlHeard) -> HeartbeatResult | None:
    if number not in _HEARD_BACK:
        raise LinkRefused(Reason.MALFORMED, f"an answer {number} to a heartbeat")
    return _HEARD_BACK[number]


def _encode_lag(lag: Lag | None) -> pb.ControlLag:
    return pb.ControlLag() if lag is None else pb.ControlLag(**lag._asdict())


def _decode_lag(m: pb.ControlLag) -> Lag | None:
    return Lag(m.records, m.timestamp if m.HasField("timestamp") else None) if m.HasField("records") else None


FIELDS: Final[dict[type, str]] = {
    Propose: "propose",
    Proposed: "proposed",
    HeartbeatRequest: "beat",
    HeartbeatReply: "beaten",
    Ping: "who",
    Pong: "here",
    BootstrapQuery: "bootstrap_query",
    BootstrapReply: "bootstrap_reply",
    ReadyToVote: "ready_to_vote",
    Ready: "ready",
    HandOver: "hand_over",
    Coordinate: "coordinate",
    PostBatch: "post_batch",
    Transact: "transact",
    AskAboutJobs: "about_jobs",
    StagedQuery: "staged_query",
    Coordinated: "coordinated",
    LagQuery: "lag_query",
    SchemaQuery: "schema_query",
    ReplicaFetch: "borrow",
    TunnelNotice: "tunnel_notice",
    LagReply: "lags",
    Failed: "failed",
}
"""The protobuf field for each kind of message."""
_BY_HAND: Final = {
    str: TEXT_ESCAPED,
    Envelope: Conversion(command_codec.encode, _decode_envelope),
    Refused: Conversion(_encode_refused, _decode_refused),
    Proposed: Conversion(_encode_proposed, _decode_proposed),
    HeartbeatRequest: Conversion(_encode_heartbeat, _decode_heartbeat),
    HeartbeatResult | None: Conversion(HEARD.__getitem__, _decode_heartbeat_result),
    Lag | None: Conversion(_encode_lag, _decode_lag),
}
_KINDS: Final = Oneof(pb.ControlMessage, FIELDS, Mapper(_BY_HAND))


def encode(message: Control) -> PeerEnvelope:
    """Encode a message. Raises ValueError if a number does not fit its field, which is a bug, or if a command
    is too large for the log (`command_codec.CommandTooLarge`).
    """
    said = message.question if isinstance(message, Asked) else message.reply
    return pb.ControlMessage(number=message.number, **_KINDS.encode(said)).SerializeToString(), b""


def decode(head: bytes, body: bytes) -> Control:
    """Decode a message. Raises LinkRefused."""
    try:
        message = pb.ControlMessage.FromString(head)
    except DecodeError:
        raise LinkRefused(Reason.MALFORMED, "not a valid control message") from None
    field = message.WhichOneof("kind")
    if field is None:
        raise LinkRefused(Reason.MALFORMED, "a control message of an unknown kind")
    if body:
        raise LinkRefused(Reason.MALFORMED, f"{len(body)} bytes after a control message")
    if not message.number:
        raise LinkRefused(Reason.MALFORMED, "a request or a reply without a number")
    said = _KINDS.decode(message, field)
    if isinstance(said, Question):
        return Asked(message.number, said)
    return Replied(message.number, said)
