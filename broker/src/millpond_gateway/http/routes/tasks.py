"""Routes for the jobs of an app of `millpond.tasks`. They need none of the app's code."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable
from datetime import datetime
from typing import Annotated, Any, Final, Literal

import msgspec

from millpond.errors import InvalidRequest, MillpondError
from millpond.gateways import jobs_of_batch, retry_or_explain
from millpond.tasks import JobInfo, State, StepInfo, TaskAdmin, failure_kind, list_apps
from millpond_gateway.http.errors import encode
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import (
    Count,
    HttpCall,
    Operation,
    Priority,
    Seconds,
    Time,
    Wait,
    datetime_of,
)
from millpond_gateway.http.pages import After, Next, Page, decode_cursor, encode_opaque, page_of

POLL_SECONDS: Final = 1.0
"""How often a waiting request checks whether the gateway is stopping, or its caller has gone."""
PAGE_BYTES_MAX: Final = 8 << 20
"""A page ends after the job with which it exceeds this."""
MEMBERS_MAX: Final = 100
"""The most jobs of a batch in a page. Each takes a call of its own."""

Waiting = Annotated[
    bool | None,
    msgspec.Meta(description="Only the jobs that wait in a step, for a batch or in order, or the others."),
]


class Apps(msgspec.Struct, kw_only=True):
    """The names of apps."""

    apps: list[str]
    next: Next = None


class TaskParameter(msgspec.Struct, kw_only=True):
    """A parameter of a task. `annotation` is its type as Python writes it."""

    name: str
    annotation: str
    is_required: bool
    default: Any


class DeclaredTask(msgspec.Struct, kw_only=True):
    """A task as its workers have declared it. `keep` and `every` are seconds. `rate` is that of the whole
    task: limits and rates by key are not declared.
    """

    name: str
    queue: str
    aliases: list[str]
    parameters: list[TaskParameter]
    priority: Priority
    keep: float
    unique: str | None
    rate: float | None
    fair: str | None
    order: str | None
    on_failed: Literal["continue", "pause"]
    cron: str | None
    every: float | None
    timezone: str


class Tasks(msgspec.Struct, kw_only=True):
    """The tasks of an app's newest release."""

    tasks: list[DeclaredTask]
    next: Next = None


