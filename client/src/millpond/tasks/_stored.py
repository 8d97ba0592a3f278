"""Sends prepared jobs: those of `app.send`, of an outbox, and those that have waited for a commit.

`App.sending` is the caller.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from millpond._core.tasks.batches import Planned, enqueue_batch, read_record, relay_part
from millpond._core.tasks.jobs import Enqueued, Jobs
from millpond._core.tasks.released.guards import enqueue_members
from millpond.tasks.job import warn_if_other
from millpond.tasks.task import Prepared


async def send_prepared(jobs: Jobs, prepared: Sequence[Prepared], *, is_stored: bool) -> list[Enqueued]:
    """Return the job for each. Those that were stored may come twice, and without the rest of their batch."""
    found: list[Enqueued] = []
    for (record, then), group in groupby(prepared, lambda each: (each.batch, each.then)):
        part = list(group)
        calls = [each.call for each in part]
        if record is None and then is not None:
            found += await enqueue_members(jobs, calls, then)
            continue
        if record is None:
            found += await jobs.enqueue_many(
                calls, is_stored=is_stored, named={it.id for it in part if it.is_named}
            )
            continue
        planned = Planned(record, calls, then) if record.size else Planned(record, [], calls[0])
        sent = await relay_part(jobs, planned) if is_stored else (await enqueue_batch(jobs, planned))[1]
        if record.name and not any(each.is_new for each in sent):
            warn_if_other(await read_record(jobs.port, record.id), record)
        # The batch that has this name may have another size.
        found += [*sent, *(Enqueued(it.id, not record.size) for it in calls[len(sent) :])][: len(calls)]
    return found
