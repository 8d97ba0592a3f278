"""Registers each of Django's tasks as a task of the project's app.

A task gets the OPTIONS of the backend that its decorator names. Workers find a task's options by its name. So
on another backend with other OPTIONS, the task is registered a second time, as `name@alias`. The two tasks
are counted together for each of `unique`, `limit` and `rate` in which they agree.
"""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from msgspec.structs import replace

from millpond import tasks
from millpond._jobs.call import TaskCall, key_of, lane_of
from millpond.django._arguments import DjangoSignature
from millpond.django.bodies import body_of
from millpond.django.framework import BaseTaskBackend, InvalidTask, Task, task_backends
from millpond.django.project import app
from millpond.django.settings import project_package
from millpond.tasks.options import TaskOptions
from millpond.wire.companions import Priority
from millpond.wire.errors import InvalidConfig

TASK_OPTIONS: Final = tuple(
    each for each in TaskOptions.__annotations__ if each not in ("name", "queue", "priority")
)
"""The options of `@app.task` for which Django has none of its own."""
_WITHOUT_RETRIES: Final = {"retries": 3, "fail_on": BaseException}
"""The options of a task without `retries`. Django never retries after an exception, so every exception is
final, and the retries are only for lost workers.
"""
_SCHEDULE: Final = ("cron", "every", "timezone", "overlap")

_log: Final = logging.getLogger("millpond")
_known: Final[dict[str, tuple[Task[Any, Any], dict[str, Any]]]] = {}
"""Django's tasks and their options, by the names of the app's tasks."""


class Registering(BaseTaskBackend):
    """A backend whose tasks are those of the app."""

    def own_task(self, task: Task[Any, Any], wanted: str = "") -> tasks.Task[Any, Any]:
        """Return the app's task that runs one of Django's on this backend. Raises InvalidTask.

        `wanted` is the task name that a job has. If that is `name@alias`, this task is registered even if its
        options are the usual ones, since the job may be from a release in which the backend's OPTIONS
        differed.
        """
        name = task.module_path
        if not _is_known(name, task):
            home = self._home_of(task)
            _register(name, task, _options_of(task, home), type(home))
        (task, usual), first = _known[name], app.tasks[name]
        if (options := _options_of(task, self)) == usual and wanted != f"{name}@{self.alias}":
            return first
        if not _is_known(name := f"{name}@{self.alias}", task):
            options = {key: value for key, value in options.items() if key not in _SCHEDULE}
            options["aliases"] = [f"{each}@{self.alias}" for each in first.info.aliases]
            if (own := _register(name, task, options, type(self))).settings.limit == first.settings.limit:
                own.slot_of = first.slot_of  # type: ignore[method-assign] # they share their slots
            if own.info.rate == first.info.rate:
                own._lane = first._lane  # noqa: SLF001 - as in `counted_together`
        return app.tasks[name]

    def _home_of(self, task: Task[Any, Any]) -> Registering:
        """Return the backend whose OPTIONS the task has under its plain name.

        That is normally this backend. If the task's decorator names a backend that is not millpond's, it is
        the first of millpond's backends, since all processes have to choose the same one.
        """
        declared = getattr(sys.modules.get(task.func.__module__), task.name, None)
        is_foreign = isinstance(declared, Task) and declared.func is task.func
        return next(_backends(), self) if is_foreign else self


def django_task(name: str) -> Task[Any, Any] | None:
    """Return the task of Django that a job with this task's name runs, if any."""
    own = app.find_task(name)
    return _known[own.name][0] if own is not None and own.name in _known else None


def counted_together(call: TaskCall, task: Task[Any, Any]) -> TaskCall:
    """Give a call the unique key and the lane, and thereby the rate, that it would have on the task's usual
    backend. Each is changed only if both tasks have the same option for it.
    """
    own = app.tasks[call.task].info
    first = app.tasks[task.module_path].info
    if own is not first and own.unique and own.unique == first.unique:
        keys = [key_of(own, own.unique, bytes(call.arguments), it) for it in (first.name, *first.aliases)]
        call = replace(call, key=keys[0], former_keys=tuple(keys[1:]))
    return replace(call, lane=lane_of(first, call.queue)) if own.rate == first.rate else call


def priority_of(number: int) -> Priority:
    """Map one of Django's numeric priorities to one of ours."""
    if number == 0:
        return "normal"
    if abs(number) < 50:
        return "high" if number > 0 else "low"
    return "critical" if number > 0 else "background"


def register_all() -> None:
    """Register each task for each backend, since a worker plans its pool and its rates at its start."""
    for task, _ in list(_known.values()):
        _register_everywhere(task)


def _register_everywhere(task: Task[Any, Any], wanted: str = "") -> None:
    for backend in _backends():
        with suppress(InvalidTask):  # whoever enqueues the task gets this error, so no such job exists
            backend.own_task(task, wanted)


def _backends() -> Iterator[Registering]:
    for alias in task_backends:
        with suppress(ImproperlyConfigured):  # whoever uses that backend gets this error
            if isinstance(backend := task_backends[alias], Registering):
                yield backend


def _is_known(name: str, task: Task[Any, Any]) -> bool:
    return name in _known and _known[name][0].func is task.func


def _options_of(task: Task[Any, Any], backend: Registering) -> dict[str, Any]:
    options: dict[str, Any] = {"time_limit": None}  # as on Django's own backends
    options |= {name: value for name, value in backend.options.items() if name in TASK_OPTIONS}
    options |= {name: value for name in TASK_OPTIONS if (value := getattr(task, name, ...)) is not ...}
    return options if "retries" in options else options | _WITHOUT_RETRIES


def _register(name: str, task: Task[Any, Any], options: dict[str, Any], sender: type) -> tasks.Task[Any, Any]:
    decorate = app.task(name=name, queue=str(task.queue_name), priority=priority_of(task.priority), **options)
    try:
        own: tasks.Task[Any, Any] = decorate(body_of(task, sender, name))
    except (InvalidConfig, TypeError, ValueError) as error:
        raise InvalidTask(f"{name}: {error}") from error
    own.signature, own.is_async = DjangoSignature(own, task), inspect.iscoroutinefunction(task.func)
    _known[name] = task, options
    return own


def _import_task(name: str) -> None:
    """Find and register a task that is not in a module named `tasks`, by importing its module.

    The name comes from a job, so only modules of the project and its installed apps are newly imported.
    """
    module, _, attribute = name.partition("@")[0].rpartition(".")
    packages = {project_package(), *(each.name.partition(".")[0] for each in apps.get_app_configs())}
    if module not in sys.modules and (module.partition(".")[0] not in packages or "__" in module):
        return
    try:
        if isinstance(task := getattr(import_module(module), attribute, None), Task):
            _register_everywhere(task, name)
            usual, _, alias = name.partition("@")
            if alias and name not in _known and usual in _known:  # its backend has left the settings
                options = {
                    key: it for key, it in _known[usual][1].items() if key not in (*_SCHEDULE, "aliases")
                }
                own = _register(name, task, options, type(next(_backends())))
                own.slot_of = app.tasks[usual].slot_of  # type: ignore[method-assign] # they share their slots
                own._lane = app.tasks[usual]._lane  # noqa: SLF001 - and their lane
    except Exception as error:  # of the project's code; the job waits for a release that fixes it
        _log.warning("the task %s cannot be imported: %r", name, error)


app.finders.append(_import_task)
