"""The span of an attempt: that of millpond's tracing, or else one of the program's OpenTelemetry SDK."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from millpond._core.tasks.attempts import Ending
from millpond._core.worker.messages import Message
from millpond._core.worker.traced import TracedMessage
from millpond._tracing.current import programs_span, programs_tracer
from millpond.tasks.context import Current
from millpond.wire.trace_context import context_in


def trace_of(message: Message[Any, Any]) -> tuple[str, str] | None:
    """Return the `traceparent` and the `tracestate` of a message, which the job's later messages get too."""
    if not (headers := message[6]) or (context := context_in(headers)) is None:
        return None
    return bytes(context).decode(), context.state.decode()


def in_span(message: Message[Any, Any], job: Current, attempt: Awaitable[Ending]) -> Awaitable[Ending]:
    """Return the attempt within its span. Without tracing, that is the attempt itself."""
    if isinstance(message, TracedMessage):
        message.span.attributes |= {"task": job.task, "job_id": job.id}
    elif (tracer := programs_tracer()) is not None:
        return _in_programs_span(tracer, message, job, attempt)
    return attempt


async def _in_programs_span(
    tracer: Any, message: Message[Any, Any], job: Current, attempt: Awaitable[Ending]
) -> Ending:
    attributes = {
        "messaging.system": "millpond",
        "messaging.operation.name": "process",
        "messaging.destination.name": message.topic,
        "messaging.message.id": job.id,
        "messaging.millpond.task": job.task,
        "messaging.millpond.attempt": job.attempt,
    }
    with programs_span(tracer, f"process {job.task}", context_in(message[6]), attributes) as fail:
        ending = await attempt
        if ending.error[0]:
            fail(": ".join(ending.error[:2]))
        return ending
