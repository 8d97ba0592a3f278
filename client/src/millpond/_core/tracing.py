"""Decides which messages are traced, and makes the spans of their traces. `_tracing` exports them.

A trace begins with the span `publish`, whose context travels in the headers of the record. What happens to
the record later becomes spans below it: `append` and `commit` on the broker, `deliver` when a worker or
consumer gets it, and `process` until it is settled.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Protocol

from millpond._core.consumer.record_batch import Records
from millpond.wire.errors import MillpondError
from millpond.wire.records.record import NO_HEADERS, Headers, Record
from millpond.wire.trace_context import (
    SPAN_ID_BITS,
    TRACE_ID_BITS,
    TRACESTATE,
    TraceContext,
    context_in,
    with_context,
)

OPEN_MAX: Final = 10_000
"""The most spans kept for sends that are not in a batch yet. Beyond it, the oldest is forgotten."""

_FIELDS: Final = ("trace_id", "span_id", "parent_id", "name", "start_ms", "duration_ms", "status", "error")

Attribute = str | int | float


class Span(NamedTuple):
    """One timed operation in a trace. Times are nanoseconds since the Unix epoch."""

    trace_id: str
    span_id: str
    parent_id: str
    name: str
    start_ns: int
    end_ns: int
    error: str = ""
    """The error if the operation failed, and otherwise empty."""
    attributes: Mapping[str, Attribute] = MappingProxyType({})
    """The topic, partition, offset, group, tracestate and other details, where they apply."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that is stored, written to files, and printed as JSON."""
        return {
            "trace_id": self.trace_id,
            "span_id": self.span_id,
            "parent_id": self.parent_id,
            "name": self.name,
            "start_ms": self.start_ns / 1_000_000,
            "duration_ms": (self.end_ns - self.start_ns) / 1_000_000,
            "status": "error" if self.error else "ok",
            "error": self.error,
            **self.attributes,
        }

    @classmethod
    def from_dict(cls, found: Mapping[str, Any]) -> Span:
        """The inverse of `as_dict`. Raises KeyError, TypeError and ValueError for other objects."""
        start_ns = round(float(found["start_ms"]) * 1_000_000)
        return cls(
            str(found["trace_id"]),
            str(found["span_id"]),
            str(found["parent_id"]),
            str(found["name"]),
            start_ns,
            start_ns + round(float(found["duration_ms"]) * 1_000_000),
            str(found["error"]),
            {name: value for name, value in found.items() if name not in _FIELDS},
        )


class TracerEnvironment(Protocol):
    """The clock, randomness, trace context and span output that a tracer needs."""

    def now_ns(self) -> int:
        """The time in ns since 1970."""

    def draw(self, bits: int) -> int:
        """A random number, from a generator that the program cannot seed."""

    def current(self) -> TraceContext | None:
        """The span that the caller is in."""

    def baggage(self) -> bytes:
        """The caller's baggage. It may have some without being in a span."""

    def within(self, context: TraceContext) -> AbstractContextManager[None]:
        """Make this span the current one for the duration of a `with` block."""

    def record(self, span: Span) -> None:
        """Record a span that has ended. May be called in any thread."""


@dataclass(slots=True, eq=False)
class OpenSpan:
    """A span that has begun."""

    tracer: Tracer
    context: TraceContext
    parent_id: str
    name: str
    start_ns: int
    attributes: dict[str, Attribute] = field(default_factory=dict)

    def end(self, error: str = "", **attributes: Attribute) -> None:
        """End the span and record it. An `error` marks it as failed."""
        tracer = self.tracer
        if self.context.state:
            attributes[TRACESTATE] = self.context.state.decode("latin-1")
        tracer.around.record(
            Span(
                self.context.trace_id,
                self.context.span_id,
                self.parent_id,
                self.name,
                self.start_ns,
                tracer.around.now_ns(),
                error,
                {"client_id": tracer.client_id, **self.attributes, **attributes},
            )
        )


