"""Says in one sentence why a job waits.

`describing` first asks for a reason of the job's own. Only if there is none does it read the conditions of
the job's queue.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond._core.wording import counted, duration
from millpond._jobs.backend_types import Found
from millpond._jobs.call import Pause, TaskCall, queue_of
from millpond._jobs.owner.ordering import Fifo
from millpond._jobs.status import UNRUNNABLE_MS, JobInfo, View, WaitsFor
from millpond.tasks._rules.port import QueueConditions

LATE_MS: Final = 5000
"""Producing a job that has become due may take this long."""
HANDOVER_MS: Final = 2000
"""For this long, a job at the head of its queue is taken to be on its way to a free worker."""
ERROR_CHARACTERS_MAX: Final = 1000
"""Enough for the remedies in millpond's own errors."""


class Reason(NamedTuple):
    """What a job waits for, and the sentence that says so."""

    waits_for: WaitsFor
    why: str


def order_reason(call: TaskCall, fifo: Fifo | None) -> Reason:
    """Return whom a job waits for in its FIFO."""
    first = call.id if fifo is None else fifo.job
    if fifo is not None and fifo.failed_label is not None and first != call.id:
        why = f"Its order value {fifo.label!r} is paused, because job {first} has failed."
        return Reason("order", f"{why} Retry that job, or skip it.")
    if fifo is not None and fifo.paused_label is not None:
        return Reason("order", f"Its order value {fifo.label!r} is paused until it is resumed.")
    if first == call.id:
        return Reason("turn", "It is next in its order, and about to enter its queue.")
    return Reason("order", f"It waits for job {first}, and for any other earlier job with its order value.")


def own_reason(view: View, info: JobInfo, now_ms: int) -> Reason | None:
    """Return why a job would wait however idle its workers were. None: only its queue can
    explain the wait.
    """
    status, found = view
    if status.awaits_batch:
        so_far = ""
        if info.progress:
            so_far = f", of which {info.progress.done:,.0f} of {info.progress.of:,.0f} have"
        return Reason("batch", f"It waits for the jobs of its batch to finish{so_far}.")
    if found is None or found.place == "scheduled":
        return _scheduled_reason(status.call, found, info, now_ms)
    if found.place != "waiting" or status.unfit_since_ms is not None:
        return None
    left_ms = (found.due_ms or 0) - now_ms
    if left_ms <= 0:
        return None
    left = _span(left_ms)
    if found.failures:
        return Reason(
            "retry", f"Attempt {info.attempts} has failed, and the next is not due for another {left}."
        )
    causes = "by a snooze, by a deploy that moves its lock, or for lack of a free process"
    return Reason("time", f"It was put off for another {left}, {causes}.")


def _scheduled_reason(call: TaskCall, found: Found | None, info: JobInfo, now_ms: int) -> Reason:
    """Return why a job has no message in its queue."""
    left_ms = (call.due_ms or now_ms) - now_ms
    is_due = call.due_ms is not None and left_ms <= 0
    if call.pause is not None and not is_due:
        return _step_reason(call.pause, info, now_ms)
    if left_ms > 0:
        return Reason("time", f"It is not due for another {_span(left_ms)}.")
    if found is not None:
        is_late = left_ms < -LATE_MS
        if found.reason or is_late:
            cause = found.reason or "the brokers are late with it"
            return Reason("queue", f"It is due, but has not entered its queue: {cause}.")
    return Reason("turn", "It is due, and about to enter its queue.")


