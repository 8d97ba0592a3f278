"""Sends commands to the owners of jobs, and reads what the owners have stored.

Every command of a caller or a worker leaves through this module, for example from `jobs`, `attempts`,
`passes` and `batches`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from millpond._jobs.backend_types import Found
from millpond._jobs.call import TaskCall, decode_call, encode
from millpond._jobs.history import JobHistory
from millpond._jobs.owner.commands import Answer, Flush, OfClient, Page, ReadSteps, Refused, decode_answer
from millpond._jobs.status import JOB, Status, status_in
from millpond.tasks._rules.port import Port

TOGETHER: Final = 1000
"""The most jobs in one request. Work on more jobs is split into several requests."""


async def ask_each(port: Port, commands: Sequence[OfClient]) -> list[Answer]:
    """Return the answer to each command. A refusal is returned as `Refused`, and not raised."""
    if not commands:
        return []
    encoded = [(command.key, encode(command)) for command in commands]
    return [decode_answer(answer) for answer in await port.ask(encoded)]


async def ask_all(port: Port, commands: Sequence[OfClient]) -> list[Answer]:
    """As `ask_each`, but raise the error of the first refusal."""
    answers = await ask_each(port, commands)
    for answer in answers:
        if isinstance(answer, Refused):
            raise answer.error
    return answers


async def ask(port: Port, command: OfClient) -> Answer:
    """Return the answer to a command, or raise its refusal."""
    (encoded,) = await port.ask([(command.key, encode(command))])
    answer = decode_answer(encoded)
    if isinstance(answer, Refused):
        raise answer.error
    return answer


async def flush_messages(port: Port) -> None:
    """Wait until the queues have the jobs that were just accepted, so that a search finds them (rule J3)."""
    await ask_all(port, [Flush(owner) for owner in await port.owners()])


async def read_status(port: Port, job: str) -> Status | None:
    """Return what is stored about a job."""
    (stored,) = await port.get([JOB + job])
    return status_in(stored)


async def read_history(port: Port, call: TaskCall, value_bytes_max: int | None = None) -> JobHistory:
    """Return what the owner has stored of a job's steps. `value_bytes_max`: as for `ReadSteps`."""
    history = JobHistory(call)
    while True:
        page = await ask(port, ReadSteps(call.id, history.chunks, value_bytes_max))
        if not isinstance(page, Page):  # the job has no record
            return history
        history.unread_messages = page.unread
        history.unread_channels = page.unread_channels
        history.apply_chunks(page.slots)
        if history.chunks >= page.length:
            return history


def call_in(found: Found) -> TaskCall | None:
    """Return the job's call in a message, or None if the message is something else."""
    try:
        call = decode_call(found.value)
    except ValueError:
        return None
    return call if call.kind == "job" else None
