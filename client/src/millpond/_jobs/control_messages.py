"""Control messages: requests to workers that travel in a queue of jobs, and how to tell them from jobs.

Today's SDK sends one kind: the tick of a schedule that is made at run time. It names a task that no program
has. Legacy SDKs have sent their repair messages in the same form (`tasks._unowned_format`).

`schedules` makes the ticks. `tasks.handling` and `attempts` recognize control messages with `purpose_of`.
"""

from __future__ import annotations

from typing import Final

from msgspec import Raw

from millpond._jobs.call import TaskCall, encode

_PREFIX: Final = "millpond:"


def schedule_tick(token: str, job: TaskCall, content: object) -> TaskCall:
    """Return a tick that has `content` as its arguments. It waits in the queue of `job`, with the same
    priority and fairness, but under no rate.
    """
    return TaskCall(
        id=token,
        task=f"{_PREFIX}schedule:{token}",
        lane=job.queue,
        arguments=Raw(encode(content)),
        enqueued_ms=job.enqueued_ms,
        keep_ms=0,
        kind="tick",
        token=token,
        due_ms=job.due_ms,
        priority=job.priority,
        fair=job.fair,
    )


def purpose_of(call: TaskCall) -> str:
    """Return what a control message is for: `schedule`, `edit` or `wake`. It is empty for other messages."""
    if call.keep_ms or not call.task.startswith(_PREFIX):
        return ""
    if call.kind == "reminder":
        return ""
    return call.task.split(":")[1]