def _step_reason(pause: Pause, info: JobInfo, now_ms: int) -> Reason:
    left = None
    if pause.until_ms is not None:
        left = _span(max(0, pause.until_ms - now_ms))
    limit = f", for up to {left}" if left else ""
    if pause.kind == "sleep":
        return Reason("time", f"It sleeps for another {left}, in its step '{pause.name}'.")
    if pause.kind == "step":
        return Reason("retry", f"Its step '{pause.name}' has failed, and is tried again in {left}.")
    if pause.kind == "message":
        why = f"It waits for a message on the channel '{pause.channels[0]}'{limit}."
        other = next((channel for channel in info.unread_channels if channel not in pause.channels), None)
        if other is not None:  # the sender may have mistaken the name
            why += f" It has {counted(info.unread_channels[other], 'unread message')} on '{other}'."
        return Reason("message", why)
    if pause.kind == "jobs":
        why = f"It waits for the jobs that its step '{pause.name}' has called."
        if (count := info.unfinished_children) > 0:
            why += f" {counted(count, 'job')} {'has' if count == 1 else 'have'} not ended."
        return Reason("jobs", why)
    return Reason("signal", f"It waits for the signal '{pause.name}'{limit}.")


def queue_reason(view: View, conditions: QueueConditions, now_ms: int) -> Reason:
    """Return why a job waits that has no reason of its own."""
    status, found = view
    call = status.call
    assert found is not None, "a job without a message has a reason of its own"
    queue = f"queue '{queue_of(call.lane)}'"
    if conditions.is_paused:
        return Reason("resume", f"Its {queue} is paused.")
    if status.unfit_since_ms is not None and status.errors:
        last = status.errors[-1]
        left = _span(max(0, status.unfit_since_ms + UNRUNNABLE_MS - now_ms))
        if last.type == "WorkflowStopped":
            cause = last.message[:ERROR_CHARACTERS_MAX]
            return Reason("release", f"It has stopped: {cause}. It waits up to {left} for another release.")
        what = f"does not know the task {call.task}"
        advice = " If they have its code, add its module to the app's `include`."
        if last.type != "UnknownTask":
            what = f"cannot run it ({last.message[:ERROR_CHARACTERS_MAX]})"
            advice = ""
        return Reason(
            "release", f"The workers' release {what}, so it waits up to {left} for another release.{advice}"
        )
    if conditions.workers == 0 and found.place != "leased":
        if call.lane != call.queue:  # only a worker that has the task serves its lane
            return Reason("worker", f"No worker that knows the task {call.task} is running for its {queue}.")
        return Reason("worker", f"No worker is running for its {queue}.")
    if found.place == "waiting" and not found.due_ms:
        return Reason("limit", "Its task is at its limit, or at its rate for this job's key.")
    if not conditions.is_busy and found.place != "leased":
        reason = _reason_despite_free_worker(call, conditions, now_ms)
        if reason is not None:
            return reason

    ahead = _jobs_ahead(conditions)
    if conditions.workers is None:
        return Reason("turn", f"The workers of its {queue} are busy, {ahead}.")
    if conditions.workers == 1:
        return Reason("turn", f"The only worker of its {queue} is busy, {ahead}.")
    return Reason("turn", f"All {conditions.workers} workers of its {queue} are busy, {ahead}.")


def _reason_despite_free_worker(call: TaskCall, conditions: QueueConditions, now_ms: int) -> Reason | None:
    """Return why a job has not begun although the workers seem to have room for it, if that can be told."""
    ahead = _jobs_ahead(conditions)
    if conditions.rate is not None:
        return Reason("limit", f"It is held to a rate of {conditions.rate:g} a second, {ahead}.")
    if call.lane != call.queue:
        return Reason("limit", f"It is held to its task's rate, or waits for a worker, {ahead}.")
    if not conditions.ahead and now_ms - call.runnable_ms < HANDOVER_MS:
        return Reason("turn", "It is about to begin.")
    return None


def _jobs_ahead(conditions: QueueConditions) -> str:
    """Return the end of a sentence, which says how many other jobs wait."""
    if conditions.ahead is None:
        return f"with {counted(conditions.ready, 'job')} waiting in all"
    if conditions.ahead:
        return f"with about {counted(conditions.ahead, 'job')} ahead of it"
    return "and it is next"


def _span(ms: int) -> str:
    """Word a duration, rounded up to whole seconds."""
    return duration(-(-ms // 1000))
