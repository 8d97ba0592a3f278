"""The `client.admin` methods for recorded traces, which clients store in the topic `millpond.traces`."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.tracing import Span
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.connection.connection import Connection
from millpond.consumer import Consumer
from millpond.wire.as_dict import AsDict
from millpond.wire.companions import TRACES
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidRequest, OperationTimeout, UnknownTopic
from millpond.wire.partitioner import partition_for
from millpond.wire.records.record import TopicPartition
from millpond.wire.timestamps import milliseconds

SPANS_MAX: Final = 200_000
"""The most spans that one search reads; the newest are taken."""
SINCE: Final = timedelta(hours=1)
"""How far back a search goes by default."""
BUFFER_BYTES: Final = 4 << 20

Status = Literal["ok", "error"]
"""The outcome of a trace: `"error"` if any of its spans failed."""


@dataclass(frozen=True, kw_only=True)
class Trace:
    """The spans of one message and of the messages that its handlers sent."""

    id: str
    """The trace ID: 32 hexadecimal digits."""
    spans: tuple[Span, ...]
    """The spans, sorted by start time."""

    @property
    def start(self) -> datetime:
        """The start time of the first span, in UTC."""
        return datetime.fromtimestamp(self.spans[0].start_ns / 1e9, tz=UTC)

    @property
    def duration_ms(self) -> float:
        """The time from the start of the first span to the end of the last."""
        return (max(span.end_ns for span in self.spans) - self.spans[0].start_ns) / 1_000_000

    @property
    def status(self) -> Status:
        """`"error"` if any span failed, otherwise `"ok"`."""
        return "error" if any(span.error for span in self.spans) else "ok"

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return {
            "id": self.id,
            "start": self.start.isoformat(timespec="milliseconds"),
            "duration_ms": round(self.duration_ms, 3),
            "status": self.status,
            "spans": [span.as_dict() for span in self.spans],
        }


@dataclass(frozen=True, kw_only=True)
class StepStats:
    """Counts and durations for all spans with the same name."""

    name: str
    """The span name, such as `"publish"` or `"process"`."""
    count: int
    """The number of spans."""
    errors: int
    """The number of failed spans."""
    median_ms: float
    """The median span duration."""
    p99_ms: float
    """The 99th percentile of the span durations."""


@dataclass(frozen=True, kw_only=True)
class TraceStats(AsDict):
    """Statistics for a set of recorded traces."""

    traces: int
    """The number of traces."""
    errors: int
    """The number of failed traces."""
    steps: tuple[StepStats, ...]
    """The statistics for each span name."""


class _TraceFilter(NamedTuple):
    """A filter for traces. One span must have all of the given topic, partition and group."""

    topic: str | None
    partition: int | None
    group: str | None
    status: Status | None

    def matches(self, trace: Trace) -> bool:
        if self.status not in (None, trace.status):
            return False
        places = {
            name: value
            for name, value in (("topic", self.topic), ("partition", self.partition), ("group", self.group))
            if value is not None
        }
        return not places or any(places.items() <= span.attributes.items() for span in trace.spans)


class TraceSearch:
    """Methods to search recorded traces.

    Every method takes a `timeout` in seconds.
    """

    _connection: Connection

    async def list_traces(
        self,
        *,
        topic: str | None = None,
        partition: int | None = None,
        group: str | None = None,
        status: Status | None = None,
        since: int | datetime | None = None,
        until: int | datetime | None = None,
        limit: int = 100,
        timeout: Duration | None = None,
    ) -> list[Trace]:
        """List recorded traces, newest first.

        Clients record traces if they connect with `tracing=`. Only the newest 200,000 spans are searched. If
        you pass several of `topic`, `partition` and `group`, a single span must match them all.

        Args:
            topic: Only traces that have a span for this topic.
            partition: Only traces that have a span for this partition.
            group: Only traces that have a span for this group.
            status: Only traces with this status.
            since: Only traces that started at or after this time: a timezone-aware `datetime`, or
                milliseconds since the Unix epoch. `None` means one hour ago.
            until: Only traces that started before this time, in the same form. `None` means no limit.
            limit: The maximum number of traces to return.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            InvalidRequest: `status` is unknown, or `limit` is below 1.
        """
        if status not in (None, "ok", "error"):
            raise InvalidRequest(reason=f"the status must be 'ok' or 'error', not {status!r}")
        if limit < 1:
            raise InvalidRequest(reason=f"the limit must be at least 1, not {limit}")
        wanted = _TraceFilter(topic, partition, group, status)
        found = await self._read_traces(since, until, self._connection.deadline(timeout))
        return [trace for trace in found if wanted.matches(trace)][:limit]

    async def describe_trace(self, trace_id: str, *, timeout: Duration | None = None) -> Trace:
        """Return one recorded trace.

        Args:
            trace_id: The trace ID: 32 hexadecimal digits.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            InvalidRequest: No such trace is stored.
        """
        deadline = self._connection.deadline(timeout)
        spans: list[Span] = []
        if await self._traces_topic_exists(deadline):
            number = partition_for(trace_id.encode(), len(self._connection.view.topics[TRACES].partitions))
            spans = [
                span for span in await self._read_spans([number], 0, deadline) if span.trace_id == trace_id
            ]
        if not spans:
            raise InvalidRequest(reason=f"no trace {trace_id!r} is stored")
        return _group_into_traces(spans)[0]

    async def trace_stats(
        self,
        *,
        since: int | datetime | None = None,
        until: int | datetime | None = None,
        topic: str | None = None,
        timeout: Duration | None = None,
    ) -> TraceStats:
        """Count recorded traces, and summarize their span durations by span name.

        Only the newest 200,000 spans are searched.

        Args:
            since: Only traces that started at or after this time: a timezone-aware `datetime`, or
                milliseconds since the Unix epoch. `None` means one hour ago.
            until: Only traces that started before this time, in the same form. `None` means no limit.
            topic: Only traces that have a span for this topic.
            timeout: Seconds to wait. `None` uses the client's timeout.
        """
        wanted = _TraceFilter(topic, None, None, None)
        found = await self._read_traces(since, until, self._connection.deadline(timeout))
        return stats_of([trace for trace in found if wanted.matches(trace)])

    async def _read_traces(
        self, since: int | datetime | None, until: int | datetime | None, deadline: Deadline
    ) -> list[Trace]:
        start_ms = milliseconds(datetime.now(UTC) - SINCE if since is None else since, "since")
        end_ms = math.inf if until is None else milliseconds(until, "until")
        if not await self._traces_topic_exists(deadline):
            return []
        numbers = range(len(self._connection.view.topics[TRACES].partitions))
        spans = await self._read_spans(numbers, start_ms, deadline)
        traces = _group_into_traces(spans)
        return [trace for trace in traces if start_ms <= trace.spans[0].start_ns / 1_000_000 < end_ms]

    async def _traces_topic_exists(self, deadline: Deadline) -> bool:
        try:
            await self._connection.topic(TRACES, deadline)
        except UnknownTopic:
            return False
        return True

    async def _read_spans(self, numbers: Iterable[int], since_ms: int, deadline: Deadline) -> list[Span]:
        """Read the spans stored in these partitions since `since_ms`."""
        topic = self._connection.view.topics[TRACES]
        questions = [OffsetQuestion(topic, number, max(0, since_ms)) for number in numbers]
        logs = await list_offsets(self._connection, questions, deadline)
        most = SPANS_MAX // len(logs)
        try:
            async with asyncio.timeout_at(deadline.at):
                parts = [
                    await self._read_partition(key, max(log.of_time, log.high_watermark - most))
                    for key, log in logs.items()
                    if log.of_time < log.high_watermark
                ]
        except OperationTimeout:
            raise
        except TimeoutError:
            raise OperationTimeout(what="reading traces", timeout=deadline.timeout) from None
        return [span for part in parts for span in part]

    async def _read_partition(self, key: TopicPartition, start: int) -> list[Span]:
        spans: list[Span] = []
        async with Consumer[bytes | None, bytes | None](
            self._connection,
            key.topic,
            partitions=(key.partition,),
            start=start,
            stop="end",
            buffer_bytes=BUFFER_BYTES,
        ) as consumer:
            async for batch in consumer.batches():
                spans += filter(None, map(span_of, batch.values))
        return spans


def span_of(value: bytes | None) -> Span | None:
    """Parse a record's value as a span. None if it is not one, since any client may write to the topic."""
    try:
        return Span.from_dict(json.loads(value or b""))
    except (ValueError, KeyError, TypeError, OverflowError):
        return None


