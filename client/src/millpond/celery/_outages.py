"""Decides how long a call waits for an unreachable cluster, and what happens when it gives up.

Our client retries a send without duplicating it, whereas each of kombu's retries could write the message once
more. So a task is sent with one call, which lasts as long as its sender can wait.

The package's `__init__` installs the hooks. `transport`, `backend` and `exchanges` ask for the timeouts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import replace
from functools import cache, wraps
from typing import Any, Final

from celery import Celery, states
from celery.app.task import Context
from celery.exceptions import Reject
from celery.utils.threads import LocalStack
from kombu.exceptions import OperationalError

from millpond._runner.variables import free_variables
from millpond.celery._time_limits import stalls
from millpond.celery.address import Address
from millpond.celery.session import TEMPORARY_ERRORS, log
from millpond.errors import PartialDelivery

OUTAGE_SECONDS: Final = 600.0
"""How long to wait for an unreachable cluster when storing a task's outcome, or when a worker or beat sends.
"""
LAST_CHANCE_SECONDS: Final = 3600.0
"""Replaces `OUTAGE_SECONDS` in a task without `acks_late`, which cannot run again."""
OUTAGE_ERRORS: Final[tuple[type[Exception], ...]] = (*TEMPORARY_ERRORS, PartialDelivery)
RETRIES_MAX: Final = 1000
"""A retry policy with more retries than this counts as unlimited."""

_sending: Final[ContextVar[float | None]] = ContextVar("sending", default=None)
"""While Celery sends a task: the seconds that the sender's retry policy asks to wait. Otherwise None."""
_is_unattended: Final = ContextVar("is_unattended", default=False)
"""Whether this is the main thread of a worker or of beat, whose failed sends nobody would repeat."""
_traced: Final = LocalStack()
"""The task that a worker runs in this thread. Celery's own stack has the task for a shorter time: it is
pushed there later, and popped earlier.
"""
_running: Final[list[str]] = []
"""The ids of the tasks that this process runs. A global, since threads that a task starts inherit no context.
"""


class _Abandoned(BaseException):
    """Ends a task that is to run again. Celery would take an `Exception` for a failure of the task, and
    acknowledge its message.
    """


class _SendError(Exception):
    """Ends a send that may have been written. It is no `OperationalError`, since Celery repeats a callback
    after one of those.
    """


def is_in_task() -> bool:
    """Whether a worker runs a task in this thread. That includes sending its retry or its successors."""
    return _traced.top is not None


def outage_seconds() -> float:
    """Return how long this thread waits for an unreachable cluster, if `waits_out_outages` is true."""
    return LAST_CHANCE_SECONDS if is_in_task() and not _traced.top.acks_late else OUTAGE_SECONDS


def waits_out_outages() -> bool:
    """Whether this thread waits out an outage: it runs a task, or sends for a worker or beat."""
    return is_in_task() or (_sending.get() is not None and (_is_unattended.get() or bool(_running)))


def for_caller(address: Address, *, is_backend: bool = False) -> Address:
    """Return the address with the timeout that suits this thread's caller.

    A thread that a task has started also waits out outages of the backend, because a chord is stored there
    before any of its tasks is sent.
    """
    seconds = outage_seconds() if waits_out_outages() or (is_backend and _running) else _sending.get() or 0
    return replace(address, timeout=seconds) if seconds > address.timeout else address


@contextmanager
def waiting() -> Iterator[None]:
    """Wrap calls to the cluster: count their time as a stall, and convert the errors of an outage.

    A task with `acks_late` is abandoned, to run again. During a send, the error becomes `_SendError`, so that
    nobody repeats the send.
    """
    try:
        with nullcontext() if (own := stalls.get()) is None else own.counting():
            yield
    except OUTAGE_ERRORS as error:
        if is_in_task() and _traced.top.acks_late:
            raise _Abandoned(str(error)) from error
        if _sending.get() is None:
            raise
        raise _SendError(str(error)) from error


def note_unattended(**_: Any) -> None:
    """Let the sends of this thread wait out an outage. It is a worker's or beat's thread, so nobody would
    repeat a failed send.
    """
    _is_unattended.set(True)


def watch_sends() -> None:
    """Wrap `Celery.send_task`, to know when a task is being sent. Celery's signals would not do: they cover
    neither the declaration of the queue for results, nor sends that fail.
    """
    send_task = Celery.send_task

    @wraps(send_task)
    def watched(app: Any, /, *args: Any, **options: Any) -> Any:
        token = _sending.set(retry_seconds(app.conf, options))
        try:
            return send_task(app, *args, **options)
        except _SendError as error:
            raise OperationalError(str(error)) from error.__cause__
        finally:
            _sending.reset(token)

    Celery.send_task = watched


def retry_seconds(conf: Any, options: Mapping[str, Any]) -> float:
    """Return the sum of the pauses in a send's `retry_policy`, up to `OUTAGE_SECONDS`. That is how long
    Celery would try if the broker's port refused connections.
    """
    if not (conf.task_publish_retry if options.get("retry") is None else options["retry"]):
        return 0
    policy = {**(conf.task_publish_retry_policy or {}), **(options.get("retry_policy") or {})}
    if (retries := policy.get("max_retries")) is None or retries > RETRIES_MAX:
        return OUTAGE_SECONDS
    first, step, longest = (policy.get(f"interval_{name}", 1) or 0 for name in ("start", "step", "max"))
    seconds: float = sum(min(first + step * retry, longest) for retry in range(int(retries)))
    return math.ceil(min(seconds, OUTAGE_SECONDS))


@cache
def watch_tasks() -> None:
    """Requeue a task with `acks_late` whose wait for the cluster has failed. Celery has no hook here."""
    from celery.app import trace  # noqa: PLC0415 - much to load, and only workers need it
    from celery.worker.consumer import consumer  # noqa: PLC0415 - as above

    def requeued(reason: str) -> Any:
        try:
            raise Reject(reason, requeue=True)
        except Reject as error:
            return trace.trace_ok_t(trace.ExceptionInfo(), trace.TraceInfo(states.REJECTED, error), 0.0, None)

    def build_watched(name: str, task: Any, *args: Any, **options: Any) -> Callable[..., Any]:
        run: Callable[..., Any] = build(name, task, *args, **options)

        def watched(task_id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
            if (own := stalls.get()) is not None:
                own.clear()
            _traced.push(task)
            _running.append(task_id)
            try:
                outcome = run(task_id, args, kwargs, request)
                # Celery skips a task that has succeeded before.
                is_skipped = outcome.info is None and outcome.runtime is None
                if is_skipped and hasattr(task.backend, "count_succeeded"):
                    task.backend.count_succeeded(Context(request))
                if outcome.info is not None and isinstance(outcome.info.retval, BaseException):
                    # Celery does not free the local variables in the tracebacks of the error's causes.
                    free_variables(outcome.info.retval)
            except _Abandoned as error:
                log.error("task %s[%s] will run again, since the cluster is away: %s", name, task_id, error)
                outcome = requeued(str(error))
                free_variables(error)
            finally:
                _running.remove(task_id)
                _traced.pop()
            return outcome

        return run if options.get("eager") else watched

    build = trace.build_tracer
    trace.build_tracer = consumer.build_tracer = build_watched
