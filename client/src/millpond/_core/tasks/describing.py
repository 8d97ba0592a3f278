"""Describes jobs for people and programs: their progress, their steps, and why they wait.

`status.info_of` needs only a `View`. This module adds what takes further reads. `jobs`, `listing`,
`tasks.admin` and `tasks.scans` call it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Final

from msgspec import json

from millpond._core.tasks.call import TaskCall
from millpond._core.tasks.history import JobHistory
from millpond._core.tasks.owner.commands import Members, ReadMembers
from millpond._core.tasks.owner.steps import MEMBERS_PER_CHUNK
from millpond._core.tasks.owner_client import ask, ask_all, read_history
from millpond._core.tasks.port import Port
from millpond._core.tasks.reasons import Reason, own_reason, queue_reason
from millpond._core.tasks.released import members as released_members
from millpond._core.tasks.released.histories import entries_of_released, import_history
from millpond._core.tasks.released.workers import running_workers
from millpond._core.tasks.status import JobInfo, Progress, Status, View, info_of, time_of
from millpond._core.tasks.step_infos import steps_of
from millpond.wire.errors import MillpondError

SHOWN_BYTES_MAX: Final = 1000
"""If a job has over 1 MiB of steps, its description leaves out the results that are larger than this."""

_decode_progress: Final = json.Decoder(Progress).decode


def progress_key(job: str, attempt: int) -> str:
    """Return the key of the progress that a running attempt has reported."""
    return f"progress:{attempt}:{job}"


def start_key(job: str, attempt: int) -> str:
    """Return the key of the time at which an attempt began. Only attempts that take some time store it."""
    return f"start:{attempt}:{job}"


async def with_reason(port: Port, view: View, *, all_results: bool = False) -> JobInfo:
    """Describe one job with its steps, and say why it waits if it does."""
    info = await with_steps(port, view, all_results=all_results)
    call = view.status.call
    if info.is_final or info.state == "running":
        return info
    reason = await _released_workers_reason(port, view) or own_reason(view, info, port.now_ms())
    if reason is None:
        try:
            conditions = await port.queue_conditions(call.lane, call.message_key)
        except MillpondError as error:  # the rest of the answer still holds
            return dataclasses.replace(info, why=f"It waits in its queue, which cannot be read: {error}.")
        reason = queue_reason(view, conditions, port.now_ms())
    is_undoing = view.status.owned is not None and bool(view.status.owned.undoing)
    why = f"It is cancelled, and undoes its steps. {reason.why}" if is_undoing else reason.why
    return dataclasses.replace(info, waits_for=reason.waits_for, why=why)


async def _released_workers_reason(port: Port, view: View) -> Reason | None:
    """Return a reason if a job waits because only released workers run. Such a worker puts an owned job off,
    and cannot store why (rule J9).
    """
    status, found = view
    if status.owned is None or found is None or found.place != "waiting" or found.failures:
        return None
    workers = await running_workers(port)
    if workers.has_todays or not workers.has_released:
        return None
    return Reason("release", "Its workers have an older millpond, which cannot run it. Upgrade them.")


async def with_steps(port: Port, view: View, *, all_results: bool = False) -> JobInfo:
    """Describe one job with its steps."""
    (info,) = await described(port, [view])
    if view.status.has_steps or (info.attempts and info.state != "done"):
        history = await whole_history(port, view.status, all_results=all_results)
        return dataclasses.replace(info, steps=steps_of(history), unread_messages=history.unread_messages)
    return info


async def whole_history(
    port: Port, status: Status, *, imports: bool = False, all_results: bool = False
) -> JobHistory:
    """Return a job's history, together with what a released SDK has stored. With `imports`, the owner gets
    those entries too.
    """
    call = status.call
    owned = status.owned
    is_released = owned is None or owned.has_released_steps or status.has_released_message
    if is_released and imports:
        await import_history(port, call, is_last=True)
    history = JobHistory(call)
    if owned is not None or imports:
        history = await read_history(port, call, None if all_results else SHOWN_BYTES_MAX)
    for entry in await entries_of_released(port, call) if is_released and not imports else ():
        history.apply(entry)
    return history


async def described(port: Port, views: Sequence[View]) -> list[JobInfo]:
    """Describe jobs, with the start and the progress of those that run, and the counts of batches."""
    infos = [info_of(view) for view in views]
    for index, (status, _) in enumerate(views):
        if status.awaits_batch and (size := status.call.batch_size):
            counts = Progress(await _finished_members(port, status), size, "jobs of its batch have finished")
            infos[index] = dataclasses.replace(infos[index], progress=counts)
    running = [index for index, info in enumerate(infos) if info.state == "running"]
    keys = [key(infos[at].id, infos[at].attempts) for at in running for key in (progress_key, start_key)]
    found = [stored.value for stored in await port.get(keys)] if keys else []
    for index, reported, start in zip(running, found[::2], found[1::2], strict=True):
        is_resumed = views[index].status.call.is_resumed
        earlier = infos[index].progress if is_resumed else None
        progress = earlier if reported is None else _decode_progress(reported)
        started_at = None if start is None else time_of(int(start))
        infos[index] = dataclasses.replace(infos[index], progress=progress, started_at=started_at)
    return infos


async def _finished_members(port: Port, status: Status) -> int:
    """Return how many members of a continuation's batch have finished, whoever counts them."""
    call = status.call
    if status.owned is not None and isinstance(members := await ask(port, ReadMembers(call.id)), Members):
        return members.count
    return len(await released_members.member_ids(port, call.id, call.batch_size or 0))


async def member_ids(port: Port, then: TaskCall) -> list[str]:
    """Return the jobs of a continuation's batch that have finished, in the order of their arguments."""
    size = then.batch_size or 0
    chunks = await ask_all(
        port, [ReadMembers(then.id, number) for number in range(-(-size // MEMBERS_PER_CHUNK))]
    )
    ids = [job for chunk in chunks if isinstance(chunk, Members) for job in chunk.ids]
    if len(ids) == size:
        return ids
    return max(ids, await released_members.member_ids(port, then.id, size), key=len)
