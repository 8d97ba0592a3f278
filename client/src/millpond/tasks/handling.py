"""Takes one message through an attempt: decides whether its job runs, runs the body, and returns the outcome.

The rules before and after the body are in `tasks._rules.attempts`. This module adds what needs the app's
code: the task's limit, its retries, and the `Current` that the body sees.

A caller of `attempt` has its own way to run a body, and stores the outcome itself.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from millpond._jobs.call import ALL_WAKES, Pause, TaskCall, key_of, order_of, pause_label_of
from millpond._jobs.control_messages import purpose_of
from millpond._jobs.status import Progress, Status
from millpond.tasks._raised import Deadlock
from millpond.tasks._rules.attempts import (
    AttemptOutcome,
    Attempts,
    Ended,
    lost_outcome,
    needs_status,
    wait_after,
)
from millpond.tasks._rules.leftovers import error_of_leftover
from millpond.tasks._rules.locks import Lock
from millpond.tasks._rules.passes import Admission
from millpond.tasks._rules.port import Lease
from millpond.tasks._working.abandoned import waits_for_retry
from millpond.tasks._working.last_lines import with_last_lines
from millpond.tasks.app import App
from millpond.tasks.body import outcome_of_error
from millpond.tasks.context import Current
from millpond.tasks.options import KeyLimit
from millpond.tasks.task import Task
from millpond.wire.errors import InvalidArguments, MillpondError, UnknownTask
from millpond.wire.key_rates import RATE_MAX, RATE_MIN
from millpond.wire.trace_context import TraceContext

RunBody = Callable[[Task[Any, Any], Current, Admission], Awaitable[AttemptOutcome]]

SHORT_SNOOZE_SECONDS: Final = 1.0
"""A snooze up to this long waits in its queue, even if the job has steps."""

_log: Final = logging.getLogger("millpond")


def _take(lease: Lease, slot: KeyLimit) -> bool:
    """Ask for the token or the slot that a job's limit demands. False: its message has gone back to wait."""
    if slot.rate is not None:
        return lease.take_token(slot.rate, slot.key, slot.slots)
    return slot.slots is None or lease.take_slot(slot.slots, slot.key)


def _slot_of_run(task: Task[Any, Any], call: TaskCall) -> KeyLimit | None:
    """Return the one slot that the periodic runs of a schedule share (rule J27)."""
    may_overlap = not call.schedule or (call.schedule == call.task and task.settings.allows_overlap)
    return None if may_overlap else KeyLimit(1, f"runs:{call.schedule}")


def _take_limits(lease: Lease, task: Task[Any, Any], call: TaskCall) -> bool:
    """Take what a job needs to start. False: its message has gone back to wait. Raises InvalidArguments.

    Brokers apply a global rate to the task's rate topic. A job from before the rate is in the main topic, and
    needs a token (rule J18). A message can wait for only one key, so all such jobs share the key of a bare
    `limit`, which is stricter than a limit by key.
    """
    slot = task.slot_of(call) or _slot_of_run(task, call)
    rate = task.settings.info.rate
    if rate is not None and call.lane == call.queue:
        first_name = (*task.info.aliases, task.name)[0]
        key = key_of(task.info, "all", b"{}", first_name)
        slots = None if slot is None else slot.slots
        return lease.take_token(min(max(rate, RATE_MIN), RATE_MAX), key, slots)
    return slot is None or _take(lease, slot)


def _corrections(task: Task[Any, Any], call: TaskCall) -> tuple[str, str, str | None]:
    """Return the `order`, the `lane` and the `pause_label` of a job's `Begin`. Each is empty unless the call
    differs from what its task needs (rules J21, J22 and J28). Raises InvalidArguments.
    """
    order = "" if call.order else order_of(task.info, bytes(call.arguments))
    lane = task._lane  # noqa: SLF001 - it is not for programs
    is_outside_lock = task.settings.has_lock and call.lane != lane
    pause_label = None
    lacks_label = task.info.on_failed == "pause" and call.pause_label is None
    if lacks_label and call.order in (
        "",
        order_of(task.info, bytes(call.arguments)),
    ):  # not an older template
        pause_label = pause_label_of(task.info, bytes(call.arguments))
    return order, lane if is_outside_lock else "", pause_label


