"""Distributed tracing of messages, enabled with `millpond.connect(tracing=…)`.

A message's trace starts when it is sent, and is propagated in the W3C `traceparent` header. Clients that
receive the message continue the trace, regardless of their own settings for new traces. Spans are recorded by
clients: one without `tracing=` records none and propagates no context.

`Tracing` holds the settings. `Client` starts an `Exporter`, which collects and exports the spans.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from millpond._core.tracing import Span, Tracer, broker_spans
from millpond._platform.background import Tasks
from millpond._tracing.current import RealEnvironment, within
from millpond._tracing.otlp import Collector
from millpond._tracing.span_file import SpanFile, print_spans
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.admin.topics import create_topic
from millpond._transport.connection.connection import Connection
from millpond.producer import Producer
from millpond.wire.companions import TRACES
from millpond.wire.errors import InvalidConfig, MillpondError, TopicExists, UnknownTopic
from millpond.wire.records.record import TopicPartition
from millpond.wire.trace_context import parse

__all__ = ["Span", "Tracing", "continuing"]

VARIABLE: Final = "MILLPOND_TRACING"
FLUSH_SECONDS: Final = 1.0
"""How often spans are exported."""
BROKERS_SECONDS: Final = 2.0
"""The timeout for asking brokers when they appended and acknowledged records."""
WRITTEN_MAX: Final = 20
"""The most records per partition that brokers are asked about in one request."""
CLOSE_SECONDS: Final = 5.0
"""The timeout for the last export."""
SPANS_MAX: Final = 20_000
"""The most spans that may wait for export. Further spans are dropped, and counted in a warning."""
PARTITIONS: Final = 4
REPLICAS: Final = 2
SETTINGS: Final = {
    "retention_ms": str(3 * 24 * 3600 * 1000),
    "retention_bytes": str(256 << 20),
    "segment_bytes": str(16 << 20),
    "flush": "interval",
}
"""Settings of the traces topic. It is flushed at intervals, since a trace is not worth an fsync."""

_log: Final = logging.getLogger("millpond")


@dataclass(frozen=True, kw_only=True)
class Tracing:
    """A client's tracing settings: which messages to sample, and where to export the spans.

    The `MILLPOND_TRACING` environment variable takes the same options, as in
    `MILLPOND_TRACING=sample=0.01,file=traces.jsonl`, except for `on_spans`.

    Spans follow OpenTelemetry's messaging conventions. Spans that cannot be exported are dropped, with one
    warning. An unresponsive collector delays closing the client by at most five seconds.

    An HTTP gateway continues its callers' traces if its own tracing is enabled, even with `sample=0`.

    Args:
        sample: The fraction of messages that start a new trace, from 0 to 1. A trace that has already
            started, in a handler or an OpenTelemetry span, keeps its sampling decision.
        stored: Store the spans in the cluster for three days, in the topic `millpond.traces`.
            `client.admin.list_traces` and `millpond traces` search them there.
        file: A file to write the spans to, as one JSON object per line.
        file_bytes: The size at which `file` is rotated.
        files: The number of files that rotation keeps.
        stdout: Print the spans to standard output, as one JSON object per line.
        otlp: The address of an OpenTelemetry collector to send the spans to, such as
            `"http://localhost:4318/v1/traces"` or the equivalent `"localhost:4318"`. If it ends in a slash,
            `v1/traces` is appended. `True` uses the address in `OTEL_EXPORTER_OTLP_ENDPOINT`. Requires the
            `tracing` extra.
        on_spans: A function that is called with the finished spans, about once per second.

    Raises:
        InvalidConfig: `sample` is not between 0 and 1, or `file_bytes` or `files` is below 1.
    """

    sample: float = 1.0
    stored: bool = True
    file: str | os.PathLike[str] | None = None
    file_bytes: int = 10 << 20
    files: int = 5
    stdout: bool = False
    otlp: str | bool = False
    on_spans: Callable[[Sequence[Span]], None] | None = None

    def __post_init__(self) -> None:
        is_number = isinstance(self.sample, int | float) and math.isfinite(self.sample)
        if not is_number or not 0 <= self.sample <= 1:
            raise InvalidConfig(key="sample", reason=f"{self.sample!r} is not a number from 0 to 1")
        for key in ("file_bytes", "files"):
            if not getattr(self, key) >= 1:
                raise InvalidConfig(key=key, reason=f"must be at least 1, not {getattr(self, key)}")

    @classmethod
    def of(cls, given: Tracing | bool | None, environment: Mapping[str, str]) -> Tracing | None:
        """Return the settings for a client's `tracing` argument, or if that is None for MILLPOND_TRACING.

        The variable holds a share of the messages, such as 0.1, or settings, such as
        sample=0.1,file=/var/log/traces.jsonl,stored=0. Raises InvalidConfig.
        """
        if isinstance(given, Tracing):
            return given
        if given is not None:
            return cls() if given else None
        found = cls()
        text = environment.get(VARIABLE, "").strip()
        if text in ("", "0"):
            return None
        for part in text.split(","):
            key, is_named, value = part.strip().partition("=")
            if not is_named:
                key, value = "sample", key
            reader = _READERS.get(key)
            try:
                if reader is None:
                    raise ValueError(f"{key!r} is not one of {', '.join(_READERS)}")
                changed: Any = {key: reader(value)}
                found = replace(found, **changed)
            except (ValueError, InvalidConfig) as error:
                reason = error.reason if isinstance(error, InvalidConfig) else str(error)
                raise InvalidConfig(key=VARIABLE, reason=reason) from None
        return found


_READERS: Final[Mapping[str, Callable[[str], Any]]] = {
    "sample": float,
    "stored": lambda text: text not in ("0", "false", "no"),
    "stdout": lambda text: text not in ("0", "false", "no"),
    "file": str,
    "file_bytes": int,
    "files": int,
    "otlp": lambda text: text if "/" in text or ":" in text else text not in ("0", "false", "no"),
}


@contextmanager
def continuing(
    traceparent: str | bytes | None, tracestate: str | bytes | None = None, baggage: str | bytes | None = None
) -> Iterator[None]:
    """Continue an incoming trace, so that messages sent in the `with` block become part of it.

    Pass the trace headers of the HTTP request or record that is being handled.

    Args:
        traceparent: The W3C `traceparent` header. If it is `None` or invalid, the call has no effect.
        tracestate: The W3C `tracestate` header, if any.
        baggage: The W3C `baggage` header, if any.
    """
    context = parse(_header_bytes(traceparent), _header_bytes(tracestate), _header_bytes(baggage))
    with nullcontext() if context is None else within(context):
        yield


def _header_bytes(header: str | bytes | None) -> bytes | None:
    return header.encode(errors="replace") if isinstance(header, str) else header


class Exporter:
    """Collects the spans of one client, and exports them every second. `start` makes the client trace."""

    def __init__(self, connection: Connection, tracing: Tracing) -> None:
        self._connection = connection
        self._tracing = tracing
        self._spans: deque[Span] = deque()
        self._dropped = 0
        self._tasks = Tasks("client")
        self._flushing = asyncio.Lock()
        self._failed: set[str] = set()
        """The exports that are currently failing, so that each failure is logged once."""
        self._producer: Producer[bytes, bytes] | None = None
        self._file = None
        if tracing.file is not None:
            self._file = SpanFile(tracing.file, tracing.file_bytes, tracing.files)
        self._otlp = None
        if tracing.otlp:
            endpoint = tracing.otlp if isinstance(tracing.otlp, str) else None
            self._otlp = Collector(endpoint, partial(self._report_export_result, "otlp"))

    def start(self) -> None:
        """Trace the producers, consumers and workers that are created from now on."""
        connection = self._connection
        around = RealEnvironment(self._queue_span)
        connection.telemetry.tracer = Tracer(self._tracing.sample, connection.client_id, around)
        connection.adopt(self)
        self._tasks.keep(self._run, "traces")
        if self._otlp is not None:
            self._otlp.start()

    def _queue_span(self, span: Span) -> None:
        if len(self._spans) < SPANS_MAX:
            self._spans.append(span)
        else:
            self._dropped += 1

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(FLUSH_SECONDS)
            await self.flush()

    async def flush(self) -> None:
        """Export the collected spans."""
        async with self._flushing:
            if self._dropped:
                dropped = self._dropped
                self._dropped = 0
                _log.warning("%d spans were dropped: they end faster than they can be exported", dropped)
            spans = [self._spans.popleft() for _ in range(len(self._spans))]
            if not spans:
                return
            with suppress(MillpondError):  # the broker may be unreachable; only its spans are lost
                spans += await self._fetch_broker_spans(spans)
            if self._tracing.on_spans is not None:
                try:
                    self._tracing.on_spans(spans)
                except Exception as error:  # an error in the program's callback must not end the export
                    self._report_export_result("on_spans", error)
                else:
                    self._report_export_result("on_spans", None)
            if self._otlp is not None:
                self._otlp.add(spans)
            if self._file is not None:
                self._report_export_result(
                    "file", await _error_of_work(asyncio.to_thread(self._file.write, spans))
                )
            if self._tracing.stdout:
                self._report_export_result(
                    "stdout", await _error_of_work(asyncio.to_thread(print_spans, spans))
                )
            if self._tracing.stored:
                self._report_export_result("topic", await _error_of_work(self._write_to_topic(spans)))

    async def _fetch_broker_spans(self, spans: Sequence[Span]) -> list[Span]:
        """Return the brokers' spans for the records of these spans. Leaders keep the timings only for a
        while.
        """
        view = self._connection.view
        sent = dict[TopicPartition, dict[int, Span]]()
        for span in spans:
            about = span.attributes
            if span.name == "publish" and about.get("topic") in view.topics and "offset" in about:
                key = TopicPartition(str(about["topic"]), int(about["partition"]))
                if len(found := sent.setdefault(key, {})) < WRITTEN_MAX:
                    found[int(about["offset"])] = span
        questions = [
            OffsetQuestion(view.topics[key.topic], key.partition, written=tuple(found))
            for key, found in sent.items()
        ]
        answers = await list_offsets(self._connection, questions, self._connection.deadline(BROKERS_SECONDS))
        return [
            span
            for key, answer in answers.items()
            for offset, times in answer.written.items()
            for span in broker_spans(sent[key][offset], times.appended_ms, times.acknowledged_ms)
        ]

    def _report_export_result(self, name: str, error: Exception | None) -> None:
        if error is None:
            self._failed.discard(name)
        elif name not in self._failed:
            self._failed.add(name)
            _log.warning("traces are lost, because exporting them has failed (%s): %s", name, error)

    async def _write_to_topic(self, spans: Sequence[Span]) -> None:
        if self._producer is None:
            await self._create_topic()
            producer = Producer[bytes, bytes](
                self._connection, acks="leader", compression="zstd", delivery_timeout=CLOSE_SECONDS
            )
            await producer
            # The client must not close this producer with the others: `close` writes the last spans with it.
            self._connection.release(producer)
            self._producer = producer
        await self._producer.send_many(
            TRACES,
            [json.dumps(span.as_dict()).encode() for span in spans],
            keys=[span.trace_id.encode() for span in spans],
        )

    async def _create_topic(self) -> None:
        deadline = self._connection.deadline(CLOSE_SECONDS)
        try:
            await self._connection.topic(TRACES, deadline)
        except UnknownTopic:
            replicas = min(REPLICAS, len(self._connection.view.brokers))
            try:
                await create_topic(
                    self._connection,
                    TRACES,
                    deadline,
                    partitions=PARTITIONS,
                    replicas=replicas,
                    min_insync=1,
                    config=SETTINGS,
                )
            except TopicExists:  # another client was faster
                await self._connection.topic(TRACES, deadline)

    async def close(self, timeout: float | None = None) -> None:
        """Export the last spans, and stop. The client closes the exporter after its producers and workers."""
        self._connection.release(self)
        now = asyncio.get_running_loop().time
        end = now() + (CLOSE_SECONDS if timeout is None else min(CLOSE_SECONDS, timeout))
        try:
            async with asyncio.timeout_at(end):
                await self.flush()
        except TimeoutError:
            _log.warning("the last traces are lost: exporting them took too long")
        finally:
            await self._tasks.stop()
            if self._producer is not None:
                await self._producer.close(0.0)
            if self._otlp is not None:
                await asyncio.to_thread(self._otlp.close, max(0.0, end - now()))


async def _error_of_work(work: Any) -> Exception | None:
    """Await the work, and return its error or None. Tracing must not harm the program."""
    try:
        await work
    except (MillpondError, OSError, ValueError) as error:
        return error
    return None
