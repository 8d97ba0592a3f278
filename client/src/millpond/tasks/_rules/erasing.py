"""Erases jobs (rule J29): ends them, has their owners drop the data, and then has their records removed.

`tasks._erasure` provides the `Logs` of a cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from millpond._jobs.history import run_of
from millpond._jobs.owner.commands import Described, Erase, Rewrite
from millpond._jobs.owner.records import owned_of
from millpond.tasks._rules.batches import AT_ONCE
from millpond.tasks._rules.erasure_search import Found, Search, StateKey, Wanted
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import TOGETHER, ask, ask_all
from millpond.tasks._rules.port import Port
from millpond.tasks._rules.schedules import decode_schedule, remove_schedule
from millpond.wire.as_dict import AsDict
from millpond.wire.errors import InvalidRequest, UnknownJob


@dataclass(frozen=True, kw_only=True)
class JobErasure(AsDict):
    """What `erase` has removed, or what a dry run would remove."""

    jobs: tuple[str, ...]
    """The IDs of the jobs, including children and jobs of which only a message was left."""
    tasks: dict[str, int]
    """The number of these jobs, by task."""
    schedules: tuple[str, ...]
    """The IDs of the dynamic schedules that have had the argument."""
    records: int
    """The number of records: messages, dead letters, and versions of statuses and steps."""
    rewritten_bytes: int
    """The size of the segments that were written again, on all brokers together."""
    unmatched: tuple[str, ...] = ()
    """The IDs and fields for which nothing was found. They may be misspelled, or have been erased before."""


class Logs(Protocol):
    """The logs of one app."""

    async def read(self, search: Search) -> None:
        """Show a search the messages and the records of the state topic that it has not seen yet."""

    async def state_ends(self) -> dict[int, int]:
        """Return the end of each partition of the state topic."""

    async def remove(self, found: Found, state_ends: Mapping[int, int]) -> None:
        """Begin to remove the messages that were found, and the keys' records below these offsets."""

    async def wait(self, obstacles: Collection[str]) -> None:
        """Pause before the next try. Raises ErasureIncomplete once the time is up."""


async def find_jobs(search: Search, logs: Logs) -> Found:
    """Read the logs up to their present ends."""
    await logs.read(search)
    return search.found()


async def erase_jobs(
    jobs: Jobs, search: Search, logs: Logs, owners: Sequence[str], own_id: str = ""
) -> Found:
    """Erase what a search finds. `owners` has a job id for each partition of the state topic. `own_id` is
    the job that erases.
    """
    port = jobs.port
    await ask(port, Erase(owners[0], ""))  # no job has this run, so it only checks the permission
    found = await find_jobs(search, logs)
    if own_id in found.asked:
        raise InvalidRequest(
            reason=f"job {own_id} would cancel itself; enqueue the erase as a job of its own, not as a child"
        )
    if search.schedules:
        await _remove_schedules(port, search)
        found = await find_jobs(search, logs)
    search.wanted.has_begun = True
    ended: set[str] = set()
    while found.jobs.keys() - ended:
        obstacles = await _end_jobs(
            jobs, search.wanted, found, [run for run in found.jobs if run not in ended]
        )
        ended = found.jobs.keys() - obstacles.keys()
        if obstacles:
            await logs.wait(obstacles.values())
            continue
        found = await find_jobs(search, logs)
        if found.jobs.keys() - ended:  # as a clean-up's children
            continue
        if unfinished := await _replace_by_markers(port, found, logs, owners):
            ended -= {run for run, it in found.jobs.items() if it.id in unfinished}
            await logs.wait([f"job {job} to end" for job in unfinished])
        else:
            found = await find_jobs(search, logs)
    rewrites = _rewrites(found, found.keys, owners)
    while True:
        # After the first round, no key gets the data again. The second puts all values above `ends`.
        needing = await _send(port, rewrites)
        ends = await logs.state_ends()
        if not (needing := needing or await _send(port, rewrites)):
            await logs.remove(found, ends)
            return found
        await logs.wait([_needed_by(job) for job in needing])


def _rewrites(found: Found, keys: Iterable[StateKey], owners: Sequence[str]) -> list[Rewrite]:
    return [Rewrite(found.keys[key][0] or owners[key[0]], key[1], found.keys[key][1]) for key in keys]


async def _replace_by_markers(port: Port, found: Found, logs: Logs, owners: Sequence[str]) -> list[str]:
    """Replace the records of ended jobs, and return the jobs that turn out to be unfinished."""
    # A marker does not say where copies are, so those go first.
    while needing := await _send(port, _rewrites(found, sorted(found.with_copies), owners)):
        await logs.wait([_needed_by(job) for job in needing])
    commands = [Erase(job, run) for job, _, run in found.edits]
    # A repeated erasure finds children through their parents, so children go first.
    commands += [Erase(it.id, run) for run, it in reversed(found.jobs.items()) if not it.is_spared]
    return await _send(port, commands)


async def _remove_schedules(port: Port, search: Search) -> None:
    """Remove the schedules that would make further jobs with the wanted argument."""
    for name in sorted(search.schedules):
        (stored,) = await port.get([f"schedule:{name}"])
        if (schedule := decode_schedule(stored.value or b"null")) and search.wanted.fields_of(schedule.call):
            await remove_schedule(port, name)


async def _end_jobs(jobs: Jobs, wanted: Wanted, found: Found, runs: Sequence[str]) -> dict[str, str]:
    """Cancel the unfinished jobs among these runs. Returns the runs that cannot be erased yet, and why."""
    edit_times = {at_ms for _, at_ms, _ in found.edits}

    async def obstacle(run: str) -> str:
        job = found.jobs[run]
        try:
            status = (await jobs.inspect(job.id, job.lane)).status
        except UnknownJob:
            return ""
        call = status.call
        if run_of(call) != run or job.is_spared or wanted.fields_of(call) is None:
            return ""
        if not status.is_final:
            # A cancellation would also drop a debounced call that is to be kept.
            if not status.has_waiting_edit or owned_of(status).edit_ms in edit_times:
                with suppress(UnknownJob):
                    await jobs.cancel(call.id, call.lane)
            return f"job {call.id}, which a worker has to stop, or whose steps it has to undo"
        if status.has_steps and status.has_message:  # its worker may still enqueue leftovers (rule J19)
            message = await jobs.port.find(call.lane, call.message_key)
            if message is not None and message.place == "leased":
                return f"job {call.id}, which a worker still has"
        is_counted = status.phase == "done" or (call.member is not None and call.member.collects)
        then = await jobs.read(job.batch) if job.batch and is_counted else None
        if then is not None and not then.is_final:
            return _needed_by(job.batch)
        return ""

    obstacles = list[str]()
    for start in range(0, len(runs), AT_ONCE):
        obstacles += await jobs.port.together([obstacle(run) for run in runs[start : start + AT_ONCE]])
    return {run: why for run, why in zip(runs, obstacles, strict=True) if why}


def _needed_by(job: str) -> str:
    return f"job {job}, which needs an outcome that is to be erased, to finish or be cancelled"


async def _send(port: Port, commands: Sequence[Erase | Rewrite]) -> list[str]:
    """Send commands, and return the jobs because of which their owners have put some off."""
    answers = []
    for start in range(0, len(commands), TOGETHER):
        answers += await ask_all(port, commands[start : start + TOGETHER])
    return sorted({answer.status.call.id for answer in answers if isinstance(answer, Described)})
