"""Finds out what the asyncio tasks of a job wait for. That takes private parts of asyncio."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterable, Iterator
from contextvars import Context
from types import FrameType
from typing import Any, Final

from millpond.tasks._raised import running_step

_JOINS: Final = {
    "TaskGroup.__aexit__",
    "TaskGroup._aexit",
    "as_completed.<locals>._wait_for_one",
    "_AsCompletedIterator._wait_for_one",
    "Stepper.suspend_when_idle",
}
"""Where a task waits for other tasks of its job."""
_TURNS: Final = {"Lock.acquire", "Semaphore.acquire", "Queue.get", "Queue.put", "Queue.join"}
"""Where it may as well wait for another job, as at a pool of connections."""


def busy_branch(job: object, *, takes_turns: bool) -> str | None:
    """Name another task of this job that can run, or waits for a timer, a socket or a thread.

    `takes_turns`: one that waits at a lock or a queue is taken to wait for the job's own tasks.
    """
    branches, joins = _branches_of(job), _JOINS | _TURNS if takes_turns else _JOINS
    for task in branches - {asyncio.current_task()}:
        frames, waiter = _frames_of(task), getattr(task, "_fut_waiter", None)
        if waiter is not None and not waiter.done():
            if any(it.f_code.co_qualname in joins for it in frames):
                continue
            if all(it.done() or it in branches for it in _awaited_by(task)):
                continue
        own = [it for it in frames if it.f_globals.get("__package__") != "asyncio"]
        return f"{own[0].f_code.co_qualname} (line {own[0].f_lineno})" if own else task.get_name()
    return None


def unseen_errors(job: object, failed: Iterable[asyncio.Task[Any]]) -> list[BaseException]:
    """Return the exceptions of ended branches that nobody has got yet, as in a `gather` that returns them."""
    futures = [*failed, *(it for task in _branches_of(job) for it in _awaited_by(task))]
    unseen = [it for it in futures if it.done() and getattr(it, "_log_traceback", False)]
    return [error for it in unseen if (error := getattr(it, "_exception", None)) is not None]


def _branches_of(job: object) -> set[asyncio.Task[Any]]:
    """What a step's function has started, such as the reader of a connection, is no branch."""
    found = set()
    for task in asyncio.all_tasks():
        # Python 3.11 lacks `get_context`.
        contexts = [task.get_context()] if hasattr(task, "get_context") else gc.get_referents(task)
        context = next((it for it in contexts if isinstance(it, Context)), Context())
        step = context.get(running_step)
        if any(it is job for it in context.values()) and (step is None or step[0] is not job):
            found.add(task)
    return found


def _frames_of(task: asyncio.Task[Any]) -> list[FrameType]:
    frames = list[FrameType]()
    inner: object = task.get_coro()
    while (frame := getattr(inner, "cr_frame", None)) is not None:
        frames.append(frame)
        inner = getattr(inner, "cr_await", None)
    return frames


def _awaited_by(task: asyncio.Task[Any]) -> Iterator[asyncio.Future[Any]]:
    """Yield the futures behind the `gather`, `wait` or `wait_for` at which a task is."""
    left = [getattr(task, "_fut_waiter", None)]
    for frame in _frames_of(task)[-1:]:
        if frame.f_globals.get("__name__") == "asyncio.tasks":
            given = frame.f_locals
            left = {"_wait": list(given.get("fs", ())), "wait_for": [given.get("fut")]}.get(
                frame.f_code.co_name, left
            )
    while left:
        if children := getattr(future := left.pop(), "_children", None):
            left += children
        elif future is not None:
            yield future
