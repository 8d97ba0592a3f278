"""The methods of `client.admin` for recorded traces. Clients store them in the topic `millpond.traces`."""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, NamedTuple

from millpond._core.as_dict import AsDict
from millpond._core.durations import Duration
from millpond._core.retry import Deadline
from millpond._core.timestamps import milliseconds
from millpond._core.tracing import Span
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.connection import Connection
from millpond.consumer import Consumer
from millpond.wire.companions import TRACES
from millpond.wire.errors import InvalidRequest, OperationTimeout, UnknownTopic
from millpond.wire.partitioner import partition_for
from millpond.wire.record import TopicPartition

SPANS_MAX: Final = 200_000
"""That are looked at, the newest ones."""
SINCE: Final = timedelta(hours=1)
"""How far back a search goes, unless it is told."""
BUFFER_BYTES: Final = 4 << 20

Status = Literal["ok", "error"]


@dataclass(frozen=True, kw_only=True)
class Trace:
    """What was recorded of a message, and of those that its handlers have sent. Spans are sorted by time.

    It has the status `error` if one of its spans has failed.
    """

    id: str
    spans: tuple[Span, ...]

    @property
    def start(self) -> datetime:
        """When it began, in UTC."""
        return datetime.fromtimestamp(self.spans[0].start_ns / 1e9, tz=UTC)

    @property
    def duration_ms(self) -> float:
        """From the beginning of the first span to the end of the last one."""
        return (max(span.end_ns for span in self.spans) - self.spans[0].start_ns) / 1_000_000

    @property
    def status(self) -> Status:
        """Whether all went well."""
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
    """How many spans of one name there were, how many have failed, and how long they took."""

    name: str
    count: int
    errors: int
    median_ms: float
    p99_ms: float


@dataclass(frozen=True, kw_only=True)
class TraceStats(AsDict):
    """The number of traces, of those that have failed, and each step of them."""

    traces: int
    errors: int
    steps: tuple[StepStats, ...]


class _Wanted(NamedTuple):
    """Which traces: one of its spans has all of these."""

    topic: str | None
    partition: int | None
    group: str | None
    status: Status | None

    def takes(self, trace: Trace) -> bool:
        if self.status not in (None, trace.status):
            return False
        places = {
            name: value
            for name, value in (("topic", self.topic), ("partition", self.partition), ("group", self.group))
            if value is not None
        }
        return not places or any(places.items() <= span.attributes.items() for span in trace.spans)


class TraceSearch:
    """Finds recorded traces. Every call takes a `timeout` in seconds."""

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
        """Return recorded traces, the newest ones first: those that concern a topic, a partition of it or a
        group, that began in a time (by default in the last hour), and that went well or failed.

        Of very many spans only the newest 200,000 are looked at. Clients record traces if they connect with
        `tracing=`.
        """
        if status not in (None, "ok", "error"):
            raise InvalidRequest(reason=f"the status must be 'ok' or 'error', not {status!r}")
        if limit < 1:
            raise InvalidRequest(reason=f"the limit must be at least 1, not {limit}")
        wanted = _Wanted(topic, partition, group, status)
        found = await self._traces(since, until, self._connection.deadline(timeout))
        return [trace for trace in found if wanted.takes(trace)][:limit]

    async def describe_trace(self, trace_id: str, *, timeout: Duration | None = None) -> Trace:
        """Return one recorded trace, by its id of 32 hexadecimal digits. Raises InvalidRequest without it."""
        deadline = self._connection.deadline(timeout)
        spans: list[Span] = []
        if await self._is_there(deadline):
            number = partition_for(trace_id.encode(), len(self._connection.view.topics[TRACES].partitions))
            spans = [span for span in await self._spans([number], 0, deadline) if span.trace_id == trace_id]
        if not spans:
            raise InvalidRequest(reason=f"no trace {trace_id!r} is stored")
        return _traces_of(spans)[0]

    async def trace_stats(
        self,
        *,
        since: int | datetime | None = None,
        until: int | datetime | None = None,
        topic: str | None = None,
        timeout: Duration | None = None,
    ) -> TraceStats:
        """Count recorded traces, and tell how long their steps took. The arguments are those of
        `list_traces`.
        """
        wanted = _Wanted(topic, None, None, None)
        found = await self._traces(since, until, self._connection.deadline(timeout))
        return stats_of([trace for trace in found if wanted.takes(trace)])

    async def _traces(
        self, since: int | datetime | None, until: int | datetime | None, deadline: Deadline
    ) -> list[Trace]:
        start_ms = milliseconds(datetime.now(UTC) - SINCE if since is None else since, "since")
        end_ms = math.inf if until is None else milliseconds(until, "until")
        if not await self._is_there(deadline):
            return []
        numbers = range(len(self._connection.view.topics[TRACES].partitions))
        spans = await self._spans(numbers, start_ms, deadline)
        traces = _traces_of(spans)
        return [trace for trace in traces if start_ms <= trace.spans[0].start_ns / 1_000_000 < end_ms]

    async def _is_there(self, deadline: Deadline) -> bool:
        try:
            await self._connection.topic(TRACES, deadline)
        except UnknownTopic:
            return False
        return True

    async def _spans(self, numbers: Iterable[int], since_ms: int, deadline: Deadline) -> list[Span]:
        """The spans that were stored since a time, in some partitions."""
        topic = self._connection.view.topics[TRACES]
        questions = [OffsetQuestion(topic, number, max(0, since_ms)) for number in numbers]
        logs = await list_offsets(self._connection, questions, deadline)
        most = SPANS_MAX // len(logs)
        try:
            async with asyncio.timeout_at(deadline.at):
                parts = [
                    await self._part(key, max(log.of_time, log.high_watermark - most))
                    for key, log in logs.items()
                    if log.of_time < log.high_watermark
                ]
        except OperationTimeout:
            raise
        except TimeoutError:
            raise OperationTimeout(what="reading traces", timeout=deadline.timeout) from None
        return [span for part in parts for span in part]

    async def _part(self, key: TopicPartition, start: int) -> list[Span]:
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
    """The span in a record. None: it is something else, since everybody may write to the topic."""
    try:
        return Span.from_dict(json.loads(value or b""))
    except (ValueError, KeyError, TypeError, OverflowError):
        return None


def _traces_of(spans: Iterable[Span]) -> list[Trace]:
    """Put spans together, the newest traces first."""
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
        steps=tuple(_step(name, spans) for name, spans in sorted(steps.items())),
    )


def _step(name: str, spans: Sequence[Span]) -> StepStats:
    times = sorted((span.end_ns - span.start_ns) / 1_000_000 for span in spans)
    return StepStats(
        name=name,
        count=len(spans),
        errors=sum(bool(span.error) for span in spans),
        median_ms=round(times[len(times) // 2], 3),
        p99_ms=round(times[min(len(times) - 1, math.ceil(0.99 * len(times)) - 1)], 3),
    )
