"""The demo's second act: jobs in a work queue, while workers and brokers are killed."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, Self

import millpond
from acts import BACK_SECONDS_MAX, PHASE_SECONDS_MAX, POLL_SECONDS
from evidence import Tally
from jobs import GROUP, JOBS, PARTITIONS, TOPIC, jobs
from millpond.errors import MillpondError
from millpond.testing import LocalCluster
from millpond.wire.partitioner import partition_for
from view import View

HERE: Final = Path(__file__).parent
WORKERS: Final = ("worker-1", "worker-2", "worker-3")


class Workers:
    """Processes that take jobs (`work.py`). Whatever dies is replaced, as a supervisor would do. For a `with`
    block, which lets them end.
    """

    def __init__(self, bootstrap: str, done: Path) -> None:
        self.deaths = 0
        self._command = (str(HERE / "work.py"), bootstrap)
        self._done = done
        self._processes: dict[str, Process] = {}
        self._is_ending = False
        self._keeping: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._keeping = [asyncio.create_task(self._keep(name)) for name in WORKERS]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_ending = True
        for process in self._processes.values():
            assert process.stdin is not None, "a pipe was asked for"
            process.stdin.close()
        await asyncio.gather(*self._keeping)

    async def _keep(self, name: str) -> None:
        while not self._is_ending:
            process = self._processes[name] = await asyncio.create_subprocess_exec(
                sys.executable, *self._command, name, str(self._done), stdin=PIPE
            )
            status = await process.wait()
            if status > 0:
                raise RuntimeError(f"{name} exited with code {status}")
            self.deaths += status < 0

    def kill(self, name: str) -> None:
        """SIGKILL."""
        self._processes[name].kill()


class SecondAct:
    """The cluster, and what is done to it and to the workers."""

    def __init__(self, cluster: LocalCluster, client: millpond.Client, workers: Workers, view: View) -> None:
        self._cluster = cluster
        self._client = client
        self._workers = workers
        self._view = view

    async def kill_worker(self, done: int) -> None:
        """SIGKILL to a worker."""
        self._workers.kill(WORKERS[0])
        self._view.say(f"SIGKILL to {WORKERS[0]} after {done:,} jobs; starting a replacement")

    async def kill_leader(self, done: int) -> None:
        """SIGKILL to a broker that hands out jobs; back again when this returns."""
        (topic,) = [each for each in await self._client.admin.list_topics() if each.name == TOPIC]
        await self._kill(topic.partitions[0].leader, "a partition leader", done)

    async def kill_coordinator(self, done: int) -> None:
        """The same with the broker that knows what is done."""
        topics = await self._client.admin.list_topics(internal=True)
        (queues,) = [each for each in topics if each.name == "__queues"]
        leader = queues.partitions[partition_for(GROUP.encode(), len(queues.partitions))].leader
        await self._kill(leader, "the queue coordinator", done)

    async def _kill(self, broker: int | None, what: str, done: int) -> None:
        assert broker is not None, "asked while every partition has a leader"
        self._cluster.kill(broker - 1)
        self._view.say(f"SIGKILL to broker {broker}, {what}, after {done:,} jobs")
        async with asyncio.timeout(BACK_SECONDS_MAX):
            await self._cluster.aio.restart(broker - 1)
            while not await self._is_whole():  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(POLL_SECONDS)

    async def _is_whole(self) -> bool:
        topics = await self._client.admin.list_topics(internal=True)
        partitions = [partition for topic in topics for partition in topic.partitions]
        return all(len(each.isr) == len(each.replicas) and each.leader is not None for each in partitions)

    async def dead(self) -> int:
        """How many jobs have died."""
        try:
            ends = await self._client.admin.list_offsets(f"{TOPIC}.dlq", at="end")
        except MillpondError:  # none has, or a broker is away
            return 0
        return sum(ends.values())


async def work_through(cluster: LocalCluster, client: millpond.Client, directory: Path, view: View) -> Path:
    """All jobs are done or die, whatever is killed meanwhile. Returns the evidence file of what was done."""
    done = directory / "done"
    await client.admin.create_topic(TOPIC, partitions=PARTITIONS)
    async with client.producer() as producer:
        await producer.send_many(TOPIC, [json.dumps(job).encode() for job in jobs()])
    view.say(f"enqueued {JOBS:,} jobs for {len(WORKERS)} workers; one job kills any worker that runs it")
    began = time.monotonic()
    async with asyncio.timeout(PHASE_SECONDS_MAX), Workers(cluster.bootstrap, done) as workers:
        act = SecondAct(cluster, client, workers, view)
        seen: set[int] = set()

        def is_new(row: list[Any]) -> int:
            before = len(seen)
            seen.add(row[1])
            return len(seen) - before

        tally = Tally(done, is_new)
        view.progress = lambda: f"jobs completed: {tally.count():,} of {JOBS:,}"
        strikes: list[tuple[float, Callable[[int], Awaitable[None]]]] = [
            (0.2, act.kill_worker),
            (0.3, act.kill_leader),
            (0.6, act.kill_coordinator),
        ]
        # Of what other processes write there is no event to wait for.
        while strikes or tally.count() + await act.dead() < JOBS:
            if strikes and tally.count() >= strikes[0][0] * JOBS:
                await strikes.pop(0)[1](tally.count())
            await asyncio.sleep(POLL_SECONDS)
    view.progress = str
    took = time.monotonic() - began
    view.say(f"all jobs completed or dead-lettered in {took:.1f} s, despite {workers.deaths} worker crashes")
    return done
