"""Finds the jobs that the running workers leave for another release. No figure of a queue shows them."""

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
MESSAGES_EACH: Final = 50
"""The search reads this many messages of each partition, in each of the first queues."""
TASKS_MAX: Final = 5
EXAMPLES_MAX: Final = 2
"""In each queue, it asks why this many jobs wait, for each of the tasks with the most."""
SECONDS_MAX: Final = 3.0
"""How long the search may hold up the other findings."""


class RefusedJobs(NamedTuple):
    """Jobs of a task wait for another release. `jobs` counts those that the search has seen put off."""

    app: str
    topic: str
    task: str
    jobs: int
    why: str


class _Message(msgspec.Struct):
    id: str
    task: str


async def find_refused_jobs(client: Client, figures: Figures) -> list[RefusedJobs]:
    """Search the queues that have put jobs off, as a worker does with those that it cannot run."""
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
                with suppress(MillpondError):  # the caller may not read this app, or a broker is away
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
    """Return ids by task. A refusal counts no attempt, so the jobs with the fewest come first."""
    step = await client.admin.scan_queue(topic, topic, state="waiting", each=MESSAGES_EACH)
    ids: dict[str, list[str]] = {}
    for message in sorted(step.items, key=lambda each: each.attempts):
        with suppress(ValueError):  # it is no job
            job = msgspec.json.decode(message.record.value or b"", type=_Message)
            ids.setdefault(job.task, []).append(job.id)
    return ids
