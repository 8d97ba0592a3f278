"""Finds the jobs that the running workers leave for another release. No figure of a queue shows them."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Final, NamedTuple

from millpond.admin.activity import Figures
from millpond.client import Client
from millpond.errors import MillpondError
from millpond.tasks import JobInfo, TaskAdmin, app_of_queue

QUEUES_MAX: Final = 20
STEPS_MAX: Final = 4
MESSAGES_EACH: Final = 50
"""The search reads this many messages of each partition, in a few steps, for each of the first queues."""
TASKS_MAX: Final = 5
"""For how many tasks of a queue the search asks why their jobs wait."""
SECONDS_MAX: Final = 3.0
"""How long the search may hold up the other findings."""


class RefusedJobs(NamedTuple):
    """At least so many `jobs` of a task wait for another release. `why` is the reason of one of them."""

    app: str
    queue: str
    task: str
    jobs: int
    why: str


async def find_refused_jobs(client: Client, figures: Figures) -> list[RefusedJobs]:
    """Search the queues that have put jobs off, as a worker does with those that it cannot run."""
    queues = {
        (app, queue.topic.removeprefix(f"tasks.{app}.queue-").partition(".")[0])
        for queue in figures.queues
        if queue.waiting and queue.workers and (app := app_of_queue(queue.topic)) is not None
    }
    found: list[RefusedJobs] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(SECONDS_MAX):
            for app, queue in sorted(queues)[:QUEUES_MAX]:
                with suppress(MillpondError):  # the caller may not read this app, or a broker is away
                    found += await _search_queue(client, app, queue)
    return found


async def _search_queue(client: Client, app: str, queue: str) -> list[RefusedJobs]:
    async with TaskAdmin(client, app) as tasks:
        retrying = await _first_retrying(tasks, queue)
        unbegun = [job for job in retrying if job.errors and job.errors[-1].started_at is None]
        examples = {job.task: job.id for job in unbegun}
        found = []
        for task, count in Counter(job.task for job in unbegun).most_common(TASKS_MAX):
            info = await tasks.info(examples[task])
            if info.waits_for == "release":
                found.append(RefusedJobs(app, queue, task, count, info.why))
        return found


async def _first_retrying(tasks: TaskAdmin, queue: str) -> list[JobInfo]:
    jobs: list[JobInfo] = []
    cursor = None
    for _ in range(STEPS_MAX):
        step = await tasks.scan(state="retrying", queue=queue, after=cursor, each=MESSAGES_EACH)
        jobs += [job.info for job in step.items if job is not None]
        if (cursor := step.rest(len(step.items))) is None:
            break
    return jobs
