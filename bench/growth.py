"""What a growth under load costs, and what a topic that never grew pays: `python -m bench.growth`."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import AsyncExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench.ordered import run_cases, until
from bench.sizing import cpu_seconds
from millpond import Client
from millpond.errors import MillpondError
from millpond.testing import LocalCluster
from tests.support.history import RELEASED, SOURCES, extract_source
from tests.upgrade.cluster import UpgradedCluster

TOPIC: Final = "clicks"
RATE: Final = 2000
"""Records per second."""
TICK_SECONDS: Final = 0.01
KEYS: Final = 1000
SECONDS_AROUND: Final = 4.0
"""How long the load runs before the growth, and after it."""
ROUNDS: Final = 5
CLIENT: Final = """
import asyncio, sys, time, millpond

KEYS = [b"key-%d" % number for number in range(1000)]

async def work(way, topic):
    async with millpond.connect(sys.argv[1]) as client:
        if way == "send":
            await client.admin.create_topic(topic, partitions=3)
        if way == "read":
            async with client.consumer(topic, group=topic, stop="end") as consumer:
                async for record in consumer: pass
            return
        async with client.producer() as producer:
            if way == "send":
                for key in KEYS[:200]: await producer.send(topic, b"x" * 100, key=key)
            elif way == "enqueue":
                for key in KEYS * 50: await producer.enqueue(topic, b"x" * 100, key=key)
            else:
                for _ in range(100): await producer.send_many(topic, [b"x" * 100] * 1000, keys=KEYS)

for line in sys.stdin:
    began = time.process_time()
    asyncio.run(work(*line.split()))
    print(time.process_time() - began, flush=True)
"""
WAYS: Final = ("send", "enqueue", "send_many", "read")


async def under_load(client: Client, _cluster: LocalCluster) -> str:
    """Grow from 3 to 12 partitions, while keyed records are sent and a group of two members keeps up.

    A pause is the time between two records of one member. The delay of a record, from its send until it is
    read, also shows a pause of a single partition.
    """
    await client.admin.create_topic(TOPIC, partitions=3)
    sent_at: list[float] = []
    send_seconds: list[float] = []
    delays: dict[int, float] = {}
    read_at: defaultdict[int, list[float]] = defaultdict(list)
    latest: dict[bytes, int] = {}
    wrong = Counter[str]()
    is_over = asyncio.Event()

    async def send(producer: Any, number: int) -> None:
        try:
            await producer.send(TOPIC, b"%100d" % number, key=b"key-%d" % (number % KEYS))
        except MillpondError:
            wrong["failed"] += 1
        send_seconds.append(time.monotonic() - sent_at[number])

    async def write() -> None:
        async with client.producer() as producer, asyncio.TaskGroup() as sends:
            began = time.monotonic()
            while not is_over.is_set():
                while len(sent_at) < (time.monotonic() - began) * RATE:
                    sends.create_task(send(producer, len(sent_at)))
                    sent_at.append(time.monotonic())
                await asyncio.sleep(TICK_SECONDS)

    async def read(member: int, consumer: Any) -> None:
        async for record in consumer:
            number = int(record.value)
            read_at[member].append(time.monotonic())
            delays[number] = time.monotonic() - sent_at[number]
            wrong["out of order"] += number <= latest.get(record.key, -1)
            latest[record.key] = number

    async with AsyncExitStack() as stack:
        members = [await stack.enter_async_context(client.consumer(TOPIC, group="g")) for _ in range(2)]
        async with asyncio.TaskGroup() as tasks:
            reading = [tasks.create_task(read(*member)) for member in enumerate(members)]
            await until(lambda: all(member.assignment for member in members))
            writing = tasks.create_task(write())
            await asyncio.sleep(SECONDS_AROUND)
            began = time.monotonic()
            await client.admin.alter_topic(TOPIC, partitions=12)
            command_seconds = time.monotonic() - began
            await asyncio.sleep(SECONDS_AROUND)
            is_over.set()
            await writing
            await until(lambda: len(delays) >= len(sent_at) - wrong["failed"])
            for task in reading:
                task.cancel()
    pause = max(later - earlier for times in read_at.values() for earlier, later in pairwise(times))
    return (
        f"{len(sent_at):,} sends, {wrong['failed']} failed, {wrong['out of order']} out of order;"
        f" the command took {command_seconds:.2f} s, the longest send {max(send_seconds):.2f} s,"
        f" the longest pause of a member {pause:.2f} s, and the longest delay {max(delays.values()):.2f} s"
    )


class _Release:
    """A client process and a broker of one release."""

    def __init__(self, process: asyncio.subprocess.Process, cluster: LocalCluster) -> None:
        self.seconds: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
        """The CPU time of each round, by way and by process."""
        self._process = process
        self._cluster = cluster

    async def measure(self, way: str, topic: str) -> None:
        assert self._process.stdin is not None, "it is a pipe"
        assert self._process.stdout is not None, "it is a pipe"
        before = cpu_seconds(self._cluster)
        self._process.stdin.write(f"{way} {topic}\n".encode())
        self.seconds[way, "client"].append(float(await self._process.stdout.readline()))
        self.seconds[way, "broker"].append(cpu_seconds(self._cluster) - before)


async def _start(stack: AsyncExitStack, cluster: LocalCluster, variables: Mapping[str, str]) -> _Release:
    pipe, command = asyncio.subprocess.PIPE, (sys.executable, "-P", "-c", CLIENT, cluster.bootstrap)
    process = await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=pipe, env={**os.environ, **variables}
    )
    stack.push_async_callback(process.communicate, b"")
    stack.callback(process.terminate)
    return _Release(process, cluster)


async def against_release(_client: Client, cluster: LocalCluster) -> str:
    """Today's CPU time for a topic that never grew, divided by that of the last release's client and broker.

    The two take turns, and a ratio is the median over the rounds. The first round warms them up.
    """
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        extract_source(RELEASED[-1], directory)
        its_cluster = await stack.enter_async_context(UpgradedCluster(directory, 1))
        ours = await _start(stack, cluster, {})
        released = await _start(stack, its_cluster, {"PYTHONPATH": str(directory / SOURCES[0])})
        for number in range(ROUNDS + 1):
            for way in WAYS:
                for release in (ours, released) if number % 2 else (released, ours):
                    await release.measure(way, f"{TOPIC}-{number}")
    lines = []
    for (way, process), seconds in ours.seconds.items():
        baseline = released.seconds[way, process][1:]
        ratios = [now / then for now, then in zip(seconds[1:], baseline, strict=True)]
        spread = f"[{min(ratios):.2f} … {max(ratios):.2f}]"
        lines.append(f"\n  {way}, {process}: {median(ratios):.2f} {spread} of {median(baseline):.2f} s")
    return "".join(lines)


if __name__ == "__main__":
    run_cases("bench.growth", __doc__, {under_load: 3, against_release: 1})
