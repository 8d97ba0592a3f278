"""Reads and changes the jobs of an app, for programs that do not have its code.

`JobCalls` has the calls that work on any backend, and `App.call_admin` runs them on an app's own. `TaskAdmin`
adds those that need a cluster. The command line and the gateways are its callers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeVar, Unpack

from msgspec import Raw, json

from millpond._core.admin.scans import Cursor, Scan
from millpond._jobs.call import Options, TaskCall, TaskInfo, call_of, checked_arguments, queue_of
from millpond._jobs.status import FINAL, JobInfo, State
from millpond.tasks._body_sends import (
    abegin,
    abegin_message,
    as_noted,
    is_replay,
    named,
    note_of_jobs,
    signal_once,
    yes_or_no,
)
from millpond.tasks._demand import AppDemand, demand_of_app
from millpond.tasks._output import JobOutput
from millpond.tasks._queues import AppQueue, described_queue
from millpond.tasks._replays import replay
from millpond.tasks._rules.declared import declared_tasks
from millpond.tasks._rules.describing import with_steps
from millpond.tasks._rules.erasing import JobErasure
from millpond.tasks._rules.filters import JobFilter, is_chosen, states_for
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._rules.leftovers import UNREAD_MESSAGE
from millpond.tasks._rules.listing import LIST_MAX, count_jobs, count_waiting, list_jobs
from millpond.tasks._rules.pauses import PausedOrder, pause_order, paused_orders, resume_order, skip_failure
from millpond.tasks._rules.releases import declared_task
from millpond.tasks._rules.schedules import (
    ScheduleInfo,
    find_schedules,
    list_schedules,
    pause_schedule,
    remove_schedule,
    set_schedule,
)
from millpond.tasks._rules.schemas import check_types
from millpond.tasks._rules.waiting import wait
from millpond.tasks._values.storing import sent_to_job
from millpond.tasks.backends.names import LANE, app_in, check_app_name, prefix_of
from millpond.tasks.options import ScheduleOptions, schedule_of
from millpond.tasks.scans import Action, JobScans, ScannedJob, for_each, retry_in_order
from millpond.tasks.session import AppSession, Work
from millpond.wire.companions import Priority
from millpond.wire.durations import Duration
from millpond.wire.erasures import ERASURE_SECONDS_MAX
from millpond.wire.errors import InvalidConfig, InvalidRequest, UnknownJob, UnknownTopic

if TYPE_CHECKING:
    from millpond.admin._erasures import Erasure
    from millpond.admin.demand import QueueDemand
    from millpond.client import Client
    from millpond.producer import Producer

T = TypeVar("T")

CHANGE_EACH: Final = 500
"""The most jobs of one partition that `change_matching` holds at a time."""
CANCEL_ROUNDS_MAX: Final = 10
"""How often `change_matching` goes through the waiting jobs at most, since callers may keep
enqueueing more.
"""

Chooser = Callable[[JobInfo], bool]
"""Says whether to change a job."""


async def list_apps(client: Client) -> list[str]:
    """Return the names of the apps that have used a cluster.

    Args:
        client: A client that is connected to the cluster.
    """
    apps = [app_in(topic.name) for topic in await client.admin.list_topics()]
    return [app for app in apps if app is not None]


def _names_of(task: str | None) -> tuple[str, ...]:
    return () if task is None else (task,)


class _CallersSession(AppSession):
    """Runs works on the event loop of their caller, on which the backend lives."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs

    def call(self, work: Work[T], *, repeats: bool = False) -> T:
        raise InvalidRequest(reason="the output of a TaskAdmin is for `async for`")

    async def acall(self, work: Work[T], *, repeats: bool = False) -> T:
        return await work(self._jobs)

    def now_ms(self) -> int:
        return self._jobs.port.now_ms()


