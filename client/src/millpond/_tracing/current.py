"""The current trace context: that of the message being handled, or of the program's OpenTelemetry span."""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final
from urllib.parse import quote

from millpond._core.tracing import Attribute, Span
from millpond._tracing.conventions import ERROR_TYPE, attributes_of, span_name
from millpond.wire.trace_context import BAGGAGE, TraceContext, passed_on, valid_baggage

_current: Final[ContextVar[TraceContext | None]] = ContextVar("millpond_trace", default=None)


class RealEnvironment:
    """Gives a tracer the real clock, randomness and current trace context. `record` is called with each span
    that has ended, in any thread.
    """

    def __init__(self, record: Callable[[Span], None]) -> None:
        self.record = record
        self.now_ns = time.time_ns
        self.draw = secrets.randbits
        self.within = within
        self.baggage = current_baggage

    def current(self) -> TraceContext | None:
        """Return the span that the caller is in. The program's own spans take precedence over those of
        messages.
        """
        return current_trace()


def current_trace() -> TraceContext | None:
    """Return the context of the program's OpenTelemetry span, or else of the message being handled."""
    if (api := _opentelemetry_api()) is not None:
        context = api.get_current_span().get_span_context()
        if context.is_valid:
            return TraceContext(
                f"{context.trace_id:032x}",
                f"{context.span_id:016x}",
                bool(context.trace_flags & 1),
                passed_on(context.trace_state.to_header().encode()) if context.trace_state else b"",
                current_baggage(),
            )
    return _current.get()


def current_baggage() -> bytes:
    """Return the baggage that the program has in OpenTelemetry, or else that of the message being handled."""
    api = sys.modules.get("opentelemetry.baggage")
    # OpenTelemetry's baggage is not imported, or its import has not finished.
    if api is None or not hasattr(api, "clear"):
        context = _current.get()
        return b"" if context is None else context.baggage
    entries = (f"{_quoted(name)}={_quoted(value)}" for name, value in api.get_all().items())
    return valid_baggage(",".join(entries).encode())


def _quoted(part: object) -> str:
    """Return a name or value for the header. Baggage can hold anything, and must not make a send fail."""
    return quote(str(part), safe="", errors="replace")


@contextmanager
def _with_baggage(baggage: bytes) -> Iterator[None]:
    """Make this the only baggage that OpenTelemetry has within the block."""
    from opentelemetry import baggage as api  # noqa: PLC0415 - the program has it
    from opentelemetry.baggage.propagation import W3CBaggagePropagator  # noqa: PLC0415 - likewise
    from opentelemetry.context import attach, detach  # noqa: PLC0415 - likewise

    token = attach(W3CBaggagePropagator().extract({BAGGAGE: baggage.decode()}, api.clear()))
    try:
        yield
    finally:
        detach(token)


def _opentelemetry_api() -> Any:
    """Return the module `opentelemetry.trace` if the program has imported it, otherwise None."""
    return sys.modules.get("opentelemetry.trace")


@contextmanager
def within(context: TraceContext) -> Iterator[None]:
    """Make `context` current, so that messages and OpenTelemetry spans from this block join its trace."""
    token = _current.set(context)
    api = _opentelemetry_api()
    try:
        if api is None:
            yield
            return
        has_baggage = context.baggage or current_baggage()
        with (
            api.use_span(api.NonRecordingSpan(_span_context(api, context))),
            _with_baggage(context.baggage) if has_baggage else nullcontext(),
        ):
            yield
    finally:
        with suppress(ValueError):  # a program may leave a message's block in another task than it entered
            _current.reset(token)


def _span_context(api: Any, context: TraceContext) -> Any:
    return api.SpanContext(
        int(context.trace_id, 16),
        int(context.span_id, 16),
        is_remote=False,
        trace_flags=api.TraceFlags(int(context.is_sampled)),
        trace_state=api.TraceState.from_header([context.state.decode("latin-1")] if context.state else []),
    )


def in_trace(message: Any) -> AbstractContextManager[None]:
    """Return a context manager in which a handler runs in the trace of its message."""
    context: TraceContext | None = getattr(message, "trace", None)
    return nullcontext() if context is None else within(context)


def programs_tracer() -> Any:
    """Return a tracer of the program's OpenTelemetry SDK, or None if it has set up none."""
    if (api := _opentelemetry_api()) is None or not hasattr(api, "__all__"):  # it is still being imported
        return None
    provider = api.get_tracer_provider()
    return None if isinstance(provider, api.ProxyTracerProvider) else _tracer_of(provider)


@lru_cache(maxsize=1)
def _tracer_of(provider: Any) -> Any:
    return provider.get_tracer("millpond")


@contextmanager
def programs_span(
    tracer: Any, parent: TraceContext | None, own: Mapping[str, Attribute]
) -> Iterator[Callable[[str, str], None]]:
    """Run the block in a span `process` of `programs_tracer`, with these attributes under our own names. The
    block gets a function that marks the span as failed, given the error's type and message.
    """
    api = _opentelemetry_api()
    with (
        api.use_span(api.INVALID_SPAN) if parent is None else within(parent),
        tracer.start_as_current_span(
            span_name("process", own),
            kind=api.SpanKind.CONSUMER,
            attributes=attributes_of("process", own),
            links=[] if parent is None else [api.Link(_span_context(api, parent))],
        ) as span,
    ):

        def fail(kind: str, message: str) -> None:
            span.set_attribute(ERROR_TYPE, kind)
            span.set_status(api.Status(api.StatusCode.ERROR, f"{kind}: {message}"))

        yield fail
