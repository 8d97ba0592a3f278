"""Errands: messages that ask a worker for a step that the workers of feature level 10 do not know.

Those would reject a new kind of message. So an errand travels as a tick of a task that no program has. They
turn it into a job, and leave that for another release, as they do with any unknown task.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Raw, Struct
from msgspec.structs import replace

from millpond._core.tasks.call import Call, encode
from millpond._core.tasks.journal import Entry, run_of

_PREFIX: Final = "millpond:"


def errand_of(purpose: Literal["edit", "schedule", "wake"], token: str, job: Call, content: object) -> Call:
    """Return an errand that waits where this job would, but under no rate."""
    task, arguments = f"{_PREFIX}{purpose}:{token}", Raw(encode(content))
    return Call(
        token,
        task,
        job.queue,
        arguments,
        job.enqueued_ms,
        0,
        "tick",
        token,
        job.due_ms,
        priority=job.priority,
        fair=job.fair,
    )


class Wake(Struct, frozen=True):
    """Asks to store `entry` in a job's journal and to wake the job, or else to follow up on its end."""

    job: str
    lane: str
    run: str
    entry: Entry | None
    timer: str = ""
    """The key of the job's scheduled message, which the sender replaces but may not take back."""
    cancels: int | None = None
    """The version of the status on which the sender cancels the job."""


def wake_of(
    job: Call,
    token: str,
    due_ms: int,
    entry: Entry | None = None,
    *,
    timer: str = "",
    cancels: int | None = None,
) -> Call:
    """Return the errand for a `Wake`."""
    content = Wake(job.id, job.lane, run_of(job), entry, timer, cancels)
    return errand_of("wake", token, replace(job, enqueued_ms=due_ms, due_ms=due_ms), content)


def purpose_of(call: Call) -> str:
    """Return what an errand is for. It is empty for other messages."""
    is_errand = (
        not call.keep_ms and call.task.startswith(_PREFIX) and call.kind != "reminder"
    )  # a guard of one
    return call.task.split(":")[1] if is_errand else ""
