"""The backend for `django.tasks`. Each of Django's tasks becomes a task of the project's app."""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field, make_dataclass
from datetime import datetime
from functools import partial
from importlib import import_module
from typing import Any, Final

from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.utils import timezone
from msgspec.structs import replace

from millpond._core.tasks.call import is_id
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.status import Status
from millpond.django._arguments import DjangoSignature
from millpond.django.bodies import body_of, stored_start
from millpond.django.framework import (
    BaseTaskBackend,
    InvalidTask,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    signals,
)
from millpond.django.project import app
from millpond.django.results import Start, notes_of, result_of, running_attempt
from millpond.django.settings import project_package
from millpond.django.transactions import AfterCommit, InOutbox
from millpond.tasks.deferral import deferral_of
from millpond.tasks.options import TaskOptions
from millpond.wire.companions import Priority
from millpond.wire.errors import InvalidConfig, UnknownJob

_TASK_OPTIONS: Final = tuple(
    each for each in TaskOptions.__annotations__ if each not in ("name", "queue", "priority")
)
"""The options of `@app.task` for which Django has none of its own."""
_WITHOUT_RETRIES: Final = {"retries": 3, "fail_on": BaseException}
"""Django retries no exception. The retries are for lost workers and for the time limit."""

_log: Final = logging.getLogger("millpond")
_tasks: Final[dict[str, Task[Any, Any]]] = {}
"""Django's tasks as their decorators have made them, by name."""

MillpondTask: Any = make_dataclass(
    "MillpondTask",
    [(name, Any, field(default=..., compare=False, repr=False)) for name in _TASK_OPTIONS],
    bases=(Task,),
    namespace={"__doc__": "Django's task with the options of `@app.task`. One that is not given is `...`."},
    frozen=True,
    kw_only=True,
    slots=True,
)
MillpondTask.__module__ = __name__


class Backend(BaseTaskBackend):
    """Set "BACKEND" to "millpond.django.Backend" in the setting TASKS.

    Its OPTIONS are defaults for the options of `@app.task`, and `after_commit` or `outbox` as for `using`.
    """

    task_class = MillpondTask
    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._defaults = dict(self.options)
        self._following = {name: self._defaults.pop(name, None) for name in ("after_commit", "outbox")}
        for name in self._defaults.keys() - _TASK_OPTIONS:
            raise ImproperlyConfigured(f"the task backend {alias!r} has no option {name!r}")

    def validate_task(self, task: Task[Any, Any]) -> None:
        """Django calls this when a task is defined, so workers get to know the task here."""
        super().validate_task(task)
        try:
            _register(task, self._defaults, type(self))
        except (InvalidConfig, TypeError, ValueError) as error:
            raise InvalidTask(f"{task.module_path}: {error}") from error

    def enqueue(
        self, task: Task[Any, Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskResult[Any]:
        self.validate_task(task)
        own = app.tasks[task.module_path]
        at, priority = _aware(task.run_after), _priority_of(task.priority)
        prepared = own.using(at=at, priority=priority, queue=str(task.queue_name)).prepare(*args, **kwargs)
        call = replace(prepared.call, notes=notes_of(task, len(args)))
        job = own.using(**self._following).submit(call)
        if not job.is_new:  # `unique=` has found another
            return self.get_result(job.id)
        result = result_of(task, Status(call))
        announce = partial(signals.task_enqueued.send, type(self), task_result=result)
        if (deferral := self._deferral()) is None:
            announce()
        else:
            transaction.on_commit(announce, deferral.alias)
        return result

    def get_result(self, result_id: str) -> TaskResult[Any]:
        async def look(jobs: Jobs) -> tuple[Status, Start | None]:
            view = await jobs.look(result_id)
            start = await stored_start(jobs, result_id) if view.state == "running" else None
            return view.status, running_attempt(view, start)

        # A row leaves the outbox only after its job is known, so the outbox is asked first.
        deferral = self._deferral()
        stored = (
            deferral.outbox.find(result_id) if isinstance(deferral, InOutbox) and is_id(result_id) else None
        )
        try:
            status, start = (Status(stored.call), None) if stored else app.session.call(look, repeats=True)
        except UnknownJob:
            raise TaskResultDoesNotExist(result_id) from None
        own = app.find_task(status.call.task)
        if own is None or own.name not in _tasks:
            raise TaskResultDoesNotExist(
                f"{result_id} is a job of {status.call.task}, not of a task of Django"
            )
        return result_of(_tasks[own.name], status, start)

    def check(self, **_options: Any) -> Iterator[checks.CheckMessage]:
        if not apps.is_installed("millpond.django"):
            text = f'The task backend {self.alias!r} needs "millpond.django" in INSTALLED_APPS.'
            yield checks.Error(text, id="millpond.E001")
        try:
            self._deferral()
        except InvalidConfig as error:
            yield checks.Error(f"The task backend {self.alias!r}: {error}", id="millpond.E002")

    def _deferral(self) -> AfterCommit | InOutbox | None:
        found = deferral_of(app, **self._following)
        return found if isinstance(found, AfterCommit | InOutbox) else None


def _register(task: Task[Any, Any], defaults: Mapping[str, Any], sender: type) -> None:
    known = _tasks.get(task.module_path)
    if known is not None and known.func is task.func:  # it comes from `using`
        return
    options = {name: value for name in _TASK_OPTIONS if (value := getattr(task, name, ...)) is not ...}
    options = {**defaults, **options}
    options = options if "retries" in options else options | _WITHOUT_RETRIES
    priority = _priority_of(task.priority)
    own = app.task(name=task.module_path, queue=str(task.queue_name), priority=priority, **options)(
        body_of(task, sender)
    )
    own.signature, own.is_async = DjangoSignature(own, task), inspect.iscoroutinefunction(task.func)
    _tasks[task.module_path] = task


def _import_task(name: str) -> None:
    """Look for a task outside the modules `tasks`. A job can make a worker import only the project's code."""
    module, _, attribute = name.rpartition(".")
    packages = {project_package(), *(each.name.partition(".")[0] for each in apps.get_app_configs())}
    if module not in sys.modules and (module.partition(".")[0] not in packages or "__" in module):
        return
    try:
        if isinstance(task := getattr(import_module(module), attribute, None), Task):
            _register(task, {}, Backend)  # its decorator may have named another backend
    except Exception as error:  # of the project's code; the job waits for a release that mends it
        _log.warning("the task %s cannot be imported: %r", name, error)


def _priority_of(number: int) -> Priority:
    if number == 0:
        return "normal"
    if abs(number) < 50:
        return "high" if number > 0 else "low"
    return "critical" if number > 0 else "background"


def _aware(time: datetime | None) -> datetime | None:
    """Without USE_TZ, Django's times are those of TIME_ZONE."""
    return time if time is None or timezone.is_aware(time) else timezone.make_aware(time)


app.finders.append(_import_task)
