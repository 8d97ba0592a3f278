"""Makes a `FailedAttempt` for each failure of a job, and calls one hook with one such event.

An event comes with the context variables that its job had, in which the log and error trackers get it.

The fixture in `millpond.testing.tasks` does both itself.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from dataclasses import replace
from typing import Any, Final

from msgspec import json

from millpond._core.worker.messages import RemoteFailure
from millpond._jobs.backend_types import Put
from millpond._jobs.call import TaskCall
from millpond._jobs.status import FAILED_MS, Status
from millpond._runner.job import finished, is_from_signal, needs_awaiting
from millpond.tasks._failure import Cause, FailedAttempt
from millpond.tasks._rules.attempts import AttemptOutcome, Ended
from millpond.tasks._rules.port import Port
from millpond.tasks._tracebacks import log_error
from millpond.tasks.hooks import LoopUser

LOG: Final = logging.getLogger("millpond.failures")

_LOST: Final = AttemptOutcome(
    "lost", error=("WorkerLost", "the worker died or was cut off during the attempt", "")
)
_CAUSES: Final[dict[str, Cause]] = {
    "WorkerLost: ": "lost",
    "TimeoutError: the job took longer": "time_limit",
    "ChildProcessError: the handler's process": "crash",
}
"""The cause of a failure, by how its stored error begins. A status does not store the cause itself."""
_log: Final = logging.getLogger("millpond")

Hook = Callable[[FailedAttempt], Any]


def failures_of(app: str, ended: Ended, attempt: int) -> Iterator[tuple[FailedAttempt, Context]]:
    """Yield the failures that a stored and settled attempt has made known, each with its job's context.

    `attempt` is the lease's attempt number from before it was settled.

    A worker that dies reports nothing. So each earlier attempt that the queue has counted, and the status has
    not, is yielded here as lost.
    """
    status = ended.admission.status
    kind = ended.outcome.kind
    is_final = ended.lease.outcome == "reject"
    earlier_attempts = 0 if status is None else status.earlier_attempts
    stored_attempts = 0 if status is None else status.attempts
    number = earlier_attempts + attempt
    if kind == "lost" and not ended.outcome.started_ms:  # the failure is that of the previous attempt
        number -= 1
    for lost in range(stored_attempts + 1, number):
        yield _event(app, ended.call, _LOST, lost, is_final=False)
    has_waited_in_vain = kind == "unfit" and is_final  # until then, an unrunnable job has not failed
    if kind in ("error", "fail", "lost") or has_waited_in_vain:
        yield _event(app, ended.call, ended.outcome, number, is_final=is_final)


def final_failures(app: str, status: Status, ended: Ended | None) -> Iterator[tuple[FailedAttempt, Context]]:
    """Yield the failures of a job that has failed for good.

    If its last error is that of `ended`, this worker's attempt, the event has the exception itself. Otherwise
    the event is made from the status, as when the failed worker died before it could report.
    """
    last = status.errors[-1]
    if ended is not None:
        error_type, message, _ = ended.outcome.error
        if (error_type, message) == (last.type, last.message):
            yield from failures_of(app, ended, ended.lease.attempt)
            return
    outcome = AttemptOutcome("fail", error=(last.type, last.message, last.traceback), module=last.module)
    failure, context = _event(app, status.call, outcome, last.attempt, is_final=True)
    yield replace(failure, cause=_cause_of(status)), context


def _cause_of(status: Status) -> Cause:
    """Return the cause of the last failure in a status."""
    if status.unfit_since_ms:
        return "unfit"
    last = status.errors[-1]
    text = f"{last.type}: {last.message}"
    for beginning, cause in _CAUSES.items():
        if text.startswith(beginning):
            return cause
    return "error"


async def claim_report(port: Port, status: Status) -> bool:
    """Return True to only one of the workers that see a job fail for good: the first to write a key."""
    call = status.call
    own_id = port.new_id().encode()
    # A job that is retried by hand can fail for good again, so the key also names the job's message.
    retry: str | int
    if call.is_owned:
        retry = call.token
    elif call.claim is None:
        retry = 0
    else:
        retry = call.claim.version
    (stored,) = await port.put([Put(f"told:{call.enqueued_ms}:{retry}:{call.id}", own_id, 0, FAILED_MS)])
    return stored.value == own_id


def failure_of_batch(app: str, then: Status) -> tuple[FailedAttempt, Context]:
    """Return the event of a continuation that has expired, because its batch cannot be completed."""
    outcome = AttemptOutcome("fail", error=(then.errors[-1].type, then.errors[-1].message, ""))
    return _event(app, then.call, outcome, 0, is_final=True)


def _event(
    app: str, call: TaskCall, outcome: AttemptOutcome, attempt: int, *, is_final: bool
) -> tuple[FailedAttempt, Context]:
    """Make one event. An exception that was not raised in this process becomes a `RemoteFailure`."""
    name, message, trace = outcome.error
    exception, context = outcome.raised or (RemoteFailure(f"{name}: {message}"), Context())
    if outcome.raised is None and trace:
        exception.add_note(trace)
    try:
        arguments = json.decode(call.arguments)
    except (ValueError, RecursionError):  # such arguments may be why the job has failed
        arguments = None
    return FailedAttempt(
        app=app,
        task=call.task,
        queue=call.queue,
        id=call.id,
        attempt=attempt,
        is_final=is_final,
        cause=outcome.kind if outcome.kind in ("lost", "unfit") else outcome.cause,
        exception=exception,
        type=name,
        module=outcome.module,
        message=message,
        traceback=trace,
        arguments=arguments,
    ), context


def log_failure(failure: FailedAttempt) -> None:
    """Log a failure with its exception: as an error if it is final, and otherwise as a warning."""
    is_writable = "\\ud" not in failure.traceback  # a file of UTF-8 refuses half of a surrogate pair
    exception = failure.exception if is_writable else RemoteFailure(failure.traceback)
    if failure.is_final:
        level = logging.ERROR
        template = "job %s of %s failed permanently at attempt %d: %s: %s"
    else:
        level = logging.WARNING
        template = "job %s of %s has failed at attempt %d: %s: %s"
    is_from_here = exception.__traceback__ is not None
    log_error(
        LOG,
        exception,
        template,
        *(failure.id, failure.task, failure.attempt, failure.type, failure.message),
        level=level,
        traceback="" if is_from_here else failure.traceback,
        extra={"job_id": failure.id, "job_task": failure.task, "job_cause": failure.cause},
    )


def call_plain(hook: Hook, failure: FailedAttempt, loop: LoopUser) -> None:
    """Call a hook in this thread, and log what it raises. A coroutine that it returns runs on `loop`."""
    with _logged(hook, failure):
        result = hook(failure)
        if needs_awaiting(result):
            loop.run(finished(result))


async def call_async(hook: Hook, failure: FailedAttempt) -> None:
    """Await a hook, and log what it raises."""
    with _logged(hook, failure):
        await finished(hook(failure))


@contextmanager
def _logged(hook: Hook, failure: FailedAttempt) -> Iterator[None]:
    try:
        yield
    except (Exception, SystemExit) as error:  # an error of the program, which must not end the worker
        if is_from_signal(error):
            raise
        log_error(_log, error, "the hook %s has failed on job %s", name_of(hook), failure.id)


def name_of(hook: Hook) -> str:
    """Name a hook in the log."""
    return getattr(hook, "__qualname__", type(hook).__name__)
