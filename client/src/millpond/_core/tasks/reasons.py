"""Says in one sentence why a job waits.

`describing` first asks for a reason of the job's own. Only if there is none does it read the conditions of
the job's queue.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond._core.tasks.call import Pause, queue_of
from millpond._core.tasks.port import QueueConditions
from millpond._core.tasks.status import UNRUNNABLE_MS, JobInfo, View, WaitsFor
from millpond._core.wording import counted, duration

LATE_MS: Final = 5000
"""Producing a job that has become due may take this long."""
HANDOVER_MS: Final = 2000
"""For this long, a job at the head of its queue is taken to be on its way to a free worker."""
ERROR_CHARACTERS_MAX: Final = 200


class Reason(NamedTuple):
    """What a job waits for, and the sentence that says so."""

    waits_for: WaitsFor
    why: str


def own_reason(view: View, info: JobInfo, now_ms: int) -> Reason | None:
    """Return why a job would wait however idle its workers were. None: only its queue can
    explain the wait.
    """
    status, found = view
    if status.awaits_batch:
        so_far = (
            f", of which {info.progress.done:,.0f} of {info.progress.of:,.0f} have" if info.progress else ""
        )
        return Reason("batch", f"It waits for the jobs of its batch to finish{so_far}.")
    if found is None or found.place == "scheduled":
        left_ms = (status.call.due_ms or now_ms) - now_ms
        if status.call.pause is not None and (left_ms > 0 or status.call.due_ms is None):
            return _step_reason(status.call.pause, now_ms)
        if left_ms > 0:
            return Reason("time", f"It is not due for another {_span(left_ms)}.")
        if found is not None and (found.reason or left_ms < -LATE_MS):
            cause = found.reason or "the brokers are late with it"
            return Reason("queue", f"It is due, but has not entered its queue: {cause}.")
        return Reason("turn", "It is due, and about to enter its queue.")
    if found.place != "waiting" or status.unfit_since_ms is not None or (found.due_ms or 0) <= now_ms:
        return None
    left = _span((found.due_ms or 0) - now_ms)
    if found.failures:
        return Reason(
            "retry", f"Attempt {info.attempts} has failed, and the next is not due for another {left}."
        )
    return Reason("time", f"It was put off for another {left}, by a snooze or for lack of a free process.")


def _step_reason(pause: Pause, now_ms: int) -> Reason:
    left = None if pause.until_ms is None else _span(max(0, pause.until_ms - now_ms))
    if pause.kind == "sleep":
        return Reason("time", f"It sleeps for another {left}, in its step '{pause.name}'.")
    if pause.kind == "step":
        return Reason("retry", f"Its step '{pause.name}' has failed, and is tried again in {left}.")
    if pause.kind == "message":
        limit = f", for up to {left}" if left else ""
        return Reason("message", f"It waits for a message on the channel '{pause.channels[0]}'{limit}.")
    if pause.kind == "jobs":
        return Reason("jobs", f"It waits for the jobs that its step '{pause.name}' has called.")
    return Reason("signal", f"It waits for the signal '{pause.name}'{f', for up to {left}' if left else ''}.")


def queue_reason(view: View, conditions: QueueConditions, now_ms: int) -> Reason:
    """Return why a job waits that has no reason of its own."""
    (status, found), call = view, view.status.call
    assert found is not None, "a job without a message has a reason of its own"
    queue = f"queue '{queue_of(call.lane)}'"
    if conditions.is_paused:
        return Reason("resume", f"Its {queue} is paused.")
    if status.unfit_since_ms is not None and status.errors:
        last = status.errors[-1]
        left = _span(max(0, status.unfit_since_ms + UNRUNNABLE_MS - now_ms))
        what = f"does not know the task {call.task}"
        if last.type != "UnknownTask":
            what = f"cannot run it ({last.message[:ERROR_CHARACTERS_MAX]})"
        return Reason(
            "release", f"The workers' release {what}, so it waits up to {left} for another release."
        )
    if conditions.workers == 0 and found.place != "leased":
        if call.lane != call.queue:  # only a worker that has the task serves its lane
            return Reason("worker", f"No worker that knows the task {call.task} is running for its {queue}.")
        return Reason("worker", f"No worker is running for its {queue}.")
    if found.place == "waiting" and not found.due_ms:
        return Reason("limit", "Its task is at its limit, or at its rate for this job's key.")
    ahead = f"with {counted(conditions.ready, 'job')} waiting in all"
    if conditions.ahead is not None:
        ahead = (
            f"with about {counted(conditions.ahead, 'job')} ahead of it"
            if conditions.ahead
            else "and it is next"
        )
    if not conditions.is_busy and found.place != "leased":
        if conditions.rate is not None:
            return Reason("limit", f"It is held to a rate of {conditions.rate:g} a second, {ahead}.")
        if call.lane != call.queue:
            return Reason("limit", f"It is held to its task's rate, or waits for a worker, {ahead}.")
        if conditions.hides_limits:
            return Reason(
                "turn", "A worker is free, so it is about to begin unless its task is at its limit."
            )
        if not conditions.ahead and now_ms - max(call.enqueued_ms, call.due_ms or 0) < HANDOVER_MS:
            return Reason("turn", "It is about to begin.")
    who = {None: "The workers", 1: "The only worker"}.get(
        conditions.workers, f"All {conditions.workers} workers"
    )
    return Reason("turn", f"{who} of its {queue} {'is' if conditions.workers == 1 else 'are'} busy, {ahead}.")


def _span(ms: int) -> str:
    """Word a duration, rounded up to whole seconds."""
    return duration(-(-ms // 1000))
