"""Runs done jobs again, as new jobs. `admin.JobCalls` is the caller.

A copy's id follows from its original and the replay's name, so a repeated replay finds its copies (rule J17).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import Final

from millpond._jobs.call import NULL, TaskCall
from millpond._jobs.history import digest_of, run_of
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks.scans import for_each, start_in_order
from millpond.wire.errors import InvalidRequest

_REPLAY_OF: Final = "replay_of"
"""The note that marks a copy. No replay copies a copy, since the original does the same work."""
_COPIED: Final = (
    "task lane arguments shape is_strict keep_ms priority is_unique aliases fair order pause_label"
).split()


async def replay(jobs: Jobs, ids: Sequence[str], name: str, *, dry_run: bool) -> int:
    """Enqueue the missing copies of done jobs, and count them. Raises InvalidRequest before the first."""
    tasks: set[str] = set()
    follow_ups: set[str] = set()

    async def missing_copy(job: str) -> TaskCall | None:
        status = await jobs.read(job)
        # A job's copy calls its own children, and continues its own chain.
        if status is None or status.phase != "done" or status.call.parent_run or status.call.is_chained:
            return None
        call = status.call
        if _REPLAY_OF in call.notes:
            return None
        if call.is_continuation or call.origin is not None or call.arguments == NULL:
            raise InvalidRequest(
                reason=f"job {job} of {call.task} cannot be replayed, since the input with which it began is "
                "not kept; filter by another task, and enqueue that job again"
            )
        tasks.add(call.task)
        if call.is_follow_up:
            follow_ups.add(call.task)
        copy = TaskCall(
            # It begins with the original's id, since ids order the jobs of one millisecond.
            id=f"{job[:150]}-replay-{digest_of(run_of(call), name)[:16]}",
            enqueued_ms=jobs.port.now_ms(),
            key=call.key if call.is_unique else "",
            notes=call.notes | {_REPLAY_OF: job},
            **{field: getattr(call, field) for field in _COPIED},
        )
        return None if await jobs.read(copy.id) else copy

    async def lacks_copy(job: str) -> bool:
        return await missing_copy(job) is not None

    async def enqueue(job: str) -> bool:
        copy = await missing_copy(job)  # again, so that only ids stay in memory
        return copy is not None and (await jobs.enqueue(copy, is_named=True, keeps_existing=True)).is_new

    missing = list(compress(ids, await for_each(jobs.port, ids, lacks_copy)))
    if follow_ups and len(tasks) > 1:
        raise InvalidRequest(
            reason=f"nothing was replayed: other jobs have enqueued jobs of {min(follow_ups)}, which could"
            " therefore run twice; replay one task at a time, with --task"
        )
    return len(missing) if dry_run else await start_in_order(jobs, missing, enqueue)
