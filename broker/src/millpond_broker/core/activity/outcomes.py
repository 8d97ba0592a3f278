"""Counts how the attempts of each task have ended, in a bounded amount of memory.

`jobs.outcomes` reports the attempts of the jobs whose state this broker leads. `wire.failing` has the rule
that judges the counts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from millpond.wire.failing import SLICE_MS, SLICES, Slice

TASKS_MAX: Final = 2000
"""How many tasks are counted. A new one replaces the one that has had no attempt for the longest time."""
IDLE_MS_MAX: Final = 2 * 3_600_000
"""A task without attempts is forgotten after this long: twice the longest default wait for a retry."""
TEXT_CHARACTERS_MAX: Final = 200
"""The length to which the name of a task, and its error, are cut."""


@dataclass(slots=True)
class TaskOutcomes:
    """The attempts of one task, or of a work queue in one partition."""

    slices: deque[Slice] = field(default_factory=lambda: deque(maxlen=SLICES))
    """The latest slices with attempts, oldest first."""
    failed: int = 0
    """All failed attempts so far."""
    error: str = ""
    """The first line of the latest error."""

    def add(self, now_ms: int, done: int, failed: int, error: str) -> None:
        """Count attempts that have just ended. `error` is that of the last one that failed."""
        if failed:
            self.failed += failed
            self.error = error[:TEXT_CHARACTERS_MAX].partition("\n")[0]
        number = now_ms // SLICE_MS
        slices = self.slices
        while slices and slices[-1].number > number:  # the clock was set back
            slices.pop()
        before = slices.pop() if slices and slices[-1].number == number else Slice(number, 0, 0)
        slices.append(Slice(number, before.done + done, before.failed + failed))


def merged(parts: Iterable[TaskOutcomes], now_ms: int) -> TaskOutcomes:
    """Add up the recent attempts of a queue's partitions."""
    total = TaskOutcomes()
    for (number, done, failed), error in sorted((each, part.error) for part in parts for each in part.slices):
        if number * SLICE_MS > now_ms - IDLE_MS_MAX:
            total.add(number * SLICE_MS, done, failed, error)
    return total


class Outcomes:
    """The outcomes of all tasks, by the id of their app's state topic and their name."""

    def __init__(self, tasks_max: int = TASKS_MAX) -> None:
        self._tasks_max = tasks_max
        self._tasks: dict[tuple[bytes, str], TaskOutcomes] = {}

    def count(self, topic_id: bytes, task: str, now_ms: int, error: str | None = None) -> None:
        """Count an attempt that has failed with `error`, or has succeeded if that is None."""
        key = topic_id, task[:TEXT_CHARACTERS_MAX]
        # Inserting it again keeps the tasks in the order of their latest attempts.
        outcomes = self._tasks.pop(key) if key in self._tasks else TaskOutcomes()
        self._tasks[key] = outcomes
        if len(self._tasks) > self._tasks_max:
            del self._tasks[next(iter(self._tasks))]
        outcomes.add(now_ms, done=int(error is None), failed=int(error is not None), error=error or "")

    def recent(self, now_ms: int) -> dict[tuple[bytes, str], TaskOutcomes]:
        """Forget the tasks that are idle, and return the others."""
        oldest = (now_ms - IDLE_MS_MAX) // SLICE_MS
        self._tasks = {key: its for key, its in self._tasks.items() if its.slices[-1].number > oldest}
        return self._tasks
