"""Gathers and prints what `millpond tasks status` says about an app."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal

from millpond._jobs.call import TaskInfo
from millpond._jobs.status import time_of
from millpond.cli.job_text import last_error, time_text
from millpond.cli.output import print_table, printable
from millpond.tasks import STATES, AppQueue, JobInfo, PausedOrder, State, TaskAdmin
from millpond.tasks._rules.skips import read_skips
from millpond.tasks._rules.ticks import next_run, times_of
from millpond.tasks.admin import JobCalls
from millpond.wire.as_dict import AsDict

COUNTED_MAX: Final = 10_000
"""How many messages are read in each state of a queue. The rest is estimated."""
PAUSED_MAX: Final = 100
"""How many paused order values are listed."""
RUNS_READ: Final = 10
"""How many of a periodic task's newest jobs are searched for one with an outcome."""


@dataclass(frozen=True)
class QueueStatus:
    """The jobs of a queue by state. `is_paused` and `workers` are None if the backend does not tell."""

    name: str
    counts: dict[State, int]
    is_exact: bool
    is_paused: bool | None
    workers: int | None


@dataclass(frozen=True)
class WorkerStatus:
    """A worker's process. It holds `leased` jobs, of which it runs up to `concurrency` at once."""

    process: str
    queues: list[str]
    leased: int
    concurrency: int


@dataclass(frozen=True)
class Run:
    """A job of a periodic task. `at` is when it has ended, or else last failed, or else was enqueued.

    If a later run was skipped, `state` says so, and `at` is when that run was due.
    """

    id: str
    state: State | Literal["skipped"]
    at: datetime
    error: str


@dataclass(frozen=True)
class PeriodicStatus:
    """A periodic task. `last` is None if none of its jobs is kept."""

    task: str
    cron: str | None
    every: float | None
    timezone: str
    next_at: datetime
    last: Run | None


@dataclass(frozen=True)
class AppStatus(AsDict):
    """`workers` is None if the backend does not list them. `skipped` counts periodic runs by task."""

    app: str
    queues: list[QueueStatus]
    workers: list[WorkerStatus] | None
    periodic: list[PeriodicStatus]
    skipped: dict[str, int]
    paused_orders: list[PausedOrder]


async def status_of(app: str, tasks: JobCalls) -> AppStatus:
    """Read the status of an app."""
    declared = await tasks.tasks()
    queues = await tasks.queues()
    counted = {}
    for queue in queues:
        counts, is_exact = await tasks.counts_within(COUNTED_MAX, queue=queue.name)
        workers = None if queue.workers is None else len(queue.workers)
        counted[queue.name] = QueueStatus(queue.name, counts, is_exact, queue.is_paused, workers)
    skips = await read_skips(tasks._jobs.port, [task.name for task in declared])  # noqa: SLF001 - it is not for programs
    periodic = []
    for task in sorted(declared, key=lambda task: task.name):
        if (when := times_of(task)) is not None:
            has_backlog = task.queue in counted and not counted[task.queue].is_exact
            next_at = time_of(next_run(when, round(1000 * time.time())))
            skipped_at = time_of(skips[task.name].due_ms) if task.name in skips else None
            last = await _last_run(tasks, task, skipped_at, has_backlog=has_backlog)
            periodic.append(PeriodicStatus(task.name, task.cron, task.every, task.timezone, next_at, last))
    listed = _workers_of(queues) if isinstance(tasks, TaskAdmin) else None
    skipped = {task: each.count for task, each in skips.items()}
    paused = await tasks.paused_orders(limit=PAUSED_MAX)
    return AppStatus(app, list(counted.values()), listed, periodic, skipped, paused)


def _workers_of(queues: Sequence[AppQueue]) -> list[WorkerStatus]:
    found: dict[str, WorkerStatus] = {}
    for queue in queues:
        for worker in queue.workers or ():
            name = worker.process or worker.id
            known = found.get(name, WorkerStatus(name, [], 0, 0))
            found[name] = WorkerStatus(
                name,
                [*known.queues, queue.name],
                known.leased + worker.leased,
                known.concurrency + worker.concurrency,
            )
    return [found[name] for name in sorted(found)]


async def _last_run(
    tasks: JobCalls, task: TaskInfo, skipped_at: datetime | None, *, has_backlog: bool
) -> Run | None:
    """Return the newest job that has ended or has failed an attempt, or else the newest. To find unfinished
    jobs takes reading the whole queue, so they are left out if that has a backlog.
    """
    states: tuple[State | None, ...] = ("done", "failed") if has_backlog else (None,)
    jobs: list[JobInfo] = []
    for state in states:
        jobs += await tasks.jobs(task=task.name, queue=task.queue, state=state, limit=RUNS_READ)
    if not jobs:
        return None
    newest = max(jobs, key=lambda job: job.enqueued_at)
    if skipped_at is not None and newest.enqueued_at < skipped_at:  # that job has caused the skip
        return Run(newest.id, "skipped", skipped_at, last_error(newest))
    job = max(jobs, key=lambda job: (job.is_final or bool(job.errors), job.enqueued_at))
    at = job.finished_at or (job.errors[-1].at if job.errors else job.enqueued_at)
    return Run(job.id, job.state, at, last_error(job))


def print_status(status: AppStatus) -> None:
    """Print the tables of queues, workers and periodic tasks."""
    print(f"app {printable(status.app)}\n")
    rows = [
        [
            f"{queue.name} (paused)" if queue.is_paused else queue.name,
            queue.workers,
            *(queue.counts[state] for state in STATES),
        ]
        for queue in status.queues
    ]
    print_table(["QUEUE", "WORKERS", *(state.upper() for state in STATES)], rows)
    if estimated := [queue.name for queue in status.queues if not queue.is_exact]:
        print(f"the counts of {', '.join(estimated)} are estimates, since there are too many jobs to read")
    print()
    if status.workers is None:
        print("workers are listed only for an app in a cluster, given by its name")
    elif not status.workers:
        print("no worker is running; start one with: millpond tasks run MODULE:APP")
    else:
        workers = [(it.process, it.queues, it.leased, it.concurrency) for it in status.workers]
        print_table("WORKER QUEUES HOLDS CONCURRENCY".split(), workers)
        for queue in status.queues:
            if queue.workers == 0 and (queue.counts["queued"] or queue.counts["retrying"]):
                name = printable(queue.name)
                print(f"no worker takes the jobs of the queue {name}; start one with --queues {name}")
    if status.paused_orders:
        print()
        paused = [
            (it.order, "yes" if it.is_requested else "no", it.failed_job, it.failure_id)
            for it in status.paused_orders
        ]
        print_table(["PAUSED ORDER", "REQUESTED", "FAILED JOB", "FAILURE ID"], paused)
        if len(paused) == PAUSED_MAX:
            print(f"only {PAUSED_MAX} paused order values are listed")
    if status.periodic:
        print()
        print_table("PERIODIC WHEN NEXT LAST AT JOB ERROR".split(), [_row_of(it) for it in status.periodic])
    for task, count in sorted(status.skipped.items()):
        print(f"skipped runs of {printable(task)}: {count:,}")


def _row_of(task: PeriodicStatus) -> list[str | None]:
    when = f"{task.cron} {task.timezone}" if task.cron else f"every {task.every:g} s"
    last = task.last
    outcome = [None] * 4 if last is None else [last.state, time_text(last.at), last.id, last.error]
    return [task.task, when, time_text(task.next_at), *outcome]
