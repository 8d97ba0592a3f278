"""Sends prepared jobs: those of `app.send`, of an outbox, and those that have waited for a commit.

`App.sending` and `App.send_many` are the callers.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any

from millpond.tasks._body_sends import abegin, begin, named, running_body
from millpond.tasks._rules.batches import Planned, check_same_work, enqueue_batch, read_record, relay_part
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._rules.originals import note_of
from millpond.tasks._steps.sending.sends import Note, Once
from millpond.tasks._unowned_format.guards import enqueue_members
from millpond.tasks.deferral import Deferral, Deferred
from millpond.tasks.job import Job, job_of
from millpond.tasks.task import Prepared, Task

if TYPE_CHECKING:
    from millpond.tasks.app import App


def tasks_of(prepared: Sequence[Prepared]) -> set[Task[Any, Any]]:
    """Return the tasks of the jobs that would wait for an open Django transaction."""
    return {vars(job)["task"] for job in prepared if "task" in vars(job)}


class Sending:
    """One call of `App.send_many`. Like `enqueue`, it follows a transaction, and a replay sends nothing."""

    def __init__(
        self, app: App, prepared: Sequence[Prepared], sends: list[Once], deferral: Deferral | None
    ) -> None:
        self._app = app
        self._prepared = prepared
        self._handles: dict[int, Job[Any]] = {}
        self._direct: dict[int, Once] = {}
        self.deferred: list[Deferred] = []
        """The caller adds these to the deferral."""
        for at, (job, send) in enumerate(zip(prepared, sends, strict=True)):
            if send.earlier is not None:
                self._handles[at] = job_of(app, job.call, send.earlier, is_sent=False)
            elif deferral is not None and "task" in vars(job):
                self.deferred.append(deferred := Deferred(app, [job], send, is_coming=True))
                self._handles[at] = deferred.jobs[0]
            else:
                self._direct[at] = send

    @property
    def direct(self) -> list[Prepared]:
        """The jobs that the caller sends now."""
        return [self._prepared[at] for at in self._direct]

    def handles(self, sent: Sequence[Job[Any]]) -> list[Job[Any]]:
        """Return the handles of all jobs, given those of the direct ones."""
        for (at, send), job in zip(self._direct.items(), sent, strict=True):
            send.note(job.id, job.is_new)
            self._handles[at] = job
        return [self._handles[at] for at in range(len(self._prepared))]


def begin_sends(prepared: Sequence[Prepared]) -> list[Once]:
    """Tell the running job, if any, of these sends. Raises Suspended."""
    return [begin(note) if (note := _note_of(job)) else named(job.id) for job in prepared]


async def abegin_sends(prepared: Sequence[Prepared]) -> list[Once]:
    return [await abegin(note) if (note := _note_of(job)) else named(job.id) for job in prepared]


def _note_of(job: Prepared) -> Note | None:
    """Return the note of a job that the calling body has prepared."""
    running = running_body()
    return None if running is None else running._sent().prepared.get(job.id)  # noqa: SLF001 - not for users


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
