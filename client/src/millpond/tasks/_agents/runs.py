"""Gives each run of an agent its own stored steps, even if runs start in another order in a replay.

Runs are named `AGENT`, `AGENT #2` and so on. A new run first stores a *marker*: an empty step whose name has
the run's digests. Runs that a legacy SDK has started have no marker, and are matched by order.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Collection
from itertools import count
from typing import Any, Final
from weakref import ref

from millpond._jobs.history import RUN_MARKER
from millpond.tasks._agents.names import shortened
from millpond.tasks._agents.prompts import Digests
from millpond.tasks._agents.waiting import CATCH_UP_SECONDS, wait_while
from millpond.tasks._steps.stepper import Stepper, Stop
from millpond.tasks._steps.turns import loop_time
from millpond.tasks._warnings import TaskWarning, warn
from millpond.tasks.context import Current

AGENT_CHARACTERS_MAX: Final = 70
"""In the name of a marker, which also needs room for the number and the digests."""

_log: Final = logging.getLogger("millpond")


class Run:
    """One run of an agent. It is named at its first step, since its instructions are not known earlier."""

    def __init__(self, job: Current, agent: str, digests: Digests, caller: asyncio.Task[Any]) -> None:
        self.digests = digests
        self.caller = caller
        """The asyncio task that has started the run."""
        self.by_order = job.numbered(shortened(agent))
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

    def note_new_step(self) -> None:
        """If this is a stored run, its caller has now passed the point that earlier passes reached."""
        if self._name in self._stepper.agent_runs[self._agent].stored:
            self._stepper.resumed_tasks.add(self.caller)


class Runs:
    """The runs of one agent in one pass. Each stored run is claimed at most once."""

    def __init__(self, agent: str, steps: Collection[str]) -> None:
        self._agent = agent
        self._prefix = shortened(agent, AGENT_CHARACTERS_MAX)
        marker = re.compile(re.escape(self._prefix) + r"( #(\d+))?" + RUN_MARKER.pattern)
        markers = sorted(filter(None, map(marker.fullmatch, steps)), key=lambda match: int(match[2] or 1))
        self.stored = {agent + (match[1] or ""): Digests(*match.groups()[2:]) for match in markers}
        self._unclaimed = dict(self.stored)
        self._legacy = {step.rpartition(": ")[0] for step in steps} - self.stored.keys()
        used = self._legacy | self.stored.keys()
        names = (agent if number == 1 else f"{agent} #{number}" for number in count(1))
        self._unused = (name for name in names if name not in used)
        self._callers: dict[Digests, ref[asyncio.Task[Any]]] = {}
        """The task that has started the first run with these digests."""
        self._guessed: dict[Digests, str] = {}
        """The stored runs that were claimed by a run with other digests."""
        self._guessing = asyncio.Lock()
        """Keeps unmatched runs in order of arrival."""
        self._guess_at = loop_time() + CATCH_UP_SECONDS

    async def start(self, job: Current, stepper: Stepper, run: Run) -> str:
        """Claim a name, store or replay its marker, and return the name."""
        digests = run.digests
        if self._callers.setdefault(digests, ref(run.caller))() is not run.caller:
            self._warn(
                stepper,
                "different asyncio tasks start runs with the same prompt. A replay cannot tell them apart, "
                "and may swap their results. Put an id in each prompt",
            )
        name = next((name for name, stored in self._unclaimed.items() if stored == digests), None)
        if name is not None:
            self._guess_at = loop_time() + CATCH_UP_SECONDS
        elif run.by_order in self._legacy:
            _log.warning(
                "job %s replays the agent run %r by order: it has no stored prompt", job.id, run.by_order
            )
            return run.by_order
        else:
            name = await self._guess(stepper, run) or next(self._unused)
        await job.astep(self._marker(name, self._unclaimed.pop(name, digests)), _nothing)
        return name

    def _marker(self, name: str, digests: Digests) -> str:
        return f"{self._prefix}{name.removeprefix(self._agent)}: prompt {'-'.join(digests)}"

    async def _guess(self, stepper: Stepper, run: Run) -> str | None:
        """Return the stored run for one whose input may have changed, or None if it is new. Matching runs get
        time to claim their names first.
        """
        digests = run.digests
        if digests in self._guessed:
            stepper.end_unrunnable(
                self._marker(self._guessed[digests], digests),
                "a run with another prompt has started first and taken this run's history. "
                "Load each prompt in a step, and give an added run an agent with another name",
            )
        if run.caller in stepper.resumed_tasks:
            return None
        async with self._guessing:
            await wait_while(stepper, lambda: bool(self._unclaimed) and loop_time() < self._guess_at)
        for shared in reversed(range(len(digests))):
            for name, stored in self._unclaimed.items():
                if stored[:shared] == digests[:shared]:
                    self._guessed[stored] = name
                    self._warn(
                        stepper,
                        "a run's prompt, deps or instructions match no stored run. It gets a history by "
                        "order, which may belong to another run. Compute values that can vary in a step",
                    )
                    return name
        return None

    def _warn(self, stepper: Stepper, problem: str) -> None:
        subject = f"agent {self._agent!r}: {problem}"
        try:
            warn(stepper.call.task, subject, f"job {stepper.call.id}, {subject}")
        except TaskWarning as error:
            stepper.end(Stop("fail", error))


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
