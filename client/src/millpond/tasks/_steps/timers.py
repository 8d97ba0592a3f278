"""Finds the timeouts of asyncio and anyio that surround a call of a step, and makes them expire.

A timeout surrounds a call if its block is in the call's own task, or in a task that waits for that one.
Finding it takes private parts of asyncio and anyio. `expiries` and `coroutines` use what is found.
"""

from __future__ import annotations

import asyncio
import gc
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from types import GeneratorType, MethodType
from typing import Any, Final, Protocol

from millpond.tasks._steps.branches import Waiter, waiters_of

Task = asyncio.Task[Any]

_CALL_OF_STEP: Final = "StepCall.outcome"
"""The timeouts within this coroutine are those of the step's function."""
_AS_COMPLETED: Final = getattr(asyncio.tasks, "_AsCompletedIterator", None)
_HOLDERS: Final = frozenset({MethodType, GeneratorType, asyncio.Timeout, _AS_COMPLETED})


class Timer(Protocol):
    """One timeout. Two of these objects are equal if they stand for the same one."""

    @property
    def cancels(self) -> bool:
        """Whether it cancels what it surrounds. That of `asyncio.wait` does not."""

    def deadline(self) -> float | None:
        """Return when it expires by the loop's clock, or None if its time is not running."""

    def has_expired(self) -> bool:
        """Only right for a timeout that was still running just before its deadline."""

    def expire(self) -> None:
        """Let it expire now, if its time is running."""


@dataclass(frozen=True)
class _Block:
    """`asyncio.timeout`, which `asyncio.wait_for` also uses since Python 3.12."""

    timeout: asyncio.Timeout
    cancels = True

    def deadline(self) -> float | None:
        return self.timeout.when() if "[active]" in repr(self.timeout) else None

    def has_expired(self) -> bool:
        return self.timeout.expired()

    def expire(self) -> None:
        with suppress(RuntimeError):  # it has expired already, or its block is over
            self.timeout.reschedule(asyncio.get_running_loop().time())


@dataclass(frozen=True)
class _Wait:
    """`asyncio.wait`, and `asyncio.wait_for` of Python 3.11. Their timers end a future."""

    future: asyncio.Future[None]
    when: float = field(compare=False)
    cancels: bool

    def deadline(self) -> float | None:
        return None if self.future.done() else self.when

    def has_expired(self) -> bool:
        return self.future.done() and not self.future.cancelled()

    def expire(self) -> None:
        if not self.future.done():
            self.future.set_result(None)


@dataclass(frozen=True)
class _AsCompleted:
    """`asyncio.as_completed`. Its timer empties the set of the futures that it still waits for."""

    handle_id: int
    handle: asyncio.TimerHandle = field(compare=False)
    unfinished: set[object] = field(compare=False)
    on_timeout: Callable[[], None] = field(compare=False)
    cancels = False

    def deadline(self) -> float | None:
        return self.handle.when() if self.unfinished else None

    def has_expired(self) -> bool:
        return not self.unfinished

    def expire(self) -> None:
        self.on_timeout()


@dataclass(frozen=True)
class _AnyioScope:
    """A cancel scope of anyio that has a deadline."""

    scope: Any
    cancels = True

    def deadline(self) -> float | None:
        is_running = getattr(self.scope, "_active", False) and not self.scope.cancel_called
        return self.scope.deadline if is_running and self.scope.deadline != math.inf else None

    def has_expired(self) -> bool:
        return bool(self.scope.cancel_called)

    def expire(self) -> None:
        self.scope.deadline = asyncio.get_running_loop().time()


Named = dict[str, Timer]
"""Timeouts by names that are the same in each pass. A name says how many tasks above the call the timeout is,
in which function, and at which place among those of that function.
"""


def around(task: Task) -> Named:
    """Return the timeouts around the call that a task waits in, while no function of a step runs in it."""
    return scopes_of(task) | blocks_of(task) | above(task)


