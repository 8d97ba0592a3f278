"""Recognizes a job whose delay began while the clock was ahead (rule S5)."""

from __future__ import annotations

from millpond._core.tasks.call import Call, decode_call
from millpond.wire.clocks import is_ahead


def is_delayed_by_clock_ahead(call: Call, due_ms: int, now_ms: int) -> bool:
    """`due_ms`: when the job is due by the clock that has stored it, which may not be its caller's."""
    return is_ahead(call.enqueued_ms, now_ms) or is_ahead(due_ms, call.due_ms or due_ms)


def is_job_delayed_by_clock_ahead(value: bytes | None, due_ms: int, now_ms: int) -> bool:
    """The same for a scheduled message, which may be anything."""
    try:
        return is_delayed_by_clock_ahead(decode_call(value or b""), due_ms, now_ms)
    except (ValueError, RecursionError):
        return False
