"""Decides which calls of a job that is cancelled gracefully raise JobCancelled (rule J13).

The first call does, and so does every call that was under way then. Each other asyncio task that existed then
gets it at its next call, unless it waits for a task that has got it. All further calls undo steps, and run as
usual.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from weakref import WeakSet

from millpond.tasks._raised import JobCancelled, leaves_of


class Undoing:
    """Which branches of one pass have been told of the job's cancellation."""

    def __init__(self, body_task: object) -> None:
        self._body_task = body_task
        self._told_turn: int | None = None
        """The turn of the first JobCancelled."""
        self._callers = WeakSet[Any]()
        """The asyncio tasks beside the body's own that have made a call, or have waited for one that has."""
        self._untold = WeakSet[Any]()
        self._told: dict[Any, str] = {}
        """The asyncio tasks beside the body's own that have got JobCancelled, and in which step."""
        self._undoers: dict[Any, str] = {}
        """Those of them that have made another call since."""
        self.has_gone_on = False
        """Whether a call has begun after the first JobCancelled."""

    @property
    def has_told(self) -> bool:
        return self._told_turn is not None

    @property
    def open_branches(self) -> list[Any]:
        """The asyncio tasks that have called steps, and may still have some to undo."""
        return [task for task in self._callers if not task.done()]

    @property
    def cut_off_step(self) -> str | None:
        """A step whose branch has got JobCancelled, and was cancelled while it undid its steps."""
        return next((name for task, name in self._undoers.items() if task.cancelled()), None)

    def note_call(self, task: object, parents: Iterable[object]) -> None:
        """Note a call in this asyncio task, or with None in a thread. `parents` wait for that task."""
        self.has_gone_on = self.has_told
        if task is not None and task is not self._body_task:
            self._callers.update(it for it in (task, *parents) if it is not self._body_task)
        if task in self._told:
            self._undoers[task] = self._told[task]

    def note_told(
        self, turn: int, task: object, name: str, *, others: Iterable[object], parents: Iterable[object]
    ) -> None:
        """`others`: the job's other asyncio tasks. `parents`: those of them that wait for this one."""
        if not self.has_told:
            self._untold.update(it for it in others if it is not self._body_task)
        self._told_turn = min(turn, self._told_turn or turn)
        if task is not None and task is not self._body_task:
            self._untold.difference_update((task, *parents))
            self._told[task] = name

    def must_tell(self, after: int, task: object, handled: BaseException | None) -> bool:
        """`after`: the latest turn that the body had got when the call began, maybe in an earlier pass.
        `handled`: the exception in whose `except` block the call is made.
        """
        if self._told_turn is None or after < self._told_turn:
            return True
        has_caught = handled is not None and any(isinstance(it, JobCancelled) for it in leaves_of(handled))
        return task is not None and task in self._untold and not has_caught
