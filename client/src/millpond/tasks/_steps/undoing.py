"""Decides which calls of a job that is cancelled gracefully run, and how that job ends (rule J13).

A call *undoes* steps if its context is in a block of `current().undoing()`. Every other call is *refused*: it
raises JobCancelled. So does a running step that has seen `cancelled`, whatever its function returns.

The job fails if a refund may not have run:

- A function or a child is refused in an `except` block.
- A branch that may have got JobCancelled makes another refused call, and no block of `undoing()` follows.
- A branch is cancelled or left behind in `undoing()`, or is still busy ten seconds after the body's end.
- The body continues as another task.

`retry()` without `from_step` does not lift the cancellation; the job only continues undoing.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from millpond.tasks._raised import RunningStep, Suspended, running_job
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.passes import FRESH_MS, Overtaken
from millpond.tasks._steps.sending.emitting import running_task
from millpond.wire.errors import MillpondError

if TYPE_CHECKING:
    from millpond.tasks._steps.call import Branch, StepCall
    from millpond.tasks._steps.stepper import Stepper

CONTINUE_AS: Final = "millpond: continue_as"
"""The name of the step under which the JobCancelled of a refused `continue_as` is stored."""
REFUSALS_MAX: Final = 1000
"""How often one branch gets JobCancelled. That is often, since a refund may follow a loop over many items."""

_block_pass: Final[ContextVar[object]] = ContextVar("millpond_undoing_block", default=None)
"""Has the mark of a pass within a block of `undoing()`. New tasks and copied contexts inherit it."""
_refused_pass: Final[ContextVar[object]] = ContextVar("millpond_refused", default=None)
"""Has the mark of a pass in the branches that may have got JobCancelled, and in those that they start."""


class Unwinding(Suspended):
    """Takes the place of JobCancelled in a branch that keeps swallowing that."""


class Undoing:
    """The cancellation of a job, in one pass. A `task` is an asyncio task, or None for the calling thread."""

    def __init__(self, stepper: Stepper) -> None:
        self._stepper = stepper
        self._body_task: Any = stepper.environment.body_task
        self._body_thread = stepper.environment.body_thread
        self._mark = object()
        """Stands for this pass in context variables."""
        self.has_refused = False
        """Whether any call has raised JobCancelled, or the body has seen `cancelled`."""
        self._refusals = Counter[object]()
        """How often each asyncio task, and the body's thread, has got JobCancelled."""
        self.callers = WeakSet[Any]()
        """The asyncio tasks beside the body's own that have made a call."""
        self.undoers: set[Any] = set()
        """The asyncio tasks beside the body's own that have begun a block after the first refusal."""
        self._blocks: list[int] = []
        """The thread of each block that is open."""
        self._doubt: str | None = None
        self._late_refusal: str | None = None
        """The doubt about a call after a JobCancelled. A later block shows that it was no refund."""
        self._is_watching = False

    # --- which calls run --------------------------------------------------------------------------------

    @contextmanager
    def block(self) -> Iterator[None]:
        """Let the calls within this block undo steps."""
        task = running_task()
        self._late_refusal = None
        if self.has_refused and task not in (None, self._body_task):
            self.undoers.add(task)
        thread = threading.get_ident()
        self._blocks.append(thread)
        token = _block_pass.set(self._mark)
        try:
            yield
        except BaseException as error:  # only a cancellation is noted, and all are re-raised
            is_cut_off = task is not None and isinstance(error, sys.modules["asyncio"].CancelledError)
            if is_cut_off and self.has_refused:
                self._doubt = (
                    "a branch was cancelled in a block of `undoing()`. A TaskGroup does that when another "
                    "branch raises JobCancelled: use `gather`, or undo the steps after the group"
                )
            raise
        finally:
            self._blocks.remove(thread)
            _block_pass.reset(token)

    @property
    def is_in_block(self) -> bool:
        """Whether the caller's steps undo others."""
        return _block_pass.get() is self._mark

    def is_known_to(self, branch: Branch) -> bool:
        """Whether a branch may have got the JobCancelled that some call has raised."""
        return branch.is_body or _refused_pass.get() is self._mark

    def note_refused(self, call: StepCall) -> None:
        """Note that a call raises JobCancelled. Raises Unwinding if that is one too many."""
        task = call.branch.task
        doubt = (
            f"the job is cancelled, so its step {call.name!r} did not run. If that is clean-up, put it in "
            "`with current().undoing():`, in the same thread. Otherwise let JobCancelled propagate"
        )
        is_thread_beside_block = running_job.get() is None and self._body_thread in self._blocks
        is_in_handler = call.handled is not None and call.kind in ("step", "jobs")
        if is_in_handler or is_thread_beside_block:
            self._doubt = self._doubt or doubt
        elif call.follows_refusal:
            self._late_refusal = doubt
        if running_job.get() is not None:  # the thread of a pool keeps its own context for the next item
            _refused_pass.set(self._mark)
        if task is not None and self._body_task is not None:
            from millpond.tasks._steps.concurrency.branches import set_in  # noqa: PLC0415 - it loads asyncio

            set_in(self._body_task, _refused_pass, self._mark)
        self.has_refused = True
        if task is None and threading.get_ident() != self._body_thread:
            return  # the items of a pool share their threads
        self._refusals[task] += 1
        if self._refusals[task] > REFUSALS_MAX:
            raise Unwinding

    # --- functions that are running ---------------------------------------------------------------------

    def _note_watch_ended(self) -> None:
        self._is_watching = False

    async def _keep_asking(self, jobs: Jobs) -> None:
        import asyncio  # noqa: PLC0415 - a program that only enqueues does not load it

        stepper = self._stepper
        with suppress(Overtaken, MillpondError):  # the pass gets the same error at its next command
            while not stepper.is_job_cancelled and (stepper.activity.active or not stepper.has_ended):
                await stepper.with_retries(stepper.rules.fence)(jobs)
                await asyncio.sleep(FRESH_MS / 1000)

    def tells_to_stop(self, step: RunningStep, /) -> bool:
        """Return whether a running function is to stop for the cancellation, and remember if so."""
        if self.is_in_block or self._stepper.path.is_added(step.name):
            return False
        step.is_refused = self._is_cancelled_by_now()
        return step.is_refused

    def tells_body_to_stop(self) -> bool:
        """The same outside steps. A replay first has to reach the steps that it may have to undo."""
        stepper = self._stepper
        if self.is_in_block or not stepper.rules.is_loaded:
            return False
        if not self.has_refused and stepper.skipped(stepper.path.latest_turn) is None:
            self.has_refused = self._is_cancelled_by_now()
        return self.has_refused

    def _is_cancelled_by_now(self) -> bool:
        stepper = self._stepper
        if not stepper.session.has_real_time:  # in tests, nothing runs in the background
            stepper.ask(stepper.rules.refresh)
        elif not self._is_watching:  # only a function that asks is worth a request each second
            self._is_watching = True
            stepper.session.start(self._keep_asking, self._note_watch_ended)
        return stepper.is_job_cancelled

    # --- the end of the body ----------------------------------------------------------------------------

    @property
    def open_branches(self) -> list[Any]:
        """The asyncio tasks that have called steps, and may still have some to undo."""
        return [task for task in {*self.callers, *self.undoers} if not task.done()]

    def other_branches(self) -> set[Any]:
        """Return the asyncio tasks that may be about to undo steps. Call this in the body's own task."""
        from millpond.tasks._steps.concurrency.branches import tasks_of  # noqa: PLC0415 - it loads asyncio

        return tasks_of(running_job.get()) - {self._body_task}

    def leave_branches(self) -> None:
        """Note that the pass waits no longer for the branches that are busy outside steps."""
        if self.open_branches:
            self._doubt = (
                "a branch that has called steps was still busy outside steps long after the body had ended, "
                "so it may not have undone them. Put its slow work into a step, or cancel or await it"
            )

    def why_in_doubt(self) -> str | None:
        """Return why the job must not end as cancelled, if there is a reason."""
        is_branch_undoing = bool(self._blocks) and not self.is_in_block  # `continue_as` may be in a block
        if is_branch_undoing:
            return "the body has ended while a branch was in a block of `undoing()`. Wait for that branch"
        return self._doubt or self._late_refusal
