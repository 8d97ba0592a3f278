"""Describes jobs for people and programs: their progress, their steps, and why they wait.

`status.info_of` needs only a `View`. This module adds what takes further reads.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec import json

from millpond._jobs.call import TaskCall, digest_of_order, order_value_of
from millpond._jobs.history import JobHistory
from millpond._jobs.owner.commands import Members, ReadMembers
from millpond._jobs.owner.ordering import Fifo
from millpond._jobs.owner.records import owned_of
from millpond._jobs.owner.steps import MEMBERS_PER_CHUNK
from millpond._jobs.status import JobInfo, Progress, Status, View, info_of, time_of
from millpond.tasks._rules.awaited import with_children
from millpond.tasks._rules.declared import declared_tasks
from millpond.tasks._rules.owner_client import ask, ask_all, read_history
from millpond.tasks._rules.pauses import read_fifo
from millpond.tasks._rules.port import Port
from millpond.tasks._rules.reasons import Reason, order_reason, own_reason, queue_reason
from millpond.tasks._rules.running_steps import running_in, running_key
from millpond.tasks._rules.step_infos import steps_of
from millpond.tasks._unowned_format import members as legacy_members
from millpond.tasks._unowned_format.histories import entries_of_legacy, import_history
from millpond.wire.errors import InvalidArguments, MillpondError

SHOWN_BYTES_MAX: Final = 1000
"""If a job has over 1 MiB of steps, its description leaves out the results that are larger than this."""

_decode_progress: Final = json.Decoder(Progress).decode


def progress_key(job: str, attempt: int) -> str:
    """Return the key of the progress that a running attempt has reported."""
    return f"progress:{attempt}:{job}"


def start_key(job: str, attempt: int) -> str:
    """Return the key of the time at which an attempt began. Only attempts that take some time store it."""
    return f"start:{attempt}:{job}"


async def in_full(
    port: Port, view: View, inspect: Callable[[str], Awaitable[View]], *, all_results: bool = False
) -> JobInfo:
    """Describe one job with its steps and its unfinished children, and say why it waits if it does. `inspect`
    finds a child by its id.
    """

    async def describe_child(job: str) -> JobInfo:
        child = await inspect(job)
        (brief,) = await described(port, [child])
        return await _with_reason(port, child, brief)

    info, history = await _with_history(port, view, all_results=all_results)
    return await _with_reason(port, view, await with_children(port, info, history, describe_child))


async def _with_reason(port: Port, view: View, info: JobInfo) -> JobInfo:
    call = view.status.call
    ticket = owned_of(view.status).ticket
    fifo = None if ticket is None else await read_fifo(port, ticket.fifo)
    if fifo is not None:
        info = await _with_order(port, call, fifo, info)
    if view.status.keeps_place:
        why = "It keeps its place, so later jobs with its order value wait until it is retried or skipped."
        return dataclasses.replace(info, why=f"{why} Its failure ID, for a skip, is {info.failure_id}.")
    if info.is_final or info.state == "running":
        return info
    if view.status.awaited_fifo or (ticket is not None and ticket.is_paused):
        reason: Reason | None = order_reason(call, fifo)
    else:
        reason = own_reason(view, info, port.now_ms())
    if reason is None:
        try:
            conditions = await port.queue_conditions(call.lane, call.message_key)
        except MillpondError as error:  # the rest of the answer still holds
            return dataclasses.replace(info, why=f"It waits in its queue, which cannot be read: {error}.")
        reason = queue_reason(view, conditions, port.now_ms())
    why = reason.why
    if view.status.is_undoing:
        why = f"It is cancelled, and undoes its steps. {why}"
    return dataclasses.replace(info, waits_for=reason.waits_for, why=why)


async def _with_order(port: Port, call: TaskCall, fifo: Fifo, info: JobInfo) -> JobInfo:
    """Add what a job's FIFO says. The call has only a digest of its value, so the task's template is used."""
    value = call.pause_label if fifo.label is None else fifo.label
    for task in await declared_tasks(port) if value is None else ():
        with suppress(InvalidArguments):
            is_own_task = call.task in (task.name, *task.aliases)
            filled = order_value_of(task, bytes(call.arguments)) if is_own_task else None
            if filled is not None and digest_of_order(filled) == call.order:
                value = filled
    blocked_by = None if fifo.job in ("", call.id) else fifo.job
    return dataclasses.replace(
        info, order=value, is_order_paused=fifo.label is not None, blocked_by=blocked_by
    )


async def with_steps(port: Port, view: View, *, all_results: bool = False) -> JobInfo:
    """Describe one job with its steps."""
    info, _ = await _with_history(port, view, all_results=all_results)
    return info


async def _with_history(port: Port, view: View, *, all_results: bool) -> tuple[JobInfo, JobHistory]:
    (info,) = await described(port, [view])
    call = view.status.call
    # A legacy worker may have stored steps although the status does not say so.
    may_have_unflagged_steps = info.attempts and info.state != "done"
    if not (view.status.has_steps or may_have_unflagged_steps):
        return info, JobHistory(call)

    running = []
    is_in_function = info.state == "running" and info.step is not None
    if is_in_function:  # read before the history, which then tells whether the note is outdated
        (note,) = await port.get([running_key(call, info.attempts)])
        running = running_in(note)
    history = await whole_history(port, view.status, all_results=all_results)
    steps = steps_of(history, running)
    if is_in_function:
        still_running = {step.name for step in steps if step.state == "running"}
        first = next((function.name for function in running if function.name in still_running), None)
        info = dataclasses.replace(info, step=first)
    info = dataclasses.replace(
        info, steps=steps, unread_messages=history.unread_messages, unread_channels=history.unread_channels
    )
    return info, history


async def whole_history(
    port: Port, status: Status, *, imports: bool = False, all_results: bool = False
) -> JobHistory:
    """Return a job's history, together with what a legacy SDK has stored. With `imports`, the owner gets
    those entries too.
    """
    call = status.call
    owned = status.owned
    has_unimported_steps = owned is None or owned.has_legacy_steps
    may_have_legacy_steps = has_unimported_steps or status.has_legacy_message
    value_bytes_max = None if all_results else SHOWN_BYTES_MAX
    if imports:
        if may_have_legacy_steps:
            await import_history(port, call, is_last=True)
        return await read_history(port, call, value_bytes_max)

    history = JobHistory(call)
    if owned is not None:
        history = await read_history(port, call, value_bytes_max)
    if may_have_legacy_steps:
        for entry in await entries_of_legacy(port, call):
            history.apply(entry)
    return history


async def described(port: Port, views: Sequence[View]) -> list[JobInfo]:
    """Describe jobs, with the start, progress and step of those that run, and the counts of batches."""
    infos = [info_of(view) for view in views]
    for index, (status, _) in enumerate(views):
        if status.awaits_batch and (size := status.call.batch_size):
            counts = Progress(await _finished_members(port, status), size, "jobs of its batch have finished")
            infos[index] = dataclasses.replace(infos[index], progress=counts)

    running = [index for index, info in enumerate(infos) if info.state == "running"]
    if not running:
        return infos
    keys = []
    for index in running:
        call = views[index].status.call
        attempt = infos[index].attempts
        keys += [progress_key(call.id, attempt), start_key(call.id, attempt), running_key(call, attempt)]
    stored = await port.get(keys)
    for index, reported, start, note in zip(running, stored[::3], stored[1::3], stored[2::3], strict=True):
        progress: Progress | None = None
        if reported.value is not None:
            progress = _decode_progress(reported.value)
        elif views[index].status.call.is_resumed:  # the progress of an earlier pass still holds
            progress = infos[index].progress
        started_at = None if start.value is None else time_of(int(start.value))
        step = next((function.name for function in running_in(note)), None)
        infos[index] = dataclasses.replace(infos[index], progress=progress, started_at=started_at, step=step)
    return infos


async def _finished_members(port: Port, status: Status) -> int:
    """Return how many members of a continuation's batch have finished, whoever counts them."""
    call = status.call
    if status.owned is not None:
        answer = await ask(port, ReadMembers(call.id))
        if isinstance(answer, Members):
            return answer.count
    return len(await legacy_members.member_ids(port, call.id, call.batch_size or 0))


async def member_ids(port: Port, then: TaskCall) -> list[str]:
    """Return the jobs of a continuation's batch that have finished, in the order of their arguments."""
    size = then.batch_size or 0
    chunk_count = -(-size // MEMBERS_PER_CHUNK)
    chunks = await ask_all(port, [ReadMembers(then.id, number) for number in range(chunk_count)])
    ids = [job for chunk in chunks if isinstance(chunk, Members) for job in chunk.ids]
    if len(ids) == size:
        return ids
    # A legacy SDK may have counted the batch instead of the owner.
    return max(ids, await legacy_members.member_ids(port, then.id, size), key=len)
