"""Gives each run of an agent its own stored steps, even if runs start in another order in a replay.

Runs are named `AGENT`, `AGENT #2` and so on. A new run first stores a *marker*: an empty step whose name has
the run's digests. Runs that a legacy SDK has started have no marker, and are matched by order.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Collection
from typing import Final

from millpond.tasks._agents.names import shortened
from millpond.tasks._agents.prompts import Digests
from millpond.tasks._agents.waiting import CATCH_UP_SECONDS, wait_while
from millpond.tasks._steps.stepper import Stepper, Stop
from millpond.tasks._steps.turns import loop_time
from millpond.tasks._warnings import TaskWarning, warn
from millpond.tasks.context import Current

AGENT_CHARACTERS_MAX: Final = 80
"""In the name of a marker, which also needs room for the number and the digests."""

_log: Final = logging.getLogger("millpond")


class Runs:
    """The runs of one agent in one pass. Each stored run is claimed at most once."""

    def __init__(self, agent: str, steps: Collection[str]) -> None:
        self._agent = agent
        self._prefix = shortened(agent, AGENT_CHARACTERS_MAX)
        marker = re.compile(re.escape(self._prefix) + r"( #(\d+))?: prompt (\w{16})-(\w{8})")
        markers = sorted(filter(None, map(marker.fullmatch, steps)), key=lambda match: int(match[2] or 1))
        self._stored = {agent + (match[1] or ""): Digests(match[3], match[4]) for match in markers}
        self._unclaimed = dict(self._stored)
        self._scopes = {step.rpartition(": ")[0] for step in steps}
        self._free: list[str] = []
        """The unclaimed names, in order of arrival. Each run adds one name and claims one."""
        self._guessed: dict[Digests, str] = {}
        """The stored runs that were claimed by a run with other digests."""
        self._guessing = asyncio.Lock()
        """Keeps unmatched runs in order of arrival."""
        self._guess_at = loop_time() + CATCH_UP_SECONDS

    async def start(self, job: Current, stepper: Stepper, digests: Digests) -> str:
        """Claim a run, store or replay its marker, and return its name."""
        by_order = job.numbered(self._agent)
        if by_order in self._unclaimed or by_order not in self._stored:
            self._free.append(by_order)
        run = next((run for run, stored in self._unclaimed.items() if stored == digests), None)
        if run is None:
            run = await self._unmatched(stepper, digests)
        else:
            self._guess_at = loop_time() + CATCH_UP_SECONDS
        if run in self._free:
            self._free.remove(run)

        if run in self._scopes and run not in self._stored:
            _log.warning("job %s replays the agent run %r by order: it has no stored prompt", job.id, run)
        else:
            await job.astep(self._marker(run, self._unclaimed.pop(run, digests)), _nothing)
        return run

    def _marker(self, run: str, digests: Digests) -> str:
        return f"{self._prefix}{run.removeprefix(self._agent)}: prompt {digests.prompt}-{digests.context}"

    def _nearest(self, digests: Digests) -> str:
        same_prompt = (run for run, stored in self._unclaimed.items() if stored.prompt == digests.prompt)
        return next(same_prompt, self._free[0])

    async def _unmatched(self, stepper: Stepper, digests: Digests) -> str:
        """Choose a name for a run that is new, or whose input has changed. Matching runs get time to claim
        their names first.
        """
        if digests in self._guessed:
            stepper.end_unrunnable(
                self._marker(self._guessed[digests], digests),
                "a run with another prompt has started first and taken this run's history. "
                "Load each prompt in a step, and give an added run an agent with another name",
            )

        def must_wait() -> bool:
            return self._nearest(digests) in self._unclaimed and loop_time() < self._guess_at

        async with self._guessing:
            await wait_while(stepper, must_wait)
        run = self._nearest(digests)
        stored = self._unclaimed.get(run)
        if stored is not None:
            self._guessed[stored] = run
            if {other for other in self._stored.values() if other.prompt == digests.prompt} != {stored}:
                self._warn(stepper, run)
        return run

    def _warn(self, stepper: Stepper, run: str) -> None:
        text = (
            f"in job {stepper.call.id}, a prompt of the agent {self._agent!r} identifies no stored run. It "
            f"gets the history of {run!r} by order, which may belong to another run. "
            "Compute the prompt in a step"
        )
        try:
            warn(stepper.call.task, f"the prompt of {self._agent}", text)
        except TaskWarning as error:
            stepper.end(Stop("fail", error))


async def start_run(job: Current, agent: str, digests: Digests) -> str:
    """Return the name of a run that starts now. Raises Suspended."""
    stepper = job._stepper()  # noqa: SLF001 - not for users
    stepper.check()
    if not stepper.rules.is_loaded:
        await stepper.aask(stepper.rules.load)
    if agent not in stepper.agent_runs:
        stepper.agent_runs[agent] = Runs(shortened(agent), list(stepper.rules.history.steps))
    runs: Runs = stepper.agent_runs[agent]
    return await runs.start(job, stepper, digests)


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
