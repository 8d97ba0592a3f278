"""Finds the asyncio tasks of a job, what each of them waits for, and which tasks wait for it.

That takes private parts of asyncio and anyio. If a version lacks such a part, a task counts as busy, or an
exception as seen. So a job waits longer before it is suspended, or a failure is final sooner.

`suspension` and `turns` ask which branches are busy. `coroutines`, `timers` and `sleeps` follow the tasks
above a call, as to find the timeouts around it.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import sysconfig
import time
from collections.abc import Iterable, Iterator
from contextvars import Context
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from millpond.tasks._raised import running_step

REST: Final = 9
"""A search through all tasks is followed by a pause this many times as long. So searches take at most a tenth
of the loop's time.
"""
# The following sets have the qualified names of coroutines, in all supported versions of Python.
GROUP_EXITS: Final = {"TaskGroup.__aexit__", "TaskGroup._aexit"}
AS_COMPLETED: Final = {"as_completed.<locals>._wait_for_one", "_AsCompletedIterator._wait_for_one"}
_JOINS: Final = {
    *GROUP_EXITS,
    *AS_COMPLETED,
    "Suspension._park",
    "Turns.take",
    "TaskBranch.repeat_cancellation",
    "TaskBranch.turn_of_cancellation",
    "TaskBranch.settle_timeouts",
}
"""The coroutines in which a task waits for other tasks of its job, and so is not busy."""
_LOCKS: Final = {"Lock.acquire", "Semaphore.acquire", "Queue.get", "Queue.put", "Queue.join"}
"""The coroutines in which a task may wait for its own job or for another, as at a pool of connections."""
_LIBRARIES: Final = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
"""The directories of the standard library and of installed packages."""


class Busy(NamedTuple):
    """The busy tasks of a job: those that can run, or wait for a timer, a socket or a thread. Each field has
    the name of one such task, or None.
    """

    any: str | None = None
    beside_locks: str | None = None
    """A busy task that is not at a lock or a queue, where it might only be waiting for the job's
    own tasks.
    """
    of_program: str | None = None
    """A busy task beside locks that runs the program's own code, or for which another task of the
    job waits.
    """


class _Search:
    """Searches all tasks of a loop, once for all the jobs that have asked since the last search."""

    def __init__(self) -> None:
        self.asked: list[tuple[object, str, asyncio.Future[Busy]]] = []
        """Each job that waits for an answer, with its program's package."""
        self.rests_until = 0.0

    def answer(self, loop: asyncio.AbstractEventLoop) -> None:
        asked = self.asked
        self.asked = []
        began = time.thread_time()
        branches = _branches_of(job for job, *_ in asked)
        self.rests_until = loop.time() + REST * (time.thread_time() - began)
        for job, package, answer in asked:
            if not answer.done():
                answer.set_result(_busy_among(branches[id(job)], package))


_searches: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, _Search]()


def busy_branches(job: object, package: str) -> asyncio.Future[Busy]:
    """Find the busy tasks of a job, at the next search. `package` is the program's own, even if it is
    installed.
    """
    loop = asyncio.get_running_loop()
    search = _searches.setdefault(loop, _Search())
    if not search.asked:
        loop.call_at(search.rests_until, search.answer, loop)
    search.asked.append((job, package, answer := loop.create_future()))
    return answer


def _busy_among(branches: set[asyncio.Task[Any]], package: str) -> Busy:
    busy = Busy()
    awaited = {future for task in branches for future in awaited_by(task)}
    for task in branches:
        frames = frames_of(task)
        places = {frame.f_code.co_qualname for frame in frames}
        waiter = getattr(task, "_fut_waiter", None)
        is_blocked = waiter is not None and not waiter.done()
        if is_blocked and (places & _JOINS or all(it.done() or it in branches for it in awaited_by(task))):
            continue

        own = [frame for frame in frames if is_of_program(frame, package)]
        name = f"{own[0].f_code.co_qualname} (line {own[0].f_lineno})" if own else task.get_name()
        busy = busy._replace(any=name)
        if not (is_blocked and places & _LOCKS):
            busy = busy._replace(beside_locks=name)
            if own or task in awaited:
                return busy._replace(of_program=name)
    return busy


def package_of(frame: FrameType) -> str:
    """Return the first part of the name of a frame's module."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def is_of_program(frame: FrameType, package: str) -> bool:
    """Whether a frame runs the program's own code, and not that of a library."""
    module = package_of(frame)
    return module == package or not (module == "millpond" or frame.f_code.co_filename.startswith(_LIBRARIES))


def is_at_lock(task: asyncio.Task[Any]) -> bool:
    """Whether a task waits at a lock or a queue, as an idle member of a pool does."""
    return any(frame.f_code.co_qualname in _LOCKS for frame in frames_of(task))


def has_unseen_error(future: asyncio.Future[Any]) -> bool:
    """Whether a task has ended with an exception that no code has got yet."""
    # asyncio clears this flag when the exception is retrieved.
    return future.done() and getattr(future, "_log_traceback", False)