def scopes_of(task: Task, level: int = 0) -> Named:
    """Return the timeouts of anyio that a task is in."""
    states = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", {})
    scope = getattr(states.get(task), "cancel_scope", None)
    found: Named = {}
    while scope is not None:
        if scope.deadline != math.inf:
            found[f"{level}/anyio/{len(found)}"] = _AnyioScope(scope)
        scope = getattr(scope, "_parent_scope", None)
    return found


def blocks_of(task: Task) -> Named:
    """Return the timeouts of asyncio that a task is in. They can be read only while the task waits."""
    return _named(list(_coroutines_of(task)), 0)


def above(task: Task) -> Named:
    """Return the timeouts of the tasks that wait for this one."""
    found: Named = {}
    for level, waiter in enumerate(waiters_of(task), 1):
        coroutines = list(_coroutines_of(waiter.task))
        if _is_busy_beside_group(waiter, coroutines):
            found |= _named(_down_to(waiter.group, coroutines), level)
        else:
            found |= scopes_of(waiter.task, level) | _named(coroutines, level)
    return found


def _is_busy_beside_group(waiter: Waiter, coroutines: list[Any]) -> bool:
    """The task of a TaskGroup can do other work in its block, and the timeouts of that are not around."""
    places = {coroutine.cr_code.co_qualname for coroutine in coroutines}
    return waiter.group is not None and "TaskGroup.__aexit__" not in places


def _down_to(group: object, coroutines: list[Any]) -> list[Any]:
    """Return the coroutines from the outermost one to the one that has the block of this TaskGroup."""
    for count, coroutine in enumerate(coroutines, 1):
        if any(held is group for held in _held_by(coroutine)):
            return coroutines[:count]
    return []


def _coroutines_of(task: Task) -> Iterator[Any]:
    coroutine: Any = task.get_coro()
    while getattr(coroutine, "cr_frame", None) is not None:
        if coroutine.cr_code.co_qualname == _CALL_OF_STEP:
            return
        yield coroutine
        coroutine = coroutine.cr_await


def _held_by(coroutine: Any) -> list[object]:
    """Return a coroutine's variables and context managers, of which a block may hold only a method. Only
    those that may be or have a timeout are returned, since each step pays for this search.
    """
    held = [it for it in gc.get_referents(coroutine) if type(it) in _HOLDERS]
    return [it.__self__ if type(it) is MethodType else it for it in held] if held else held


def _named(coroutines: list[Any], level: int) -> Named:
    found: Named = {}
    counts: dict[str, int] = {}
    for coroutine in coroutines:
        for timer in _timers_in(coroutine):
            if timer not in found.values():
                function = coroutine.cr_code.co_qualname
                counts[function] = counts.get(function, 0) + 1
                found[f"{level}/{function}/{counts[function]}"] = timer
    return found


def _timers_in(coroutine: Any) -> Iterator[Timer]:
    for held in _held_by(coroutine):
        if type(held) is asyncio.Timeout:
            yield _Block(held)
        elif (timer := _timer_of_as_completed(held)) is not None:
            yield timer

    if coroutine.cr_frame.f_globals is vars(asyncio.tasks):
        variables = coroutine.cr_frame.f_locals
        future, handle = variables.get("waiter"), variables.get("timeout_handle")
        if future is not None and handle is not None:
            yield _Wait(future, handle.when(), cancels=coroutine.cr_code.co_name == "wait_for")


def _timer_of_as_completed(held: Any) -> Timer | None:
    """`as_completed` returns an iterator since Python 3.13, and a generator before."""
    if type(held) is GeneratorType and held.gi_code is asyncio.as_completed.__code__ and held.gi_frame:
        variables = held.gi_frame.f_locals
        handle, unfinished, on_timeout = map(variables.get, ("timeout_handle", "todo", "_on_timeout"))
    elif type(held) is _AS_COMPLETED:
        names = "_timeout_handle", "_todo", "_handle_timeout"
        handle, unfinished, on_timeout = (getattr(held, name, None) for name in names)
    else:
        return None
    if handle is None or unfinished is None or on_timeout is None:
        return None
    return _AsCompleted(id(handle), handle, unfinished, on_timeout)
