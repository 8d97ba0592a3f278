"""The current trace context: that of the message being handled, or of the program's OpenTelemetry span."""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final

from millpond._core.tracing import Span
from millpond.wire.trace_context import TraceContext, passed_on

_current: Final[ContextVar[TraceContext | None]] = ContextVar("millpond_trace", default=None)


class Surroundings:
    """Gives a tracer the real clock, randomness and current trace context. `record` is called with each span
    that has ended, in any thread.
    """

    def __init__(self, record: Callable[[Span], None]) -> None:
        self.record = record
        self.now_ns = time.time_ns
        self.draw = secrets.randbits
        self.within = within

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
            )
    return _current.get()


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
        span_context = api.SpanContext(
            int(context.trace_id, 16),
            int(context.span_id, 16),
            is_remote=False,
            trace_flags=api.TraceFlags(int(context.is_sampled)),
            trace_state=api.TraceState.from_header(
                [context.state.decode("latin-1")] if context.state else []
            ),
        )
        with api.use_span(api.NonRecordingSpan(span_context)):
            yield
    finally:
        with suppress(ValueError):  # a program may leave a message's block in another task than it entered
            _current.reset(token)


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
    tracer: Any, name: str, parent: TraceContext | None, attributes: dict[str, Any]
) -> Iterator[Callable[[str], None]]:
    """Run the block in a consumer's span of `programs_tracer`. It gets a function that marks it as failed."""
    api = _opentelemetry_api()
    with (
        api.use_span(api.INVALID_SPAN) if parent is None else within(parent),
        tracer.start_as_current_span(name, kind=api.SpanKind.CONSUMER, attributes=attributes) as span,
    ):
        yield lambda reason: span.set_status(api.Status(api.StatusCode.ERROR, reason))
