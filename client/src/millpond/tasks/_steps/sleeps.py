"""Finds the plain sleeps that race a step, since they are timeouts of the program's own making.

A body can wait for the first of a step and an `asyncio.sleep`, or sleep and then ask `Task.done()`. A later
pass gets the step's outcome at once. So `expiries`, the caller, has to end such a sleep before the outcome
comes, as it does timeouts.

A sleep *counts* if its task is a rival in `asyncio.wait` or `as_completed`, or if its code calls `done`.
Other sleeps, such as those of a rate limiter, decide nothing, and a later pass may well do without them.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final
from weakref import WeakSet

from millpond.tasks._steps.branches import (
    AS_COMPLETED,
    GROUP_EXITS,
    awaited_by,
    frames_of,
    is_of_program,
    package_of,
    waiters_of,
)
from millpond.tasks._steps.timers import CALL_OF_STEP, Named, Task, around, unfinished_in_as_completed

PREFIX: Final = "sleep/"
"""How the name of each sleep begins."""
_RACES: Final = {"_wait", *AS_COMPLETED}
"""The coroutines in which a task may go on as soon as one of several others has ended."""


@dataclass(frozen=True)
class _Sleep:
    """One `asyncio.sleep`. Implements `timers.Timer`."""

    future: asyncio.Future[Any]
    task: Task
    when: float = field(compare=False)
    result: object = field(compare=False)
    cancels = False

    def deadline(self) -> float | None:
        return None if self.future.done() else self.when

    def has_expired(self) -> bool:
        return self.future.done() and not self.future.cancelled()

    def is_unwinding(self) -> bool:
        return False

    def expire(self) -> None:
        if not self.future.done():
            self.future.set_result(self.result)


class Sleeps:
    """Knows the tasks of one pass whose sleeps count."""

    def __init__(self, body_task: object, package: str) -> None:
        """`package` is the program's own."""
        self._body_task = body_task
        self._package = package
        self.branches = WeakSet[Task]()
        """The body's task, those that have called steps, and those for which any of them has waited."""
        if isinstance(body_task, asyncio.Task) and body_task.get_loop() is asyncio.get_running_loop():
            self.branches.add(body_task)

    def note_call(self, task: Task) -> bool:
        """Note that this task calls a step. Returns whether the body can go on before that call has ended,
        and so can see how long it takes.
        """
        waiters = waiters_of(task, self._body_task)
        branches = [task, *(waiter.task for waiter in waiters)]
        self.branches.update(branches)
        is_awaited_by_body = self._body_task in branches
        if not is_awaited_by_body:
            return True
        return any(waiter.group is not None or _is_in_race(waiter.task) for waiter in waiters)

    def running(self) -> Named:
        """Return the sleeps that count, and the timeouts around those in a loop that polls.

        A name such as `sleep/checkout/0.5/1` has the function that has called the sleep, its seconds, and its
        number among the sleeps with the same function and seconds.
        """
        sleeps: Named = {}
        counts = Counter[str]()
        sleepers = self._sleepers()
        for task in sorted(sleepers, key=_number_of):
            frames = sleepers[task]
            callers = [frame for frame in frames if package_of(frame) not in ("asyncio", "anyio")]
            if callers and not is_of_program(callers[-1], self._package):  # a library sleeps
                continue
            variables = frames[-1].f_locals  # those of `asyncio.sleep`
            handle = variables.get("h")
            if handle is None:  # a sleep of no time has no timer
                continue
            function = callers[-1].f_code.co_qualname if callers else ""
            stem = f"{PREFIX}{function}/{variables['delay']}"
            counts[stem] += 1
            name = f"{stem}/{counts[stem]}"
            sleeps[name] = _Sleep(variables["future"], task, handle.when(), variables["result"])
            if _polls(frames):
                for timer_name, timer in around(task, self._body_task).items():
                    sleeps[f"{name}/{timer_name}"] = timer
        return sleeps

    def _sleepers(self) -> dict[Task, list[FrameType]]:
        """Return the tasks whose sleeps count, with their frames. This searches the branches, and all tasks
        that those wait for.
        """
        sleepers: dict[Task, list[FrameType]] = {}
        to_visit = [(task, False) for task in self.branches if not task.done()]  # each with `is_rival`
        seen = set(to_visit)
        while to_visit:
            task, is_rival = to_visit.pop()
            frames = frames_of(task)
            places = {frame.f_code.co_qualname for frame in frames}
            if not frames or CALL_OF_STEP in places:  # a sleep within a step's function does not count
                continue
            if frames[-1].f_code is asyncio.sleep.__code__:
                if is_rival or _polls(frames):
                    sleepers[task] = frames
                continue
            awaited = [
                child
                for child in _awaited_by(task, frames)
                if isinstance(child, asyncio.Task) and not child.done()
            ]
            self.branches.update(awaited)
            are_rivals = is_rival or bool(places & _RACES)
            below = {(child, are_rivals) for child in awaited} - seen
            seen |= below
            to_visit += below
        return sleepers


def _polls(frames: list[FrameType]) -> bool:
    """Whether the code that has called a sleep calls `done` somewhere."""
    return any("done" in frame.f_code.co_names for frame in frames[:-1])


def _is_in_race(task: Task) -> bool:
    return any(frame.f_code.co_qualname in _RACES for frame in frames_of(task))


def _number_of(task: Task) -> tuple[int, str]:
    """Return a key that sorts tasks by the numbers in their default names, and so in the order of their
    starts.
    """
    return len(task.get_name()), task.get_name()


def _awaited_by(task: Task, frames: list[FrameType]) -> Iterator[object]:
    """As `awaited_by`, and also the tasks of a task group or an `as_completed` for which the task waits."""
    yield from awaited_by(task)
    for frame in frames:
        if frame.f_code.co_qualname in GROUP_EXITS:
            yield from getattr(frame.f_locals.get("self"), "_tasks", ())
        elif frame.f_code.co_qualname in AS_COMPLETED:
            yield from unfinished_in_as_completed(task)
