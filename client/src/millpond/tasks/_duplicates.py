"""Remembers which job stands for a call whose own id was handed out before the call was sent.

A call that waits for a commit has its id at once. When it is sent, `unique=` may find another job instead.
Only the calls of an adapter need a note of that: Django looks a result up by the first id, in any process.

`outbox` and `millpond.django.backend` are the callers.
"""

from __future__ import annotations

from typing import Final

from millpond._jobs.backend_types import Put
from millpond._jobs.call import TaskCall
from millpond.tasks._rules.jobs import Jobs

_SAME: Final = "same:"
_UNFINISHED_MS: Final = 86_400_000
"""How long the other job may take to end. The note lasts from the due time for this long, and then for
`keep`.
"""


async def note_original(call: TaskCall, found: str, jobs: Jobs) -> None:
    """Store that enqueueing an adapter's call has returned the job with the id `found`, if that is another
    job.
    """
    if call.notes and found != call.id:
        until_due_ms = max((call.due_ms or 0) - jobs.port.now_ms(), 0)
        ttl_ms = until_due_ms + _UNFINISHED_MS + call.keep_ms
        await jobs.port.put([Put(_SAME + call.id, found.encode(), None, ttl_ms)])


async def original_of(job: str, jobs: Jobs) -> str | None:
    """Return the id of the job that runs in place of this one, if any."""
    (stored,) = await jobs.port.get([_SAME + job])
    return None if stored.value is None else stored.value.decode()