class Tracer:
    """Begins spans. `sample` is the fraction of new traces that are recorded."""

    def __init__(self, sample: float, client_id: str, around: TracerEnvironment) -> None:
        self.client_id: Final = client_id
        self.around: Final = around
        self._sampled_below = round(sample * (1 << 32))
        self._sent: dict[str, OpenSpan] = {}
        """Spans of records that are not in a batch yet, by their ids."""

    def begin(self, name: str, parent: TraceContext, **attributes: Attribute) -> OpenSpan:
        """Begin a span below another one."""
        context = parent._replace(span_id=self._new_span_id(), is_sampled=True)
        return OpenSpan(self, context, parent.span_id, name, self.around.now_ns(), attributes)

    def _new_span_id(self) -> str:
        return f"{self._random_id(SPAN_ID_BITS):016x}"

    def _random_id(self, bits: int) -> int:
        return self.around.draw(bits) or 1  # an id of zeros is not valid

    # --- sending ----------------------------------------------------------------------------------------

    def sent(self, headers: Headers) -> Headers:
        """Return the headers of a record being sent, with its trace context added if it has one.

        The record continues the trace in its headers, or else the caller's. `begun` returns the new span.
        """
        given = context_in(headers)
        parent = given or self.around.current() or self._new_trace()
        if parent is None:
            return headers
        if not parent.is_sampled:
            return headers if given is not None else with_context(headers, parent)
        span = self.begin("publish", parent)
        if len(self._sent) >= OPEN_MAX:
            self._sent.pop(next(iter(self._sent)), None)
        self._sent[span.context.span_id] = span
        return with_context(headers, span.context)

    def _new_trace(self) -> TraceContext | None:
        """Return the parent context for the first span of a new trace. An unsampled trace needs a context
        only to carry baggage, so without baggage this returns None for it.
        """
        is_sampled = self.around.draw(32) < self._sampled_below
        baggage = self.around.baggage()
        if not (is_sampled or baggage):
            return None
        trace_id = f"{self._random_id(TRACE_ID_BITS):032x}"
        span_id = "" if is_sampled else self._new_span_id()
        return TraceContext(trace_id, span_id, is_sampled, baggage=baggage)

    def begun(self, headers: Headers) -> OpenSpan | None:
        """Return the span that `sent` has begun for these headers, once. None: the record is not traced."""
        if not self._sent or (context := context_in(headers)) is None:
            return None
        return self._sent.pop(context.span_id, None)

    # --- reading ----------------------------------------------------------------------------------------

    def delivered(self, record: Record[Any, Any], **attributes: Attribute) -> OpenSpan | None:
        """Record the `deliver` span of a record, and begin its `process` span. None if it is not traced."""
        context = context_in(record[6])
        if context is None or not context.is_sampled:
            return None
        place = {"topic": record[0], "partition": record[1], "offset": record[2], **attributes}
        self.begin("deliver", context, **place).end()
        return self.begin("process", context, **place)


def broker_spans(sent: Span, appended_ms: float, acknowledged_ms: float) -> list[Span]:
    """Return the broker's spans within a `publish` span: the append, and the wait for the sync and
    replication. The clocks of client and broker may differ, so the spans are aligned with the end of
    `publish`.
    """
    begin_ns = max(sent.start_ns, sent.end_ns - round(1_000_000 * acknowledged_ms))
    middle_ns = min(sent.end_ns, begin_ns + round(1_000_000 * appended_ms))
    shared = ("topic", "partition", "offset", TRACESTATE)
    about = {name: sent.attributes[name] for name in shared if name in sent.attributes}
    return [
        # Their ids are derived from the parent's, so that they are the same if they are made twice.
        Span(
            sent.trace_id,
            _child_span_id(sent.span_id, number),
            sent.span_id,
            name,
            start_ns,
            end_ns,
            "",
            about,
        )
        for number, name, start_ns, end_ns in (
            (1, "append", begin_ns, middle_ns),
            (2, "commit", middle_ns, sent.end_ns),
        )
    ]


def _child_span_id(span_id: str, number: int) -> str:
    return f"{(int(span_id, 16) + number) % (1 << SPAN_ID_BITS) or number:016x}"


def batch_delivered(tracer: Tracer, group: str, batch: Records) -> None:
    """Record `deliver` spans for a consumer's batch. Its processing is not traced."""
    if not isinstance(batch, list):
        batch = batch.records() if batch.has_headers else []
    for record in batch:
        if record.headers is not NO_HEADERS and context_in(record.headers) is not None:
            tracer.delivered(record, **({"group": group} if group else {}))


def reason_of(error: BaseException) -> str:
    """Return the text that a span shows for an error."""
    name = error.code if isinstance(error, MillpondError) else type(error).__name__
    return f"{name}: {error}"