def unseen_errors(job: object, failed: Iterable[asyncio.Task[Any]]) -> list[BaseException]:
    """Return the exceptions of ended branches that nobody has got yet, as in a `gather` that returns them."""
    futures = [*failed, *(it for task in tasks_of(job) for it in awaited_by(task))]
    unseen = [it for it in futures if has_unseen_error(it)]
    return [error for it in unseen if (error := getattr(it, "_exception", None)) is not None]


def tasks_of(job: object) -> set[asyncio.Task[Any]]:
    """Return the branches of a job on the running loop."""
    return _branches_of([job])[id(job)]


def _branches_of(jobs: Iterable[object]) -> dict[int, set[asyncio.Task[Any]]]:
    """By the `id` of each job. What a step's function has started, such as a connection's reader, is none."""
    found = {id(job): set[asyncio.Task[Any]]() for job in jobs}
    for task in asyncio.all_tasks():
        # Python 3.11 lacks `get_context`.
        contexts = [task.get_context()] if hasattr(task, "get_context") else gc.get_referents(task)
        context = next((it for it in contexts if isinstance(it, Context)), Context())
        step = context.get(running_step)
        for job in found.keys() & map(id, context.values()):
            if step is None or id(step.job) != job:
                found[job].add(task)
    return found


def frames_of(task: asyncio.Task[Any]) -> list[FrameType]:
    """Return the frames of the coroutines in which a task waits, from the outermost."""
    frames = list[FrameType]()
    inner: object = task.get_coro()
    while (frame := getattr(inner, "cr_frame", None)) is not None:
        frames.append(frame)
        inner = getattr(inner, "cr_await", None)
    return frames


def awaited_by(task: asyncio.Task[Any]) -> Iterator[asyncio.Future[Any]]:
    """Yield the futures behind the `gather`, `wait` or `wait_for` at which a task is."""
    left = [getattr(task, "_fut_waiter", None)]
    for frame in frames_of(task)[-1:]:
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


class Waiter(NamedTuple):
    """A task that waits for its child, or only has that in this TaskGroup."""

    task: asyncio.Task[Any]
    group: object | None
    level: int
    """1 if its child is the task that was asked about, 2 if it is the waiter of that one, and so on."""


def waiters_of(task: asyncio.Task[Any], body_task: object) -> list[Waiter]:
    """Return the tasks up to the body's that wait for this one, also through others, the nearest first."""
    found = [Waiter(task, None, 0)]
    for below in found:  # which grows meanwhile
        if below.task is body_task:
            continue
        for above, group in _direct_waiters_of(below.task).items():
            if all(it.task is not above for it in found):
                found.append(Waiter(above, group, below.level + 1))
    return found[1:]


def _direct_waiters_of(task: asyncio.Task[Any]) -> dict[asyncio.Task[Any], object | None]:
    """Follow the callbacks by which the end of a task wakes others."""
    found: dict[asyncio.Task[Any], object | None] = {}
    futures: list[asyncio.Future[Any]] = [task]
    for future in futures:  # which grows meanwhile
        for callback, _context in getattr(future, "_callbacks", None) or ():
            owner = getattr(callback, "__self__", None)
            if isinstance(owner, asyncio.Task):
                found[owner] = None
            elif isinstance(owner, asyncio.TaskGroup) and (parent := getattr(owner, "_parent_task", None)):
                found.setdefault(parent, None if getattr(owner, "_exiting", False) else owner)
            else:
                futures += [it for it in _ended_by(callback) if it not in futures]
    if (group := _scope_of_anyio_group(task)) is not None:
        is_exiting = any(it.f_code.co_qualname == "TaskGroup.__aexit__" for it in frames_of(group.host))
        found.setdefault(group.host, None if is_exiting else group.scope)
    return found


class _GroupScope(NamedTuple):
    """The cancel scope of a task group of anyio, and the task that has the group's block."""

    scope: object
    host: asyncio.Task[Any]


def _scope_of_anyio_group(task: asyncio.Task[Any]) -> _GroupScope | None:
    """Return the cancel scope of the task group of anyio that has started a task."""
    for scope in anyio_scopes_of(task):
        if isinstance(host := getattr(scope, "_host_task", None), asyncio.Task) and host is not task:
            return _GroupScope(scope, host)
    return None


def anyio_scopes_of(task: asyncio.Task[Any]) -> Iterator[Any]:
    """Yield the cancel scopes of anyio that a task is in, from the innermost."""
    states = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", {})
    scope = getattr(states.get(task), "cancel_scope", None)
    while scope is not None:
        yield scope
        scope = getattr(scope, "_parent_scope", None)


def _ended_by(callback: Any) -> Iterator[asyncio.Future[Any]]:
    """Yield the futures that a callback of `gather`, `wait`, `wait_for`, `shield` or `as_completed` ends."""
    function = getattr(callback, "func", callback)
    if getattr(function, "__module__", None) != "asyncio.tasks":
        return
    cells = getattr(function, "__closure__", None) or ()
    held = [*getattr(callback, "args", ()), *gc.get_referents(*cells)]
    held.append(getattr(getattr(function, "__self__", None), "_done", None))
    for it in held:
        if isinstance(it, asyncio.Queue):
            yield from getattr(it, "_getters", ())
        elif isinstance(it, asyncio.Future) and not isinstance(it, asyncio.Task):
            yield it
