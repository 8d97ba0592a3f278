"""Finds the timeouts of asyncio and anyio that a task is in, by looking into it and its parents.

A later pass lets the same timeout expire at once that has cancelled a step before. If that one is not found,
the pass waits until it expires by itself.
"""

from __future__ import annotations

import asyncio
import gc
import math
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import MethodType
from typing import Any, Protocol

from millpond.tasks._steps.branches import awaited_by, tasks_of

Task = asyncio.Task[Any]


class Timer(Protocol):
    """The part of `asyncio.Timeout` that a pass needs."""

    def expired(self) -> bool: ...

    def reschedule(self, when: float) -> None: ...


class _OldWaitFor:
    """`asyncio.wait_for` of Python 3.11, which has no `Timeout`. Its timer ends this future."""

    def __init__(self, waiter: asyncio.Future[None]) -> None:
        self._waiter = waiter

    def expired(self) -> bool:
        return self._waiter.done() and not self._waiter.cancelled()

    def reschedule(self, _when: float) -> None:
        if not self._waiter.done():
            self._waiter.set_result(None)


class _AnyioScope:
    """A cancel scope of anyio that has a deadline."""

    def __init__(self, scope: Any) -> None:
        self._scope = scope

    def expired(self) -> bool:
        return bool(self._scope.cancel_called)

    def reschedule(self, when: float) -> None:
        self._scope.deadline = when


class Timers:
    """Finds the timeouts of one job on one loop. Frames can only be read while their tasks wait."""

    def __init__(self, job: object) -> None:
        self._job = job
        self._asked: list[tuple[Task, asyncio.Future[dict[str, Timer]]]] = []

    def around(self, task: Task) -> asyncio.Future[dict[str, Timer]]:
        """Name the timeouts that can cancel a task. Tasks that ask together share one search."""
        loop = task.get_loop()
        if not self._asked:
            loop.call_soon(self._answer)
        self._asked.append((task, found := loop.create_future()))
        return found

    def _answer(self) -> None:
        asked, self._asked = self._asked, []
        parents = parents_in(self._job)
        for task, found in asked:
            line = line_of(task, parents)
            found.set_result(
                {f"{up}/{name}": it for up, each in enumerate(line) for name, it in _timers_of(each)}
            )


def parents_in(job: object) -> dict[object, Task]:
    """Return for each task of a job the one that waits for it, as far as that can be found."""
    return {child: task for task in tasks_of(job) for child in _children_of(task)}


def line_of(task: Task, parents: dict[object, Task]) -> list[Task]:
    """Return a task, its parent, that one's parent, and so on."""
    line = [task]
    while line[-1] in parents and parents[line[-1]] not in line:
        line.append(parents[line[-1]])
    return line


def expire(timers: dict[str, Timer], names: Iterable[str]) -> None:
    """Let these timeouts expire now."""
    for name in names:
        if name in timers:
            with suppress(RuntimeError):  # it has expired already, or its block is over
                timers[name].reschedule(asyncio.get_running_loop().time())


def has_running_timer(task: Task) -> bool:
    """Whether a task that waits is in a block whose time is running."""
    if any(not scope.expired() for scope in _anyio_scopes_of(task)):
        return True
    blocks = (timer for _, timer in _timers_of(task) if isinstance(timer, asyncio.Timeout))
    return any(timer.when() is not None and "[active]" in repr(timer) for timer in blocks)


def _anyio_scopes_of(task: Task) -> Iterator[_AnyioScope]:
    states = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", {})
    scope = getattr(states.get(task), "cancel_scope", None)
    while scope is not None:
        if scope.deadline != math.inf:
            yield _AnyioScope(scope)
        scope = getattr(scope, "_parent_scope", None)


def _coroutines_of(task: Task) -> Iterator[Any]:
    coroutine: Any = task.get_coro()
    while getattr(coroutine, "cr_frame", None) is not None:
        yield coroutine
        coroutine = coroutine.cr_await


def _held_by(coroutine: Any) -> Iterator[object]:
    """Yield a coroutine's variables and context managers, of which a block may hold only a method."""
    return (it.__self__ if type(it) is MethodType else it for it in gc.get_referents(coroutine))


def _variables_of_old_wait_for(coroutine: Any) -> dict[str, Any]:
    is_wait_for = coroutine.cr_code is asyncio.wait_for.__code__
    return (
        dict(coroutine.cr_frame.f_locals) if is_wait_for and "waiter" in coroutine.cr_code.co_varnames else {}
    )


def _children_of(task: Task) -> Iterator[object]:
    """Yield the tasks to which a cancellation of this one may spread."""
    yield from awaited_by(task)
    for coroutine in _coroutines_of(task):
        yield _variables_of_old_wait_for(coroutine).get("fut")
        for held in _held_by(coroutine):
            if type(held) is asyncio.TaskGroup and getattr(held, "_parent_task", None) is task:
                yield from getattr(held, "_tasks", ())


def _timers_of(task: Task) -> Iterator[tuple[str, Timer]]:
    """A timeout is named by its function, and by its place among those of that function."""
    for depth, scope in enumerate(_anyio_scopes_of(task)):
        yield f"anyio/{depth}", scope
    counts = Counter[str]()
    seen: list[Timer] = []
    for coroutine in _coroutines_of(task):
        timers: list[Any] = [it for it in _held_by(coroutine) if type(it) is asyncio.Timeout]
        if (waiter := _variables_of_old_wait_for(coroutine).get("waiter")) is not None:
            timers.append(_OldWaitFor(waiter))
        for timer in timers:
            if timer not in seen:
                seen.append(timer)
                counts[name := coroutine.cr_code.co_qualname] += 1
                yield f"{name}/{counts[name]}", timer
