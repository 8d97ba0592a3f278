"""Lets one coroutine serve both a task and a thread: it does all its waiting through a function `wait`.

On the event loop `wait` awaits. In a thread it blocks, so that the coroutine runs to completion in that
thread (`run_here`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

Wait = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Awaitable[Any]]
"""Takes a function that makes a coroutine, runs that coroutine on the event loop, and gives its result."""


async def on_loop(work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """Await `work()`. This is the `wait` function for a task."""
    return await work()


def blocking(run: Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]) -> Wait:
    """Return the `wait` function for a thread. `run` runs a coroutine on the event loop for its result."""

    async def wait(work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        return run(work)

    return wait


def run_here(work: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine to completion in this thread. Its `wait` must block, so that it never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it has awaited something else than its `wait`")
