"""What becomes of one message, in a worker or a test: the steps of `_core.tasks.attempts` around a body."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from millpond._core.tasks.attempts import Attempts, Ended, Ending, lost_ending, needs_status, wait_after
from millpond._core.tasks.call import Call
from millpond._core.tasks.errands import purpose_of
from millpond._core.tasks.passes import Admission
from millpond._core.tasks.port import Lease
from millpond._core.tasks.status import Progress
from millpond.tasks._working.abandoned import waits_for_retry
from millpond.tasks.app import App
from millpond.tasks.body import ending_of
from millpond.tasks.context import Current
from millpond.tasks.options import KeyLimit
from millpond.tasks.task import Task
from millpond.wire.errors import InvalidArguments, MillpondError, UnknownTask

RunBody = Callable[[Task[Any, Any], Current, Admission], Awaitable[Ending]]


def _take(lease: Lease, slot: KeyLimit) -> bool:
    if slot.rate is not None:
        return lease.take_token(slot.rate, slot.key, slot.slots)
    return slot.slots is None or lease.take_slot(slot.slots, slot.key)


async def attempt(
    app: App,
    attempts: Attempts,
    call: Call,
    lease: Lease,
    *,
    run: RunBody,
    report: Callable[[Current, Progress], None],
    now_ms: Callable[[], int],
    enter: Callable[[bool], Awaitable[bool]] | None = None,
    trace: tuple[str, str] | None = None,
) -> Ended | None:
    """Run a job if it is to run. Returns what is to be stored, or None if its message is settled.

    `enter` is told whether the job needs a process. It returns False if it has given the message back.
    """
    if purpose_of(call):
        await attempts.handle_other(call, lease, call.due_ms or 0)
        return None
    may_have_run = lease.may_have_run
    task, slot, ending = app.find_task(call.task), None, None
    try:
        if task is None:
            raise UnknownTask(task=call.task)
        slot = task.slot_of(call)
    except (UnknownTask, InvalidArguments) as error:
        ending = ending_of("unfit", error)
    if slot is not None and not _take(lease, slot):
        return None
    if enter is not None and task is not None and not await enter(task.settings.is_in_process):
        return None
    lacks_retries = task is not None and ending is None and not task.settings.waits
    admission: Admission | None = Admission(delivery := attempts.delivery_of(call, lease, trace))
    if lacks_retries or needs_status(call, lease):
        admission = await attempts.admit(delivery, lease, lacks_retries=lacks_retries)
    if admission is None:
        return None

    wait_s = None
    if task is not None and ending is None:
        waits = task.settings.waits
        status = admission.status
        if status is not None and waits_for_retry(status, lease, waits, now_ms()):
            return None
        # After a redrive, the queue counts from 1 again.
        count = tries = max(1, lease.attempt - (0 if status is None else status.unbegun_attempts))
        number = max(1, lease.attempt + (0 if status is None else status.earlier_attempts))
        if count > 1 and status is not None and status.has_steps:
            count = await attempts.count_of(call, tries, number)
        deliveries = lease.attempt if lease.attempt > 1 or may_have_run else 0
        is_last = wait_after(waits, count) is None
        job = Current(app, call, number, is_last, deliveries, lease=lease, report=report, admission=admission)
        ending = lost_ending(waits, count) or await run(task, job, admission)
        if count > 1 and ending.kind == "error" and (ending.has_steps or ending.cause != "error"):
            with suppress(MillpondError):  # the failure is stored all the same
                count = await attempts.count_of(call, tries, number)
        wait_s = wait_after(waits, count)
    assert ending is not None, "the job has run, or could not"
    if lease.is_cancelled:
        ending = ending._replace(kind="cancelled")
    elif ending.pause is not None:
        await attempts.suspend(admission, lease, ending)
        return None
    elif ending.kind == "snooze":
        lease.release(ending.seconds)
        return None
    return Ended(call, lease, admission, ending, wait_s, now_ms())
