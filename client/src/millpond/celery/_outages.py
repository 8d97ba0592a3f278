"""How long a call waits for a cluster that is away, and what happens when it gives up.

The client repeats a send without doubling it, whereas each of kombu's retries could be written. So a task
gets one send, which lasts as long as its sender can wait.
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
"""How long a task's outcome, and what workers and beat send, wait for a cluster that is away."""
LAST_CHANCE_SECONDS: Final = 3600.0
"""The same for a task without `acks_late`, which cannot run again."""
OUTAGE_ERRORS: Final[tuple[type[Exception], ...]] = (*TEMPORARY_ERRORS, PartialDelivery)
RETRIES_MAX: Final = 1000
"""A policy with more retries than this counts as one without an end."""

_sending: Final[ContextVar[float | None]] = ContextVar("sending", default=None)
"""While Celery sends a task: the seconds that its sender asks to wait."""
_is_unattended: Final = ContextVar("is_unattended", default=False)
_traced: Final = LocalStack()
"""The task that a worker runs in this thread. Celery's own stack begins later and ends earlier."""
_running: Final[list[str]] = []
"""The tasks that this process runs. The threads that they start inherit no context."""


class _Abandoned(BaseException):
    """Ends a task that is to run again. Celery would take an `Exception` for a failure, and acknowledge."""


class _SendError(Exception):
    """Ends a send that may have been written. Celery repeats a callback after an `OperationalError`."""


def is_in_task() -> bool:
    """Whether a worker runs a task in this thread. That includes sending its retry or its successors."""
    return _traced.top is not None


def outage_seconds() -> float:
    """Return how long this thread waits if it waits out an outage."""
    return LAST_CHANCE_SECONDS if is_in_task() and not _traced.top.acks_late else OUTAGE_SECONDS


def waits_out_outages() -> bool:
    """Whether this thread waits out an outage: it runs a task, or sends for a worker or beat."""
    return is_in_task() or (_sending.get() is not None and (_is_unattended.get() or bool(_running)))


def for_caller(address: Address, *, is_backend: bool = False) -> Address:
    """Return the address with the timeout that suits this thread's caller.

    A task's thread also waits for the backend, in which a chord begins before anything is sent.
    """
    seconds = outage_seconds() if waits_out_outages() or (is_backend and _running) else _sending.get() or 0
    return replace(address, timeout=seconds) if seconds > address.timeout else address


@contextmanager
def waiting() -> Iterator[None]:
    """Surround calls to the cluster. If they fail while Celery sends a task, nobody repeats them."""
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
    """Let this thread's tasks wait out an outage. It is a worker's or beat's, so nobody sends them again."""
    _is_unattended.set(True)


def watch_sends() -> None:
    """Note when Celery sends a task. Its signals leave out the queue for results, and sends that fail."""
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
    """Add up the pauses of a send's `retry_policy`. It would last that long on a port that refuses."""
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
                is_skipped = outcome.info is None and outcome.runtime is None  # it had succeeded before
                if is_skipped and hasattr(task.backend, "count_succeeded"):
                    task.backend.count_succeeded(Context(request))
                if outcome.info is not None and isinstance(outcome.info.retval, BaseException):
                    free_variables(outcome.info.retval)  # Celery leaves those of its causes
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
