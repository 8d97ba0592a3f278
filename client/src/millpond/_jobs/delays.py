"""Recognizes a job or a message whose delay began while the clock was ahead (rule S5).

Once that clock is corrected, the stored due time lies too far in the future.
"""

from __future__ import annotations

from millpond._jobs.call import TaskCall, decode_call
from millpond.wire.clocks import is_ahead


def is_delayed_by_clock_ahead(call: TaskCall, due_ms: int, now_ms: int) -> bool:
    """Whether a job is due too late, because the clock of its caller or of its owner was ahead.

    `due_ms` is when the job is due by the clock that has stored it. `call.due_ms` is the same by the
    caller's.
    """
    if call.has_relative_delay and is_ahead(call.enqueued_ms, now_ms):
        return True
    return is_ahead(due_ms, call.due_ms or due_ms)


def wait_left_ms(
    value: bytes | None, delayed_at_ms: int, due_ms: int, now_ms: int, waited_ms: int
) -> int | None:
    """Return how much longer a scheduled message has to wait, or None if its stored `due_ms` is right.

    `delayed_at_ms` is 0 if an earlier version has stored the message. `waited_ms` is the time since the
    clock was corrected.
    """
    if delayed_at_ms and not is_ahead(delayed_at_ms, now_ms):
        return None
    rest_of_delay_ms = None
    if delayed_at_ms:
        rest_of_delay_ms = due_ms - delayed_at_ms - waited_ms
    try:
        call = decode_call(value or b"")
    except (ValueError, RecursionError):  # the message is not a job
        return rest_of_delay_ms

    # A job has the times of its caller too, and says whether it waits for a date.
    has_delay = call.has_relative_delay
    callers_due_ms = call.due_ms or due_ms
    if has_delay and delayed_at_ms:
        return rest_of_delay_ms
    if has_delay and is_ahead(call.enqueued_ms, now_ms):
        return callers_due_ms - call.enqueued_ms - waited_ms
    if is_ahead(due_ms, callers_due_ms):
        return callers_due_ms - now_ms
    return None
