"""Stops an agent's run that has skipped a stored tool call or approval, as after a deploy.

The check precedes each new tool call. It also precedes each new model request, whose stored response would
make the run repeat the skipped tool even after a rollback.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from millpond.tasks._agents.names import is_in_scope, operation_of
from millpond.tasks._agents.waiting import CATCH_UP_SECONDS, wait_while
from millpond.tasks._steps.concurrency.turns import loop_time
from millpond.tasks.context import Current


class Position(NamedTuple):
    """Where a step is in its run."""

    run: str
    known_ids: Collection[str]
    """The ids of the run's tool calls so far."""
    sibling_ids: Collection[str]
    """The ids of the calls that run concurrently with this step, and so may still reach their own."""


async def check_path(job: Current, position: Position) -> None:
    """Raise Suspended, and leave the job to another release, if the run has skipped a stored step."""
    stepper = job._stepper()  # noqa: SLF001 - not for users
    called = stepper.rules.called
    stored = list(stepper.rules.history.steps.values())
    left = (entry.name for entry in stored if entry.name not in called and entry.is_outcome)
    expected = [step for step in left if _must_precede(step, position)]

    def skipped() -> str | None:
        return next((step for step in expected if step not in called), None)

    until = loop_time() + CATCH_UP_SECONDS
    await wait_while(stepper, lambda: skipped() is not None and loop_time() < until)
    if (step := skipped()) is not None:
        stepper.end_unrunnable(
            step,
            "the agent skips that tool call or approval. "
            "Keep the names, parameters and approvals of tools until their jobs have ended",
        )


def _must_precede(step: str, position: Position) -> bool:
    def belongs_to(ids: Collection[str]) -> bool:
        return any(is_in_scope(step, f"{position.run} {call_id}") for call_id in ids)

    operation = operation_of(step)
    if operation.startswith("ask "):
        is_of_run = is_in_scope(step, position.run)
    elif ".call_tool" in operation:
        is_of_run = re.match(re.escape(position.run) + r" \S+: ", step) is not None
    else:
        return False
    return (is_of_run or belongs_to(position.known_ids)) and not belongs_to(position.sibling_ids)
