"""Decides which calls of a job that is cancelled gracefully raise JobCancelled (rule J13).

Every call raises it, unless the call *undoes* steps. A call does that

- in a block of `current().undoing()`,
- in an `except` block for JobCancelled, also in an asyncio task that was started there,
- in a branch whose own call has raised JobCancelled before, and in the branches that it starts afterwards.

A branch that is not known to undo steps never goes forward. If one of its refused calls may have been a
refund all the same, `Refusals` says so, and the job fails instead of ending as cancelled.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from millpond._core.tasks.journal import Entry
from millpond.tasks._raised import has_cancellation, running_job
from millpond.tasks._steps.refusals import Refusals

_undoing_pass: Final[ContextVar[object]] = ContextVar("millpond_undoing", default=None)
"""The mark of the pass whose steps this context undoes. New tasks and copied contexts inherit it."""


class Parent(NamedTuple):
    """An asyncio task above a branch. Unless it `is_waiting`, it only has its child in a TaskGroup."""

    task: Any
    is_waiting: bool


ParentsOf = Callable[[Any], Sequence[Parent]]
"""Returns the tasks above an asyncio task, the nearest first."""


class Undoing:
    """Which branches of one pass undo steps. A `task` of None stands for the calling thread."""

    def __init__(self, body_task: object, body_thread: int) -> None:
        self._body_task = body_task
        self._mark = object()
        self.refusals = Refusals(body_task, body_thread)
        self._told_turn: int | None = None
        """The turn of the first JobCancelled."""
        self._callers = WeakSet[Any]()
        """The asyncio tasks beside the body's own that have made a call, or have waited for one that has."""
        self._forward = WeakSet[Any]()
        """The asyncio tasks that were not started in order to undo steps."""
        self._informed = WeakSet[Any]()
        """The asyncio tasks whose contexts have the mark for good."""
        self._told: dict[Any, str] = {}
        """The asyncio tasks beside the body's own that have got JobCancelled, and in which step."""
        self._undoers: dict[Any, str] = {}
        """Those of them that have made another call since."""
        self.has_undone = False
        """Whether a call that undoes steps has begun after the first JobCancelled."""
        self.has_left_busy_branch = False

    @property
    def has_told(self) -> bool:
        """Whether any call has raised JobCancelled."""
        return self._told_turn is not None

    @property
    def open_branches(self) -> list[Any]:
        """The asyncio tasks that have called steps, and may still have some to undo."""
        return [task for task in self._callers if not task.done()]

    @property
    def cut_off_step(self) -> str | None:
        """A step whose branch has got JobCancelled, and was cancelled while it undid its steps."""
        return next((name for task, name in self._undoers.items() if task.cancelled()), None)

    @contextmanager
    def block(self) -> Iterator[None]:
        """Let the calls within undo steps."""
        token = _undoing_pass.set(self._mark)
        try:
            yield
        finally:
            _undoing_pass.reset(token)

    @contextmanager
    def calling(
        self, task: object, parents: Sequence[Parent], handled: BaseException | None
    ) -> Iterator[None]:
        """Surround a call. `handled`: the exception in whose `except` block it is made."""
        if task is not None:
            branches = (task, *(it.task for it in parents))
            self._callers.update(it for it in branches if it is not self._body_task)
        if self.has_told:
            self._note_late_call(task, parents, handled)
        with self.refusals.calling(task):
            yield

    def _note_late_call(self, task: object, parents: Sequence[Parent], handled: BaseException | None) -> None:
        if task in self._told:
            self._undoers[task] = self._told[task]
        caught = [handled] if has_cancellation(handled) else self._caught_by_starter(task, parents)
        if caught:
            self._mark_branch(task)
            self.refusals.note_caught(caught)
        self.has_undone |= self.undoes(handled)

    def _mark_branch(self, task: object) -> None:
        # The thread of a pool keeps its own context for the next item, which has not been told.
        has_context_of_job = task is not None or running_job.get() is not None
        if has_context_of_job:
            _undoing_pass.set(self._mark)
        if task is not None:
            self._informed.add(task)

    def undoes(self, handled: BaseException | None) -> bool:
        """Whether the current call undoes steps. `handled` is as for `calling`."""
        return _undoing_pass.get() is self._mark or has_cancellation(handled)

    def note_told(
        self,
        entry: Entry,
        error: BaseException,
        task: object,
        others: Iterable[object],
        parents_of: ParentsOf,
    ) -> None:
        """Note that a call raises JobCancelled. `others`: the job's other asyncio tasks."""
        is_late = self._told_turn is not None and entry.after >= self._told_turn
        parents = [it.task for it in parents_of(task)]
        self.refusals.note(entry, error, task, parents, is_late=is_late, is_new=task not in self._forward)

        known = (*others, *self._callers, self._body_task)
        new = [it for it in known if it is not None and it not in self._forward]
        self._forward.update([it for it in new if not self._caught_by_starter(it, parents_of(it))])
        self._told_turn = min(entry.turn, self._told_turn or entry.turn)
        self._mark_branch(task)
        if task is not None and task is not self._body_task:
            self._told[task] = entry.name

    def _caught_by_starter(self, task: object, parents: Sequence[Parent]) -> list[BaseException]:
        """Return the JobCancelled in whose `except` block an asyncio task was started, if that is certain."""
        if task is None or task in self._forward or not self.has_told:
            return []
        for parent in parents:
            caught = _cancellations_handled_by(parent.task)
            if caught or parent.task in self._forward:
                return caught

        # No older task waits for this one, so each branch that may have started it has to be in such a block.
        branches = (self._body_task, *self._callers)
        starters = [it for it in branches if it in self._forward and it not in self._informed]
        caught_by_each = [_cancellations_handled_by(it) for it in starters if not it.done()]
        return [error for caught in caught_by_each for error in caught] if all(caught_by_each) else []


def handled_by(task: Any) -> Iterator[BaseException]:
    """Yield the exceptions in whose `except` blocks an asyncio task waits."""
    coroutine = task.get_coro()
    while getattr(coroutine, "cr_await", None) is not None:
        last = gc.get_referents(coroutine)[-1]  # CPython visits that exception after the coroutine's frame
        if isinstance(last, BaseException):
            yield last
        coroutine = coroutine.cr_await


def _cancellations_handled_by(task: Any) -> list[BaseException]:
    return [error for error in handled_by(task) if has_cancellation(error)]