def _lock_of(attempts: Attempts, task: Task[Any, Any], call: TaskCall) -> Lock | None:
    slot = task.slot_of(call) if task.settings.has_lock else None
    return None if slot is None else attempts.lock_of(call, slot.key)


async def _hold_or_release(lock: Lock, outcome: AttemptOutcome) -> AttemptOutcome:
    """Hold a lock from a run's first wait until its end. A step's retry is no such wait (rule J22).

    If a frozen worker has lost the lock, the job waits for it again instead of suspending.
    """
    if outcome.pause is not None and outcome.pause.kind != "step":
        if not await lock.hold():
            return AttemptOutcome("snooze")
    elif outcome.next_run is not None:
        await lock.release()
    elif outcome.kind in ("done", "fail", "cancelled"):
        with suppress(MillpondError):  # the next job finds that this one has ended
            await lock.release()
    return outcome


def _with_snooze_as_pause(outcome: AttemptOutcome, now_ms: int) -> AttemptOutcome:
    """For a job with steps: turn a long snooze into a sleep at the job's owner.

    A graceful cancellation can wake a job that its owner has put to sleep, but not one that waits in its
    queue.
    """
    is_plain_snooze = outcome.kind == "snooze" and outcome.pause is None
    if not is_plain_snooze or outcome.seconds <= SHORT_SNOOZE_SECONDS:
        return outcome
    until_ms = now_ms + round(1000 * outcome.seconds)
    timers = ((now_ms, until_ms - now_ms),)
    return outcome._replace(pause=Pause("sleep", "snooze", until_ms, until_ms, ALL_WAKES, "", timers=timers))


def _outcome_without_task(call: TaskCall) -> AttemptOutcome:
    if (error := error_of_leftover(call)) is not None:
        return outcome_of_error("fail", error)
    return outcome_of_error("unfit", UnknownTask(task=call.task))


def drops_unread(app: App, call: TaskCall, unread: dict[str, int]) -> bool:
    """Return whether a finished job's task has chosen to drop unread messages, and log them if so."""
    task = app.find_task(call.task)
    if task is None or not task.settings.drops_unread:
        return False
    channels = ", ".join(f"{number} on {channel!r}" for channel, number in unread.items())
    _log.warning("job %s of %s is done with unread messages: %s", call.id, call.task, channels)
    return True


class _Tries:
    """Says how many of its task's retries a job has used up with this delivery."""

    def __init__(self, attempts: Attempts, call: TaskCall, lease: Lease, status: Status | None) -> None:
        self._attempts = attempts
        self._call = call
        status = status or Status(call)
        self.attempt = max(1, lease.attempt + status.earlier_attempts)
        """The number of the attempt, as users see it."""
        # After a redrive, the queue counts from 1 again, and only the status has `failures` reset.
        self.of_message = max(1, lease.attempt - status.unbegun_attempts) + status.call.failures
        """Which try this is, from 1, by the count of the job's message and regardless of steps."""

    async def count(self) -> int:
        """Return which try this is for a job with steps, whose count starts again at each new result of a
        step.
        """
        if self.of_message == 1:
            return 1
        return await self._attempts.count_of(self._call, self.of_message, self.attempt)

    async def count_or(self, known: int) -> int:
        """Return `count()`, or the `known` count if the backend fails."""
        with suppress(MillpondError):
            return await self.count()
        return known


