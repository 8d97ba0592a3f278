"""Finds the asyncio tasks of a job, and what each of them waits for.

That takes private parts of asyncio and anyio. If a version lacks such a part, a task counts as busy, or an
exception as seen. So a job waits longer before it is suspended, or a failure is final sooner.
"""

from __future__ import annotations

import asyncio
import gc
import math
import time
from collections.abc import Iterable, Iterator
from contextvars import Context, ContextVar
from types import FrameType
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from millpond.tasks._raised import running_branch, running_step
from millpond.tasks._steps.replay.lineage import marks_of

T = TypeVar("T")

REST: Final = 9
"""A search through all tasks is followed by a pause this many times as long. So searches take at most a tenth
of the loop's time.
"""
# The following sets have the qualified names of coroutines, in all supported versions of Python.
_JOINS: Final = {
    "TaskGroup.__aexit__",
    "TaskGroup._aexit",
    "as_completed.<locals>._wait_for_one",
    "_AsCompletedIterator._wait_for_one",
    "Suspension._park",
    "Turns.take",
    "StepCall._keep_to_path",
    "_let_others_send",
    "TaskBranch.repeat_cancellation",
    "TaskBranch.turn_of_cancellation",
    "TaskBranch.settle_timeouts",
}
"""The coroutines in which a task waits for other tasks of its job, and so is not busy."""
_LOCKS: Final = {"Lock.acquire", "Semaphore.acquire", "Queue.get", "Queue.put", "Queue.join"}
"""The coroutines in which a task may wait for its own job or for another, as at a pool of connections."""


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
    """A busy task beside locks that runs code of the program's package, or for which another task of the job
    waits.
    """


class _Search:
    """Searches all tasks of a loop, once for all the jobs that have asked since the last search."""

    def __init__(self) -> None:
        self.asked: list[tuple[object, str, asyncio.Future[Busy]]] = []
        """Each job that waits for an answer, with its program's package."""
        self.rests_until = 0.0
        self._took_s = math.inf

    def answer(self, loop: asyncio.AbstractEventLoop) -> None:
        asked = self.asked
        self.asked = []
        began = time.thread_time()
        branches = _branches_of(job for job, *_ in asked)
        took_s = time.thread_time() - began
        # One slow search is rather a garbage collection than a sign of many tasks.
        self.rests_until = loop.time() + REST * min(took_s, self._took_s)
        self._took_s = took_s
        for job, package, answer in asked:
            if not answer.done():
                answer.set_result(_busy_among(branches[id(job)], package))


_searches: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, _Search]()


def busy_branches(job: object, package: str) -> asyncio.Future[Busy]:
    """Find the busy tasks of a job, at the next search. `package` is the program's own."""
    loop = asyncio.get_running_loop()
    search = _searches.setdefault(loop, _Search())
    if not search.asked:
        loop.call_at(search.rests_until, search.answer, loop)
    answer = loop.create_future()
    search.asked.append((job, package, answer))
    return answer


def is_any_busy(job: object, in_calls: set[asyncio.Task[Any]]) -> bool:
    """Whether a task of the job is busy, other than the calling one and those that are `in_calls`."""
    return _busy_among(tasks_of(job), "", {*in_calls, asyncio.current_task()}).any is not None


def _busy_among(branches: set[asyncio.Task[Any]], package: str, ignored: Iterable[object] = ()) -> Busy:
    busy = Busy()
    if all(_is_blocked(task) and _is_in_wait(task) for task in branches):
        return busy
    awaited = {future for task in branches for future in awaited_by(task)}
    blocks = {task: _context_of(task).get(running_branch) for task in branches}
    waiting_blocks = {block for task, block in blocks.items() if block and _is_in_wait(task)}
    for task in branches.difference(ignored):
        frames = frames_of(task)
        places = {frame.f_code.co_qualname for frame in frames}
        is_blocked = _is_blocked(task)
        if is_blocked:
            waits_for_own_job = places & _JOINS or all(
                future.done() or future in branches for future in awaited_by(task)
            )
            if waits_for_own_job or blocks[task] in waiting_blocks:
                continue

        own_frames = [frame for frame in frames if _package_of(frame) == package]
        if own_frames:
            name = f"{own_frames[0].f_code.co_qualname} (line {own_frames[0].f_lineno})"
        else:
            name = task.get_name()
        busy = busy._replace(any=name)
        if not (is_blocked and places & _LOCKS):
            busy = busy._replace(beside_locks=name)
            if own_frames or task in awaited:
                return busy._replace(of_program=name)
    return busy


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def marks_at_locks(job: object) -> list[tuple[int, ...]]:
    """Return the `lineage` of each branch that waits at a lock or a queue."""
    places = {task: {frame.f_code.co_qualname for frame in frames_of(task)} for task in tasks_of(job)}
    return [marks_of(_context_of(task)) for task, at in places.items() if at & _LOCKS and not at & _JOINS]


