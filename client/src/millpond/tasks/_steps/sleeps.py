"""Finds the plain sleeps that race a step, since they are timeouts of the program's own making.

A body can wait for the first of a step and an `asyncio.sleep`, or sleep and then ask `Task.done()`. A later
pass gets the step's outcome at once, so `expiries` has to end those sleeps before that, as it does timeouts.
A sleep counts if its task calls steps or is the body's, or if such a task has waited for it. So that of a
heartbeat in the background does not.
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
from millpond.tasks._steps.timers import CALL_OF_STEP, Named, Task, unfinished_in_as_completed

_RACES: Final = {"_wait", *AS_COMPLETED}
"""Where a task may go on as soon as one of several others has ended."""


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
        """`package`: that of the program."""
        self._body_task = body_task
        self._package = package
        self._branches = WeakSet[Task]()
        if isinstance(body_task, asyncio.Task) and body_task.get_loop() is asyncio.get_running_loop():
            self._branches.add(body_task)

    def note_call(self, task: Task) -> None:
        """Note that this task calls a step."""
        if task not in self._branches:
            self._branches.update([task, *(it.task for it in waiters_of(task, self._body_task))])

    def can_outrun(self, task: Task) -> bool:
        """Whether the body can go on before this task has ended, and so can see how long the task takes."""
        waiters = waiters_of(task, self._body_task)
        is_awaited_by_body = self._body_task in (task, *(it.task for it in waiters))
        return not is_awaited_by_body or any(it.group is not None or _is_in_race(it.task) for it in waiters)

    def running(self) -> Named:
        """Return the sleeps under way. A name has the function that has called the sleep, and the place of
        its task among those in that function.
        """
        found: Named = {}
        counts = Counter[str]()
        for task, frames in sorted(self._sleepers(), key=lambda it: _number_of(it[0])):
            callers = [it for it in frames if package_of(it) not in ("asyncio", "anyio")]
            if callers and not is_of_program(callers[-1], self._package):
                continue
            variables = frames[-1].f_locals
            if (handle := variables.get("h")) is not None:  # a sleep of no time has none
                function = callers[-1].f_code.co_qualname if callers else ""
                counts[function] += 1
                sleep = _Sleep(variables["future"], task, handle.when(), variables["result"])
                found[f"sleep/{function}/{counts[function]}"] = sleep
        return found

    def _sleepers(self) -> Iterator[tuple[Task, list[FrameType]]]:
        """Yield the branches that sleep outside steps. The tasks that a branch waits for become branches."""
        tasks = list(self._branches)
        for task in tasks:  # which grows meanwhile
            frames = frames_of(task)
            if task.done():
                self._branches.discard(task)
            if not frames or any(frame.f_code.co_qualname == CALL_OF_STEP for frame in frames):
                continue
            if frames[-1].f_code is asyncio.sleep.__code__:
                yield task, frames
                continue
            for awaited in _awaited_by(task, frames):
                if isinstance(awaited, asyncio.Task) and not awaited.done() and awaited not in self._branches:
                    self._branches.add(awaited)
                    tasks.append(awaited)


def _is_in_race(task: Task) -> bool:
    return any(frame.f_code.co_qualname in _RACES for frame in frames_of(task))


def _number_of(task: Task) -> tuple[int, str]:
    """Return what sorts tasks by the numbers in their names, which are in the order of their starts."""
    return len(task.get_name()), task.get_name()


def _awaited_by(task: Task, frames: list[FrameType]) -> Iterator[object]:
    yield from awaited_by(task)
    for frame in frames:
        if frame.f_code.co_qualname in GROUP_EXITS:
            yield from getattr(frame.f_locals.get("self"), "_tasks", ())
        elif frame.f_code.co_qualname in AS_COMPLETED:
            yield from unfinished_in_as_completed(task)
