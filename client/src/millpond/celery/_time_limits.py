"""Stops the clock of a task's time limits while the task waits for a cluster that is away.

Celery sends a task's successors and its retry within the time limit, and acknowledges a task that exceeds
it. So an outage would end a chain whose steps have all succeeded.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, MutableSequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, Final

from billiard import RawArray, current_process
from kombu.asynchronous import get_event_loop

STALL_SECONDS: Final = 0.5
"""A shorter call is part of the task's work, so a task that sends in an endless loop meets its limit."""
CHECK_SECONDS: Final = 0.1
"""The least time between two readings of a clock."""


class Stalls:
    """The time for which a task has waited. It is one number, so another process reads it without a lock.

    During a call, the time of the call's start is subtracted, which makes the number negative.
    """

    def __init__(self, cell: MutableSequence[float]) -> None:
        self._cell = cell

    def clear(self) -> None:
        self._cell[0] = 0.0

    @contextmanager
    def counting(self) -> Iterator[None]:
        if (before := self._cell[0]) < 0:  # an outer call is counted already
            yield
            return
        began = time.monotonic()
        try:
            self._cell[0] = before - began
            yield
        finally:
            seconds = time.monotonic() - began
            self._cell[0] = before + (seconds if seconds >= STALL_SECONDS else 0)

    def postponement(self, due: float) -> float:
        """Return the seconds after which to look again at a limit, or 0 if the task has exceeded it."""
        number = self._cell[0]
        now = time.monotonic()
        left = due + (number + now if number < 0 else number) - now
        return max(left, CHECK_SECONDS) if number and left > 0 else 0


stalls: Final[ContextVar[Stalls | None]] = ContextVar("stalls", default=None)
"""Those of this thread's task, if its pool has time limits."""


def begin_child(**_: Any) -> None:
    """Let a child of the prefork pool tell its parent how long its tasks wait."""
    stalls.set(getattr(current_process(), "millpond_stalls", None))


@cache
def extend_prefork() -> None:
    """Let the timers of the prefork pool look at their child's stalls. Celery has no hook here."""
    from celery.concurrency.asynpool import AsynPool  # noqa: PLC0415 - much to load, and only workers need it

    def make_watched(pool: Any, worker: Any) -> Any:
        child = make_child(pool, worker)
        child.millpond_stalls = Stalls(RawArray("d", 1))  # shared, whether the child is forked or spawned
        return child

    make_child = AsynPool.WorkerProcess
    AsynPool.WorkerProcess = make_watched
    for timer, limit in (("_on_soft_timeout", "_soft_timeout"), ("_on_hard_timeout", "_timeout")):
        setattr(AsynPool, timer, _postponing(getattr(AsynPool, timer), limit))


def _postponing(expire: Callable[..., None], limit: str) -> Callable[..., None]:
    def check(pool: Any, job_id: int, *rest: Any) -> None:
        job = pool._cache.get(job_id)  # noqa: SLF001 - this is a method of the pool
        child = job and pool._process_by_pid(job._worker_pid)[0]  # noqa: SLF001 - as above
        if hasattr(child, "millpond_stalls"):
            due = job._time_accepted + getattr(job, limit)  # noqa: SLF001 - as above
            if seconds := child.millpond_stalls.postponement(due):
                timer = get_event_loop().call_later(seconds, check, pool, job_id, *rest)
                pool._tref_for_id[job_id] = timer  # noqa: SLF001 - as above
                return
        expire(pool, job_id, *rest)

    return check
