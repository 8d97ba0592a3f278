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
        branches = [task, *(it.task for it in waiters)]
        self.branches.update(branches)
        is_awaited_by_body = self._body_task in branches
        return not is_awaited_by_body or any(it.group is not None or _is_in_race(it.task) for it in waiters)

    def running(self) -> Named:
        """Return the sleeps that count. A name has the function that has called the sleep, its seconds, and
        the place of its task among those with the same two. The timeouts around a loop that polls count too.
        """
        found: Named = {}
        counts = Counter[str]()
        for task, frames in sorted(self._sleepers().items(), key=lambda it: _number_of(it[0])):
            callers = [it for it in frames if package_of(it) not in ("asyncio", "anyio")]
            if callers and not is_of_program(callers[-1], self._package):
                continue
            variables = frames[-1].f_locals
            if (handle := variables.get("h")) is not None:  # a sleep of no time has none
                function = callers[-1].f_code.co_qualname if callers else ""
                name = f"{PREFIX}{function}/{variables['delay']}"
                counts[name] += 1
                sleep = _Sleep(variables["future"], task, handle.when(), variables["result"])
                found[f"{name}/{counts[name]}"] = sleep
                timeouts = around(task, self._body_task) if _polls(frames) else {}
                found |= {f"{name}/{counts[name]}/{its_name}": it for its_name, it in timeouts.items()}
        return found

    def _sleepers(self) -> dict[Task, list[FrameType]]:
        """Return the tasks whose sleeps count, with their frames. It looks at the branches, and at all tasks
        that those wait for.
        """
        found: dict[Task, list[FrameType]] = {}
        left = [(task, False) for task in self.branches if not task.done()]
        seen = set(left)
        while left:
            task, is_rival = left.pop()
            frames = frames_of(task)
            places = {frame.f_code.co_qualname for frame in frames}
            if not frames or CALL_OF_STEP in places:
                continue
            if frames[-1].f_code is asyncio.sleep.__code__:
                if is_rival or _polls(frames):
                    found[task] = frames
                continue
            awaited = [
                it for it in _awaited_by(task, frames) if isinstance(it, asyncio.Task) and not it.done()
            ]
            self.branches.update(awaited)
            below = {(it, is_rival or bool(places & _RACES)) for it in awaited} - seen
            seen |= below
            left += below
        return found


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
