"""Describes a job as a `TaskResult` of `django.tasks`."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final, NamedTuple

from django.conf import settings
from django.utils import timezone
from msgspec import json

from millpond._jobs.call import TaskCall
from millpond._jobs.status import Status, View, failure_of, time_of
from millpond.django._arguments import as_given
from millpond.django.framework import Task, TaskError, TaskResult, TaskResultStatus
from millpond.wire.errors import JobFailed

_NO_EXCEPTION: Final = f"millpond.tasks.{JobFailed.__name__}"
"""The exception class to report for a failure without an exception: a lost worker, or a cancelled job."""


class Start(NamedTuple):
    """The start of a running attempt. It is stored separately, since a job's status has an attempt only once
    that has ended.
    """

    attempt: int
    at_ms: int
    worker: str


def notes_of(task: Task[Any, Any], positional: int) -> dict[str, Any]:
    """Return the notes to store with a call: what Django's result shows beyond what every job has."""
    return {"backend": task.backend, "priority": task.priority, "positional": positional}


def result_of(task: Task[Any, Any], status: Status, start: Start | None = None) -> TaskResult[Any]:
    """Describe a job. `start`: its attempt, if one is running."""
    call = status.call
    attempts = status.attempts if start is None else start.attempt
    workers = {each.attempt: each.worker for each in status.errors}
    workers[attempts] = status.worker if start is None else start.worker
    starts = [each.started_ms for each in status.errors] + [status.started_ms, start and start.at_ms]
    times = [_time_of(each) for each in starts if each]
    errors = [
        TaskError(
            exception_class_path=f"{it.module}.{it.type}" if it.module else _NO_EXCEPTION,
            traceback=f"{it.traceback}\n" if it.traceback else it.message,
        )
        for it in status.errors
    ]
    if status.phase in ("cancelled", "expired"):
        errors.append(TaskError(exception_class_path=_NO_EXCEPTION, traceback=str(failure_of(status))))
    if status.is_final:
        state = TaskResultStatus.SUCCESSFUL if status.phase == "done" else TaskResultStatus.FAILED
    else:
        state = TaskResultStatus.READY if start is None else TaskResultStatus.RUNNING
    task = _as_enqueued(task, call)
    args, kwargs = as_given(task, call, is_shown=True)
    result: TaskResult[Any] = TaskResult(
        task=task,
        id=call.id,
        status=state,
        enqueued_at=_time_of(call.enqueued_ms),
        started_at=times[0] if times else None,
        last_attempted_at=times[-1] if times else None,
        finished_at=_time_of(status.finished_ms) if status.is_final and status.finished_ms else None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=errors,
        worker_ids=[workers.get(attempt, "") for attempt in range(1, attempts + 1)],
    )
    changed(result, _return_value=json.decode(status.result))
    return result


def running_attempt(view: View, start: Start | None) -> Start | None:
    """Return a stored start if it is that of the attempt which runs now."""
    return start if view.state == "running" and start and start.attempt > view.status.attempts else None


def changed(frozen: Any, **values: object) -> Any:
    """Set fields of one of Django's frozen objects, as its own backends do."""
    for name, value in values.items():
        object.__setattr__(frozen, name, value)
    return frozen


def _as_enqueued(task: Task[Any, Any], call: TaskCall) -> Any:
    """Return a copy of the task with the options with which the call was enqueued.

    `task.using` would refuse a queue or a backend that the settings no longer have.
    """
    fields = {name: getattr(task, name) for name in task.__dataclass_fields__}
    fields |= {name: call.notes[name] for name in call.notes.keys() & {"backend", "priority"}}
    run_after = None if call.due_ms is None else _time_of(call.due_ms)
    return changed(object.__new__(type(task)), **fields | {"queue_name": call.queue, "run_after": run_after})


def _time_of(time_ms: int) -> datetime:
    return time_of(time_ms) if settings.USE_TZ else timezone.make_naive(time_of(time_ms))
