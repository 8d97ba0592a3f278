"""Routes that search the jobs of an app, group their failures, and retry, cancel or purge what they find."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from itertools import compress
from typing import Annotated, Any, Final, Literal

import msgspec

from millpond import Record
from millpond.admin.scans import Cursor, Scan
from millpond.errors import InvalidRequest
from millpond.tasks import JobFilter as ChosenJobs
from millpond.tasks import ScannedJob, State, TaskAdmin, failure_kind
from millpond_gateway.http.failures import AffectedFailures, FailureGroups, FailureId, Tally
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, to_milliseconds
from millpond_gateway.http.pages import After, Next, Rows, encode_opaque
from millpond_gateway.http.routes.tasks import AppPath, Job, JobPath, Waiting, job_of, tasks_of
from millpond_gateway.http.steps import (
    Counted,
    JsonField,
    Most,
    Needle,
    Reach,
    Scanned,
    Walk,
    verdicts,
)

READ_EACH: Final = 1000
"""The most jobs of one partition in a step."""
CHANGE_MAX: Final = 25
"""The most jobs that a step changes if each needs a call of its own. Dead letters are changed all at once,
and have no such limit.
"""
CANCEL_MAX: Final = 1500
"""The most waiting jobs that a step cancels. It is higher, because one call cancels many of them."""
APPLIES_TO: Final = {
    "retry": ("failed", "cancelled", "expired", "retrying"),
    "cancel": ("scheduled", "queued", "running", "retrying"),
    "purge": ("failed",),
}
"""The states of the jobs on which each action works."""


class JobFilter(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which jobs. `task` is a full name, or the part after its last dot."""

    state: State | None = None
    task: str | None = None
    queue: str | None = None
    failure: FailureId = None
    text: Annotated[Needle, msgspec.Meta(description="In id, task, arguments or error, in any case.")] = ""
    field: JsonField = ""
    id: str | None = None
    waiting: Waiting = None
    after: After = None


class JobSearch(JobFilter, kw_only=True, forbid_unknown_fields=True):
    """Which jobs, and how many at most."""

    limit: Rows = 50


class JobBulk(JobFilter, kw_only=True, forbid_unknown_fields=True):
    """Which jobs, and what to do with them. It needs a `state`, an `id` or `waiting=true`. With `dry_run`
    they are only counted.
    """

    action: Literal["retry", "cancel", "purge"] | None = None
    limit: Most = None
    counted: Counted = None
    dry_run: bool = False


class FoundJobs(msgspec.Struct, kw_only=True):
    """Jobs that match, without their tracebacks and log lines. There may be none before the end."""

    jobs: list[Job]
    scanned: Scanned
    next: Next = None


class Percentiles(msgspec.Struct):
    """Milliseconds within which half, 95 % and 99 % of the jobs lie."""

    p50: int
    p95: int
    p99: int


class TaskLatency(msgspec.Struct, kw_only=True):
    """How long a task's jobs waited from being due until they began, and how long they ran. The wait counts
    only jobs that began once: without a retry, a snooze or a wait in a step.
    """

    task: str
    jobs: int
    wait_ms: Percentiles | None
    run_ms: Percentiles | None


class Latencies(msgspec.Struct, kw_only=True):
    """Latencies by task, of the newest jobs that are done. `complete`: of all that are still kept."""

    tasks: list[TaskLatency]
    complete: bool


class JobMessage(msgspec.Struct, kw_only=True):
    """A job's queue, and the `id` of its message there, for a trace. It is null if there is no message."""

    topic: str
    group: str
    id: str | None


def _matches(wanted: JobFilter, job: ScannedJob) -> bool:
    return ChosenJobs(
        state=wanted.state,
        task=wanted.task,
        queue=wanted.queue,
        failure=wanted.failure,
        text=wanted.text,
        field=wanted.field,
        waiting=wanted.waiting,
    ).matches(job.info)


async def _matching(wanted: JobFilter, jobs: list[ScannedJob | None]) -> list[ScannedJob | None]:
    """Return the jobs, with None in place of each that does not match."""
    matched = await verdicts(jobs, lambda job: job is not None and _matches(wanted, job))
    return [job if is_match else None for job, is_match in zip(jobs, matched, strict=True)]


