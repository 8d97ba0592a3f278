"""Finds the timeouts of asyncio and anyio that surround a call of a step, and makes them expire.

A timeout surrounds a call if its block is in the call's own task, or in a task that waits for that one.
Finding it takes private parts of asyncio and anyio. Each kind of timeout has its own class, which implements
`Timer`.

`expiries`, `sleeps`, `suspension` and `coroutines` are the callers.
"""

from __future__ import annotations

import asyncio
import gc
import math
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from itertools import pairwise
from types import AsyncGeneratorType, FrameType, FunctionType, GeneratorType, MethodType
from typing import Any, Final, NamedTuple, Protocol

from millpond.tasks._steps.branches import anyio_scopes_of, waiters_of

Task = asyncio.Task[Any]

CALL_OF_STEP: Final = "StepCall.outcome"
"""The coroutine at which a search ends. The timeouts within it are those of the step's function."""
_AS_COMPLETED: Final = getattr(asyncio.tasks, "_AsCompletedIterator", None)
_WANTED: Final = frozenset({asyncio.Timeout, asyncio.TaskGroup, GeneratorType, _AS_COMPLETED})
"""The types that a search picks from a coroutine's variables. A generator may be that of `as_completed`."""
_EXITS: Final = frozenset({"__exit__", "__aexit__"})
MANAGERS_DEEP: Final = 4
"""How many context managers deep a timeout is found, if each enters the next."""


class Timer(Protocol):
    """One timeout. Two of these objects are equal if they stand for the same one."""

    @property
    def cancels(self) -> bool:
        """Whether it cancels what it surrounds. That of `asyncio.wait` does not."""

    @property
    def task(self) -> Task:
        """The task that has its block."""

    def deadline(self) -> float | None:
        """Return when it expires by the loop's clock, or None if its time is not running."""

    def has_expired(self) -> bool:
        """Whether it has expired. The answer is right only if it was still running just before
        its deadline.
        """

    def is_unwinding(self) -> bool:
        """Whether it has expired, and still waits for the end of what it has cancelled."""

    def expire(self) -> None:
        """Let it expire now, if its time is running."""


@dataclass(frozen=True)
class _Block:
    """`asyncio.timeout`, which `asyncio.wait_for` also uses since Python 3.12."""

    timeout: asyncio.Timeout
    task: Task
    cancels = True

    def deadline(self) -> float | None:
        # Only the `repr` shows a timeout's state without private names.
        return self.timeout.when() if "[active]" in repr(self.timeout) else None

    def has_expired(self) -> bool:
        return self.timeout.expired()

    def is_unwinding(self) -> bool:
        return "[expiring]" in repr(self.timeout)

    def expire(self) -> None:
        with suppress(RuntimeError):  # it has expired already, or its block is over
            self.timeout.reschedule(asyncio.get_running_loop().time())


@dataclass(frozen=True)
class _Wait:
    """The timeout of `asyncio.wait`, or of `asyncio.wait_for` in Python 3.11. Its timer ends `future`.
    `wait_for` then cancels the future `awaited`, which is None for `wait`.
    """

    future: asyncio.Future[None]
    task: Task
    when: float = field(compare=False)
    awaited: asyncio.Future[Any] | None

    @property
    def cancels(self) -> bool:
        return self.awaited is not None

    def is_unwinding(self) -> bool:
        if self.awaited is None:
            return False
        return self.has_expired() and not self.awaited.done()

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
    task: Task
    handle: asyncio.TimerHandle = field(compare=False)
    unfinished: set[object] = field(compare=False)
    on_timeout: Callable[[], None] = field(compare=False)
    cancels = False

    def deadline(self) -> float | None:
        return self.handle.when() if self.unfinished else None

    def has_expired(self) -> bool:
        return not self.unfinished

    def is_unwinding(self) -> bool:
        return False

    def expire(self) -> None:
        self.on_timeout()


@dataclass(frozen=True)
class _AnyioScope:
    """A cancel scope of anyio that has a deadline."""

    scope: Any
    task: Task
    cancels = True

    def deadline(self) -> float | None:
        is_running = getattr(self.scope, "_active", False) and not self.scope.cancel_called
        if not is_running or self.scope.deadline == math.inf:
            return None
        deadline: float = self.scope.deadline
        return deadline

    def has_expired(self) -> bool:
        return bool(self.scope.cancel_called)

    def is_unwinding(self) -> bool:
        return self.has_expired() and getattr(self.scope, "_active", False)

    def expire(self) -> None:
        self.scope.deadline = asyncio.get_running_loop().time()


Named = dict[str, Timer]
"""Timeouts, by names that are the same in each pass. A name such as `1/checkout/2` says how many tasks above
the call the timeout is, in which function, and which of that function's timeouts it is.
"""


def around(task: Task, body_task: object) -> Named:
    """Return all timeouts around the call in which a task waits. No step's function may be running in the
    task.
    """
    return scopes_of(task) | blocks_of(task) | above(task, body_task)


def scopes_of(task: Task, level: int = 0) -> Named:
    """Return the timeouts of anyio that a task is in. `level`: how many tasks above the call this one is."""
    timeouts: Named = {}
    for scope in anyio_scopes_of(task):
        if scope.deadline != math.inf:
            host = getattr(scope, "_host_task", None) or task
            timeouts[f"{level}/anyio/{len(timeouts)}"] = _AnyioScope(scope, host)
    return timeouts


def blocks_of(task: Task) -> Named:
    """Return the timeouts of asyncio that a task is in. They can be read only while the task waits."""
    return _named(task, _coroutines_of(task), 0)


