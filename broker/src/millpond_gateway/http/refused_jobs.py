"""Finds the jobs that the running workers leave for another release.

A worker that cannot run a job, for instance because its release does not know the task, *puts the job off*:
the message waits and comes again later. In a queue's figures that looks like any other wait, so this module
samples the waiting messages and asks why they wait. `attention` words the result.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from millpond.admin.activity import Figures
from millpond.client import Client
from millpond.errors import MillpondError, UnknownJob
from millpond.tasks import TaskAdmin, app_of_queue

QUEUES_MAX: Final = 20
"""The most queues that are searched."""
MESSAGES_EACH: Final = 50
"""How many waiting messages of each partition are read."""
TASKS_MAX: Final = 5
"""In each queue, only this many tasks are examined: those with the most waiting jobs."""
EXAMPLES_MAX: Final = 2
"""For each such task, the search asks of at most this many jobs why they wait."""
SECONDS_MAX: Final = 3.0
"""How long the search may hold up the other findings."""


class RefusedJobs(NamedTuple):
    """A task whose jobs wait for another release. `jobs` counts the task's waiting jobs in the sample, and
    `why` is the reason of one of them.
    """

    app: str
    topic: str
    task: str
    jobs: int
    why: str


class _Message(msgspec.Struct):
    id: str
    task: str


async def find_refused_jobs(client: Client, figures: Figures) -> list[RefusedJobs]:
    """Search the queues of apps that have both workers and waiting messages. After `SECONDS_MAX`, return what
    was found so far.
    """
    queues = [
        (app, queue.topic)
        for queue in figures.queues
        if queue.waiting and queue.workers and queue.group == queue.topic
        if (app := app_of_queue(queue.topic)) is not None
    ]
    found: list[RefusedJobs] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(SECONDS_MAX):
            for app, topic in sorted(queues)[:QUEUES_MAX]:
                with suppress(MillpondError):  # the caller may not read this app, or a broker is down
                    found += await _search_queue(client, app, topic)
    return found


async def _search_queue(client: Client, app: str, topic: str) -> list[RefusedJobs]:
    ids_by_task = await _put_off_jobs(client, topic)
    found = []
    async with TaskAdmin(client, app) as tasks:
        for task, ids in sorted(ids_by_task.items(), key=lambda item: -len(item[1]))[:TASKS_MAX]:
            for job in ids[:EXAMPLES_MAX]:
                with suppress(UnknownJob):
                    if (info := await tasks.info(job)).waits_for == "release":
                        found.append(RefusedJobs(app, topic, task, len(ids), info.why))
                        break
    return found


async def _put_off_jobs(client: Client, topic: str) -> dict[str, list[str]]:
    """Return the ids of a sample of waiting jobs, by task.

    Putting a job off counts no attempt, unlike a failure. So the jobs with the fewest attempts come first.
    """
    step = await client.admin.scan_queue(topic, topic, state="waiting", each=MESSAGES_EACH)
    ids: dict[str, list[str]] = {}
    for message in sorted(step.items, key=lambda each: each.attempts):
        if message.record.topic.startswith(f"{topic}.task-"):  # a rate topic is sampled separately
            continue
        with suppress(ValueError):  # the message is not a job
            job = msgspec.json.decode(message.record.value or b"", type=_Message)
            ids.setdefault(job.task, []).append(job.id)
    return ids