def _state_of(wanted: JobFilter) -> State | None:
    """Return the state that a filter names or implies."""
    return wanted.state or ("scheduled" if wanted.waiting else None)


def _place(job: ScannedJob) -> Record[Any, Any] | int:
    """Return a job's place for a `Reach`: its record, or if it has none, the time of its last change."""
    return to_milliseconds(job.info.finished_at or job.info.enqueued_at) if job.record is None else job.record


def _walk(
    tasks: TaskAdmin, wanted: JobFilter, state: State | None, each_max: int = READ_EACH
) -> Walk[ScannedJob | None]:
    """Return the walk over the jobs in a state. With an `id` in the filter, it finds only that job."""

    async def scan(cursor: Cursor | None, each: int) -> Scan[ScannedJob | None]:
        if wanted.id is not None:
            return Scan([await tasks.locate(wanted.id)], lambda _: None)
        return await tasks.scan(
            state=state, queue=wanted.queue, after=cursor, each=min(each, each_max), waiting=wanted.waiting
        )

    return Walk(scan, wanted.after)


async def search_jobs(gateway: Gateway, call: HttpCall) -> FoundJobs:
    """Search the jobs of an app, in steps of about a second.

    Unfinished jobs come first, the oldest of a state first; then failed and other ended ones, newest first.
    """
    wanted: JobSearch = call.query

    async def rows_of(jobs: list[ScannedJob | None]) -> Iterator[Job | None]:
        return (None if job is None else job_of(job.info) for job in await _matching(wanted, jobs))

    with gateway.readers.count_reader():
        walk = _walk(await tasks_of(gateway, call), wanted, wanted.state)
        rows = await walk.page(wanted.limit, rows_of)
    for row in rows:
        for error in row.errors:
            error.traceback = error.log = ""
    return FoundJobs(jobs=rows, scanned=walk.scanned, next=walk.next)


def _add_failure(tally: Tally, job: ScannedJob | None) -> None:
    if job is not None and (kind := failure_kind(job.info)) is not None:
        error = job.info.errors[-1]
        tally.add(kind, error.message, to_milliseconds(error.at), job.info.id)


async def job_failures(gateway: Gateway, call: HttpCall) -> FailureGroups:
    """Group failed jobs, or those in another state, by task, exception and place, in steps.

    The place of a failure is the innermost line of its traceback outside libraries. Reasons without a
    traceback are grouped if they differ only in numbers and quoted parts.
    """
    wanted: JobFilter = call.query
    tally = Tally()
    with gateway.readers.count_reader():
        walk = _walk(await tasks_of(gateway, call), wanted, _state_of(wanted) or "failed")
        async for jobs in walk.all():
            for job in await _matching(wanted, jobs):
                _add_failure(tally, job)
    return FailureGroups(failures=tally.groups(), scanned=walk.scanned, next=walk.next)


