"""Decides which calls of a job that is cancelled gracefully raise JobCancelled (rule J13).

The first call does, and so does every call that was under way then. Each other asyncio task that existed then
gets it at its next call, unless it has learned of it from another. A new task or thread stands for the task
that waits for it, or else for the body. All further calls undo steps, and run as usual.

The function of a step in an `except` block always runs, since it may undo another step already.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from weakref import WeakSet

from millpond.tasks._raised import JobCancelled, leaves_of


class Parent(NamedTuple):
    """An asyncio task above a branch. Unless it `is_waiting`, it only has its child in a TaskGroup."""

    task: Any
    child: Any
    is_waiting: bool
    is_watching: bool
    """Whether it waits in `asyncio.wait`, which hands on no exception."""


ParentsOf = Callable[[Any], Iterable[Parent]]
"""Returns the tasks above an asyncio task, the nearest first."""


class Undoing:
    """Which branches of one pass have been told of the job's cancellation."""

    def __init__(self, body_task: object, body_thread: int) -> None:
        self._body_task = body_task
        self._body_thread = body_thread
        self._is_body_thread_in_call = False
        self._is_body_thread_untold = False
        """Nobody can tell what a thread waits for. But while it is in a call, it waits for no other."""
        self._told_turn: int | None = None
        """The turn of the first JobCancelled."""
        self._callers = WeakSet[Any]()
        """The asyncio tasks beside the body's own that have made a call, or have waited for one that has."""
        self._untold = WeakSet[Any]()
        self._informed = WeakSet[Any]()
        """The asyncio tasks that have got JobCancelled from a call, or have made one while handling it."""
        self._heirs: dict[Any, set[Parent]] = {}
        """The tasks above those that were told. Each learns of it when its child has ended."""
        self._told: dict[Any, str] = {}
        """The asyncio tasks beside the body's own that have got JobCancelled, and in which step."""
        self._undoers: dict[Any, str] = {}
        """Those of them that have made another call since."""
        self.has_gone_on = False
        """Whether a call has begun after the first JobCancelled."""
        self.has_left_busy_branch = False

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

    @contextmanager
    def calling(
        self, task: object, parents: Iterable[Parent], handled: BaseException | None
    ) -> Iterator[None]:
        """Surround a call in this asyncio task, or with None in a thread. `handled`: the exception in whose
        `except` block it is made.
        """
        self.has_gone_on = self.has_told
        if task is not None and task is not self._body_task:
            branches = (task, *(it.task for it in parents))
            self._callers.update(it for it in branches if it is not self._body_task)
        if task in self._told:
            self._undoers[task] = self._told[task]
        if handled is not None and _has_cancellation(handled):
            self._note_informed(task)

        if is_body_thread := self._is_body_thread(task):
            self._is_body_thread_in_call = True
        try:
            yield
        finally:
            if is_body_thread:
                self._is_body_thread_in_call = False

    def _is_body_thread(self, task: object) -> bool:
        return task is None and threading.get_ident() == self._body_thread

    def _note_informed(self, task: object) -> None:
        if task is not None:
            self._informed.add(task)
        elif self._is_body_thread(task):
            self._is_body_thread_untold = False

    def note_told(
        self, turn: int, task: object, name: str, *, others: Iterable[object], parents_of: ParentsOf
    ) -> None:
        """`others`: the job's other asyncio tasks."""
        if not self.has_told:
            self._untold.update(it for it in (*others, *self._callers, self._body_task) if it is not None)
            self._is_body_thread_untold = self._is_body_thread_in_call
        # The parent of new siblings learns of it when this task ends, but they do not.
        new = [it for it in others if it not in self._untold]
        self._untold.update(it for it in new if self._is_untold(it, parents_of(it)))
        self._told_turn = min(turn, self._told_turn or turn)
        self._note_informed(task)
        if task is not None and task is not self._body_task:
            self._told[task] = name
        for parent in parents_of(task):
            self._heirs.setdefault(parent.task, set()).add(parent)

    def must_tell(self, after: int, task: object, parents: Iterable[Parent]) -> bool:
        """`after`: the latest turn that the body had got when the call began, maybe in an earlier pass."""
        if self._told_turn is None or after < self._told_turn:
            return True
        if self._is_body_thread(task):
            return self._is_body_thread_untold
        return self._is_untold(task, parents)

    def _is_untold(self, task: object, parents: Iterable[Parent]) -> bool:
        for each in () if task is None else (task, *(it.task for it in parents)):
            if self._is_informed(each):
                return False
            if each in self._untold:
                return True
        # Nobody is known to wait for it. It may belong to any task that undoes its steps.
        running = [it for it in (*self._untold, *self._informed) if not it.done()]
        return self._body_task in running and not any(map(self._is_informed, running))

    def _is_informed(self, task: Any) -> bool:
        is_handling = any(map(_has_cancellation, handled_by(task)))
        if is_handling:
            self._informed.add(task)
        return task in self._informed or any(map(self._has_learned, self._heirs.get(task, ())))

    def _has_learned(self, parent: Parent) -> bool:
        """A parent that goes on because another child has failed still has to be told. So does one that has
        not got its child's exception.
        """
        child = parent.child
        if not child.done() or child.cancelled() or getattr(child, "_log_traceback", False):
            return False
        if (error := child.exception()) is not None:
            return _has_cancellation(error) and (not parent.is_watching or _has_left(error, child))
        return parent.is_waiting and self._is_informed(child)


def handled_by(task: Any) -> Iterator[BaseException]:
    """Yield the exceptions in whose `except` blocks an asyncio task waits."""
    coroutine = task.get_coro()
    while getattr(coroutine, "cr_await", None) is not None:
        last = gc.get_referents(coroutine)[-1]  # CPython visits that exception after the coroutine's frame
        if isinstance(last, BaseException):
            yield last
        coroutine = coroutine.cr_await


def _has_left(error: BaseException, task: Any) -> bool:
    """Whether the exception of an asyncio task has been raised again outside it."""
    outermost = error.__traceback__
    return outermost is not None and outermost.tb_frame.f_code is not getattr(
        task.get_coro(), "cr_code", None
    )


def _has_cancellation(error: BaseException) -> bool:
    return any(isinstance(it, JobCancelled) for it in leaves_of(error))


def is_failure(error: BaseException | None) -> bool:
    """Whether this is an ordinary exception, and not the cancellation of the job or of a task."""
    return isinstance(error, Exception) and not _has_cancellation(error)
