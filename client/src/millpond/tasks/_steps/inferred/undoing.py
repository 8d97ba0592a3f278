"""Decides which calls of a job that is cancelled gracefully raise JobCancelled (rule J13).

Every call raises it, unless the call *undoes* steps. A call does that if it is made

- in a block of `current().undoing()`,
- in an `except` block for JobCancelled, also in an asyncio task that was started there,
- in a branch whose own call has raised JobCancelled before, and in the branches that it starts afterwards.

The function of a step also runs in the `except` block of any failure, since it may be a *refund*: a step that
undoes another, which the body has begun before the cancellation came.

A branch that is not known to undo steps never goes forward. If one of its refused calls may have been a
refund all the same, `Refusals` says so, and the job fails instead of ending as cancelled.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakSet

from millpond._jobs.history import Entry, Kind
from millpond.tasks._raised import JobCancelled, RunningStep, has_cancellation, is_failure, running_job
from millpond.tasks._steps import branches
from millpond.tasks._steps.inferred.refusals import Refusals
from millpond.tasks._steps.inferred.waiters import waiters_of
from millpond.tasks._steps.undoing import Undoing

if TYPE_CHECKING:
    from millpond.tasks._steps.stepper import Stepper

_log: Final = logging.getLogger("millpond")

_undoing_pass: Final[ContextVar[object]] = ContextVar("millpond_undoing", default=None)
"""Has the mark of a pass in a context that undoes the steps of that pass. New tasks and copied contexts
inherit it.
"""
_block_pass: Final[ContextVar[object]] = ContextVar("millpond_undoing_block", default=None)
"""Has the mark of a pass within a block of `undoing()`."""
_fallback_pass: Final[ContextVar[object]] = ContextVar("millpond_fallback", default=None)
"""Has the mark of a pass in an asyncio task that was started in the `except` block of a failure."""
_calling_pass: Final[ContextVar[object]] = ContextVar("millpond_calling", default=None)
"""Has the mark of a pass in a thread that has made a call in that pass."""


class Parent(NamedTuple):
    """An asyncio task above a branch. It waits for its child if `is_waiting`. Otherwise it has only started
    the child in a TaskGroup, and does other work.
    """

    task: Any
    is_waiting: bool


class InferredUndoing(Undoing):
    """Knows which branches of one pass undo steps. A task that waits for a caller counts as a caller too."""

    def __init__(self, stepper: Stepper) -> None:
        super().__init__(stepper)
        body_task = self._body_task
        self._outer_error = stepper.environment.outer_error
        self.refusals = Refusals(body_task, self._body_thread, self._outer_error)
        self._refused_turn: int | None = None
        """The turn of the first JobCancelled."""
        self._forward = WeakSet[Any]()
        """The asyncio tasks that are known not to have been started in an `except` block."""
        self._starters: list[Any] = [] if body_task is None else [body_task]
        """The asyncio tasks that were running when a call last raised an exception. One of them has started
        any task that has appeared since.
        """
        self._open_blocks = 0
        """How many blocks of `undoing()` are open, in all branches."""
        self._informed = WeakSet[Any]()
        """The asyncio tasks whose contexts have the mark for good."""
        self._refused: dict[Any, str] = {}
        """The asyncio tasks beside the body's own that have got JobCancelled, and in which step."""
        self._undoers: dict[Any, str] = {}
        """Those of these tasks that have made another call since."""
        self._siblings = WeakSet[Any]()
        """The asyncio tasks beside a branch that has got JobCancelled. They may be about to call steps."""
        self.has_undone = False
        """Whether a call that undoes steps has begun after the first JobCancelled."""

    @property
    def has_missed_cancellation(self) -> bool:
        """Whether only a branch in the background has got JobCancelled, and nothing was undone."""
        return not (self.has_undone or self.refusals.may_body_know)

    def watch(self) -> None:
        pass  # a running function is not told of the cancellation

    def tells_to_stop(self, _step: RunningStep, /) -> bool:
        return False

    def other_branches(self) -> set[Any]:
        return {task for task in self._siblings if not task.done()}

    def _has_busy_branch(self) -> bool:
        return not all(map(branches.is_at_lock, self.open_branches))

    def why_in_doubt(self, error: BaseException | None) -> str | None:
        doubt = self.refusals.why_in_doubt() or self._why_cut_off() or self._doubt
        if doubt is None and isinstance(error, BaseExceptionGroup) and not self.has_undone:
            template = (
                "job %s has undone no step. Its JobCancelled is in an ExceptionGroup, which takes `except*`"
            )
            _log.warning(template, self._stepper.call.id)
        return doubt

    def _why_cut_off(self) -> str | None:
        name = next((name for task, name in self._undoers.items() if task.cancelled()), None)
        if name is None:
            return None
        return (
            f"the branch of step {name!r} was cancelled while it undid its steps. A TaskGroup does that "
            "when another branch raises JobCancelled: use `gather`, or undo the steps after the group"
        )

    @contextmanager
    def block(self) -> Iterator[None]:
        """Let the calls within this block count as undoing steps."""
        token = _block_pass.set(self._mark)
        self._open_blocks += 1
        try:
            yield
        finally:
            self._open_blocks -= 1
            _block_pass.reset(token)

    @contextmanager
    def calling(self, task: Any, handled: BaseException | None) -> Iterator[None]:
        """Surround a call, and find out whether its branch undoes steps."""
        parents = self._parents_of(task)
        caught = self._caught_by_starter(task, parents)
        if any(map(is_failure, caught)):
            _fallback_pass.set(self._mark)
        if task is not None:
            callers = [task, *(parent.task for parent in parents)]
            self._callers.update(branch for branch in callers if branch is not self._body_task)
            if not (caught or self.has_refused):
                self._forward.update(callers)
        if self.has_refused:
            self._note_late_call(task, [error for error in (handled, *caught) if has_cancellation(error)])
        may_be_refund = task is None and self._is_new_thread_beside_undoing()
        with self.refusals.calling(task, may_be_refund=may_be_refund):
            yield

    def _note_late_call(self, task: object, caught: list[BaseException]) -> None:
        """Note a call after the first JobCancelled. `caught`: the cancellations in whose `except` blocks it
        is made.
        """
        if task in self._refused:
            self._undoers[task] = self._refused[task]
        if caught:
            self._mark_branch(task)
            self.refusals.note_caught(caught)
        self.has_undone |= self.undoes(None)

    def _is_new_thread_beside_undoing(self) -> bool:
        """Whether this is a thread's first call, and the body may be undoing steps meanwhile.

        Nobody can tell where a thread was started. So this does not let the call run. It only decides whether
        refusing the call leaves a doubt.
        """
        is_new = _calling_pass.get() is not self._mark
        if running_job.get() is not None:
            _calling_pass.set(self._mark)
        if self._body_task is not None:
            is_body_handling = bool(_errors_handled_by(self._body_task))
        else:
            # A JobCancelled does not count here. The body may only be leaving the `with` block of a pool
            # because of it, and waiting there for the pool's items.
            handled = _error_handled_in(self._body_thread)
            is_body_handling = is_failure(handled) and handled is not self._outer_error
        return is_new and (self._open_blocks > 0 or is_body_handling)

    def _mark_branch(self, task: object) -> None:
        """Note that the calling branch undoes steps from now on."""
        # A thread of a pool keeps its own context for its next item, which has not got JobCancelled. So only
        # a copy of the job's context is marked.
        has_context_of_job = task is not None or running_job.get() is not None
        if has_context_of_job:
            _undoing_pass.set(self._mark)
        if task is not None:
            self._informed.add(task)

    def undoes(self, handled: BaseException | None) -> bool:
        return self._mark in (_undoing_pass.get(), _block_pass.get()) or has_cancellation(handled)

    def lets_run(self, kind: Kind, handled: BaseException | None) -> bool:
        # A function in the `except` block of a failure may undo a step, as a refund does, so it runs.
        follows_failure = is_failure(handled) or _fallback_pass.get() is self._mark
        return self.undoes(handled) or (kind == "step" and follows_failure)

    def note_raised(self, entry: Entry, error: BaseException, task: Any) -> None:
        if isinstance(error, JobCancelled):
            self._note_refused(entry, error, task)
        elif self._stepper.may_undo:
            self._note_failure(task)

    def _parents_of(self, task: Any) -> list[Parent]:
        """Return the tasks above an asyncio task, the nearest first."""
        waiters = [] if task is None else waiters_of(task, self._body_task)
        return [Parent(waiter.task, is_waiting=waiter.group is None) for waiter in waiters]

    def _note_failure(self, caller: Any) -> None:
        """Note that a call raises an exception. The job's other asyncio tasks exist already, so they were not
        started in the `except` block of this exception.
        """
        others = set[Any]()
        if caller is not None:
            on_loop = self._stepper.loops[caller.get_loop()]
            others = (branches.tasks_of(on_loop.job) | on_loop.callers) - {caller}
        known = {*others, *self._callers, self._body_task} - {None}
        new = [task for task in known if task not in self._forward]
        parents = {task: [] if caller is None else self._parents_of(task) for task in new}
        self._forward.update([task for task in new if not self._caught_by_starter(task, parents[task])])
        self._starters = [
            task for task in (self._body_task, *self._callers) if task is not None and not task.done()
        ]

    def _note_refused(self, entry: Entry, error: BaseException, task: Any) -> None:
        """Note that a call raises JobCancelled."""
        is_late = self._refused_turn is not None and entry.after >= self._refused_turn
        is_new = task not in self._forward
        parents = [parent.task for parent in self._parents_of(task)]
        self.refusals.note(entry, error, task, parents, is_late=is_late, is_new=is_new)

        self._note_failure(task)
        self.has_refused = True
        self._refused_turn = min(entry.turn, self._refused_turn or entry.turn)
        self._mark_branch(task)
        if task is not None and task is not self._body_task:
            self._refused[task] = entry.name
        if task is not None:
            awaited = (future for parent in parents for future in branches.awaited_by(parent))
            tasks = (future for future in (*awaited, *self._callers) if isinstance(future, asyncio.Task))
            self._siblings.update(sibling for sibling in tasks if sibling is not self._body_task)

    def _caught_by_starter(self, task: object, parents: Sequence[Parent]) -> list[BaseException]:
        """Return the exceptions in whose `except` blocks an asyncio task was started, if that is certain."""
        is_started_by_branch = task is not None and task is not self._body_task
        if not is_started_by_branch or task in self._forward:
            return []
        for parent in takewhile(lambda above: above.is_waiting, parents):
            caught = _errors_handled_by(parent.task)
            if caught or parent.task in self._forward:
                return caught

        # No older task waits for this one, so each branch that may have started it has to be in such a block.
        starters = [
            starter
            for starter in self._starters
            if starter not in self._informed and not _has_failed(starter)
        ]
        caught_by_each = [_errors_handled_by(starter) for starter in starters]
        if not all(caught_by_each):
            return []
        return [error for caught in caught_by_each for error in caught]


def _errors_handled_by(task: Any) -> list[BaseException]:
    """Return the exceptions in whose `except` blocks an asyncio task waits."""
    errors: list[BaseException] = []
    coroutine = task.get_coro()
    while getattr(coroutine, "cr_await", None) is not None:
        # CPython lists the exception that a coroutine handles last, after all that its frame refers to.
        last = gc.get_referents(coroutine)[-1]
        if isinstance(last, Exception):
            errors.append(last)
        coroutine = coroutine.cr_await
    return errors


def _error_handled_in(thread: int) -> BaseException | None:
    """Return the exception in whose `except` block a thread is, if any."""
    handled: Any = sys._current_exceptions().get(thread)  # noqa: SLF001 - documented
    # Python 3.11 gives a tuple, as `sys.exc_info` does.
    error: BaseException | None = handled[1] if isinstance(handled, tuple) else handled
    return error


def _has_failed(task: Any) -> bool:
    """Whether a task was cancelled or has raised. `Task.exception` would mark its exception as retrieved."""
    return bool(task.cancelled()) or getattr(task, "_exception", None) is not None
