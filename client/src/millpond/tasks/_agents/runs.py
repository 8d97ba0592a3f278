"""Gives each run of an agent its own stored steps, even if runs start in another order in a replay.

Runs are named `AGENT`, `AGENT #2` and so on. A new run first stores a *marker*: an empty step whose name has
the run's digests. So a run with another prompt or other dependencies is a new step, which stops the job if
a stored run is left out. Runs that a legacy SDK has started have no marker, and are matched by order.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Collection
from itertools import count
from typing import Any, Final

from millpond._jobs.history import RUN_MARKER
from millpond.tasks._agents.names import shortened
from millpond.tasks._agents.prompts import Digests
from millpond.tasks._agents.waiting import CATCH_UP_SECONDS, wait_while
from millpond.tasks._steps.concurrency.turns import loop_time
from millpond.tasks._steps.stepper import Stepper
from millpond.tasks.context import Current

AGENT_CHARACTERS_MAX: Final = 70
"""In the name of a marker, which also needs room for the number and the digests."""

_log: Final = logging.getLogger("millpond")


class Run:
    """One run of an agent. It is named at its first step, since its instructions are not known earlier."""

    def __init__(
        self, job: Current, agent: str, digests: Digests, caller: asyncio.Task[Any], *, has_opaque_deps: bool
    ) -> None:
        self.digests = digests
        self.has_opaque_deps = has_opaque_deps
        """Whether only the instructions can tell whom the run is about."""
        self.caller = caller
        """The asyncio task that has started the run."""
        self.by_order = job._numbered(shortened(agent))  # noqa: SLF001 - not for users
        """The name that a legacy SDK gives it."""
        self.call_ids: set[str] = set()
        self.valid_ids: set[str] = set()
        """The tool calls of the latest response that have passed validation."""
        self.last_request: str | None = None
        """The step of its latest model request."""
        self._job = job
        self._stepper = job._stepper()  # noqa: SLF001 - not for users
        self._agent = agent
        self._name: str | None = None
        self._naming = asyncio.Lock()

    async def name(self) -> str:
        """Raises Suspended."""
        stepper = self._stepper
        async with self._naming:
            if self._name is None:
                stepper.check()
                if not stepper.rules.is_loaded:
                    await stepper.aask(stepper.rules.load)
                if self._agent not in stepper.agent_runs:
                    steps = list(stepper.rules.history.steps)
                    stepper.agent_runs[self._agent] = Runs(shortened(self._agent), steps)
                runs: Runs = stepper.agent_runs[self._agent]
                self._name = await runs.start(self._job, stepper, self)
            return self._name


class Runs:
    """The runs of one agent in one pass. Each stored run is claimed at most once."""

    def __init__(self, agent: str, steps: Collection[str]) -> None:
        self._agent = agent
        self._prefix = shortened(agent, AGENT_CHARACTERS_MAX)
        marker = re.compile(re.escape(self._prefix) + r"( #(\d+))?" + RUN_MARKER.pattern)
        markers = sorted(filter(None, map(marker.fullmatch, steps)), key=lambda match: int(match[2] or 1))
        self.stored = {agent + (match[1] or ""): Digests(*match.groups()[2:]) for match in markers}
        self._unclaimed = dict(self.stored)
        self._by_input: dict[tuple[str, ...], set[Digests]] = {}
        """The digests of the stored runs, by those of their prompt and their context."""
        for digests in self.stored.values():
            self._by_input.setdefault(digests[:2], set()).add(digests)
        self._legacy = {step.rpartition(": ")[0] for step in steps} - self.stored.keys()
        used = self._legacy | self.stored.keys()
        names = (agent if number == 1 else f"{agent} #{number}" for number in count(1))
        self._unused = (name for name in names if name not in used)
        self._reinstructed: set[Digests] = set()
        """The stored runs that were claimed by a run with other instructions."""
        self._unmatched_at = loop_time() + CATCH_UP_SECONDS

    async def start(self, job: Current, stepper: Stepper, run: Run) -> str:
        """Claim a name, store or replay its marker, and return the name."""
        digests = run.digests
        problem = (
            f"concurrent branches run agent {self._agent!r} with the same input; put an ID in each prompt"
        )
        job._check_order(self._marker(self._agent, digests), problem, run.caller)  # noqa: SLF001 - not for users
        name = next((name for name, stored in self._unclaimed.items() if stored == digests), None)
        if name is not None:
            self._unmatched_at = loop_time() + CATCH_UP_SECONDS
        elif run.by_order in self._legacy:
            _log.warning(
                "job %s replays the agent run %r by order: it has no stored prompt", job.id, run.by_order
            )
            return run.by_order
        else:
            name = await self._with_other_instructions(stepper, run) or next(self._unused)
        await job.astep(self._marker(name, self._unclaimed.pop(name, digests)), _nothing)
        return name

    def _marker(self, name: str, digests: Digests) -> str:
        return f"{self._prefix}{name.removeprefix(self._agent)}: prompt {'-'.join(digests)}"

    async def _with_other_instructions(self, stepper: Stepper, run: Run) -> str | None:
        """Return the stored run with the same prompt and dependencies, if only its instructions differ, as
        after a deploy. Runs that match fully get time to claim their names first.
        """
        digests = run.digests
        if digests in self._reinstructed:
            reason = (
                "two runs differ only in their instructions, which have changed. Put an ID in each prompt"
            )
            stepper.end_unrunnable(self._marker(self._agent, digests), reason)
        alike = self._by_input.get(digests[:2], set())
        if len(alike) != 1 or digests in alike or run.has_opaque_deps:
            return None
        (stored,) = alike
        await wait_while(
            stepper, lambda: stored in self._unclaimed.values() and loop_time() < self._unmatched_at
        )
        name = next((name for name, each in self._unclaimed.items() if each == stored), None)
        if name is not None:
            self._reinstructed.add(stored)
        return name


def prevent_futile_retries(job: Current, error: Exception, request: str) -> None:
    """Fail the job immediately if the body does not catch an error that follows from stored responses.
    `request` is the step of the run's last model request.
    """
    failures = job._stepper().failures  # noqa: SLF001 - not for users
    if failures.has_ended_body(error):  # a step has raised it, and a retry runs that step again
        return
    failures.fails_at_once(
        error,
        "A retry would replay the same stored responses. "
        f"To ask the model again, use job.retry(from_step={request!r})",
    )


async def _nothing() -> None:
    pass
