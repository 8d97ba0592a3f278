"""Runs a tool call as a step that finishes once it has started, even if a parallel step fails."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final, NamedTuple

from millpond._platform.background import Tasks
from millpond.tasks._agents.waiting import until_set
from millpond.tasks._raised import running_branch
from millpond.tasks._steps.call import Ran
from millpond.tasks._steps.concurrency.branches import errors_of_groups
from millpond.tasks._steps.concurrency.coroutines import shield_of_anyio
from millpond.tasks._steps.stepper import Stepper
from millpond.tasks.context import Current

STOP_CHECK_SECONDS: Final = 0.1
"""How often a tool that outlives its run checks whether it has to stop."""


class ToolCall(NamedTuple):
    tool: str
    arguments: Mapping[str, object]
    """What the tool gets, by name. The step checks that none is a session in an open transaction."""
    sibling_ids: Collection[str]
    """The ids of the calls that run concurrently with this one."""
    caller: asyncio.Task[Any]
    """The asyncio task that has started the run."""


async def call_tool(job: Current, step: str, call: ToolCall, body: Callable[[], Awaitable[object]]) -> object:
    """Return the stored or new result of a tool. Raises as `astep` does."""
    stepper = job._stepper()  # noqa: SLF001 - not for users
    known = stepper.rules.history.steps.get(step)
    is_replayed = known is not None and known.state != "tried"
    has_started = is_group_failing = False

    async def tool(**_arguments: object) -> object:
        nonlocal has_started
        has_started = True
        return await body()

    async def run() -> Ran:
        try:
            return Ran(await job.astep(step, tool, **call.arguments))
        except Exception as error:  # the step's failure, which is raised in the caller's task
            return Ran(error=error)

    def is_shielded() -> bool:
        """Whether the cancellation follows from a failed step, in this run or in a task group."""
        nonlocal is_group_failing
        if not has_started:
            return is_replayed
        failures = stepper.failures
        if not call.caller.cancelling() and failures.has_held_in(running_branch.get()):
            return True
        is_group_failing = is_group_failing or any(map(failures.has_ended_body, errors_of_groups(job)))
        return is_group_failing

    tool.__qualname__ = f"the tool {call.tool}"  # a step's function is known by its name
    if is_replayed and known is not None and known.cancellation is not None:
        result, error = await run()  # the replay has to cancel it again
    else:
        result, error = await _finished(stepper, Tasks("tool").start(run(), "tool"), is_shielded)
    if error is not None:
        raise error
    return result


async def _finished(stepper: Stepper, step: asyncio.Task[Ran], is_shielded: Callable[[], bool]) -> Ran:
    """Await a step, and delay a cancellation until its outcome is stored. The step is cancelled too,
    unless it is shielded and the job continues.
    """
    changed = asyncio.Event()
    step.add_done_callback(lambda _: changed.set())
    cancellation: asyncio.CancelledError | None = None
    is_interrupted = False
    while not step.done():
        try:
            if cancellation is None:
                await changed.wait()
            else:
                with shield_of_anyio():
                    await until_set(changed, STOP_CHECK_SECONDS)
        except asyncio.CancelledError as error:
            cancellation = error
        must_stop = not step.done() and (stepper.environment.is_cancelled() or not is_shielded())
        if must_stop and (not is_interrupted or stepper.is_given_up):
            is_interrupted = step.cancel()
    if cancellation is None:
        return step.result()
    raise cancellation