class NewJob(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A job of a task, with its arguments by name. `delay`, `ttl` and `debounce` are seconds. With the `id`
    of a job that is still kept, no other is made. If that job has other arguments or was cancelled, the
    status is 400, unless `keep_existing` is true.
    """

    task: str
    arguments: dict[str, Any] = {}
    delay: Seconds | None = None
    at: Time | None = None
    ttl: Seconds | None = None
    priority: Priority | None = None
    queue: str | None = None
    id: str | None = None
    debounce: Seconds | None = None
    keep_existing: bool = False


class EnqueuedJob(msgspec.Struct, kw_only=True):
    """`is_new` is false if there was a job with this id, or an unfinished one of a unique task."""

    id: str
    is_new: bool


class FailedAttempt(msgspec.Struct, kw_only=True):
    """The exception of an attempt."""

    attempt: int
    type: str
    message: str
    traceback: str
    at: int | None
    worker: str
    started_at: Annotated[int | None, msgspec.Meta(description="When the attempt began, if that is known.")]
    log: Annotated[str, msgspec.Meta(description="The last lines that the attempt has logged.")]


class JobProgress(msgspec.Struct, kw_only=True):
    """What a job has last reported."""

    done: float
    of: float | None
    note: str


class JobEvent(msgspec.Struct, kw_only=True):
    """A step in the life of a job, which may be only planned."""

    at: int | None
    what: str


class FailedTry(msgspec.Struct, kw_only=True):
    """A try of a step's function that has failed."""

    started_at: int | None
    finished_at: int | None
    error: str


class JobStep(msgspec.Struct, kw_only=True):
    """A step of a job: a function's, a sleep, a wait for a signal or a message, or a call of other jobs.
    A function is `waiting` between two tries.
    """

    name: str
    kind: Annotated[str, msgspec.Meta(description="step, sleep, signal, message or jobs.")]
    state: Annotated[
        str, msgspec.Meta(description="running, waiting, done, failed, cancelled, timed_out or received.")
    ]
    started_at: int | None
    finished_at: int | None
    until: int | None
    result: Any
    error: str | None
    batch: Annotated[str | None, msgspec.Meta(description="The batch of the jobs that it has called.")]
    channel: Annotated[str | None, msgspec.Meta(description="The channel from which it takes a message.")]
    result_bytes: Annotated[int | None, msgspec.Meta(description="The size of a result that was left out.")]
    failed_tries: Annotated[list[FailedTry], msgspec.Meta(description="The last ten before the latest try.")]


class JobChild(msgspec.Struct, kw_only=True):
    """A job for which its parent still waits. `task` and `state` are null if it cannot be read."""

    id: str
    called_in: Annotated[str, msgspec.Meta(description="The step of its parent.")]
    task: str | None
    state: State | None
    step: Annotated[str | None, msgspec.Meta(description="Its own step, in which it runs or waits.")]
    waits_for: str | None
    why: Annotated[str, msgspec.Meta(description="What it does or waits for, as a sentence.")]


class Job(msgspec.Struct, kw_only=True):
    """A job. Times are milliseconds since 1970. `result` counts only if the state is `done`."""

    id: str
    task: str
    queue: str
    state: State
    priority: str
    arguments: Any
    result: Any
    attempts: int
    errors: list[FailedAttempt]
    progress: JobProgress | None
    enqueued_at: int | None
    due_at: int | None
    started_at: int | None
    finished_at: int | None
    worker: str
    batch: str | None
    failure: Annotated[str | None, msgspec.Meta(description="The group of its latest failure.")]
    place: Annotated[str, msgspec.Meta(description="Where that was raised.")]
    why: Annotated[str, msgspec.Meta(description="Why it waits, as a sentence. Empty in lists.")]
    waits_for: Annotated[str | None, msgspec.Meta(description="The same as a word, such as `worker`.")]
    timeline: list[JobEvent]
    steps: Annotated[list[JobStep], msgspec.Meta(description="Empty in lists.")]
    is_waiting: Annotated[
        bool,
        msgspec.Meta(description="Whether it is scheduled and waits in a step, for a batch or in order."),
    ]
    step: Annotated[
        str | None, msgspec.Meta(description="The step in which it waits, or has run for a second.")
    ]
    unread_messages: Annotated[int, msgspec.Meta(description="In all its channels. 0 in lists.")]
    unread_channels: Annotated[dict[str, int], msgspec.Meta(description="The same by channel.")]
    children: Annotated[list[JobChild], msgspec.Meta(description="The first five that have not ended.")]
    unfinished_children: Annotated[int, msgspec.Meta(description="How many have not ended. 0 in lists.")]
    order: Annotated[
        str | None, msgspec.Meta(description="The value that it holds or awaits. Null in lists.")
    ]
    is_order_paused: Annotated[bool, msgspec.Meta(description="Whether that value is paused.")]
    blocked_by: Annotated[str | None, msgspec.Meta(description="The other job that holds that value.")]
    failure_id: Annotated[str | None, msgspec.Meta(description="For `skip`, if its failure pauses it.")]


class ListJobs(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which jobs to list. `task` is a full name, or the part after its last dot."""

    state: State | None = None
    task: str | None = None
    queue: str | None = None
    waiting: Waiting = None
    limit: Count = 100
    after: After = None


class Jobs(msgspec.Struct, kw_only=True):
    """Jobs, the newest first."""

    jobs: list[Job]
    next: Next = None


class ListMembers(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which part of a batch."""

    limit: Annotated[int, msgspec.Meta(ge=1, le=MEMBERS_MAX)] = MEMBERS_MAX
    after: After = None


class Members(msgspec.Struct, kw_only=True):
    """Jobs of a batch, in the order of their calls. Those that are not enqueued yet, or are no longer kept,
    are left out.
    """

    jobs: list[Job]
    total: Annotated[int, msgspec.Meta(description="The size of the batch.")]
    next: Next = None


class CountJobs(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Which jobs to count: by default all. No page of a queue is begun after `limit` messages."""

    queue: str | None = None
    task: str | None = None
    limit: Annotated[int, msgspec.Meta(ge=1)] | None = None


class JobCounts(msgspec.Struct, kw_only=True):
    """The number of jobs in each state. Unless it is `complete`, those in queues are estimates."""

    counts: dict[str, int]
    complete: bool
    waiting: Annotated[
        int,
        msgspec.Meta(description="How many of the scheduled jobs wait in a step, for a batch or in order."),
    ]


class ShowJob(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """How long to wait for the job to end. If its steps have stored over 1 MiB, their results over 1 kB are
    left out, except with `all_results`.
    """

    wait: Wait = 0
    all_results: bool = False


class CancelJob(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """With `force`, a job ends without undoing its steps."""

    force: bool = False


class ChangedJob(msgspec.Struct, kw_only=True):
    """The state that a job has now."""

    id: str
    state: State


class RetriedJob(ChangedJob, kw_only=True):
    """The state that a job has now. `why` is empty unless its order or a pause keeps it from starting."""

    why: str


class RetryJob(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The step whose outcome is dropped, with all later ones. By default all are kept."""

    from_step: str | None = None


class NewSignal(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A signal, for the job's `wait` of this name."""

    name: str
    value: Any = None


class SentSignal(msgspec.Struct, kw_only=True):
    """`counts` is false if the job has accepted an earlier signal of this name with another value."""

    counts: bool


class NewChannelMessage(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A message, for a `receive_message` of the job on this channel."""

    channel: str
    value: Any = None


class SentChannelMessage(msgspec.Struct, kw_only=True):
    """`is_new` is false if the channel has had a message with this Idempotency-Key."""

    is_new: bool


class AppPath(msgspec.Struct):
    """The name of an app."""

    app: Annotated[str, msgspec.Meta(max_length=50, examples=["shop"])]


class JobPath(AppPath):
    """The name of an app, and the id of a job."""

    job: str


class BatchPath(AppPath):
    """The name of an app, and the id of a batch."""

    batch: str


async def tasks_of(gateway: Gateway, call: HttpCall) -> TaskAdmin:
    """Return the calls for the request's app. They use the shared producer, and need no closing."""
    cluster = gateway.cluster
    return TaskAdmin(await cluster.client(), call.path.app, producer=await cluster.producer())


async def apps(gateway: Gateway, call: HttpCall) -> Apps:
    """List the apps that have used the cluster."""
    names, after = page_of(await list_apps(await gateway.cluster.client()), call.query, str, str)
    return Apps(apps=names, next=after)


async def list_tasks(gateway: Gateway, call: HttpCall) -> Tasks:
    """List the tasks that the workers of an app have declared."""
    declared = await (await tasks_of(gateway, call)).tasks()
    page, after = page_of(declared, call.query, lambda task: task.name, str)
    return Tasks(tasks=msgspec.convert(page, list[DeclaredTask], from_attributes=True), next=after)


async def enqueue(gateway: Gateway, call: HttpCall) -> EnqueuedJob:
    """Enqueue a job. The task must have had a worker. The names and types of the arguments are checked here,
    and the rest by the worker. An Idempotency-Key becomes the job's id.
    """
    new: NewJob = call.body
    if None not in (new.id, call.key) and new.id != call.key:
        raise InvalidRequest(reason="id and Idempotency-Key both name the job, and must not differ")
    tasks = await tasks_of(gateway, call)
    try:
        job = await tasks.enqueue(
            new.task,
            new.arguments,
            delay=new.delay,
            at=None if new.at is None else datetime_of(new.at, "at"),
            ttl=new.ttl,
            priority=new.priority,
            queue=new.queue,
            id=call.key if new.id is None else new.id,
            debounce=new.debounce,
            keep_existing=new.keep_existing,
        )
    except TypeError as error:  # the SDK's error for options that exclude each other
        if isinstance(error, MillpondError):
            raise
        raise InvalidRequest(reason=str(error)) from None
    return EnqueuedJob(id=job.id, is_new=job.is_new)


async def list_jobs(gateway: Gateway, call: HttpCall) -> Jobs:
    """List the jobs of an app, the newest first.

    Waiting and delayed jobs are both `scheduled`. `waiting=true` selects the waiting jobs, and
    `state=scheduled&waiting=false` the delayed ones.
    """
    wanted: ListJobs = call.query
    found = await (await tasks_of(gateway, call)).jobs(
        task=wanted.task,
        state=wanted.state,
        queue=wanted.queue,
        limit=wanted.limit,
        before=None if wanted.after is None else decode_cursor(wanted.after, str),
        waiting=wanted.waiting,
    )
    jobs = _fitting_a_page(found)
    has_more = len(jobs) < len(found) or len(found) == wanted.limit
    return Jobs(jobs=jobs, next=encode_opaque(jobs[-1].id) if has_more else None)


async def list_members(gateway: Gateway, call: HttpCall) -> Members:
    """List the jobs of a batch, such as the children of a step.

    They come in the order of their calls. Jobs that are no longer kept are left out. Once the step's first
    child is no longer kept, the answer is 404.
    """
    wanted: ListMembers = call.query
    start = 0 if wanted.after is None else max(0, decode_cursor(wanted.after, int))
    end = start + wanted.limit
    found, total = await jobs_of_batch(await tasks_of(gateway, call), call.path.batch, start, end)
    jobs = _fitting_a_page(found.values())
    if len(jobs) < len(found):
        end = list(found)[len(jobs)]
    return Members(jobs=jobs, total=total, next=encode_opaque(end) if end < total else None)


def _fitting_a_page(infos: Iterable[JobInfo]) -> list[Job]:
    """Convert jobs to their responses, up to and including the one that exceeds `PAGE_BYTES_MAX`."""
    jobs = list[Job]()
    size_bytes = 0
    for info in infos:
        jobs.append(job_of(info))
        size_bytes += len(encode(jobs[-1]))
        if size_bytes > PAGE_BYTES_MAX:
            break
    return jobs


async def count_jobs(gateway: Gateway, call: HttpCall) -> JobCounts:
    """Count the jobs of an app by state.

    With `limit`, it reads at most that many messages of a queue in each state, and estimates the rest.
    `complete` is false if it has estimated.
    """
    tasks = await tasks_of(gateway, call)
    limit = call.query.limit or sys.maxsize
    counts, complete = await tasks.counts_within(limit, queue=call.query.queue, task=call.query.task)
    waiting = await tasks.count_waiting(queue=call.query.queue, task=call.query.task)
    return JobCounts(
        counts={str(state): count for state, count in counts.items()},
        complete=complete,
        waiting=min(waiting, counts["scheduled"]),  # they were counted at different moments
    )


async def show_job(gateway: Gateway, call: HttpCall) -> Job:
    """Show a job. With `wait`, answer when it has ended, or with its state at the end of that time.

    If its steps have stored over 1 MiB, each step's result of over 1 kB is left out, unless `all_results` is
    true.
    """
    tasks = await tasks_of(gateway, call)
    loop = asyncio.get_running_loop()
    all_results = call.query.all_results
    if not call.query.wait:
        return job_of(await tasks.info(call.path.job, all_results=all_results))
    until = loop.time() + call.query.wait
    lacks_reason = False
    while True:
        info = await tasks.wait(call.path.job, max(0.0, min(until - loop.time(), POLL_SECONDS)))
        if info.is_final or gateway.cluster.stopping.is_set() or await call.request.is_disconnected():
            break
        if loop.time() >= until:
            lacks_reason = info.state != "running"
            break
    lacks_results = all_results and any(step.result_bytes is not None for step in info.steps)
    # What `wait` returns lacks the reason why the job waits, and large results of steps.
    if lacks_reason or lacks_results:
        info = await tasks.info(call.path.job, all_results=all_results)
    return job_of(info)


async def cancel_job(gateway: Gateway, call: HttpCall) -> ChangedJob:
    """Cancel a job. One that has not begun never does; a running one is told to stop.

    A job that has begun its steps stays unfinished until it has undone them.
    """
    state = await (await tasks_of(gateway, call)).cancel(call.path.job, force=call.query.force)
    return ChangedJob(id=call.path.job, state=state)


async def retry_job(gateway: Gateway, call: HttpCall) -> RetriedJob:
    """Run a job again that has failed, was cancelled or has expired, or end its retry delay or its snooze.

    The status is 400 if the job is waiting for something else, such as the resume of its order value.
    """
    state, why = await retry_or_explain(await tasks_of(gateway, call), call.path.job, call.query.from_step)
    return RetriedJob(id=call.path.job, state=state, why=why)


async def signal_job(gateway: Gateway, call: HttpCall) -> SentSignal:
    """Send a signal to a job with steps. It is kept until the job asks for it, and can be replaced until
    then.
    """
    tasks = await tasks_of(gateway, call)
    return SentSignal(counts=await tasks.signal(call.path.job, call.body.name, call.body.value))


async def message_job(gateway: Gateway, call: HttpCall) -> SentChannelMessage:
    """Add a message to a channel of a job with steps, which takes its messages in order, each once.

    With an Idempotency-Key, the request can be repeated. The key counts for this job and channel.

    The status is 400 if the job has ended or has too many unread messages, or if the key was used on this
    channel with another value.
    """
    new: NewChannelMessage = call.body
    tasks = await tasks_of(gateway, call)
    is_new = await tasks.send_message(call.path.job, new.channel, new.value, idempotency_key=call.key)
    return SentChannelMessage(is_new=is_new)


def _milliseconds(at: datetime | None) -> int | None:
    return None if at is None else round(1000 * at.timestamp())


def _step_of(step: StepInfo) -> JobStep:
    times = {name: _milliseconds(getattr(step, name)) for name in ("started_at", "finished_at", "until")}
    tries = [
        FailedTry(
            started_at=_milliseconds(each.started_at),
            finished_at=_milliseconds(each.finished_at),
            error=each.error,
        )
        for each in step.failed_tries
    ]
    return msgspec.convert(vars(step) | times | {"failed_tries": tries}, JobStep)


def job_of(info: JobInfo) -> Job:
    """Convert a job to its response."""
    kind = failure_kind(info)
    errors = [
        FailedAttempt(
            attempt=each.attempt,
            type=each.type,
            message=each.message,
            traceback=each.traceback,
            at=_milliseconds(each.at),
            worker=each.worker,
            started_at=_milliseconds(each.started_at),
            log=each.log,
        )
        for each in info.errors
    ]
    return Job(
        id=info.id,
        task=info.task,
        queue=info.queue,
        state=info.state,
        priority=info.priority,
        arguments=info.arguments,
        result=info.result,
        attempts=info.attempts,
        errors=errors,
        progress=msgspec.convert(info.progress, JobProgress | None, from_attributes=True),
        enqueued_at=_milliseconds(info.enqueued_at),
        due_at=_milliseconds(info.due_at),
        started_at=_milliseconds(info.started_at),
        finished_at=_milliseconds(info.finished_at),
        worker=info.worker,
        batch=info.batch,
        failure=None if kind is None else kind.id,
        place="" if kind is None else kind.place,
        why=info.why,
        waits_for=info.waits_for,
        timeline=[JobEvent(at=_milliseconds(each.at), what=each.what) for each in info.timeline],
        steps=[_step_of(each) for each in info.steps],
        is_waiting=info.is_waiting,
        step=info.step,
        unread_messages=info.unread_messages,
        unread_channels=dict(info.unread_channels),
        children=msgspec.convert(info.children, list[JobChild], from_attributes=True),
        unfinished_children=info.unfinished_children,
        order=info.order,
        is_order_paused=info.is_order_paused,
        blocked_by=info.blocked_by,
        failure_id=info.failure_id,
    )


_APP = "/v1/apps/{app}"
_JOB = f"{_APP}/jobs/{{job}}"
OPERATIONS = (
    Operation(method="GET", path="/v1/apps", run=apps, query=Page, answer=Apps),
    Operation(
        method="GET", path=f"{_APP}/tasks", run=list_tasks, query=Page, answer=Tasks, path_types=AppPath
    ),
    Operation(
        method="GET",
        path=f"{_APP}/counts",
        run=count_jobs,
        query=CountJobs,
        answer=JobCounts,
        path_types=AppPath,
    ),
    Operation(
        method="GET", path=f"{_APP}/jobs", run=list_jobs, query=ListJobs, answer=Jobs, path_types=AppPath
    ),
    Operation(
        method="POST",
        path=f"{_APP}/jobs",
        run=enqueue,
        body=NewJob,
        answer=EnqueuedJob,
        takes_key=True,
        path_types=AppPath,
    ),
    Operation(method="GET", path=_JOB, run=show_job, query=ShowJob, answer=Job, path_types=JobPath),
    Operation(
        method="POST",
        path=f"{_JOB}/cancel",
        run=cancel_job,
        query=CancelJob,
        answer=ChangedJob,
        path_types=JobPath,
    ),
    Operation(
        method="POST",
        path=f"{_JOB}/retry",
        run=retry_job,
        query=RetryJob,
        answer=RetriedJob,
        path_types=JobPath,
    ),
    Operation(
        method="POST",
        path=f"{_JOB}/signals",
        run=signal_job,
        body=NewSignal,
        answer=SentSignal,
        path_types=JobPath,
    ),
    Operation(
        method="POST",
        path=f"{_JOB}/messages",
        run=message_job,
        body=NewChannelMessage,
        answer=SentChannelMessage,
        takes_key=True,
        path_types=JobPath,
    ),
    Operation(
        method="GET",
        path=f"{_APP}/batches/{{batch}}/jobs",
        run=list_members,
        query=ListMembers,
        answer=Members,
        path_types=BatchPath,
    ),
)