def above(task: Task, body_task: object) -> Named:
    """Return the timeouts of the tasks that wait for this one."""
    timeouts: Named = {}
    for waiter, group, level in waiters_of(task, body_task):
        coroutines = _coroutines_of(waiter)
        if group is None:
            timeouts |= scopes_of(waiter, level) | _named(waiter, coroutines, level)
        else:  # the waiter does other work in the group's block, whose timeouts are not around the call
            timeouts |= _named(waiter, _down_to(group, coroutines), level)
    return timeouts


class _Coroutine(NamedTuple):
    """A coroutine or an asynchronous generator that waits."""

    itself: object
    frame: FrameType


def _coroutines_of(task: Task) -> list[_Coroutine]:
    """Return the coroutines in which a task waits, from the outermost, and without millpond's own."""
    coroutines: list[_Coroutine] = []
    inner: Any = task.get_coro()
    while inner is not None:
        itself = inner
        frame = getattr(itself, "cr_frame", None)
        if frame is not None:
            inner = itself.cr_await
        else:  # the object that `async for` awaits has no frame, but refers to its generator
            generators = (held for held in gc.get_referents(inner) if type(held) is AsyncGeneratorType)
            itself = next(generators, None)
            if itself is None or itself.ag_frame is None:
                break
            frame = itself.ag_frame
            inner = itself.ag_await
        if not frame.f_globals.get("__name__", "").startswith("millpond."):
            coroutines.append(_Coroutine(itself, frame))
        elif frame.f_code.co_qualname == CALL_OF_STEP:
            break
    return coroutines


def _down_to(group: object, coroutines: list[_Coroutine]) -> list[_Coroutine]:
    """Return the coroutines from the outermost one to the one that has the block of this TaskGroup."""
    for count, coroutine in enumerate(coroutines, 1):
        if group in _held_by(coroutine.itself):
            return coroutines[:count]
    return []


def _held_by(coroutine: object, depth: int = MANAGERS_DEEP) -> Iterator[object]:
    """Yield the objects of a `_WANTED` type among a coroutine's variables, and among the context managers
    that it is in.
    """
    for before, held in pairwise([None, *gc.get_referents(coroutine)]):
        if type(held) in _WANTED:
            yield held
        elif type(held) is MethodType and getattr(held, "__name__", "") in _EXITS:
            # A `with` block keeps its manager's bound exit method on the frame's stack.
            yield from _within(held.__self__, depth)
        elif type(before) is FunctionType and before.__name__ in _EXITS:
            # Since Python 3.14, it keeps the exit function there, followed by the manager.
            yield from _within(held, depth)


def _within(manager: object, depth: int) -> Iterator[object]:
    """Yield a context manager if its type is `_WANTED`, or else such managers that it has entered."""
    if type(manager) in _WANTED:
        yield manager
    elif depth and isinstance(manager, AsyncExitStack):
        for _is_plain, on_exit in getattr(manager, "_exit_callbacks", ()):
            yield from _within(getattr(on_exit, "__self__", None), depth - 1)
    elif depth:
        for attribute in list(getattr(manager, "__dict__", {}).values()):
            if type(attribute) is asyncio.Timeout:
                yield attribute
            elif type(attribute) is AsyncGeneratorType:  # as in a manager made by `asynccontextmanager`
                yield from _held_by(attribute, depth - 1)


def _named(task: Task, coroutines: list[_Coroutine], level: int) -> Named:
    """Return the timeouts of asyncio in these coroutines of a task, each under its name."""
    timeouts: Named = {}
    counts: dict[str, int] = {}
    for coroutine in coroutines:
        for timer in _timers_in(task, coroutine):
            if timer not in timeouts.values():
                function = coroutine.frame.f_code.co_qualname
                counts[function] = counts.get(function, 0) + 1
                timeouts[f"{level}/{function}/{counts[function]}"] = timer
    return timeouts


def _timers_in(task: Task, coroutine: _Coroutine) -> Iterator[Timer]:
    """Yield the timeouts that one coroutine has. The same timeout may come more than once."""
    for held in _held_by(coroutine.itself):
        if type(held) is asyncio.Timeout and getattr(held, "_task", task) is task:
            yield _Block(held, task)
        elif (timer := _timer_of_as_completed(task, held)) is not None:
            yield timer

    frame = coroutine.frame
    if frame.f_globals is vars(asyncio.tasks):  # `wait`, or `wait_for` of Python 3.11
        future = frame.f_locals.get("waiter")
        handle = frame.f_locals.get("timeout_handle")
        if future is not None and handle is not None:
            yield _Wait(future, task, handle.when(), frame.f_locals.get("fut"))


def _timer_of_as_completed(task: Task, held: object) -> Timer | None:
    handle, unfinished, on_timeout = _parts_of_as_completed(held)
    if handle is None or unfinished is None or on_timeout is None:
        return None
    return _AsCompleted(id(handle), task, handle, unfinished, on_timeout)


def unfinished_in_as_completed(task: Task) -> Iterator[object]:
    """Yield the futures for which the `as_completed` loops of a task still wait."""
    for coroutine in _coroutines_of(task):
        for held in _held_by(coroutine.itself):
            _, unfinished, _ = _parts_of_as_completed(held)
            yield from unfinished or ()


def _parts_of_as_completed(held: Any) -> tuple[Any, ...]:
    """If this object is that of an `as_completed`, return its timer, its unfinished futures, and the function
    that the timer calls. Otherwise all three are None.

    `as_completed` returns an iterator since Python 3.13, and a generator before.
    """
    if type(held) is GeneratorType and held.gi_code is asyncio.as_completed.__code__ and held.gi_frame:
        return tuple(map(held.gi_frame.f_locals.get, ("timeout_handle", "todo", "_on_timeout")))
    if type(held) is _AS_COMPLETED:
        return tuple(getattr(held, name, None) for name in ("_timeout_handle", "_todo", "_handle_timeout"))
    return None, None, None
