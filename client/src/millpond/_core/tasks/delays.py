"""Recognizes a job or a message whose delay began while the clock was ahead (rule S5)."""

from __future__ import annotations

from millpond._core.tasks.call import Call, decode_call
from millpond.wire.clocks import is_ahead


def is_delayed_by_clock_ahead(call: Call, due_ms: int, now_ms: int) -> bool:
    """`due_ms`: when the job is due by the clock that has stored it, which may not be its caller's."""
    has_delay = call.is_resumed or not call.is_for_date
    return (has_delay and is_ahead(call.enqueued_ms, now_ms)) or is_ahead(due_ms, call.due_ms or due_ms)


def is_message_delayed_by_clock_ahead(
    value: bytes | None, delayed_at_ms: int, due_ms: int, now_ms: int
) -> bool:
    """The same for a scheduled message. A job has its own times, which also tell a date from a delay."""
    try:
        return is_delayed_by_clock_ahead(decode_call(value or b""), due_ms, now_ms)
    except (ValueError, RecursionError):
        return is_ahead(delayed_at_ms, now_ms)
