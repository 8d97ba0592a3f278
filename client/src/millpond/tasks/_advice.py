"""Errors for an unknown option or attribute, which say what to write: a similar name, or our word for
Celery's.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, TypeVar

from millpond._core import option_names

F = TypeVar("F", bound=Callable[..., Any])

_RETRIES: Final = "use `retries=`, with their number or a list of the waits before them"
_OPTIONS_OF_A_JOB: Final = {
    "countdown": "use `using(delay=…)`",
    "eta": "use `using(at=…)`",
    "expires": "use `using(ttl=…)`",
    "task_id": "use `using(id=…)`",
}
_OPTIONS: Final = {
    "broker": "name the cluster with `bootstrap=`, or in MILLPOND_BOOTSTRAP",
    "backend": "results are kept in the cluster, for the task's `keep=`",
    "bind": "leave out `self`, and call `current()` in the task",
    "max_retries": _RETRIES,
    "retry_backoff": _RETRIES,
    "default_retry_delay": _RETRIES,
    "autoretry_for": "every exception is retried, except those in `fail_on=`",
    "acks_late": "a job is always acknowledged after it has run",
    "ignore_result": "`keep=` says how long a result is kept",
    "rate_limit": "use `rate=`, in jobs a second",
    "soft_time_limit": "use `time_limit=`",
    **_OPTIONS_OF_A_JOB,
}
_ATTRIBUTES: Final = {
    "delay": "use `task.enqueue(…)`",
    "delay_on_commit": "use `task.using(after_commit=True).enqueue(…)`",
    "apply_async": "use `task.using(delay=…, queue=…).enqueue(…)`",
    "s": "use `task.later(…)`",
    "si": "use `task.later(…)`",
    "request": "call `current()` in the task",
    "retry": "raise any exception for a retry, or `Snooze` to wait",
    "get": "use `job.result(timeout=…)`",
    "state": "use `job.info().state`",
    "status": "use `job.info().state`",
    "ready": "use `job.info().is_final`",
    "revoke": "use `job.cancel()`",
    "AsyncResult": "use `app.job(id)`",
    "autodiscover_tasks": "name the modules in `App(…, include=[…])`",
    "send_task": "use `TaskAdmin(client, app).enqueue(…)`",
    "conf": "give options to `App(…)` and to `@app.task(…)`",
}


def check_options(owner: str, given: Iterable[str], known: Collection[str]) -> None:
    """Raise TypeError for an option that is not `known`. `owner` is such as "a task"."""
    option_names.check_options(owner, given, known, _OPTIONS)


def advice_on_arguments(unknown: Iterable[str]) -> str:
    """Return the end of an error about keywords that a task lacks, if one is an option of a job."""
    for name in unknown:
        if name in _OPTIONS_OF_A_JOB:
            return f"; for `{name}=`, {_OPTIONS_OF_A_JOB[name]}"
        if name in ("delay", "queue", "priority"):
            return f"; options of a job go into `using({name}=…)`"
    return ""


def with_checked_options(method: F) -> F:
    """Let `check_options` refuse the unknown keywords of a method."""
    return option_names.with_checked_options(method, _OPTIONS)


def missing_attribute(self: object, name: str) -> Any:
    """The `__getattr__` of a class whose counterpart in Celery has other names."""
    if name in _ATTRIBUTES:
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}; {_ATTRIBUTES[name]}")
    return object.__getattribute__(self, name)  # raises the usual error, or that of a property