async def attempt(
    app: App,
    attempts: Attempts,
    call: TaskCall,
    lease: Lease,
    *,
    run: RunBody,
    report: Callable[[Current, Progress], None],
    now_ms: Callable[[], int],
    enter: Callable[[Task[Any, Any]], Awaitable[bool]] | None = None,
    trace: TraceContext | None = None,
) -> Ended | None:
    """Run a job, unless it has to wait or is over. Returns what is to be stored, or None if the message is
    settled already.

    run: runs the body.
    report: gets the body's progress.
    enter: waits for the job's places in the worker, given its task. It returns False if it has
        given the message back instead.
    """
    if purpose_of(call):  # a control message in the form of a job
        await attempts.handle_other(call, lease, call.due_ms or 0)
        return None
    may_have_run = lease.may_have_run  # read first, since the worker is sure only for some seconds

    # Find the task, and take what its job needs: a slot of its limit, and places in this worker.
    task = app.find_task(call.task)
    outcome = None if task is not None else _outcome_without_task(call)  # set early if the job cannot run
    order = lane = ""
    pause_label = None
    lock = None
    try:
        if task is not None:
            if not _take_limits(lease, task, call):
                return None
            order, lane, pause_label = _corrections(task, call)
            lock = _lock_of(attempts, task, call)
        has_gone_back = bool(lock or call.follows) and await attempts.must_wait(call, lease, lock)
    except (InvalidArguments, Deadlock) as error:
        has_gone_back = False
        outcome = outcome_of_error("fail" if isinstance(error, Deadlock) else "unfit", error)
    may_enter = not has_gone_back and (enter is None or task is None or await enter(task))
    if not may_enter:
        return None

    # Ask whether the job is still to run. The first delivery of a plain job with retries needs no question.
    can_run = task is not None and outcome is None
    waits = () if task is None else task.settings.waits_of(call)
    lacks_retries = can_run and not waits
    is_graceful = task is not None and task.settings.is_graceful
    delivery = attempts.delivery_of(call, lease, trace, is_graceful=is_graceful or task is None)
    admission: Admission | None = Admission(delivery)
    if lacks_retries or order or lane or needs_status(call, lease):
        admission = await attempts.admit(
            delivery, lease, lacks_retries=lacks_retries, order=order, lane=lane, pause_label=pause_label
        )
    if admission is None:
        return None
    if may_have_run:
        admission = admission._replace(is_repeat=True)

    # Run the body, and find the wait before its next attempt.
    wait_s = None
    if task is not None and outcome is None:
        status = admission.status
        if status is not None and waits_for_retry(status, lease, waits, now_ms()):
            return None
        tries = _Tries(attempts, call, lease, status)
        had_steps = status is not None and status.has_steps
        count = await tries.count() if had_steps else tries.of_message
        is_redelivery = lease.attempt > 1 or may_have_run
        deliveries = lease.attempt if is_redelivery else 0
        is_last = wait_after(waits, count) is None
        job = Current(
            app,
            call,
            tries.attempt,
            is_last,
            deliveries,
            lease=lease,
            report=report,
            admission=admission,
            has_output=admission.has_output,
        )
        outcome = lost_outcome(waits, count) or await run(task, job, admission)
        outcome = with_last_lines(outcome, job)
        # A new result of a step starts the count again. After a crash or a time limit, the outcome may not
        # tell whether the body had steps.
        has_failed_again = count > 1 and outcome.kind == "error"
        may_have_steps = outcome.has_steps or outcome.cause != "error"
        if has_failed_again and may_have_steps:
            count = await tries.count_or(count)  # the failure is stored in any case
        wait_s = wait_after(waits, count)
        if outcome.pause is not None and outcome.is_retrying:
            outcome = outcome._replace(pause=replace(outcome.pause, failures=count - 1))
    assert outcome is not None, "the job has run, or could not"

    outcome = outcome if lock is None else await _hold_or_release(lock, outcome)

    # A job that only waits is settled here. The caller stores every other outcome.
    outcome = _with_snooze_as_pause(outcome, now_ms()) if is_graceful and outcome.has_steps else outcome
    if lease.is_cancelled:
        outcome = outcome._replace(kind="cancelled")
    elif outcome.pause is not None or outcome.next_run is not None:
        await attempts.suspend(admission, lease, outcome)
        return None
    elif outcome.kind == "snooze":
        lease.release(outcome.seconds)
        return None
    return Ended(call, lease, admission, outcome, wait_s, outcome.stored_ms or now_ms())