def running_marks(job: object) -> set[int]:
    return {mark for task in tasks_of(job) for mark in marks_of(_context_of(task))}


def has_unseen_error(future: asyncio.Future[Any]) -> bool:
    """Whether a task has ended with an exception that no code has got yet."""
    # asyncio clears this flag when the exception is retrieved.
    return future.done() and getattr(future, "_log_traceback", False)


def unseen_errors(job: object, failed: Iterable[asyncio.Task[Any]]) -> list[BaseException]:
    """Return the exceptions of ended branches that nobody has got yet, as in a
    `gather(return_exceptions=True)` that still waits for other branches. `failed`: the tasks in which steps
    have failed.
    """
    futures = [*failed, *(future for task in tasks_of(job) for future in awaited_by(task))]
    # `exception()` would mark the exception as retrieved.
    errors = [getattr(future, "_exception", None) for future in futures if has_unseen_error(future)]
    return [error for error in errors if error is not None]


def errors_of_groups(job: object) -> Iterator[BaseException]:
    """Yield the exceptions because of which a job's task groups are cancelling their other tasks."""
    for task in tasks_of(job):
        for frame in frames_of(task):
            if frame.f_code.co_qualname == "TaskGroup.__aexit__":
                group = frame.f_locals.get("self")
                yield from getattr(group, "_errors", None) or getattr(group, "_exceptions", ())


def tasks_of(job: object) -> set[asyncio.Task[Any]]:
    """Return the branches of a job on the running loop."""
    return _branches_of([job])[id(job)]


def _branches_of(jobs: Iterable[object]) -> dict[int, set[asyncio.Task[Any]]]:
    """Return the branches of each job, by the job's `id`: the tasks whose context has that job.

    A task that a step's function has started, such as the reader of a connection, is no branch.
    """
    branches = {id(job): set[asyncio.Task[Any]]() for job in jobs}
    for task in asyncio.all_tasks():
        context = _context_of(task)
        for job_id in branches.keys() & map(id, context.values()) if context else ():
            step = context.get(running_step)
            if step is None or id(step.job) != job_id:
                branches[job_id].add(task)
    return branches


def set_in(task: asyncio.Task[Any], variable: ContextVar[T], value: T) -> None:
    """Set a context variable in a task of the running loop, so that the tasks that it starts inherit it."""
    if task is asyncio.current_task():
        variable.set(value)
    elif task.get_loop() is asyncio.get_running_loop():
        _context_of(task).run(variable.set, value)


def caller_of(task: asyncio.Task[Any]) -> asyncio.Task[Any]:
    """Return the task whose `wait_for` has started this one, as in Python 3.11, or else the task itself."""
    for callback, _ in getattr(task, "_callbacks", None) or ():
        if getattr(getattr(callback, "func", None), "__name__", "") == "_release_waiter":
            for wake, _ in callback.args[0]._callbacks or ():  # noqa: SLF001 - see the module's text
                return caller_of(wake.__self__)
    return task


def _context_of(task: asyncio.Task[Any]) -> Context:
    if hasattr(task, "get_context"):
        context: Context = task.get_context()
        return context
    for candidate in gc.get_referents(task):  # Python 3.11
        if type(candidate) is Context:
            return candidate
    return Context()


def _is_blocked(task: asyncio.Task[Any]) -> bool:
    waiter = getattr(task, "_fut_waiter", None)
    return waiter is not None and not waiter.done()


def _is_in_wait(task: asyncio.Task[Any]) -> bool:
    return any(frame.f_code.co_qualname == "Suspension._park" for frame in reversed(frames_of(task)))


def frames_of(task: asyncio.Task[Any]) -> list[FrameType]:
    """Return the frames of the coroutines in which a task waits, from the outermost."""
    frames = list[FrameType]()
    inner: object = task.get_coro()
    while (frame := getattr(inner, "cr_frame", None)) is not None:
        frames.append(frame)
        inner = getattr(inner, "cr_await", None)
    return frames


def awaited_by(task: asyncio.Task[Any]) -> Iterator[asyncio.Future[Any]]:
    """Yield the futures for which a task waits. For a `gather`, `wait` or `wait_for`, those are the futures
    that it was given, and at the end of a `TaskGroup`, they are its tasks.
    """
    to_visit = [getattr(task, "_fut_waiter", None)]
    frames = frames_of(task)
    if frames and frames[-1].f_globals.get("__name__") == "asyncio.tasks":
        variables = frames[-1].f_locals
        by_function = {"_wait": list(variables.get("fs", ())), "wait_for": [variables.get("fut")]}
        to_visit = by_function.get(frames[-1].f_code.co_name, to_visit)
    elif frames and frames[-1].f_globals.get("__name__") == "asyncio.taskgroups":
        to_visit += getattr(frames[-1].f_locals.get("self"), "_tasks", ())
    while to_visit:
        future = to_visit.pop()
        if children := getattr(future, "_children", None):  # the future of a `gather`
            to_visit += children
        elif future is not None:
            yield future
