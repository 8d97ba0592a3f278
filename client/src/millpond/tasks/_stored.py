"""Sends prepared jobs: those of `app.send`, of an outbox, and those that have waited for a commit.

`App.sending` is the caller.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from millpond.tasks._legacy.guards import enqueue_members
from millpond.tasks._rules.batches import Planned, check_same_work, enqueue_batch, read_record, relay_part
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._rules.originals import note_of
from millpond.tasks.task import Prepared


async def send_prepared(jobs: Jobs, prepared: Sequence[Prepared], *, is_stored: bool) -> list[Enqueued]:
    """Enqueue prepared jobs, and return the job that stands for each.

    `is_stored`: the caller has kept them, so they may come twice, and without the rest of their batch.
    """
    enqueued: list[Enqueued] = []
    for (record, then), group in groupby(prepared, lambda job: (job.batch, job.then)):
        part = list(group)
        calls = [job.call for job in part]
        if record is None and then is not None:  # a legacy SDK has prepared these members of a batch
            enqueued += await enqueue_members(jobs, calls, then)
            continue
        if record is None:  # single jobs
            named = {job.id for job in part if job.is_named}
            kept = {job.id for job in part if job.keeps_existing}
            sent = await jobs.enqueue_many(calls, is_stored=is_stored, named=named, kept=kept)
            others = [(call, job.id) for call, job in zip(calls, sent, strict=True) if job.id != call.id]
            if others:
                await jobs.port.put([note_of(*other, jobs.port.now_ms()) for other in others])
            enqueued += sent
            continue

        if record.size:
            planned = Planned(record, calls, then)
        else:  # a batch without members is prepared as its continuation alone
            planned = Planned(record, [], calls[0])
        if is_stored:
            sent = await relay_part(jobs, planned)
        else:
            _, sent = await enqueue_batch(jobs, planned)
        if record.name and not (part[0].keeps_existing or any(job.is_new for job in sent)):
            check_same_work(await read_record(jobs.port, record.id) or record, record)
        # Each call needs one answer, although an earlier batch with this name may have another size.
        unsent = [Enqueued(call.id, is_new=not record.size) for call in calls[len(sent) :]]
        enqueued += [*sent, *unsent][: len(calls)]
    return enqueued
