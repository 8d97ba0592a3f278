"""The backend for `django.tasks`. Each of Django's tasks becomes a task of the project's app.

`_registry` registers those tasks, `bodies` runs them, and `results` describes their jobs.

A job that waits for a commit has a result that is READY inside its transaction. If `unique` finds an existing
job after the commit, the result follows that job. These tasks have no time limit by default.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import field, make_dataclass
from datetime import datetime
from functools import partial
from typing import Any

from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.utils import timezone
from msgspec.structs import replace

from millpond._jobs.call import is_id
from millpond._jobs.status import Status
from millpond.django._commit_order import outermost_first
from millpond.django._registry import TASK_OPTIONS, Registering, counted_together, django_task, priority_of
from millpond.django.bodies import stored_start
from millpond.django.framework import (
    FrameworkInvalidTask,
    InvalidTask,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    signals_named,
)
from millpond.django.project import app
from millpond.django.results import Start, notes_of, result_of, running_attempt
from millpond.django.settings import outbox_aliases
from millpond.django.transactions import AfterCommit, InOutbox
from millpond.tasks._databases import django_transactions
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks.deferral import deferral_of
from millpond.wire.errors import InvalidConfig, UnknownJob

MillpondTask: Any = make_dataclass(
    "MillpondTask",
    [(name, Any, field(default=..., compare=False, repr=False)) for name in TASK_OPTIONS],
    bases=(Task,),
    namespace={"__doc__": "Django's task with the options of `@app.task`. One that is not given is `...`."},
    frozen=True,
    kw_only=True,
    slots=True,
)
MillpondTask.__module__ = __name__


class Backend(Registering):
    """A `django.tasks` backend that runs Django's tasks on millpond.

    To use it, set `"BACKEND"` to `"millpond.django.Backend"` in the `TASKS` setting. `"OPTIONS"` accepts
    defaults for the options of `@app.task`, such as `retries`. Tasks have no time limit by default.

    Inside a transaction, a job goes through that database's outbox. The options `"outbox"` and
    `"after_commit"` change that, as they do in `Bound.using`.

    Args:
        alias: The backend's name in `TASKS`, passed by Django.
        params: The backend's entry in `TASKS`, passed by Django.

    Raises:
        ImproperlyConfigured: `"OPTIONS"` contains an unknown option.
    """

    task_class = MillpondTask
    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._following = {name: self.options.get(name) for name in ("after_commit", "outbox")}
        for name in self.options.keys() - {*TASK_OPTIONS, *self._following}:
            raise ImproperlyConfigured(f"the task backend {alias!r} has no option {name!r}")

    def validate_task(self, task: Task[Any, Any]) -> None:
        """Validate a task and register it so that workers can run it.

        Django calls this when the task is defined.

        Args:
            task: The Django task.

        Raises:
            InvalidTask: The task fails Django's validation.
        """
        try:
            super().validate_task(task)
        except FrameworkInvalidTask as error:
            raise InvalidTask(*error.args) from None
        self.own_task(task)

    def enqueue(
        self, task: Task[Any, Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskResult[Any]:
        self.validate_task(task)
        own = self.own_task(task)
        at = _aware(task.run_after)
        priority = priority_of(task.priority)
        prepared = own.using(at=at, priority=priority, queue=str(task.queue_name)).prepare(*args, **kwargs)
        call = replace(counted_together(prepared.call, task), notes=notes_of(task, len(args)))
        job = own.using(**self._following).submit(call)
        if not job._is_new:  # noqa: SLF001 - for adapters; `unique=` has found an existing job
            return self.get_result(job.id)
        result = result_of(task, Status(call))

        def announce() -> None:
            if job._is_new:  # noqa: SLF001 - for adapters; `unique=` may have found an existing job at the commit
                for signal in signals_named("task_enqueued"):
                    signal.send(type(self), task_result=result)

        if (deferral := self._deferral()) is None or not connections[deferral.alias].in_atomic_block:
            announce()
        else:
            hook: Callable[[], None] = announce
            for alias in (deferral.alias, *deferral.inner):  # each commit passes it to the next
                hook = partial(transaction.on_commit, hook, alias)
            hook()
        return result

    def get_result(self, result_id: str) -> TaskResult[Any]:
        async def look(jobs: Jobs) -> tuple[Status, Start | None]:
            view = await jobs.inspect(result_id)
            start = await stored_start(jobs, view.status.call.id) if view.state == "running" else None
            return view.status, running_attempt(view, start)

        if not is_id(result_id):
            raise TaskResultDoesNotExist(result_id)
        # Ask the outbox first: a row leaves it only after the job can be found, so no job is missed in
        # between.
        stored = None if (deferral := self._deferral()) is None else deferral.find(result_id)
        try:
            status, start = (Status(stored.call), None) if stored else app.session.call(look, repeats=True)
        except UnknownJob:
            raise TaskResultDoesNotExist(result_id) from None
        if (task := django_task(status.call.task)) is None:
            raise TaskResultDoesNotExist(
                f"{result_id} is a job of {status.call.task}, not of a task of Django"
            )
        return result_of(task, status, start)

    def check(self, **_options: Any) -> Iterator[checks.CheckMessage]:
        if not apps.is_installed("millpond.django"):
            text = f'The task backend {self.alias!r} needs "millpond.django" in INSTALLED_APPS.'
            yield checks.Error(text, id="millpond.E001")
        try:
            self._deferral()
        except InvalidConfig as error:
            yield checks.Error(f"The task backend {self.alias!r}: {error}", id="millpond.E002")

    def _deferral(self) -> AfterCommit | InOutbox | None:
        """Return what holds back the jobs that this thread enqueues now."""
        found = deferral_of(app, **self._following)
        if isinstance(found, AfterCommit | InOutbox):
            return found
        aliases = outermost_first(django_transactions())
        if aliases and aliases[0] in outbox_aliases() and self._following["after_commit"] is None:
            return InOutbox(app, aliases[0], inner=aliases[1:])
        return None


def _aware(time: datetime | None) -> datetime | None:
    """Make a naive time aware. Without USE_TZ, Django's times are naive and in TIME_ZONE."""
    return time if time is None or timezone.is_aware(time) else timezone.make_aware(time)
