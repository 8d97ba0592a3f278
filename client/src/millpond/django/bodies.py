"""Runs a task of `django.tasks` as the body of a job: with its context, and between Django's signals.

`_registry` registers the result of `body_of` as the task's function.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import partial, update_wrapper
from typing import Any, Final

from django.utils import timezone
from msgspec import json
from msgspec.structs import replace

from millpond._jobs.backend_types import Put
from millpond._jobs.call import encode
from millpond._jobs.status import Status
from millpond._platform import system
from millpond.django._arguments import as_given, plain, signature_of
from millpond.django.framework import (
    Task,
    TaskContext,
    TaskError,
    TaskResult,
    TaskResultStatus,
    signals_named,
)
from millpond.django.project import app
from millpond.django.results import Start, changed, result_of
from millpond.tasks import Fail, Snooze, current
from millpond.tasks._raised import Suspended
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._tracebacks import traceback_of
from millpond.tasks.session import worker_name
from millpond.wire.errors import MillpondError

_STARTED: Final = "started:"
"""The prefix of the keys that say when the running attempt of a job began."""
_START_MS: Final = 86_400_000
"""How long a `started:` key is kept if the task has no time limit."""


def body_of(task: Task[Any, Any], sender: type, name: str) -> Callable[..., Any]:
    """Return the function of the app's task `name`. It has the parameters that callers give."""

    def send(event: str, result: TaskResult[Any]) -> None:
        for signal in signals_named(event):
            signal.send_robust(sender, task_result=result)

    async def asend(event: str, result: TaskResult[Any]) -> None:
        for signal in signals_named(event):
            await signal.asend_robust(sender, task_result=result)

    def run(*_args: Any, **_kwargs: Any) -> Any:
        attempt = _Attempt(task, name)
        result = attempt.begin(app.session.call(attempt.note_start))
        send("task_started", result)
        try:
            value = attempt.checked(attempt.function())
        except BaseException as error:  # of the task's function; re-raised
            # Send the signal inside the exception handler, where Django's logger can see the error.
            if attempt.fail(error):
                send("task_finished", result)
            raise
        send("task_finished", attempt.succeed(value))
        return value

    async def arun(*_args: Any, **_kwargs: Any) -> Any:
        attempt = _Attempt(task, name)
        result = attempt.begin(await app.session.acall(attempt.note_start))
        await asend("task_started", result)
        try:
            value = attempt.checked(await attempt.function())
        except BaseException as error:  # as in `run`
            if attempt.fail(error):
                await asend("task_finished", result)
            raise
        await asend("task_finished", attempt.succeed(value))
        return value

    body: Any = arun if inspect.iscoroutinefunction(task.func) else run
    update_wrapper(
        body, task.func, assigned=("__module__", "__name__", "__qualname__", "__doc__"), updated=()
    )
    body.__annotations__, body.__signature__ = {}, signature_of(task)
    return body  # type: ignore[no-any-return] # functions take attributes


async def stored_start(jobs: Jobs, job: str) -> Start | None:
    """Return the latest attempt of a job that has begun."""
    (stored,) = await jobs.port.get([_STARTED + job])
    return None if stored.value is None else json.decode(stored.value, type=Start)


class _Attempt:
    """Keeps the `TaskResult` of the job that is running."""

    def __init__(self, task: Task[Any, Any], name: str) -> None:
        self._task = task
        self._job = current()
        self._settings = app.tasks[name].settings
        self._start = Start(self._job.attempt, app.session.now_ms(), worker_name())

    async def note_start(self, jobs: Jobs) -> Status:
        """Store that the attempt has begun, and return the job's status. The job runs even if that fails."""
        job = self._job
        known = None
        limit = self._settings.time_limit
        with suppress(MillpondError):
            ttl_ms = _START_MS if limit is None else round(limit * 1000) + 1000
            await jobs.port.put([Put(_STARTED + job.id, encode(self._start), None, ttl_ms)])
            known = await jobs.read(job.id) if job.attempt > 1 else known
        return replace(known or Status(job.message), phase="open")

    def begin(self, status: Status) -> TaskResult[Any]:
        self._result = result_of(self._task, status, self._start)
        context = [TaskContext(task_result=self._result)] if self._task.takes_context else []
        args, kwargs = as_given(self._task, self._job.message)
        self.function: Callable[[], Any] = partial(self._task.func, *context, *args, **kwargs)
        return self._result

    @property
    def _is_late(self) -> bool:
        return system.monotonic() >= self._job.limit_at

    def checked(self, value: object) -> Any:
        """Return the function's value as plain JSON.

        Raises TimeoutError after the time limit, when no result is stored, so that the signal reports a
        failure too.
        """
        if self._job.stepper is not None and self._job.stepper.stop is not None:
            raise Suspended  # the body has caught the `Suspended` of a step
        if self._is_late:
            raise TimeoutError("the job took longer than its time limit")
        return plain(value)

    def succeed(self, value: object) -> Any:
        done = TaskResultStatus.SUCCESSFUL
        return changed(self._result, status=done, finished_at=timezone.now(), _return_value=value)

    def fail(self, error: BaseException) -> bool:
        """Return whether the job has failed for good, and will not be tried again. If so, mark the result as
        failed.
        """
        is_last = self._job.is_last_attempt or isinstance(error, (Fail, *self._settings.fail_on))
        if (steps := self._job.stepper) is not None:
            steps.leave(error)
            if (stop := steps.stop) is not None and (stop.error is None or stop.kind == "unfit"):
                return False
            is_last = is_last or (steps.failures.is_final(error) if stop is None else stop.kind == "fail")
            error = error if stop is None else stop.error or error
        if not is_last or isinstance(error, Snooze) or (self._job.cancelled and not self._is_late):
            return False
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        self._result.errors.append(TaskError(exception_class_path=path, traceback=f"{traceback_of(error)}\n"))
        changed(self._result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
        return True