def _group_into_traces(spans: Iterable[Span]) -> list[Trace]:
    """Group spans into traces, newest first."""
    found: dict[str, list[Span]] = {}
    for span in spans:
        found.setdefault(span.trace_id, []).append(span)
    traces = [Trace(id=name, spans=tuple(sorted(each, key=_start_of))) for name, each in found.items()]
    return sorted(traces, key=lambda trace: trace.spans[0].start_ns, reverse=True)


def _start_of(span: Span) -> int:
    return span.start_ns


def stats_of(traces: Sequence[Trace]) -> TraceStats:
    """Count traces and their steps."""
    steps: dict[str, list[Span]] = {}
    for trace in traces:
        for span in trace.spans:
            steps.setdefault(span.name, []).append(span)
    return TraceStats(
        traces=len(traces),
        errors=sum(trace.status == "error" for trace in traces),
        steps=tuple(_step_stats(name, spans) for name, spans in sorted(steps.items())),
    )


def _step_stats(name: str, spans: Sequence[Span]) -> StepStats:
    times = sorted((span.end_ns - span.start_ns) / 1_000_000 for span in spans)
    return StepStats(
        name=name,
        count=len(spans),
        errors=sum(bool(span.error) for span in spans),
        median_ms=round(times[len(times) // 2], 3),
        p99_ms=round(times[min(len(times) - 1, math.ceil(0.99 * len(times)) - 1)], 3),
    )
