"""Rejects a purge or a redrive of an app's queue that would run jobs out of their order (rule J21).

A queue has only the first job of each order value. So a purge would start the jobs behind it, and the jobs of
a redrive would join their FIFO in whichever order workers get them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Literal

from millpond._core.admin.found_records import Stored
from millpond._jobs.call import TaskCall, decode_call, encode
from millpond._jobs.ids import STATE_PARTITIONS, placed
from millpond._jobs.owner.commands import Counted, CountJobs, Flush, decode_answer
from millpond._jobs.owner.ordering import decode_fifo
from millpond._jobs.selection import Selection
from millpond._jobs.status import decode_status
from millpond.wire.errors import Forbidden, InvalidRequest, UnknownTopic
from millpond.wire.jobs import FIFO, JOB

if TYPE_CHECKING:
    from millpond.lazy_table import LazyTable


async def check(
    open_table: Callable[[str], LazyTable[bytes, bytes]],
    topic: str,
    action: Literal["purge", "redrive"],
    records: AsyncIterator[list[Stored]] | list[Stored],
) -> None:
    """Raise InvalidRequest if changing these messages of an app's queue would break an order."""
    prefix, _, _ = topic.rpartition(".queue-")
    state = open_table(f"{prefix}.state")
    app = prefix.partition("tasks.")[2]
    orders: set[str] = set()
    # A caller may change messages that it cannot read, and an app without ordered jobs may have no state.
    with suppress(Forbidden, UnknownTopic):
        if action == "purge" and not isinstance(records, list):
            await _flush_messages(state)
            if not await _may_have_waiting_jobs(state):
                return
        async for call in _ordered_calls(records):
            if action == "purge" and await _may_have_jobs_behind(state, call):
                raise InvalidRequest(
                    reason=f"a purge would drop job {call.id}, and start the later jobs with its order value;"
                    f" use: millpond tasks cancel {app} --queue {call.queue}"
                )
            if action == "redrive" and call.order in orders:
                raise InvalidRequest(
                    reason=f"a redrive could reorder job {call.id} and others with its order value;"
                    f" use: millpond tasks retry {app} --queue {call.queue}"
                )
            orders.add(call.order)


async def _flush_messages(state: LazyTable[bytes, bytes]) -> None:
    """Wait until the queues have the jobs that were just accepted, so that a purge finds them (rule J3)."""
    commands = [Flush(placed("", partition)) for partition in range(STATE_PARTITIONS)]
    with suppress(Forbidden):
        await state._ask([(it.key, encode(it)) for it in commands])  # noqa: SLF001 - it is not for programs


async def _may_have_waiting_jobs(state: LazyTable[bytes, bytes]) -> bool:
    """Ask the owners' catalogs, which spares most purges the reading of their messages."""
    waiting = Selection(("scheduled",), waiting=True)
    commands = [CountJobs(placed("", partition), waiting) for partition in range(STATE_PARTITIONS)]
    try:
        answers = await state._ask([(it.key, encode(it)) for it in commands])  # noqa: SLF001 - it is not for programs
    except Forbidden:
        return True
    return any(decode_answer(answer) != Counted({}) for answer in answers)


async def _may_have_jobs_behind(state: LazyTable[bytes, bytes], call: TaskCall) -> bool:
    try:
        entry = await state.get((JOB + call.id).encode())
    except Forbidden:
        return True
    status = None if entry is None else decode_status(entry.value)
    if status is None or not status.may_still_run or status.call.token != call.token:  # the message is stale
        return False
    ticket = None if status.owned is None else status.owned.ticket
    entry = None if ticket is None else await state.get((FIFO + ticket.fifo).encode())
    return entry is not None and (fifo := decode_fifo(entry.value)).first != fifo.last


async def _ordered_calls(records: AsyncIterator[list[Stored]] | list[Stored]) -> AsyncIterator[TaskCall]:
    """Yield the calls of the jobs that have an order."""
    if isinstance(records, list):
        for call in _ordered_in(records):
            yield call
        return
    async for page in records:
        for call in _ordered_in(page):
            yield call


def _ordered_in(records: Iterable[Stored]) -> list[TaskCall]:
    calls = []
    for record in records:
        if record.value is not None and b'"order":' in record.value:  # other messages need not be decoded
            with suppress(ValueError):  # it is not a job
                calls.append(decode_call(record.value))
    return [call for call in calls if call.order]
