"""Routes that locate a message, list recorded traces, and export the gateway's metrics."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from starlette.responses import Response

from millpond.admin.trace import GroupTrace, QueueTrace
from millpond.admin.traces import Trace, TraceStats
from millpond.errors import InvalidRequest
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import (
    Count,
    GroupName,
    HttpCall,
    Offset,
    Operation,
    Partition,
    Time,
    TopicName,
    milliseconds_of,
)
from millpond_gateway.http.values import Message, messages_of


class Which(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A message: by partition and offset, by its key, or by its id, which also does alone."""

    topic: Annotated[TopicName | None, msgspec.Meta(description="Optional with the id of a message.")] = None
    partition: Partition | None = None
    offset: Offset | None = None
    key: Annotated[str | None, msgspec.Meta(description="The newest message with this key.")] = None
    id: Annotated[
        str | None, msgspec.Meta(description="The id that workers see, or that of a scheduled message.")
    ] = None


class Traced(msgspec.Struct, kw_only=True):
    """Where a message is. `why` says what it waits for, or what has deleted it."""

    id: str
    topic: str
    partition: int | None
    offset: int | None
    state: Literal["scheduled", "replicating", "replicated", "aborted", "deleted"]
    why: str
    leader: int | None
    in_sync: list[int]
    received: Annotated[int | None, msgspec.Meta(description="When the leader got it, in ms since 1970.")]
    acknowledged_ms: Annotated[
        float | None, msgspec.Meta(description="The time from then until it was acknowledged.")
    ]
    groups: list[GroupTrace]
    queues: list[QueueTrace]
    message: Message | None


async def trace(gateway: Gateway, call: HttpCall) -> Traced:
    """Say where a message is: replicated, delivered, settled or dead, and what it waits for."""
    wanted: Which = call.query
    topic = wanted.topic if wanted.topic is not None else wanted.id
    given = [each for each in (wanted.offset, wanted.key, wanted.id) if each is not None]
    is_half = (wanted.partition is None) != (wanted.offset is None)
    if topic is None or is_half or len(given) != 1:
        raise InvalidRequest(
            reason="name a message by topic, partition and offset, by topic and key, or by id"
        )
    found = await (await gateway.cluster.client()).admin.trace(
        topic,
        wanted.partition,
        wanted.offset,
        key=wanted.key,
        id=None if wanted.topic is None else wanted.id,
    )
    return Traced(
        id=found.id,
        topic=found.topic,
        partition=found.partition,
        offset=found.offset,
        state=found.state,
        why=found.why,
        leader=found.leader,
        in_sync=list(found.in_sync),
        received=found.received,
        acknowledged_ms=found.acknowledged_ms,
        groups=list(found.groups),
        queues=list(found.queues),
        message=None if found.record is None else (await messages_of(gateway, [found.record]))[0],
    )


class Found(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which recorded traces: those with a step that has all of these."""

    topic: TopicName | None = None
    partition: Partition | None = None
    group: GroupName | None = None
    status: Literal["ok", "error"] | None = None
    since: Annotated[Time | None, msgspec.Meta(description="By default, an hour ago.")] = None
    until: Time | None = None
    limit: Count = 100


class Counted(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which recorded traces to count."""

    topic: TopicName | None = None
    since: Annotated[Time | None, msgspec.Meta(description="By default, an hour ago.")] = None
    until: Time | None = None


class Step(msgspec.Struct, kw_only=True):
    """A span. `about` has topic, partition, offset, group and others, as far as they apply."""

    span_id: str
    parent_id: str
    name: str
    start_ms: float
    duration_ms: float
    error: str
    about: dict[str, str | int | float]


class Recorded(msgspec.Struct, kw_only=True):
    """A recorded trace. Its steps are sorted by time."""

    id: str
    start_ms: float
    duration_ms: float
    status: Literal["ok", "error"]
    steps: list[Step]


class RecordedTraces(msgspec.Struct, kw_only=True):
    """Recorded traces, the newest ones first."""

    traces: list[Recorded]


def _trace_response(trace: Trace) -> Recorded:
    return Recorded(
        id=trace.id,
        start_ms=trace.spans[0].start_ns / 1_000_000,
        duration_ms=trace.duration_ms,
        status=trace.status,
        steps=[
            Step(
                span_id=span.span_id,
                parent_id=span.parent_id,
                name=span.name,
                start_ms=span.start_ns / 1_000_000,
                duration_ms=(span.end_ns - span.start_ns) / 1_000_000,
                error=span.error,
                about=dict(span.attributes),
            )
            for span in trace.spans
        ],
    )


async def list_traces(gateway: Gateway, call: HttpCall) -> RecordedTraces:
    """List recorded traces of messages. Clients record them if they are told to."""
    wanted: Found = call.query
    found = await (await gateway.cluster.client()).admin.list_traces(
        topic=wanted.topic,
        partition=wanted.partition,
        group=wanted.group,
        status=wanted.status,
        since=milliseconds_of(wanted.since, "since"),
        until=milliseconds_of(wanted.until, "until"),
        limit=wanted.limit,
    )
    return RecordedTraces(traces=[_trace_response(trace) for trace in found])


async def describe_trace(gateway: Gateway, call: HttpCall) -> Recorded:
    """Show one recorded trace."""
    return _trace_response(await (await gateway.cluster.client()).admin.describe_trace(call.path.id))


async def count_traces(gateway: Gateway, call: HttpCall) -> TraceStats:
    """Count recorded traces, and tell how long their steps took."""
    wanted: Counted = call.query
    return await (await gateway.cluster.client()).admin.trace_stats(
        topic=wanted.topic,
        since=milliseconds_of(wanted.since, "since"),
        until=milliseconds_of(wanted.until, "until"),
    )


async def metrics(gateway: Gateway, call: HttpCall) -> Response:
    """Tell Prometheus what this gateway has sent and received, how fast, and what has failed."""
    text = (await gateway.cluster.client()).stats().prometheus() + call.request.app.state.metrics()
    return Response(text, media_type="text/plain")


OPERATIONS = (
    Operation(method="GET", path="/metrics", run=metrics, answer_type="text/plain"),
    Operation(method="GET", path="/v1/trace", run=trace, query=Which, answer=Traced),
    Operation(method="GET", path="/v1/traces", run=list_traces, query=Found, answer=RecordedTraces),
    Operation(method="GET", path="/v1/traces/stats", run=count_traces, query=Counted, answer=TraceStats),
    Operation(method="GET", path="/v1/traces/{id}", run=describe_trace, answer=Recorded),
)
