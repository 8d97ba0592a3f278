"""Tells the running job, if any, of each job, batch, message or signal that its body sends (rule J11).

Each function returns a `Once`, which says whether an earlier pass has made the send, and takes its answer.
`_steps.sending.sends` keeps the notes.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec import structs

from millpond._jobs.call import TaskCall, comparable
from millpond._jobs.history import digest_of
from millpond.tasks._raised import running_job
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._steps.sending.sends import Content, Note, Once
from millpond.tasks.session import Work, new_id, now_ms

if TYPE_CHECKING:
    from millpond.tasks.app import App
    from millpond.tasks.context import Current

UNNOTED: Final = Once()


def running_body() -> Current | None:
    """Return the running job, if the caller is its task's function and not a step's function or a hook."""
    job: Current | None = running_job.get()
    return job if job is not None and job._is_in_branch else None  # noqa: SLF001 - not for users


def is_replay() -> bool:
    """Whether the caller is a body that repeats an earlier pass, whose jobs may have been cancelled since."""
    job = running_job.get()
    return job is not None and job.is_replaying


def named(*what: str) -> Once:
    """Begin a send that these names identify."""
    job = running_body()
    return UNNOTED if job is None else job._named_send(what)  # noqa: SLF001 - not for users


def begin(note: Note | None) -> Once:
    """Begin a send without an ID. Raises Suspended."""
    job = running_body()
    return UNNOTED if job is None or note is None else job._begin_send(note)  # noqa: SLF001 - not for users


async def abegin(note: Note | None) -> Once:
    """The same as `begin`, in a coroutine."""
    job = running_body()
    return UNNOTED if job is None or note is None else await job._abegin_send(note)  # noqa: SLF001 - as above


def note_of_jobs(app: App | None, calls: Sequence[TaskCall], *, batch: str = "") -> Note | None:
    """Return the note of one job, or of a batch with this new ID. None: no body sends it."""
    job = running_body()
    if job is None or not calls:
        return None
    target = f"a batch of {calls[0].task}" if batch else f"a job of {calls[0].task}"
    size_bytes = sum(len(call.arguments) for call in calls)
    content = Content(
        target, size_bytes, partial(_digests_of_jobs, app, calls, bool(batch)), len(calls) if batch else 0
    )
    return job._claim_send(content, batch or calls[0].id, calls[0].enqueued_ms)  # noqa: SLF001 - not for users


def _digests_of_jobs(app: App | None, calls: Sequence[TaskCall], is_batch: bool) -> list[str]:
    from millpond.tasks._steps.sending.digests import DIGITS, digests_of  # noqa: PLC0415 - it imports the callers

    each = [digests_of(call, app.find_task(call.task) if app else None) for call in calls]
    by_name = ([digests[min(at, len(digests) - 1)] for digests in each] for at in range(max(map(len, each))))
    return [digest_of(is_batch, digests)[:DIGITS] for digests in by_name]


def as_noted(call: TaskCall, noted: Note | Once | None) -> TaskCall:
    """Give a call the ID and the time that it has in every pass."""
    if noted is None or noted.id in ("", call.id):
        return call
    return structs.replace(call, id=noted.id, enqueued_ms=noted.at_ms)


def begin_message(to: str, channel: str, value: bytes, key: str | None) -> Once:
    """Begin to send a message to a job. Raises Suspended."""
    return begin(_note_of_message(to, channel, value)) if key is None else named(to, "message", channel, key)


async def abegin_message(to: str, channel: str, value: bytes, key: str | None) -> Once:
    if key is None:
        return await abegin(_note_of_message(to, channel, value))
    return named(to, "message", channel, key)


def _note_of_message(to: str, channel: str, value: bytes) -> Note | None:
    job = running_body()
    if job is None:
        return None
    target = f"a message to the channel {channel!r} of job {to}"
    content = Content(target, len(value), lambda: [digest_of(to, channel, comparable(value))])
    return job._claim_send(content, new_id(), now_ms())  # noqa: SLF001 - not for users


def yes_or_no(noted: Once, send: Work[bool]) -> Work[bool]:
    """Return the work that sends a message or a signal, unless an earlier pass has."""

    async def answer(jobs: Jobs) -> Enqueued:
        return Enqueued(noted.id, await send(jobs))

    async def work(jobs: Jobs) -> bool:
        return (await noted.send(answer, jobs)).is_new

    return work


def signal_once(send: Work[bool], job: str, name: str, value: bytes) -> Work[bool]:
    """A signal is named by its value, since its repeat would also replace a later one."""
    return send if running_body() is None else yes_or_no(named(job, "signal", name, value.decode()), send)
