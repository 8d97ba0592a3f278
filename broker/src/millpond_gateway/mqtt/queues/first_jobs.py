"""Enforces a queue's `depth` until it has a group of workers. Brokers enforce a depth only for groups.

The gateway counts the queue's records, allows itself a part of the remaining room, and counts again when that
part is used. `storing` asks before it stores a job.

Until there is a group, producers that do not use MQTT are never refused, and more than four gateways that
send at once can overfill the queue.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from millpond.errors import MillpondError, QueueFull, UnknownTopic
from millpond_gateway.mqtt.queues.names import DEFAULT_GROUP
from millpond_gateway.mqtt.queues.source import Start
from millpond_gateway.shared.cluster import Cluster

SHARES: Final = 4
"""After each count, a gateway may fill 1/SHARES of the queue's remaining room. It leaves the rest because
other gateways send jobs too.
"""
FULL_SECONDS: Final = 0.5
"""How long a full queue refuses jobs without counting again."""
COUNT_SECONDS: Final = 2.0
"""How long jobs wait for a new count. After that, they are admitted or refused by the previous count."""
JOBS_WITH_GROUP: Final = 10_000
"""How many jobs are admitted after a check has found that the queue has a group. The next check begins in the
background when half of them are used.
"""
QUEUES_MAX: Final = 10_000
"""For how many queues a tally is kept."""


@dataclass(slots=True)
class _Tally:
    """What this gateway knows about how full one queue is."""

    depth: int
    jobs: int = 0
    """The jobs in the queue, with those that this gateway is storing."""
    allowed: int = 0
    """How many more jobs may be stored before the next count."""
    full_until: float = 0.0
    """Until this time on the event loop's clock, the queue is taken to be full without a new count."""
    has_group: bool = False
    """Whether the queue had a group at the last count that succeeded."""


class FirstJobs:
    """Counts the jobs of queues that have had no worker yet. `start` runs a background task."""

    def __init__(self, cluster: Cluster, start: Start) -> None:
        self._start = start
        self._cluster = cluster
        self._tallies: dict[str, _Tally] = {}

    def try_admit(self, topic: str, depth: int) -> bool:
        """Admit and count a job without asking the cluster. Returns False if the caller has
        to use `admit`.
        """
        tally = self._tallies.get(topic)
        return tally is not None and tally.depth == depth and self._take(topic, tally)

    def _take(self, topic: str, tally: _Tally) -> bool:
        if not tally.allowed:
            return False
        tally.allowed -= 1
        tally.jobs += 1
        if tally.has_group and tally.allowed == JOBS_WITH_GROUP // 2:
            self._start(self._check_group(topic, tally), "mqtt-queue-group")
        return True

    async def _check_group(self, topic: str, tally: _Tally) -> None:
        """Allow more jobs if the queue still has a group. This runs ahead of time, so that no job has to wait
        for the answer.
        """
        with suppress(MillpondError, TimeoutError):
            async with asyncio.timeout(COUNT_SECONDS):
                groups = await (await self._cluster.client()).admin.list_queues(topic)
            if groups and tally.has_group:
                tally.jobs = 0
                tally.allowed = JOBS_WITH_GROUP

    async def admit(self, topic: str, depth: int, storing: int) -> None:
        """Admit and count a job, after asking the cluster if necessary. Raises QueueFull. The caller must not
        make two calls for one topic at the same time.

        `storing`: how many of the topic's earlier jobs may not be stored yet.
        """
        tally = self._tallies.get(topic)
        if tally is None:
            if len(self._tallies) >= QUEUES_MAX:
                del self._tallies[next(iter(self._tallies))]
            tally = self._tallies[topic] = _Tally(depth)
        if tally.depth != depth:
            tally.depth = depth
            tally.allowed = 0
            tally.full_until = 0.0
        if not tally.allowed and asyncio.get_running_loop().time() >= tally.full_until:
            await self._allow_more(topic, tally, storing)
        if not self._take(topic, tally):
            raise QueueFull(topic=topic, group=DEFAULT_GROUP, depth=depth)

    async def _allow_more(self, topic: str, tally: _Tally, storing: int) -> None:
        """Count the queue's jobs again, and set how many more this gateway may store."""
        with suppress(MillpondError, TimeoutError):
            async with asyncio.timeout(COUNT_SECONDS):
                stored = await self._count(topic)
            tally.has_group = stored is None
            if stored is not None:  # the count may already include some of the jobs that are being stored
                tally.jobs = max(stored, min(tally.jobs, stored + storing))
        if tally.has_group:
            tally.jobs = 0
            tally.allowed = JOBS_WITH_GROUP
            return
        # The remaining room divided by SHARES, rounded up.
        tally.allowed = max(0, -((tally.jobs - tally.depth) // SHARES))
        if not tally.allowed:
            tally.full_until = asyncio.get_running_loop().time() + FULL_SECONDS

    async def _count(self, topic: str) -> int | None:
        """Return the number of jobs of all priorities; None if the queue has a group."""
        admin = (await self._cluster.client()).admin
        with suppress(UnknownTopic):
            if await admin.list_queues(topic):
                return None
            ends, starts = await admin.list_offsets(topic, at="end"), await admin.list_offsets(topic)
            return sum(end - starts.get(key, end) for key, end in ends.items())
        return 0
