"""Tracks the calls that the coroutines of jobs have passed to threads, as with `asyncio.to_thread`.

Cancelling a coroutine does not stop such a call, so its job is still at work until the call ends. asyncio has
no hook for these calls, so a worker wraps its loop's `run_in_executor`. The program keeps its executors, and
calls from outside a job pass unchanged.

`worker` installs the wrapper. `dispatch` and `overruns` ask `is_at_work`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final

from millpond.tasks.context import Current, running

_calls: Final[dict[object, Current]] = {}
"""The job of each call that is running, or may still start. The key is the call's lock."""


def is_at_work(job: Current) -> bool:
    """Whether a job's body is running, or a call that it has passed to a thread. Any thread may ask."""
    job = job.shared_call or job
    return job.is_running or job in _calls.copy().values()


def watch_executors(loop: asyncio.AbstractEventLoop) -> None:
    """Watch a loop for the rest of its life, since bodies can outlast their worker."""
    is_watched = getattr(loop.run_in_executor, "func", None) is _run_in_executor
    if not is_watched:
        with suppress(AttributeError):  # some loops may refuse attributes; those of asyncio and uvloop do not
            loop.run_in_executor = partial(_run_in_executor, loop.run_in_executor)  # type: ignore[method-assign,assignment] # asyncio has no hook


def _run_in_executor(submit: Callable[..., Any], executor: Any, func: Callable[..., Any], *args: Any) -> Any:
    """Replaces a loop's `run_in_executor`. `submit` is the original method."""
    job = running.get()
    if job is None or not job.is_running:
        return submit(executor, func, *args)
    is_for_thread = executor is None or type(executor) is ThreadPoolExecutor
    if not is_for_thread:
        return submit(executor, func, *args)
    # Either the call's start takes this lock, or its cancellation does. The first of them ends the tracking.
    claim = threading.Lock()

    def once(work: Callable[..., Any], *arguments: Any) -> Any:
        if not claim.acquire(blocking=False):
            return None
        try:
            return work(*arguments)
        finally:
            del _calls[claim]

    _calls[claim] = job
    try:
        future = submit(executor, once, func, *args)
    except BaseException:  # as from an executor that is shut down; re-raised
        once(lambda: None)
        raise
    future.add_done_callback(partial(once, lambda _future: None))
    return future
