"""Reads and changes the jobs of an app, for programs that do not have its code.

`JobCalls` has the calls that work on any backend, and `App.call_admin` runs them on an app's own. `TaskAdmin`
adds those that need a cluster. The command line and the gateways are its callers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeVar, Unpack

from millpond._core.scans import Cursor, Scan
from millpond._jobs.call import Options, TaskCall, TaskInfo, call_of, checked_arguments, queue_of
from millpond._jobs.status import JobInfo, State
from millpond.tasks._demand import AppDemand, demand_of_app
from millpond.tasks._output import JobOutput
from millpond.tasks._queues import AppQueue, described_queue
from millpond.tasks._rules.describing import with_steps
from millpond.tasks._rules.filters import JobFilter, is_chosen, states_for
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._rules.listing import LIST_MAX, count_jobs, count_waiting, list_jobs
from millpond.tasks._rules.releases import declared_task, declared_tasks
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
from millpond.tasks.backends.names import app_in, check_app_name, prefix_of
from millpond.tasks.job import warn_if_mismatched
from millpond.tasks.options import ScheduleOptions, schedule_of
from millpond.tasks.scans import Action, JobScans, ScannedJob, for_each
from millpond.tasks.session import AppSession, Work
from millpond.wire.companions import Priority
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig, InvalidRequest, UnknownJob

if TYPE_CHECKING:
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
    """Return the names of the apps that have used this cluster."""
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
    """The calls of `TaskAdmin`, on any backend."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs

    async def tasks(self) -> list[TaskInfo]:
        """Return the tasks that the workers have declared, each as its newest release has it."""
        return await declared_tasks(self._jobs.port)

    async def queues(self) -> list[AppQueue]:
        """Return the queues that have had a job or a worker, sorted by name."""
        names = {queue_of(lane) for lane in await self._jobs.port.lanes()}
        return [AppQueue(name=name) for name in sorted(names)]

    async def info(self, id: str, *, all_results: bool = False) -> JobInfo:  # noqa: A002 - as jobs call it
        """Describe one job, as `Job.info` does. Raises UnknownJob."""
        return await self._jobs.info(id, all_results=all_results)

    async def wait(self, id: str, timeout: Duration | None = None) -> JobInfo:  # noqa: A002 - as above
        """Describe a job when it has ended, or as it is after `timeout`, without `why`. Raises UnknownJob."""
        seconds = AppSession().seconds_of(timeout)
        until_ms = None if seconds is None else self._jobs.port.now_ms() + round(seconds * 1000)
        return await with_steps(self._jobs.port, await wait(self._jobs, id, None, until_ms))

    def output(self, id: str, *, after: str | None = None, timeout: Duration | None = None) -> JobOutput:  # noqa: A002 - as above
        """Return what a job emits, as `Job.output` does, for `async for`."""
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
    ) -> list[JobInfo]:
        """List jobs, as `App.jobs` does. `task` is a full name, or the part after its last dot."""
        return await list_jobs(
            self._jobs, _names_of(task), state, queue, limit=limit, before=before, waiting=waiting
        )

    async def counts(self, *, queue: str | None = None, task: str | None = None) -> dict[State, int]:
        """Count the jobs in each state, as `jobs` would list them. The counts are not of one instant.

        This reads all messages in the queues; `counts_within` bounds that.
        """
        counts, _ = await count_jobs(self._jobs, _names_of(task), queue, None)
        return counts

    async def count_waiting(self, *, queue: str | None = None, task: str | None = None) -> int:
        """Count those of the scheduled jobs that wait in a step, or for their batch. It reads no queue, and
        so leaves out jobs that a worker of an earlier millpond has suspended.
        """
        return await count_waiting(self._jobs.port, _names_of(task), queue)

    async def counts_within(
        self, limit: int, *, queue: str | None = None, task: str | None = None
    ) -> tuple[dict[State, int], bool]:
        """Count as `counts` does, but begin no further page of a queue after `limit` messages in one state.
        Also return whether all were read. If not, the counts of unfinished and failed jobs are estimates.
        """
        return await count_jobs(self._jobs, _names_of(task), queue, limit)

    async def cancel(self, id: str, *, force: bool = False) -> State:  # noqa: A002 - as above
        """Cancel a job, as `Job.cancel` does."""
        return await self._jobs.cancel(id, force=force)

    async def retry(self, id: str, *, from_step: str | None = None) -> State:  # noqa: A002 - as above
        """Run a job again, as `Job.retry` does."""
        return (await self._jobs.retry(id, step=from_step)).state

    async def signal(self, id: str, name: str, value: Any = None) -> bool:  # noqa: A002 - as above
        """Send a signal, as `Job.signal` does."""
        encoded, shape = sent_to_job(value)
        return await self._jobs.signal(id, name=name, value=encoded, shape=shape)

    async def send_message(
        self,
        id: str,  # noqa: A002 - as above
        channel: str,
        value: Any = None,
        *,
        idempotency_key: str | None = None,
    ) -> bool:
        """Add a message to a channel, as `Job.send_message` does."""
        encoded, shape = sent_to_job(value)
        request = self._jobs.port.new_id()
        return await self._jobs.send_message(
            id, channel=channel, value=encoded, shape=shape, request=request, idempotency_key=idempotency_key
        )

    async def change_matching(
        self, action: Literal["retry", "cancel"], wanted: JobFilter, *, dry_run: bool = False
    ) -> int:
        """Retry or cancel all jobs that match, and return how many. With `dry_run` they are only counted.

        Without a state, `retry` takes the failed jobs, and `cancel` all that wait. Raises InvalidConfig.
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

        if "queued" not in states and "retrying" not in states:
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

        async def change(job: str) -> bool:
            with suppress(UnknownJob, InvalidRequest):  # it is forgotten or done, or another job has its key
                if action == "retry":
                    await self.retry(job)
                    return True
                return await self.cancel(job) not in ("done", "failed", "expired")
            return False

        ids = list[str]()
        before = None
        while True:
            page = await self.jobs(state=state, queue=queue, limit=LIST_MAX, before=before)
            ids += [info.id for info in page if chooses(info)]
            if len(page) < LIST_MAX:
                break
            before = page[-1].id
        if dry_run:
            return len(ids)
        return sum(await for_each(self._jobs.port, ids, change))

    async def purge_failed(self, *, queue: str | None = None) -> int:
        """Discard the dead letters of failed jobs, in all queues or in one, and return how many there were.
        The jobs can still be looked up by id. Raises InvalidConfig if the app has no such queue.
        """
        port = self._jobs.port
        lanes = [lane for lane in await port.lanes() if queue in (None, queue_of(lane))]
        if queue is not None and not lanes:
            raise InvalidConfig(key="queue", reason=f"the app has no queue {queue!r}")
        return sum([await port.purge(lane) for lane in lanes])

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
    ) -> Enqueued:
        """Make a job from JSON values, by the names of the parameters. The options are those of `using`.

        Raises InvalidArguments for a wrong name, or a type that no running release takes. The worker checks
        the rest. Raises UnknownTask unless a worker has declared the task.
        """
        call = await self._call(task, arguments, Options(delay, at, ttl, priority, queue, id, debounce))
        job = await self._jobs.enqueue(call, is_named=id is not None)
        warn_if_mismatched(job)
        return Enqueued(*job)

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
        """Make or replace a schedule, as `Schedules.set` does. Task and arguments are those of `enqueue`."""
        call = await self._call(task, arguments, Options())
        return await set_schedule(self._jobs.port, schedule, schedule_of(call, times))

    async def schedule(self, schedule: str, /) -> ScheduleInfo | None:
        """Describe the schedule with this id, if there is one."""
        return next(iter(await find_schedules(self._jobs.port, [schedule])), None)

    async def schedules(
        self, *, prefix: str = "", after: str | None = None, limit: int = 100
    ) -> list[ScheduleInfo]:
        """List the schedules that were made at run time, as `Schedules.list` does."""
        return await list_schedules(self._jobs.port, prefix=prefix, after=after, limit=limit)

    async def pause_schedule(self, schedule: str, /) -> bool:
        """Pause a schedule. Returns False if there is none."""
        return await pause_schedule(self._jobs.port, schedule, is_paused=True)

    async def resume_schedule(self, schedule: str, /) -> bool:
        """Resume a schedule. Returns False if there is none."""
        return await pause_schedule(self._jobs.port, schedule, is_paused=False)

    async def remove_schedule(self, schedule: str, /) -> bool:
        """Remove a schedule. Returns False if there was none."""
        return await remove_schedule(self._jobs.port, schedule)


class TaskAdmin(JobCalls):
    """Looks at and changes the jobs of an app, through an open client and without the app's code.

    Close it after use, or use it in an `async with` block. The client stays open. So does a `producer`
    of bytes that you pass; otherwise one is opened when it is needed.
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
        """Return the queues that have had a job or a worker, sorted by name, each with its workers."""
        lanes = await self._port.lanes()
        names = sorted({queue_of(lane) for lane in lanes})
        return await self._port.together(
            [described_queue(self._client, self._app, it, lanes) for it in names]
        )

    async def demand(self, measured: Sequence[QueueDemand] | None = None) -> AppDemand:
        """Count the jobs that run, plus those that could start now, for an autoscaler.

        For many apps, call `client.admin.measure_demand()` once, and pass its result as `measured`. Raises
        UnknownTopic if the app has never used the cluster.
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
        """Read the next jobs, however many there are, with up to `each` from one partition.

        Jobs in queues come oldest first, all others newest first. A failed job is found while it has its
        dead letter. None stands for a record that was read and is not such a job. `waiting` is as for `jobs`.
        """
        return await self._scans.scan(state, queue, after, each, waiting)

    async def locate(self, id: str) -> ScannedJob:  # noqa: A002 - as above
        """Return one job as a scan would, with its record unless that is settled. Raises UnknownJob."""
        return await self._scans.locate(id)

    async def change(self, jobs: Sequence[ScannedJob], action: Action) -> int:
        """Retry or cancel these jobs, or `purge` the dead letters of failed ones. Jobs in a state to which
        the action does not apply are skipped. Returns how many were changed.
        """
        return await self._scans.change(jobs, action)

    async def _change_in(
        self, state: State, action: Action, queue: str | None, chooses: Chooser, dry_run: bool
    ) -> int:
        """As in `JobCalls`, but with scans, so that only one step of jobs is held at a time."""
        count = 0
        cursor = None
        while True:
            step = await self.scan(state=state, queue=queue, after=cursor, each=CHANGE_EACH)
            jobs = [job for job in step.items if job is not None and chooses(job.info)]
            if dry_run:
                count += len(jobs)
            else:
                count += await self.change(jobs, action)
            cursor = step.rest(len(step.items))
            if cursor is None:
                return count

    async def close(self) -> None:
        """Close the producer, if one was opened."""
        await self._port.close_producer()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
