"""Matches the calls that a body gives to `call_many` with the children that its job has (rule J6).

The first pass stores a digest of each call. A later pass gives each call the child with its digest, so the
order of the calls may differ between passes. `api` makes a `Children` for each step with children, and
`results` reads their ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from msgspec import json
from msgspec.structs import replace

from millpond._jobs.call import TaskCall
from millpond._jobs.history import Entry
from millpond.tasks._rules.children import indexes_of, stored_digests
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._steps.call import Outcome, StepCall
from millpond.tasks._steps.sending.digests import digests_of
from millpond.tasks.task import Task
from millpond.wire.errors import JobFailed

FindTask = Callable[[str], Task[Any, Any] | None]


class Children:
    """The children of one step, in one pass."""

    def __init__(
        self,
        call: StepCall,
        calls: Sequence[TaskCall],
        find: FindTask,
        *,
        timeout_ms: int | None,
        collects: bool,
    ) -> None:
        self._call = call
        self._calls = calls
        self._digests = [digests_of(child, find(child.task)) for child in calls]
        """For each call: its digest, followed by those under its task's aliases."""
        self._timeout_ms = timeout_ms
        self._collects = collects
        self._indexes: Sequence[int] = range(len(calls))
        """The index of each call's child."""

    def match(self) -> None:
        """Find the child of each call. If an earlier pass has made other calls, this pass ends as
        unrunnable.
        """
        stepper = self._call.stepper
        name = self._call.name
        history = stepper.rules.history
        waiting = history.waits.get(name)
        if waiting is None:  # the step has no children yet
            return
        stored = stored_digests(history, name, waiting.index)
        if stored is None:  # a legacy SDK has enqueued them, so they go by position
            self._indexes = range(waiting.index)
            return
        if len(stored) != len(self._calls):
            stepper.end_unrunnable(
                name, f"it has called {len(stored)} jobs, and now calls {len(self._calls)}"
            )
        indexes = indexes_of(stored, self._digests)
        if None in indexes:
            other = self._calls[indexes.index(None)]
            arguments = bytes(other.arguments).decode()
            stepper.end_unrunnable(
                name,
                f"its calls have changed, and {other.task} with {arguments:.200} is new. "
                "Compute arguments that can differ between passes in a step",
            )
        self._indexes = [index for index in indexes if index is not None]

    async def wait(self, _waiting: Entry | None) -> Outcome:
        """Start the children that are missing, and wait until all have ended."""
        calls = list(self._calls)
        if len(calls) == len(self._indexes):  # put the calls into the order of their children
            for call, index in zip(self._calls, self._indexes, strict=True):
                calls[index] = call
        return await self._call.wait(partial(self._check, calls))

    async def _check(self, calls: list[TaskCall], jobs: Jobs) -> Entry | None:
        """The rule of the wait. With `errors="collect"`, a child without a result does not fail the step."""
        digests = [digest for digest, *_ in self._digests]
        ended = await self._call.stepper.rules.call(jobs, self._call.name, calls, digests, self._timeout_ms)
        if ended is None:
            return None
        if self._collects and has_failed_child(ended):
            return replace(ended, state="done", error=None)
        return ended

    def ends(self) -> list[Entry]:
        """Return the end of each call's child, once all have ended."""
        ended = self._call.stepper.rules.history.children.get(self._call.name, {})
        return [ended[index] for index in self._indexes]


def has_failed_child(outcome: Entry) -> bool:
    """Whether a step has failed because a child has no result. Unlike the step's timeout or its job's
    cancellation, that failure names no exception classes.
    """
    return outcome.error is not None and not outcome.error.classes


def failure_of(child: Entry) -> JobFailed:
    """Return the error for a child that has no result."""
    error = child.error
    assert error is not None, "the caller has found it"
    return JobFailed(
        **json.decode(error.attributes), type=error.type, message=error.message, traceback=error.traceback
    )
