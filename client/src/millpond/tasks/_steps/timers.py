"""Finds the `asyncio.timeout` blocks that a task is in, by looking into its frames.

A later pass lets the same block expire at once that has cancelled a step before. If that block is not found,
the pass waits until it expires by itself.
"""

from __future__ import annotations

import asyncio
import gc
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import MethodType
from typing import Any


def around(
    task: asyncio.Task[Any], body: asyncio.Task[Any] | None
) -> asyncio.Future[dict[str, asyncio.Timeout]]:
    """Name the timeouts of a task and of the body's own. Their frames can only be read while they wait."""
    found: asyncio.Future[dict[str, asyncio.Timeout]] = task.get_loop().create_future()

    def look() -> None:
        timers = dict(_named_timers(task))
        if body is not None and body is not task and body.get_loop() is task.get_loop():
            timers |= {f"body/{name}": timer for name, timer in _named_timers(body)}
        found.set_result(timers)

    task.get_loop().call_soon(look)
    return found


def expire(timers: dict[str, asyncio.Timeout], names: Iterable[str]) -> None:
    """Let these timeouts expire now."""
    for name in names:
        if name in timers:
            with suppress(RuntimeError):  # it has expired already, or its block is over
                timers[name].reschedule(asyncio.get_running_loop().time())


def has_running_timer(task: asyncio.Task[Any]) -> bool:
    """Whether a task that waits is in a block whose time is running."""
    return any(timer.when() is not None and "[active]" in repr(timer) for _, timer in _named_timers(task))


def _named_timers(task: asyncio.Task[Any]) -> Iterator[tuple[str, asyncio.Timeout]]:
    """A timeout is named by its function, and by its place among those of that function."""
    counts = Counter[str]()
    seen: set[int] = set()
    coroutine: Any = task.get_coro()
    while (code := getattr(coroutine, "cr_code", None)) is not None:
        for held in gc.get_referents(coroutine):  # a `with` block holds its manager, or a method of that
            timer = held.__self__ if type(held) is MethodType else held
            if type(timer) is asyncio.Timeout and id(timer) not in seen:
                seen.add(id(timer))
                counts[code.co_qualname] += 1
                yield f"{code.co_qualname}/{counts[code.co_qualname]}", timer
        coroutine = coroutine.cr_await