async def change_jobs(gateway: Gateway, call: HttpCall) -> AffectedFailures:
    """Retry, cancel or purge the jobs that match, or count them, in steps of about a second.

    Purging discards the dead letters of failed jobs. Such a job is no longer listed, but is found by its id.
    Retrying a job that is `retrying` ends its delay. Once a retry finds a job with an `order`, it does all
    the rest in that request, so that such jobs keep the order of their enqueues.
    """
    wanted: JobBulk = call.query
    if wanted.action is None:
        raise InvalidRequest(reason="parameter 'action' is missing")
    states = APPLIES_TO[wanted.action]
    state = _state_of(wanted)
    if state not in states and (state is not None or wanted.id is None):
        raise InvalidRequest(reason=f"to {wanted.action} jobs, 'state' must be {' or '.join(states)}")
    tasks = await tasks_of(gateway, call)
    count = 0
    ordered = list[str]()
    tally = Tally()
    reach = Reach.of(wanted.counted)

    def is_chosen(job: ScannedJob) -> bool:
        """Whether the action applies to a job. After a dry run, it applies only to what that has counted."""
        if job.info.state not in states or (wanted.action == "purge" and job.record is None):
            return False
        return _matches(wanted, job) and (wanted.dry_run or wanted.counted is None or reach.has(_place(job)))

    def is_put_off(job: ScannedJob) -> bool:
        """Whether a later step may have jobs that must be retried before this one."""
        return wanted.action == "retry" and job.info.is_ordered and job.info.is_final

    with gateway.readers.count_reader():
        # Counting, and changing dead letters, cost little for each job. Other changes take smaller steps.
        is_quick = wanted.dry_run or wanted.state == "failed"
        are_waiting = wanted.action == "cancel" and wanted.state != "running"
        most, each = (CANCEL_MAX, READ_EACH // 2) if are_waiting else (CHANGE_MAX, 4 * CHANGE_MAX)
        walk = _walk(tasks, wanted, state, READ_EACH if is_quick else each)
        async for step in walk.all():
            known = [job for job in step if job is not None]
            jobs = list(compress(known, await verdicts(known, is_chosen)))
            if wanted.limit is not None:
                del jobs[wanted.limit - count - len(ordered) :]
            at_once = [job for job in jobs if not is_put_off(job)]
            if not is_quick and len(at_once) > most:
                del at_once[most:]
                del jobs[jobs.index(at_once[-1]) + 1 :]
                walk.go_on_after(step.index(jobs[-1]) + 1)
            for job in jobs:
                reach.add(_place(job))
                if wanted.dry_run and wanted.failure is not None:
                    _add_failure(tally, job)
            count += len(jobs) if wanted.dry_run else await tasks.change(at_once, wanted.action)
            ordered += [job.info.id for job in jobs if is_put_off(job) and not wanted.dry_run]
            walk.is_timed = not ordered
            if count + len(ordered) == wanted.limit:
                walk.cursor = None
                break
        count += await tasks.retry_many(ordered)
    counted = encode_opaque(reach) if wanted.dry_run else None
    return AffectedFailures(
        count=count, scanned=walk.scanned, counted=counted, failures=tally.groups(), next=walk.next
    )


def _percentiles(spans: list[timedelta]) -> Percentiles | None:
    ordered = sorted(max(0, round(1000 * span.total_seconds())) for span in spans)
    # The nearest rank, rounded up.
    ranks = (-(-len(ordered) * percent // 100) for percent in (50, 95, 99))
    return Percentiles(*(ordered[rank - 1] for rank in ranks)) if ordered else None


async def latencies(gateway: Gateway, call: HttpCall) -> Latencies:
    """Return percentiles of waiting and running by task, from as many jobs as can be read in a second."""
    waits = defaultdict[str, list[timedelta]](list)
    runs = defaultdict[str, list[timedelta]](list)
    with gateway.readers.count_reader():
        walk = _walk(await tasks_of(gateway, call), JobFilter(), "done")
        async for jobs in walk.all():
            for info in (job.info for job in jobs if job is not None):
                if info.started_at is not None and info.finished_at is not None:
                    runs[info.task].append(info.finished_at - info.started_at)
                    if info.waited is not None:
                        waits[info.task].append(timedelta(seconds=info.waited))
    tasks = [
        TaskLatency(task=task, jobs=len(its), wait_ms=_percentiles(waits[task]), run_ms=_percentiles(its))
        for task, its in sorted(runs.items())
    ]
    return Latencies(tasks=tasks, complete=walk.next is None)


async def job_message(gateway: Gateway, call: HttpCall) -> JobMessage:
    """Say in which queue a job is, and which message it is there."""
    job = await (await tasks_of(gateway, call)).locate(call.path.job)
    return JobMessage(topic=job.topic, group=job.topic, id=job.message_id)


_APP = "/v1/apps/{app}"
OPERATIONS = (
    Operation(method="GET", path=f"{_APP}/latencies", run=latencies, answer=Latencies, path_types=AppPath),
    Operation(
        method="GET",
        path=f"{_APP}/search",
        run=search_jobs,
        query=JobSearch,
        answer=FoundJobs,
        path_types=AppPath,
    ),
    Operation(
        method="GET",
        path=f"{_APP}/failures",
        run=job_failures,
        query=JobFilter,
        answer=FailureGroups,
        path_types=AppPath,
    ),
    Operation(
        method="POST",
        path=f"{_APP}/bulk",
        run=change_jobs,
        query=JobBulk,
        answer=AffectedFailures,
        path_types=AppPath,
    ),
    Operation(
        method="GET",
        path=f"{_APP}/jobs/{{job}}/message",
        run=job_message,
        answer=JobMessage,
        path_types=JobPath,
    ),
)
