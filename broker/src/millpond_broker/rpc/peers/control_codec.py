"""Converts control messages to parcels of a peer stream and back. Each kind has one row with both directions.

Commands are encoded as in the metadata log (`metadata.command_codec`), their results here.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from millpond.wire.errors import ErrorCode, InternalError
from millpond_broker.core.cluster.clocks import ClockReport, ClusterTime
from millpond_broker.core.cluster.sessions import Heartbeat, HeartbeatResult
from millpond_broker.core.groups.lag import Lag, ReadPosition
from millpond_broker.core.metadata.commands import Undecodable
from millpond_broker.core.metadata.outcomes import NotApplied, Ok, ProposeOutcome, Unknown
from millpond_broker.core.metadata.results import Applied, CommandResult, Fact, Refused, RefusedItem, Value
from millpond_broker.metadata import command_codec
from millpond_broker.peers.control_messages import (
    Asked,
    BootstrapQuery,
    BootstrapReply,
    Borrow,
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
    Replied,
    Reply,
    SchemaQuery,
    Transact,
)
from millpond_broker.rpc.peers.frames import Parcel
from millpond_broker.rpc.peers.handshake import LinkRefused, Reason
from millpond_broker.v1 import control_pb2 as pb

_NUMBER_END: Final = 1 << 63
"""The exclusive limit for values that are sent as signed numbers."""


@dataclass(frozen=True, slots=True)
class Row:
    """The encoding of one kind of message: its field in the oneof, and both conversions."""

    field: str
    encode: Callable[[Any], Message]
    decode: Callable[[Any], Question | Reply]


# --- results of commands -----------------------------------------------------------------------------------


def _fact(name: str, value: Fact) -> pb.ControlFact:
    if value is None:
        return pb.ControlFact(name=name)
    if isinstance(value, int) and -_NUMBER_END <= value < _NUMBER_END:
        return pb.ControlFact(name=name, number=value)
    return pb.ControlFact(name=name, text=str(value).encode(errors="backslashreplace").decode())


def _to_fact(message: pb.ControlFact) -> tuple[str, Fact]:
    match message.WhichOneof("value"):
        case "text":
            return message.name, message.text
        case "number":
            return message.name, message.number
    return message.name, None


def _refused(refused: Refused) -> pb.ControlRefused:
    facts = [_fact(name, value) for name, value in refused.facts]
    return pb.ControlRefused(code=str(refused.code), facts=facts)


def _to_refused(message: pb.ControlRefused) -> Refused:
    """Decode a refusal. If a newer broker has sent an unknown code or other facts, the result says so."""
    try:
        refused = Refused(ErrorCode(message.code), tuple(map(_to_fact, message.facts)))
        refused.error  # noqa: B018 - checks here whether the error can be raised later
    except (TypeError, ValueError):
        return Refused.of(InternalError(reason=f"{message.code[:64]!r}, which is unknown here"))
    return refused


def _value(value: Value) -> pb.ControlValue:
    match value:
        case int():
            return pb.ControlValue(number=value)
        case bytes():
            return pb.ControlValue(data=value)
        case None:
            return pb.ControlValue()
    items = [pb.ControlRefusedItem(position=item.position, refused=_refused(item.refused)) for item in value]
    return pb.ControlValue(refused=pb.ControlRefusedItems(items=items))


def _to_value(message: pb.ControlValue) -> Value:
    match message.WhichOneof("kind"):
        case "number":
            return message.number
        case "data":
            return message.data
        case "refused":
            items = message.refused.items
            return tuple(RefusedItem(item.position, _to_refused(item.refused)) for item in items)
    return None


def _to_result(message: pb.ControlCommitted) -> CommandResult:
    match message.WhichOneof("result"):
        case "applied":
            return Applied(_to_value(message.applied))
        case "refused":
            return _to_refused(message.refused)
    raise LinkRefused(Reason.MALFORMED, "a committed command without a result")


def _proposed(m: Proposed) -> pb.ControlProposed:
    match m.outcome:
        case Ok(index, Applied(value)):
            ok = pb.ControlCommitted(index=index, applied=_value(value))
            return pb.ControlProposed(leader=m.leader, ok=ok)
        case Ok(index, Refused() as refused):
            ok = pb.ControlCommitted(index=index, refused=_refused(refused))
            return pb.ControlProposed(leader=m.leader, ok=ok)
        case NotApplied(reason):
            return pb.ControlProposed(leader=m.leader, not_applied=pb.ControlNotApplied(reason=_text(reason)))
        case Unknown(reason, sequence):
            unknown = pb.ControlUnknown(reason=_text(reason), sequence=sequence)
            return pb.ControlProposed(leader=m.leader, unknown=unknown)
    raise AssertionError("all kinds of outcomes are covered")


def _to_proposed(m: pb.ControlProposed) -> Proposed:
    outcome: ProposeOutcome
    match m.WhichOneof("outcome"):
        case "ok":
            outcome = Ok(m.ok.index, _to_result(m.ok))
        case "not_applied":
            outcome = NotApplied(m.not_applied.reason)
        case "unknown":
            outcome = Unknown(m.unknown.reason, m.unknown.sequence)
        case _:
            raise LinkRefused(Reason.MALFORMED, "an answer to a proposal without an outcome")
    return Proposed(outcome, _leader(m))


def _leader(m: pb.ControlProposed | pb.ControlBeaten) -> int | None:
    return m.leader if m.HasField("leader") else None


# --- other messages ----------------------------------------------------------------------------------------


def _to_propose(m: pb.ControlPropose) -> Propose:
    envelope = command_codec.decode(m.envelope)
    if isinstance(envelope.command, Undecodable):
        # It would be proposed in another form. A newer broker waits until the feature level is raised.
        raise LinkRefused(Reason.MALFORMED, f"a proposal of {envelope.command.reason}")
    return Propose(envelope, m.timeout_ms)


def _beat(m: HeartbeatRequest) -> pb.ControlBeat:
    h = m.heartbeat
    return pb.ControlBeat(
        broker_id=h.broker_id,
        broker_epoch=h.broker_epoch,
        applied_index=h.applied_index,
        feature_level=h.feature_level,
        loop_lag_ms=h.loop_lag_ms,
        digest=m.digest,
        clock=None if h.clock is None else pb.ControlClock(**h.clock._asdict()),
    )


def _to_beat(m: pb.ControlBeat) -> HeartbeatRequest:
    c = m.clock
    heartbeat = Heartbeat(
        broker_id=m.broker_id,
        broker_epoch=m.broker_epoch,
        applied_index=m.applied_index,
        feature_level=m.feature_level,
        loop_lag_ms=m.loop_lag_ms,
        clock=ClockReport(c.own_ms, c.correction_ms, c.is_confirmed, c.is_off, c.held_ms)
        if m.HasField("clock")
        else None,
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


def _to_beaten(m: pb.ControlBeaten) -> HeartbeatReply:
    if m.heard not in _HEARD_BACK:
        raise LinkRefused(Reason.MALFORMED, f"an answer {m.heard} to a heartbeat")
    return HeartbeatReply(
        _HEARD_BACK[m.heard],
        m.controller_epoch,
        m.version,
        _leader(m),
        m.everywhere,
        differs=m.differs,
        time=ClusterTime(m.time.now_ms, m.time.is_confirmed, m.time.held_ms) if m.HasField("time") else None,
    )


def _lags(m: LagReply) -> pb.ControlLags:
    lags = (pb.ControlLag() if lag is None else pb.ControlLag(**lag._asdict()) for lag in m.lags)
    return pb.ControlLags(lags=lags)


def _to_lag(m: pb.ControlLag) -> Lag | None:
    return Lag(m.records, m.timestamp if m.HasField("timestamp") else None) if m.HasField("records") else None


ROWS: Final[dict[type, Row]] = {
    Propose: Row(
        "propose",
        lambda m: pb.ControlPropose(envelope=command_codec.encode(m.envelope), timeout_ms=m.timeout_ms),
        _to_propose,
    ),
    Proposed: Row("proposed", _proposed, _to_proposed),
    HeartbeatRequest: Row("beat", _beat, _to_beat),
    HeartbeatReply: Row(
        "beaten",
        lambda m: pb.ControlBeaten(
            heard=HEARD[m.heard],
            controller_epoch=m.controller_epoch,
            version=m.version,
            leader=m.leader,
            everywhere=m.everywhere,
            differs=m.differs,
            time=None if m.time is None else pb.ControlTime(**m.time._asdict()),
        ),
        _to_beaten,
    ),
    Ping: Row("who", lambda m: pb.ControlWho(), lambda m: Ping()),
    Pong: Row("here", lambda m: pb.ControlHere(incarnation=m.incarnation), lambda m: Pong(m.incarnation)),
    BootstrapQuery: Row(
        "found",
        lambda m: pb.ControlFound(
            voters=[pb.ControlVoter(broker_id=broker_id, address=address) for broker_id, address in m.voters]
        ),
        lambda m: BootstrapQuery(tuple((voter.broker_id, voter.address) for voter in m.voters)),
    ),
    BootstrapReply: Row(
        "founded",
        lambda m: pb.ControlFounded(
            first=m.first,
            refused=None if m.refused is None else _text(m.refused),
            without_you=m.without_you,
        ),
        lambda m: BootstrapReply(
            m.first if m.HasField("first") else None,
            m.refused if m.HasField("refused") else None,
            without_you=m.without_you,
        ),
    ),
    ReadyToVote: Row("ready_to_vote", lambda m: pb.ControlReadyToVote(), lambda m: ReadyToVote()),
    Ready: Row(
        "ready",
        lambda m: pb.ControlReady(directory_id=m.directory_id, reached=m.reached),
        lambda m: Ready(m.directory_id, tuple(m.reached)),
    ),
    HandOver: Row("hand_over", lambda m: pb.ControlHandOver(), lambda m: HandOver()),
    Coordinate: Row(
        "coordinate",
        lambda m: pb.ControlCoordinate(group=m.group, request=m.request),
        lambda m: Coordinate(m.group, m.request),
    ),
    PostBatch: Row(
        "post_batch",
        lambda m: pb.ControlPostBatch(topic_id=m.topic_id, batch=m.batch, partition=m.partition),
        lambda m: PostBatch(m.topic_id, m.batch, m.partition),
    ),
    Transact: Row("transact", lambda m: pb.ControlTransact(request=m.request), lambda m: Transact(m.request)),
    Coordinated: Row(
        "coordinated",
        lambda m: pb.ControlCoordinated(
            reply=m.reply, refused=None if m.refused is None else _refused(m.refused)
        ),
        lambda m: Coordinated(m.reply, _to_refused(m.refused) if m.HasField("refused") else None),
    ),
    LagQuery: Row(
        "lag_query",
        lambda m: pb.ControlLagQuery(
            positions=[pb.ControlReadPosition(**position._asdict()) for position in m.positions]
        ),
        lambda m: LagQuery(tuple(ReadPosition(p.topic_id, p.partition, p.next_offset) for p in m.positions)),
    ),
    SchemaQuery: Row(
        "schema_query",
        lambda m: pb.ControlSchemaQuery(subject=m.subject, id=m.id),
        lambda m: SchemaQuery(m.subject, m.id),
    ),
    Borrow: Row(
        "borrow",
        lambda m: pb.ControlBorrow(topic_id=m.topic_id, partition=m.partition, offset=m.offset),
        lambda m: Borrow(m.topic_id, m.partition, m.offset),
    ),
    LagReply: Row("lags", _lags, lambda m: LagReply(tuple(map(_to_lag, m.lags)))),
    Failed: Row("failed", lambda m: pb.ControlFailed(reason=_text(m.reason)), lambda m: Failed(m.reason)),
}
"""All kinds of messages. A test compares them with the unions and the protobuf fields."""

_BY_FIELD: Final = {row.field: row for row in ROWS.values()}
_QUESTIONS: Final = (
    Propose,
    HeartbeatRequest,
    Ping,
    BootstrapQuery,
    ReadyToVote,
    HandOver,
    Coordinate,
    PostBatch,
    Transact,
    LagQuery,
    SchemaQuery,
    Borrow,
)


def encode(message: Control) -> Parcel:
    """Encode a message. Raises ValueError if a number does not fit its field, which is a bug, or if a command
    is too large for the log (`command_codec.CommandTooLarge`).
    """
    said = message.question if isinstance(message, Asked) else message.reply
    row = ROWS[type(said)]
    whole = pb.ControlMessage(number=message.number, **{row.field: row.encode(said)})  # type: ignore[arg-type]  # by its name
    return whole.SerializeToString(), b""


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
    said = _BY_FIELD[field].decode(getattr(message, field))
    if isinstance(said, _QUESTIONS):
        return Asked(message.number, said)
    return Replied(message.number, said)


def _text(text: str) -> str:
    """Escape invalid Unicode, which a path may contain."""
    return text.encode(errors="backslashreplace").decode()
