"""Finds the calls that have raised JobCancelled although they may have been refunds (rule J13).

A *refund* is a step that undoes another, and a *refusal* is a call that has raised JobCancelled. `undoing`
decides which calls run. This module only decides how the job ends: a refund that was refused must
not go unnoticed, so such a job fails and names the step. There are three signs of a refused refund:

- The JobCancelled of a new branch has come out in an `except` block, where that branch has probably begun.
  For a new thread, it is enough that the body was undoing steps at the thread's first call.
- A branch has gone on from the JobCancelled of another branch outside an `except` block, as after
  `gather(return_exceptions=True)`, and has got a second one.
- The `except` block of a failure is cut off at a wait, at its children or at `continue_as`.

The last two are no signs if the body catches that JobCancelled and undoes steps.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from millpond._jobs.history import Entry
from millpond.tasks._raised import SignalTimeout, has_cancellation, is_failure, leaves_of
from millpond.tasks._steps.undoing import CONTINUE_AS


class _Refusal(NamedTuple):
    """A call that has raised JobCancelled, with its entry and that exception."""

    entry: Entry
    error: BaseException


class Refusals:
    """The calls of one pass that have raised JobCancelled. A `task` of None stands for the calling thread."""

    def __init__(self, body_task: object, body_thread: int, outer_error: BaseException | None) -> None:
        self._outer_error = outer_error
        self._body = body_task or body_thread
        """The body's own branch: its asyncio task, or else its thread."""
        self._body_thread = body_thread
        self._is_body_in_call = False
        self._aware: set[object] = set()
        """The branches that have got JobCancelled, or were waiting for a branch that got it."""
        self._unawaited: list[Any] = []
        """The asyncio tasks that got JobCancelled while no task was waiting for them."""
        self._of_new_branches: list[_Refusal] = []
        """The refusals in branches that may have been started in an `except` block."""
        self._of_waits: list[_Refusal] = []
        """The refusals of waits, children and `continue_as` for which the body has undone nothing."""
        self._new_threads: set[int] = set()
        """The threads whose latest calls may be refunds."""
        self._of_new_threads: list[_Refusal] = []
        """The refusals of such calls."""
        self._repeated: list[_Refusal] = []
        """The refusals in branches that may have known of the cancellation already."""

    def _branch(self, task: object) -> object:
        """Return what stands for the calling branch: its asyncio task, or `_body` in the body's thread. Any
        other thread gives None, since it may serve a pool, whose items are unrelated.
        """
        if task is not None:
            return task
        return self._body if threading.get_ident() == self._body_thread else None

    @contextmanager
    def calling(self, task: object, *, may_be_refund: bool) -> Iterator[None]:
        """Surround a call. While the body itself is in a call, it is not waiting for any other thread."""
        is_body = self._branch(task) == self._body
        self._is_body_in_call |= is_body
        self._new_threads.discard(threading.get_ident())
        if may_be_refund and not is_body:
            self._new_threads.add(threading.get_ident())
        try:
            yield
        finally:
            if is_body:
                self._is_body_in_call = False

    def note(
        self,
        entry: Entry,
        error: BaseException,
        task: object,
        parents: list[Any],
        *,
        is_late: bool,
        is_new: bool,
    ) -> None:
        """Note that a call raises JobCancelled.

        parents: the asyncio tasks above its task.
        is_late: the call began after an earlier JobCancelled.
        is_new: its branch may have been started in an `except` block.
        """
        branch = self._branch(task)
        refusal = _Refusal(entry, error)
        if is_new and branch != self._body:
            self._of_new_branches.append(refusal)
        if threading.get_ident() in self._new_threads:
            self._of_new_threads.append(refusal)
        if entry.kind != "step" or entry.name == CONTINUE_AS:
            self._of_waits.append(refusal)
        if is_late and branch is not None:
            starters = parents if is_new else []
            if self._may_know(branch, *starters):
                self._repeated.append(refusal)

        self._aware.update((branch, *parents))
        if task is None and not self._is_body_in_call:  # the body may be waiting for this thread
            self._aware.add(self._body)
        elif task is not None and not parents:
            self._unawaited.append(task)

    def _may_know(self, *branches: object) -> bool:
        """Whether an earlier JobCancelled may have reached one of these branches."""
        return not self._aware.isdisjoint(branches) or any(map(_has_handed_on_error, self._unawaited))

    @property
    def may_body_know(self) -> bool:
        """Whether a JobCancelled may have reached the body itself."""
        return self._may_know(self._body)

    def note_caught(self, caught: Iterable[BaseException]) -> None:
        """Note that a call undoes steps in the `except` block of these exceptions."""
        leaves = {id(leaf) for error in caught for leaf in leaves_of(error)}
        if any(id(refusal.error) in leaves for refusal in self._repeated):
            self._repeated.clear()
        self._of_waits = [refusal for refusal in self._of_waits if id(refusal.error) not in leaves]

    def _context_of(self, error: BaseException) -> BaseException | None:
        """Return the exception in whose `except` block of the body this one was raised, if any."""
        return None if error.__context__ is self._outer_error else error.__context__

    def why_in_doubt(self) -> str | None:
        """Return why the job must not end as cancelled, if there is a reason."""
        advice = "If it undoes another step, put its call into `with current().undoing()`"
        for entry, error in self._of_new_branches:
            context = self._context_of(error)
            is_function_after_failure = is_failure(context) and entry.kind == "step"
            if has_cancellation(context) or is_function_after_failure:
                return f"the step {entry.name!r} has raised JobCancelled into an `except` block. {advice}"
        if self._of_new_threads:
            name = self._of_new_threads[0].entry.name
            return f"the step {name!r} has raised JobCancelled in a thread that may undo steps. {advice}"
        if self._repeated:
            return (
                f"the step {self._repeated[0].entry.name!r} has not run, since the body had dropped the "
                f"JobCancelled of another branch. {advice}. Otherwise raise that JobCancelled again"
            )
        for entry, error in self._of_waits:
            context = self._context_of(error)
            # A wait after a SignalTimeout, such as a second wait after a reminder, undoes nothing.
            is_reminder = entry.kind != "jobs" and isinstance(context, SignalTimeout)
            if is_failure(context) and not is_reminder:
                return (
                    f"the step {entry.name!r} was cancelled in the `except` block of a failure. "
                    "If that block undoes another step, catch JobCancelled there and go on"
                )
        return None


def _has_handed_on_error(task: Any) -> bool:
    """Whether some code has got the exception of an asyncio task."""
    has_error = getattr(task, "_exception", None) is not None
    return has_error and not getattr(task, "_log_traceback", False)
