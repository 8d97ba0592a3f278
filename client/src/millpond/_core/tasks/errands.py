"""Errands: messages that ask a worker for a step that the workers of 6b4fd346 do not know.

Those would reject a new kind of message. So an errand travels as a tick of a task that no program has. They
turn it into a job, and leave that for another release, as they do with any unknown task.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Raw

from millpond._core.tasks.call import Call, encode

_PREFIX: Final = "millpond:"


def errand_of(purpose: Literal["edit", "schedule"], token: str, job: Call, content: object) -> Call:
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


def purpose_of(call: Call) -> str:
    """Return what an errand is for. It is empty for other messages."""
    return call.task.split(":")[1] if not call.keep_ms and call.task.startswith(_PREFIX) else ""