class JobCalls:
    """The `TaskAdmin` methods that work on any backend, as passed to `App.call_admin`."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs

    async def tasks(self) -> list[TaskInfo]:
        """Return the tasks that workers have declared, each as its newest release defines it."""
        return await declared_tasks(self._jobs.port)

    async def queues(self) -> list[AppQueue]:
        """Return the queues that have ever had a job or a worker, sorted by name."""
        names = {queue_of(lane) for lane in await self._jobs.port.lanes()}
        return [AppQueue(name=name) for name in sorted(names)]

    async def info(self, id: str, *, all_results: bool = False) -> JobInfo:  # noqa: A002 - as jobs call it
        """Return a job's current status, without waiting for it to finish.

        Args:
            id: The job's ID.
            all_results: Whether to include every step result. Otherwise, results over 1 kB are omitted once
                the job's steps have stored more than 1 MiB.

        Returns:
            The job's state, attempts, errors, progress, timestamps and steps, and why it is waiting.

        Raises:
            UnknownJob: The job does not exist, or is no longer retained.
        """
        return await self._jobs.info(id, all_results=all_results)

    async def wait(self, id: str, timeout: Duration | None = None) -> JobInfo:  # noqa: A002 - as above
        """Wait for a job to finish, and return its status.

        Neither a failed job nor a timeout raises an error, so check the `state`.

        Args:
            id: The job's ID.
            timeout: Seconds to wait. `None` waits indefinitely for the job, but only one minute for an
                unreachable cluster to recover.

        Returns:
            The job's final status, or its current status after `timeout`. `why` is not set.

        Raises:
            UnknownJob: The job does not exist, or is no longer retained.
        """
        seconds = AppSession().seconds_of(timeout)
        until_ms = None if seconds is None else self._jobs.port.now_ms() + round(seconds * 1000)
        return await with_steps(self._jobs.port, await wait(self._jobs, id, None, until_ms))

    def output(self, id: str, *, after: str | None = None, timeout: Duration | None = None) -> JobOutput:  # noqa: A002 - as above
        """Stream the items that a job emits with `Current.emit`.

        Args:
            id: The job's ID.
            after: The `cursor` of the last item already read. `None` reads from the beginning.
            timeout: Maximum seconds to wait for each item. `None` waits indefinitely for the job, but only
                one minute for an unreachable cluster to recover.

        Returns:
            An iterator of `OutputItem` objects, for `async for` only. It ends when the job has finished.
        """
        return JobOutput(_CallersSession(self._jobs), id, after, timeout)

    async def jobs(
        self,
        *,
        task: str | None = None,
        state: State | None = None,
        queue: str | None = None,
        limit: int = 100,
        before: str | None = None,
        waiting: bool | None = None,
        field: str | None = None,
    ) -> list[JobInfo]:
        """List jobs, newest first.

        Unless `state` is `"done"`, `"cancelled"`, `"failed"` or `"running"`, this reads every job that is
        waiting in the queues. An unknown task or queue matches no jobs.

        The list is not a snapshot. The next page starts at the current position of `before`, and a debounced
        call moves its job to the front.

        The first list or count after a broker restart or failover is slower, because the broker builds an
        index. If the call times out, try again.

        Args:
            task: List only this task's jobs. Pass its full name, or the part after the last dot.
            state: List only jobs in this state.
            queue: List only jobs in this queue.
            limit: Maximum number of jobs to return, up to 10,000.
            before: The ID of the last job on the previous page. `None` returns the first page.
            waiting: `True` lists only scheduled jobs that are waiting in a step or for their batch or
                order, and `False` only the other jobs. `None` lists both.
            field: List only jobs with this argument, as `NAME=VALUE`, or `NAME.PART=VALUE` for a nested one.

        Raises:
            InvalidConfig: `state` or `limit` is invalid, or `waiting=True` is combined with a state other
                than `"scheduled"`.
            UnknownJob: The job given as `before` does not exist, or is no longer retained.
        """
        return await list_jobs(
            self._jobs,
            _names_of(task),
            state,
            queue,
            limit=limit,
            before=before,
            waiting=waiting,
            field=field,
        )

    async def counts(self, *, queue: str | None = None, task: str | None = None) -> dict[State, int]:
        """Count the jobs in each state, as `jobs` would list them.

        The counts are not a consistent snapshot. This reads every message in the queues; use `counts_within`
        to limit the cost.

        Args:
            queue: Count only jobs in this queue.
            task: Count only this task's jobs. Pass its full name, or the part after the last dot.
        """
        counts, _ = await count_jobs(self._jobs, _names_of(task), queue, None)
        return counts

    async def count_waiting(self, *, queue: str | None = None, task: str | None = None) -> int:
        """Count the scheduled jobs that are waiting in a step or for their batch or order.

        This does not read the queues, so it misses jobs that were suspended by a worker running an earlier
        version of millpond.

        Args:
            queue: Count only jobs in this queue.
            task: Count only this task's jobs. Pass its full name, or the part after the last dot.
        """
        return await count_waiting(self._jobs.port, _names_of(task), queue)

    async def counts_within(
        self, limit: int, *, queue: str | None = None, task: str | None = None
    ) -> tuple[dict[State, int], bool]:
        """Count the jobs in each state, reading only a limited number of messages.

        Args:
            limit: Stop reading further pages of a queue after this many messages in one state.
            queue: Count only jobs in this queue.
            task: Count only this task's jobs. Pass its full name, or the part after the last dot.

        Returns:
            The counts by state, as from `counts`, and whether every message was read. If not, the counts of
            unfinished and failed jobs are estimates.
        """
        return await count_jobs(self._jobs, _names_of(task), queue, limit)

    async def cancel(self, id: str, *, force: bool = False) -> State:  # noqa: A002 - as above
        """Cancel a job.

        A job that has begun its steps can be in any unfinished state until it has undone them. It
        finishes as `done` if its last step was already running.

        Args:
            id: The job's ID.
            force: Whether to cancel the job without letting it undo its steps, which needs no worker.

        Returns:
            The resulting state: `"cancelled"`, or the final state that the job already had. It is `"running"`
            if the task's function has not stopped within two seconds; the job is then cancelled when the
            function stops.

        Raises:
            UnknownJob: The job does not exist, or is no longer retained.
        """
        return await self._jobs.cancel(id, force=force)

    async def retry(self, id: str, *, from_step: str | None = None) -> State:  # noqa: A002 - as above
        """Run a failed, cancelled or expired job again, with the same ID and a fresh set of retries.

        Steps keep their stored outcomes. Child jobs without a result run again, unless the job has already
        handled their failure and continued. Without `from_step`, a job that is `"retrying"` or snoozed skips
        the rest of its delay, and any other unfinished job is left unchanged.

        Args:
            id: The job's ID.
            from_step: The name of a step. Its outcome and those of all later steps are discarded, so they run
                again.

        Returns:
            The job's resulting state.

        Raises:
            InvalidRequest: The job is done, or another unfinished job holds its unique key. With `from_step`,
                also if the job is unfinished or has no such step.
            UnknownJob: The job does not exist, or is no longer retained.
        """
        return (await self._jobs.retry(id, step=from_step)).state

    async def retry_many(self, ids: Sequence[str]) -> int:
        """Retry jobs as `retry` does. Jobs with the same `order` value keep the order of their enqueues.

        Args:
            ids: The jobs' IDs, in any order.

        Returns:
            The number of jobs, except those that are unknown or that `retry` rejects.
        """
        return await retry_in_order(self._jobs, ids)

    async def signal(self, id: str, name: str, value: Any = None) -> bool:  # noqa: A002 - as above
        """Send a value to a job's `Current.wait` call with the same name.

        The signal is on disk when this returns. If the job has not reached the wait yet, the signal is kept
        until it does. A later signal with the same name replaces it, until the wait has accepted one.

        Args:
            id: The job's ID.
            name: The name that the job passes to `wait`.
            value: The value for `wait` to return. It is serialized as JSON.

        Returns:
            `False` if the wait has already accepted a different value, otherwise `True`.

        Raises:
            InvalidRequest: The wait has timed out, or the job has finished without this signal.
            RecordTooLarge: The value exceeds 900,000 bytes of JSON.
            UnknownJob: The job does not exist, or is no longer retained.
        """
        encoded, shape = sent_to_job(value)
        send = partial(Jobs.signal, job=id, name=name, value=encoded, shape=shape)
        return await signal_once(send, id, name, bytes(encoded))(self._jobs)

    async def send_message(
        self,
        id: str,  # noqa: A002 - as above
        channel: str,
        value: Any = None,
        *,
        idempotency_key: str | None = None,
    ) -> bool:
        """Append a message to one of a job's channels.

        The message is on disk when this returns. Each `Current.receive_message` call consumes the channel's
        next message.

        Args:
            id: The job's ID.
            channel: The channel name that the job passes to `receive_message`.
            value: The message. It is serialized as JSON.
            idempotency_key: A key that makes the call safe to repeat. A second message with the same key on
                this channel is not added.

        Returns:
            `False` if the channel has already received this `idempotency_key`, otherwise `True`.

        Raises:
            InvalidRequest: The job has finished, has too many unread messages, or has received this key with
                a different value.
            RecordTooLarge: The value exceeds 900,000 bytes of JSON.
            UnknownJob: The job does not exist, or is no longer retained.
        """
        encoded, shape = sent_to_job(value)
        noted = await abegin_message(id, channel, encoded, idempotency_key)
        send = partial(
            Jobs.send_message,
            job=id,
            channel=channel,
            value=encoded,
            shape=shape,
            keeps_existing=noted.is_repeatable,
        )
        key = noted.id if noted.is_repeatable else idempotency_key
        send = partial(send, request=self._jobs.port.new_id(), idempotency_key=key)
        return await yes_or_no(noted, send)(self._jobs)

    async def _resend(self, source: str, job: str, channel: str | None) -> tuple[str, bool]:
        """Send the message of a leftover to a job. Returns its channel, and whether that job lacked it."""
        kept = (await self._jobs.inspect(source)).status.call
        if kept.task != UNREAD_MESSAGE:
            raise InvalidRequest(reason=f"job {source} is of {kept.task}, and not of {UNREAD_MESSAGE}")
        facts = json.decode(kept.arguments, type=dict[str, Raw])
        channel = channel or json.decode(facts["channel"], type=str)
        is_new = await self._jobs.send_message(
            job,
            channel=channel,
            value=bytes(facts["value"]),
            request=self._jobs.port.new_id(),
            idempotency_key=source,
        )
        return channel, is_new

    async def change_matching(
        self, action: Literal["retry", "cancel"], wanted: JobFilter, *, dry_run: bool = False
    ) -> int:
        """Retry or cancel all jobs that match a filter.

        Retried jobs with the same `order` value keep the order of their enqueues.

        Args:
            action: `"retry"` or `"cancel"`.
            wanted: The filter. Without a `state`, `"retry"` applies to failed jobs, and `"cancel"` to
                scheduled, queued and retrying jobs.
            dry_run: Whether to only count the jobs, without changing them.

        Returns:
            The number of jobs that were changed, or that would be in a dry run.

        Raises:
            InvalidConfig: `action` is invalid, or does not apply to the filter's `state`.
        """
        states = states_for(action, wanted.state)
        # Each job is chosen only once. A cancelled one can be listed again, since it stays unfinished while a
        # silent worker has it, or while it undoes its steps.
        chosen: set[str] = set()

        def chooses(info: JobInfo) -> bool:
            if info.id in chosen or not is_chosen(info, wanted, action):
                return False
            chosen.add(info.id)
            return True

        async def change_all_in(*listed: State) -> int:
            counts = [
                await self._change_in(state, action, wanted.queue, chooses, dry_run) for state in listed
            ]
            return sum(counts)

        if action == "retry" or ("queued" not in states and "retrying" not in states):
            return await change_all_in(*states)
        # Lists show prefetched jobs as running. They come after the queued jobs, since their worker would
        # otherwise replace them with those.
        if dry_run:
            return await change_all_in(*states, "running")
        # Workers give jobs back, and fetch another for each one that is cancelled. A job can so move from one
        # list to another and be missed in both. Only a round that finds nothing shows that none is left.
        total = 0
        for _ in range(CANCEL_ROUNDS_MAX):
            count = await change_all_in(*states, "running", *states)
            if count == 0:
                break
            total += count
        return total

    async def _change_in(
        self, state: State, action: Action, queue: str | None, chooses: Chooser, dry_run: bool
    ) -> int:
        """Apply an action to the chosen jobs in one state, and return how many it has changed."""

        async def cancel(job: str) -> bool:
            with suppress(UnknownJob, InvalidRequest):  # it is forgotten
                return await self.cancel(job) not in ("done", "failed", "expired")
            return False

        ids = await self._ids_in(state, queue, chooses)
        if dry_run:
            return len(ids)
        if action == "retry":
            return await self.retry_many(ids)
        return sum(await for_each(self._jobs.port, ids, cancel))

    async def _ids_in(self, state: State, queue: str | None, chooses: Chooser) -> list[str]:
        ids = list[str]()
        before = None
        while True:
            page = await self.jobs(state=state, queue=queue, limit=LIST_MAX, before=before)
            ids += [info.id for info in page if chooses(info)]
            if len(page) < LIST_MAX:
                return ids
            before = page[-1].id

    async def replay(self, wanted: JobFilter, *, name: str = "", dry_run: bool = False) -> int:
        """Run the done jobs that match a filter again, as new jobs with the same arguments.

        Jobs with the same `order` value keep the order of their enqueues. Children are left out, since the
        parent's copy calls its own, and so are the copies from earlier replays.

        Args:
            wanted: The filter. Its `state` must be `"done"` or `None`.
            name: Each job is replayed once per name, so the call is safe to repeat.
            dry_run: Whether to only count the jobs.

        Returns:
            The number of new jobs.

        Raises:
            InvalidRequest: A matching job is a batch's `then`, or has begun a new run. Or several tasks
                match, and a job has enqueued one of the jobs. Nothing is enqueued.
        """
        if wanted.state not in (None, "done"):
            raise InvalidConfig(key="state", reason="to replay jobs, it must be done")
        ids = await self._ids_in("done", wanted.queue, wanted.matches)
        return await replay(self._jobs, ids, name, dry_run=dry_run)

    async def pause(self, *, order: str) -> None:
        """Pause an order value, so that its jobs wait until it is resumed.

        No attempt starts after this returns. A running attempt continues, and so do the children that run
        within its turn. The value need not have any jobs yet. Waiting jobs occupy no worker.

        Args:
            order: The filled-in template, such as `"acme"` for `order="{customer}"`.

        Raises:
            InvalidConfig: `order` is not a string.
        """
        await pause_order(self._jobs.port, order)

    async def resume(self, *, order: str) -> PausedOrder | None:
        """Undo `pause` for an order value. Repeating the call has no effect.

        Args:
            order: The filled-in template, such as `"acme"` for `order="{customer}"`.

        Returns:
            Why the value was paused, or `None` if it was not. If that has a `failed_job`, the job still holds
            the value until you retry it or call `skip`.

        Raises:
            InvalidConfig: `order` is not a string.
        """
        return await resume_order(self._jobs.port, order)

    async def skip(self, failure_id: str) -> bool:
        """Skip a failed job that holds its order value, so that the later jobs run.

        The job stays failed, and a later retry puts it at the end of its order. A requested pause stays.

        Args:
            failure_id: The `failure_id` of the job's `JobInfo`, or of its `PausedOrder`.

        Returns:
            `False` if the job was already skipped or retried. Nothing changes then.
        """
        return await skip_failure(self._jobs.port, failure_id)

    async def paused_orders(self, *, limit: int = 1000) -> list[PausedOrder]:
        """List the paused order values, sorted by value.

        Args:
            limit: Maximum number of values to return. If more are paused, the choice is arbitrary.
        """
        return await paused_orders(self._jobs.port, limit)

    async def purge_failed(self, *, queue: str | None = None) -> int:
        """Discard the dead letters of failed jobs.

        The jobs can still be looked up by ID.

        Args:
            queue: The queue to purge. `None` purges all of the app's queues.

        Returns:
            The number of dead letters discarded.

        Raises:
            InvalidConfig: The app has no such queue.
        """
        port = self._jobs.port
        lanes = [lane for lane in await port.lanes() if queue in (None, queue_of(lane))]
        if queue is not None and not lanes:
            raise InvalidConfig(key="queue", reason=f"the app has no queue {queue!r}")
        return sum([await port.purge(lane) for lane in lanes])

    async def erase(
        self,
        ids: Collection[str] = (),
        *,
        field: str | Collection[str] | None = None,
        dry_run: bool = False,
        progress: Callable[[Erasure], object] | None = None,
        timeout: Duration = ERASURE_SECONDS_MAX,
    ) -> JobErasure:
        """Permanently erase jobs from every disk of the cluster, with their children and unread messages.

        Unfinished jobs are cancelled first, and undo their steps. The call also waits for a parent or a
        `then` job that needs their outcomes. Dynamic schedules with the argument are removed. Jobs that are
        enqueued later are kept, and so is every job whose argument has another value. An interrupted call
        can be repeated.

        Args:
            ids: The IDs of jobs to erase. Unknown IDs are returned in `unmatched`.
            field: Erase the jobs with this argument, as `NAME=VALUE`, or `NAME.PART=VALUE` for a nested one.
                Case matters, and any item of a list can match. For several customers, pass a list.
            dry_run: Find the jobs without changing anything.
            progress: A function that is called regularly with what remains. It must not block.
            timeout: Seconds to wait. All of the app's topics are read once for each `NAME`.

        Raises:
            ErasureIncomplete: Some of the data remains, as when no worker undoes a job's steps in time, or a
                broker is down.
            InvalidConfig: Neither `ids` nor `field` is given.
            InvalidRequest: The app is in a directory or in memory.
            UnknownTopic: The app has never used the cluster.
        """
        from millpond.tasks._erasure import erase  # noqa: PLC0415 - it loads gRPC

        return await erase(self._jobs, ids, field=field, dry_run=dry_run, progress=progress, timeout=timeout)

    async def enqueue(
        self,
        task: str,
        arguments: Mapping[str, Any],
        *,
        delay: Duration | None = None,
        at: int | datetime | None = None,
        ttl: Duration | None = None,
        priority: Priority | None = None,
        queue: str | None = None,
        id: str | None = None,  # noqa: A002 - as above
        debounce: Duration | None = None,
        keep_existing: bool = False,
    ) -> Enqueued:
        """Create a job by task name, without importing the task.

        Only the argument names and JSON types are checked here. The worker validates the rest. Durations are
        seconds or a `timedelta`. Pass at most one of `delay`, `at` and `debounce`.

        Args:
            task: The name of a task that a worker has declared.
            arguments: The job's arguments, as JSON values by parameter name.
            delay: How long from now until the job is due.
            at: When the job is due, as a timezone-aware `datetime` or milliseconds since the Unix epoch.
            ttl: How long after its due time the job expires, unless it is running, has finished or has begun
                its steps.
            priority: Overrides the task's priority.
            queue: Overrides the task's queue. The task's `limit` and `rate` are enforced per queue.
            id: The job's ID, up to 200 characters. While a job with this ID is retained, that job is
                returned if it has the same task and arguments and was not cancelled.
            debounce: A delay that restarts with every call. The call replaces the waiting job with the same
                `id`, or else the same unique key, or else the same arguments. If that job has already
                started, the task runs once more.
            keep_existing: Return the task's job with this `id` even if it has different arguments or was
                cancelled.

        Returns:
            The job's `id`, and `is_new`, which is `False` if the call matched an existing job.

        Raises:
            InvalidArguments: An argument is missing or unknown, or has a type that no running release
                accepts.
            InvalidRequest: `id` was used for other work, or its job was cancelled.
            UnknownTask: No worker has declared the task.
        """
        options = Options(delay, at, ttl, priority, queue, id, debounce, keep_existing)
        call = await self._call(task, arguments, options)
        noted = await abegin(note_of_jobs(None, [call])) if id is None else named(id)
        work = partial(
            Jobs.enqueue,
            call=as_noted(call, noted),
            is_named=id is not None,
            is_stored=noted.is_repeatable,
            keeps_existing=keep_existing or is_replay(),
        )
        return await noted.send(work, self._jobs)

    async def _call(self, task: str, arguments: Mapping[str, Any], options: Options) -> TaskCall:
        """Make the message of a job from a worker's declaration of its task, and check its arguments."""
        port = self._jobs.port
        declared = await declared_task(port, task)
        encoded = checked_arguments(declared, arguments)
        call = call_of(declared, encoded, options, port.new_id(), port.now_ms())  # first, to bound their size
        check_types(declared, encoded)
        return call

    async def set_schedule(
        self, schedule: str, task: str, arguments: Mapping[str, Any], /, **times: Unpack[ScheduleOptions]
    ) -> ScheduleInfo:
        """Create a dynamic schedule, or replace the one with the same ID.

        A paused schedule stays paused. Pass either `cron` or `every`.

        Args:
            schedule: The schedule's ID, up to 150 characters.
            task: The name of a task that a worker has declared.
            arguments: The arguments of each run, as JSON values by parameter name.
            cron: A five-field cron expression.
            every: The interval between runs, in seconds or as a `timedelta`. The minimum is one second.
            timezone: The time zone for `cron`, as a name or a `ZoneInfo`. Defaults to UTC.
            overlap: `"wait"` (the default), `"skip"` or `"allow"`, as for `App.task`.

        Returns:
            The stored schedule, with the time of its next run.

        Raises:
            InvalidArguments: An argument is missing or unknown, or has a type that no running release
                accepts.
            InvalidConfig: The ID or an option is invalid.
            InvalidRequest: The app has too many schedules.
            UnknownTask: No worker has declared the task.
        """
        call = await self._call(task, arguments, Options())
        return await set_schedule(self._jobs.port, schedule, schedule_of(call, times))

    async def schedule(self, schedule: str, /) -> ScheduleInfo | None:
        """Look up a dynamic schedule.

        Args:
            schedule: The schedule's ID.

        Returns:
            The schedule, or `None` if it does not exist.
        """
        return next(iter(await find_schedules(self._jobs.port, [schedule])), None)

    async def schedules(
        self, *, prefix: str = "", after: str | None = None, limit: int = 100
    ) -> list[ScheduleInfo]:
        """List the dynamic schedules, which were created at runtime, sorted by ID.

        Args:
            prefix: List only schedules whose ID starts with this string.
            after: The last ID on the previous page. `None` returns the first page.
            limit: Maximum number of schedules to return, up to 10,000.
        """
        return await list_schedules(self._jobs.port, prefix=prefix, after=after, limit=limit)

    async def pause_schedule(self, schedule: str, /) -> bool:
        """Stop a dynamic schedule from creating jobs until it is resumed.

        Runs that are due but have not reached a worker are dropped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule exists.
        """
        return await pause_schedule(self._jobs.port, schedule, is_paused=True)

    async def resume_schedule(self, schedule: str, /) -> bool:
        """Resume a paused schedule at its next planned run.

        Runs that were missed during the pause are skipped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule exists.
        """
        return await pause_schedule(self._jobs.port, schedule, is_paused=False)

    async def remove_schedule(self, schedule: str, /) -> bool:
        """Delete a dynamic schedule.

        Jobs that it has already created are kept. Runs that are due but have not reached a worker are
        dropped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule existed.
        """
        return await remove_schedule(self._jobs.port, schedule)


