"""Remembers which job stands for a call whose own id was handed out before the call was sent.

A call that waits for a commit has its id at once. When it is sent, `unique=` may find another job instead.
The first id then leads to that job, in any process.
"""

from __future__ import annotations

from typing import Final

from millpond._jobs.backend_types import Put
from millpond._jobs.call import TaskCall
from millpond._jobs.status import FAILED_MS
from millpond.tasks._rules.port import Port

_SAME: Final = "same:"


def note_of(call: TaskCall, original: str, now_ms: int) -> Put:
    """Return the write that leads from a call's id to another job. That job gets FAILED_MS to end."""
    until_due_ms = max((call.due_ms or 0) - now_ms, 0)
    return Put(_SAME + call.id, original.encode(), None, until_due_ms + FAILED_MS + call.keep_ms)


async def original_of(port: Port, job: str) -> str | None:
    """Return the id of the job that runs in place of this one, if any."""
    (stored,) = await port.get([_SAME + job])
    return None if stored.value is None else stored.value.decode()
