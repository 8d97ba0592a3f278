"""Finds out whether the asyncio tasks of a job still do anything but wait for each other."""

from __future__ import annotations

import asyncio
import gc
from contextvars import Context
from typing import Any, Final

_JOINS: Final = {
    "Lock.acquire",
    "Semaphore.acquire",
    "Queue.get",
    "Queue.put",
    "Queue.join",
    "TaskGroup.__aexit__",
    "TaskGroup._aexit",
    "_wait",
    "wait_for",
}
"""Where in asyncio a task waits for other tasks. Events are missing, since libraries use them for I/O."""


def is_any_busy(job: object) -> bool:
    """Whether another task of this job can run, or waits for a timer, a socket or a thread."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    return any(_belongs_to(task, job) and not _is_joining(task) for task in others)


def _belongs_to(task: asyncio.Task[Any], job: object) -> bool:
    contexts = (
        [task.get_context()] if hasattr(task, "get_context") else gc.get_referents(task)
    )  # 3.11 lacks it
    context = next((it for it in contexts if isinstance(it, Context)), Context())
    return any(it is job for it in context.values())


def _is_joining(task: asyncio.Task[Any]) -> bool:
    awaited = getattr(task, "_fut_waiter", None)
    if awaited is None or awaited.done():
        return False
    if isinstance(awaited, asyncio.Task) or type(awaited).__name__ == "_GatheringFuture":
        return True
    inner: Any = task.get_coro()
    while hasattr(getattr(inner, "cr_await", None), "cr_await"):
        inner = inner.cr_await
    if (frame := getattr(inner, "cr_frame", None)) is None:
        return False
    return frame.f_globals.get("__package__") == "asyncio" and frame.f_code.co_qualname in _JOINS
