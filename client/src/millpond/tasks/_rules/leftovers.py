"""Keeps accepted work that cannot be done, and has no caller to tell, as a failed job (rule J19).

Such a *leftover* belongs to a task of millpond's own, and has the work in its arguments. Each worker fails it
at once. So it reaches all that operators have for failures: hooks, metrics, lists and the console.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgspec import Raw, json

from millpond._jobs.call import TaskCall, encode
from millpond._jobs.history import digest_of
from millpond._jobs.owner.commands import HandOver, Peek, Peeked
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import ask
from millpond.wire.errors import InvalidRequest

UNREAD_MESSAGE: Final = "millpond.unread_message"
REJECTED_JOB: Final = "millpond.rejected_job"


def error_of_leftover(call: TaskCall) -> InvalidRequest | None:
    """Return the error with which a job fails if it is a leftover."""
    if call.task not in (UNREAD_MESSAGE, REJECTED_JOB):
        return None
    return InvalidRequest(reason=json.decode(call.arguments)["reason"])


async def keep_unread(jobs: Jobs, call: TaskCall, channels: Iterable[str]) -> None:
    """Keep each message that a finished job has not read."""
    for channel in channels:
        reason = (
            f"a job of {call.task} has finished without reading a message on the channel"
            f" {channel!r}. To resend"
            " it: millpond tasks message APP OTHER_JOB --from THIS_JOB"
        )
        number = 0
        while isinstance(peeked := await ask(jobs.port, Peek(call.id, channel, number)), Peeked):
            if peeked.message is None:
                break
            number = peeked.message.index
            await _keep(
                jobs, UNREAD_MESSAGE, call, number, channel=channel, value=peeked.message.value, reason=reason
            )
            await ask(jobs.port, HandOver(call.id, number))


async def keep_rejected(jobs: Jobs, call: TaskCall, reason: str) -> None:
    """Keep a job from an outbox that cannot be enqueued."""
    await _keep(jobs, REJECTED_JOB, call, digest_of(call.arguments), arguments=call.arguments, reason=reason)


async def _keep(jobs: Jobs, task: str, of: TaskCall, which: object, **facts: Any) -> None:
    """A repeat gets the same id. No owner is involved, since the facts may exceed the size of arguments."""
    job = digest_of(task, of.id, of.enqueued_ms, which)
    if await jobs.read(job) is None:
        arguments = Raw(encode({"job": of.id, "task": of.task, **facts}))
        call = TaskCall(job, task, of.lane, arguments, jobs.port.now_ms(), of.keep_ms, aliases=())
        await Jobs(jobs.port, is_worker=True).send([call])
