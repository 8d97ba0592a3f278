"""The repair messages of legacy SDKs. They ask a worker to finish what their sender may not have.

An `edit` is a debounced call that waits for the end of a running job. A `wake` repeats a signal or a
cancellation, or says that a job's children have ended. Each becomes a command to the job's owner (rule J9).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from msgspec import Struct, json

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.control_messages import purpose_of
from millpond._jobs.history import Entry, run_of
from millpond._jobs.owner.commands import Enqueue, Wake
from millpond._jobs.status import FAILED_MS, JOB, status_in
from millpond.tasks._rules.describing import whole_history
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import ask
from millpond.tasks._rules.port import update
from millpond.tasks._unowned_format.histories import import_history
from millpond.tasks._unowned_format.notes import LatestEdit, decode_latest_edit, latest_edit_key
from millpond.wire.errors import Forbidden, InvalidRequest, UnknownJob


class _Edit(Struct, frozen=True):
    call: TaskCall
    number: int
    """Orders the edits of one millisecond."""


class _Wake(Struct, frozen=True):
    job: str
    lane: str
    run: str
    entry: Entry | None
    timer: str = ""
    """The key of the job's scheduled message, which the sender has replaced."""
    cancels: int | None = None
    """The version of the status on which the sender cancels the job."""


_decode_edit: Final = json.Decoder(_Edit).decode
_decode_wake: Final = json.Decoder(_Wake).decode


async def handle(jobs: Jobs, message: TaskCall) -> bool:
    """Do what a repair message asks for. Returns False if it has to come again."""
    match purpose_of(message):
        case "edit":
            return await _enqueue_edit(jobs, _decode_edit(message.arguments))
        case "wake":
            return await _wake(jobs, _decode_wake(message.arguments))
    return False  # it is for a later millpond


async def _enqueue_edit(jobs: Jobs, edit: _Edit) -> bool:
    """Enqueue an edit, unless a later one has replaced it. Returns False while the job that it waits for
    runs.
    """
    call = edit.call
    port = jobs.port
    key = latest_edit_key(call)
    order = (call.enqueued_ms, edit.number)
    (stored,) = await port.get([key])
    latest = decode_latest_edit(stored.value or b"{}")
    if latest.outdates(order):
        return True
    with suppress(UnknownJob):
        status = (await jobs.inspect(latest.after)).status
        is_under_way = status.has_begun or status.has_steps
        if is_under_way and not status.is_final:
            return False

    request = jobs.request(is_named=True, is_stored=True, is_edit=True, sent_ms=0)
    (job,) = await jobs.enqueue_owned([Enqueue(call.id, call, request)])

    def with_job(value: bytes | None) -> bytes | None:
        known = decode_latest_edit(value or b"{}")
        if known.outdates(order):
            return None
        return encode(LatestEdit(order, job.id, after=known.after))

    await update(port, key, with_job, stored, FAILED_MS)
    return True


async def _wake(jobs: Jobs, wanted: _Wake) -> bool:
    port = jobs.port
    entry = wanted.entry
    (stored,) = await port.get([JOB + wanted.job])
    status = status_in(stored)
    if status is None or run_of(status.call) != wanted.run:
        return True
    if wanted.timer and status.call.token != wanted.timer:
        with suppress(Forbidden):  # it then comes once, in vain
            await port.unschedule(wanted.lane, wanted.timer)

    # The sender of a cancellation or a signal got Forbidden if the owner has refused its next write. The
    # repair message must then have no effect. Any write that the owner has taken is seen here: as
    # `cancel_ms`, or as a legacy history that is still to be imported.
    is_unchanged = status.owned is None and stored.version == wanted.cancels
    has_legacy_steps = status.owned is None or status.owned.has_legacy_steps
    with suppress(UnknownJob):
        if status.is_final:
            if status.phase == "cancelled" and has_legacy_steps:  # the owner then cancels its children
                await import_history(port, status.call, is_last=True)
        elif is_unchanged or status.is_cancel_requested:
            await jobs.cancel(wanted.job, wanted.lane)
        elif entry is not None and entry.state != "sent":  # its children have ended
            if status.owned is None and not status.is_suspended:
                return False  # a legacy worker may be about to suspend it, and not know of that
            await ask(port, Wake(wanted.job))
        elif entry is not None and has_legacy_steps:
            if entry.index == (await whole_history(port, status)).generation:
                with suppress(InvalidRequest):  # its wait has timed out
                    await jobs.signal(wanted.job, wanted.lane, name=entry.name, value=bytes(entry.value))
            await ask(port, Wake(wanted.job))
    return True