class TaskAdmin(JobCalls):
    """An admin client that inspects and changes an app's jobs, without the app's code.

    Use it in an `async with` block, or call `close` when you are done.

    Args:
        client: A connected client. It stays open when the `TaskAdmin` is closed.
        app: The app's name.
        producer: A producer of bytes to send jobs with, which also stays open. With `None`, one is opened
            when needed.

    Raises:
        InvalidConfig: `app` is not a valid app name.
    """

    def __init__(self, client: Client, app: str, *, producer: Producer[bytes, bytes] | None = None) -> None:
        from millpond.tasks.backends.cluster import ClusterPort  # noqa: PLC0415 - it loads gRPC

        check_app_name(app)
        self._port = ClusterPort(client, app, producer=producer)
        super().__init__(Jobs(self._port))
        self._scans = JobScans(client, app, self._jobs)
        self._client = client
        self._app = app

    async def queues(self) -> list[AppQueue]:
        """Return the queues that have ever had a job or a worker, sorted by name, with their workers."""
        lanes = await self._port.lanes()
        names = sorted({queue_of(lane) for lane in lanes})
        return await self._port.together(
            [described_queue(self._client, self._app, it, lanes) for it in names]
        )

    async def demand(self, measured: Sequence[QueueDemand] | None = None) -> AppDemand:
        """Count the jobs that are running or could start now, for an autoscaler.

        Args:
            measured: The result of `client.admin.measure_demand()`, so that one measurement can serve many
                apps. `None` measures this app's queues.

        Raises:
            UnknownTopic: The app has never used the cluster.
        """
        if measured is None:
            measured = await self._client.admin.measure_demand(prefix_of(self._app))
        return await demand_of_app(self._client, self._port, self._app, measured)

    async def scan(
        self,
        *,
        state: State | None = None,
        queue: str | None = None,
        after: Cursor | None = None,
        each: int = 100,
        waiting: bool | None = None,
    ) -> Scan[ScannedJob | None]:
        """Read one page of a scan over any number of jobs.

        Jobs in queues are returned oldest first, and all others newest first. A failed job is found only
        while its dead letter exists.

        Args:
            state: Return only jobs in this state.
            queue: Return only jobs in this queue.
            after: The cursor from the previous page's `rest`. `None` starts a new scan.
            each: Maximum jobs per partition in one page.
            waiting: `True` returns only scheduled jobs that are waiting in a step or for their batch or
                order, and `False` only the other jobs. `None` returns both.

        Returns:
            The page. Its `items` contain `None` for each record that was read but is not a matching job.

        Raises:
            InvalidConfig: `state` or `after` is invalid, or `waiting=True` is combined with a state other
                than `"scheduled"`.
        """
        return await self._scans.scan(state, queue, after, each, waiting)

    async def locate(self, id: str) -> ScannedJob:  # noqa: A002 - as above
        """Look up one job, in the form that `scan` returns and `change` accepts.

        Args:
            id: The job's ID.

        Returns:
            The job, with its queue `record` unless the message is settled.

        Raises:
            UnknownJob: The job does not exist, or is no longer retained.
        """
        return await self._scans.locate(id)

    async def change(self, jobs: Sequence[ScannedJob], action: Action) -> int:
        """Retry, cancel or purge specific jobs.

        Jobs in a state to which the action does not apply are skipped. Retried jobs keep their `order` only
        within one call, so collect those with `is_ordered` from all pages of a scan for `retry_many`.

        Args:
            jobs: Jobs from `scan` or `locate`.
            action: `"retry"`, `"cancel"`, or `"purge"` to discard the dead letters of failed jobs.

        Returns:
            The number of jobs that were changed.

        Raises:
            InvalidConfig: `action` is invalid.
        """
        return await self._scans.change(jobs, action)

    async def _change_in(
        self, state: State, action: Action, queue: str | None, chooses: Chooser, dry_run: bool
    ) -> int:
        """As in `JobCalls`, but with scans, so that only one step of jobs is held at a time."""
        count = 0
        cursor = None
        ordered = list[str]()  # a later step may have jobs that must run before these
        while True:
            step = await self.scan(state=state, queue=queue, after=cursor, each=CHANGE_EACH)
            jobs = [job for job in step.items if job is not None and chooses(job.info)]
            if dry_run:
                count += len(jobs)
            elif action == "retry" and state != "retrying":  # a retrying job has kept its place
                ordered += [job.info.id for job in jobs if job.info.is_ordered]
                count += await self.change([job for job in jobs if not job.info.is_ordered], action)
            else:
                count += await self.change(jobs, action)
            cursor = step.rest(len(step.items))
            if cursor is None:
                return count + await self.retry_many(ordered)

    async def delete(self, *, force: bool = False) -> list[str]:
        """Permanently delete the app with all its topics, and so its jobs, results and schedules.

        Stop its workers and callers first, because they recreate the topics. If the call is interrupted,
        repeat it.

        Args:
            force: Whether to delete the app even if it has unfinished jobs.

        Returns:
            The names of the deleted topics.

        Raises:
            InvalidRequest: The app has workers, or has unfinished jobs and `force` is not set.
            UnknownTopic: The app does not exist.
        """
        from millpond._transport.admin.topics import delete_topic  # noqa: PLC0415 - it loads gRPC

        if workers := {worker.id for queue in await self.queues() for worker in queue.workers or ()}:
            raise InvalidRequest(
                reason=f"app {self._app} has workers; stop {', '.join(sorted(workers))} first"
            )
        if not force:
            counts, _ = await self.counts_within(1)
            if any(count for state, count in counts.items() if state not in FINAL):
                reason = f"app {self._app} has unfinished jobs; let them finish, or discard them with --force"
                raise InvalidRequest(reason=reason)
        prefix = prefix_of(self._app)
        # The state goes last: without it, the app is no longer listed, and its queued jobs could still run.
        topics = [*(prefix + LANE + lane for lane in await self._port.lanes()), prefix + "state"]
        connection = self._client.connection
        deleted = []
        for topic in topics:
            with suppress(UnknownTopic):
                await delete_topic(connection, topic, connection.deadline(None), discards_jobs=True)
                deleted.append(topic)
        if not deleted:
            raise UnknownTopic(topic=topics[-1])
        return deleted

    async def _resend(self, source: str, job: str, channel: str | None) -> tuple[str, bool]:
        """As in `JobCalls`, and then discard the leftover."""
        resent = await super()._resend(source, job, channel)
        await self.change([await self.locate(source)], "purge")
        return resent

    async def close(self) -> None:
        """Close the producer that this object opened, if any. The client stays open."""
        await self._port.close_producer()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
