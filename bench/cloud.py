"""Three brokers under the cloud profile, as ratios within one run: `make bench BENCH=cloud`.

The exit status is 1 if a figure misses its bar.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from statistics import median, quantiles
from time import monotonic
from typing import Final, NamedTuple

from millpond import Client, Producer, connect
from tests.support.cloud import SYNC_MS, CloudCluster

TOPIC: Final = "orders"
PARTITIONS: Final = 6
"""Enough for a broker to consider one sync of its whole file system."""
WAIT_SECONDS: Final = 180.0
TURNS: Final = 3
"""With and without a disturbance take turns, so that the machine's moods hit both."""
REPLAY: Final = """
import sys, millpond.sync
with millpond.sync.connect(sys.argv[1]) as client:
    print(flush=True)
    while True:
        with client.consumer(sys.argv[2], stop="end") as consumer:
            for record in consumer:
                pass
"""
NEIGHBOUR: Final = """
import os, sys, tempfile, time
file, block = tempfile.TemporaryFile(dir=sys.argv[1]), os.urandom(1 << 20)
print(flush=True)
while True:
    for at in range(128):
        os.pwrite(file.fileno(), block, at << 20)
    time.sleep(0.2)
"""


class Figure(NamedTuple):
    """A result, and the greatest value that is right."""

    what: str
    value: float
    bar: float


def ratio(what: str, usual: float, disturbed: float, bar: float) -> Figure:
    """The ratio of two times in seconds."""
    return Figure(f"{what}, {1000 * disturbed:,.1f} against {1000 * usual:,.1f} ms", disturbed / usual, bar)


class Stage(NamedTuple):
    """A cluster with a topic, and a producer."""

    cluster: CloudCluster
    client: Client
    producer: Producer
    partitions: int

    async def round(self) -> float:
        """Return how long it takes to send one record to each partition."""
        began = monotonic()
        await asyncio.gather(
            *(self.producer.send(TOPIC, b"x", partition=at) for at in range(self.partitions))
        )
        return monotonic() - began

    async def rounds(self, seconds: float, pause: float = 0.005) -> list[float]:
        """Return the times of one round after another."""
        times, until = [], monotonic() + seconds
        while monotonic() < until:
            times.append(await self.round())
            await asyncio.sleep(pause)
        return times

    async def victim(self, *, is_controller: bool) -> int:
        """Return the index of the controller, or of another broker."""
        brokers = await self.client.admin.brokers()
        return next(each.id - 1 for each in brokers if each.controller == is_controller)


@asynccontextmanager
async def staged(
    partitions: int = PARTITIONS, sync_ms: tuple[float, float] = SYNC_MS
) -> AsyncIterator[Stage]:
    """Start a cluster. Its topic is created and first written on the fast disk, which saves time."""
    async with (
        CloudCluster(3) as cluster,
        connect(cluster.bootstrap, timeout=WAIT_SECONDS) as client,
        client.producer(delivery_timeout=WAIT_SECONDS) as producer,
    ):
        for disk in cluster.disks:
            disk.sync_ms_min = disk.sync_ms_max = 0
        await client.admin.create_topic(TOPIC, partitions=partitions)
        stage = Stage(cluster, client, producer, partitions)
        await stage.round()
        for disk in cluster.disks:
            disk.sync_ms_min, disk.sync_ms_max = sync_ms
        await stage.rounds(1, pause=0.2)
        yield stage


@asynccontextmanager
async def beside(program: str, *arguments: str) -> AsyncIterator[None]:
    """Run a program during the block, which begins when it has printed a line."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, *arguments, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None, "it is a pipe"
        await asyncio.wait_for(process.stdout.readline(), WAIT_SECONDS)
        yield
        assert process.returncode is None, "it has run all the time"
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def p99(times: list[float]) -> float:
    return quantiles(times, n=100, method="inclusive")[-1]


async def slow_disk(given: argparse.Namespace) -> list[Figure]:
    """The controller's disk becomes 100 times slower: the worst choice, as it also has the metadata."""
    async with staged() as stage:
        before = await stage.rounds(given.seconds)
        disk = stage.cluster.disks[await stage.victim(is_controller=True)]
        disk.sync_ms_min, disk.sync_ms_max = (100 * each for each in SYNC_MS)
        await stage.rounds(10)
        after = await stage.rounds(1)  # in a longer time, many quick rounds would hide a late recovery
        disk.sync_ms_min, disk.sync_ms_max = SYNC_MS
    return [ratio("median 10 s after a disk became slow", median(before), median(after), 1.5)]


async def kill(given: argparse.Namespace) -> list[Figure]:
    """A broker that leads a third of the partitions is killed, on the fast disk and on the cloud's."""
    times, figures = [], []
    for name, sync_ms in (("fast", (0.0, 0.0)), ("cloud", SYNC_MS)):
        async with staged(given.partitions, sync_ms) as stage:
            async with asyncio.timeout(WAIT_SECONDS):
                while True:
                    before = (await stage.client.admin.describe_topic(TOPIC)).partitions
                    if all(len(each.isr) == 3 and each.leader == each.replicas[0] for each in before):
                        break
                    await stage.rounds(1, pause=1)
            stage.cluster.kill(victim := await stage.victim(is_controller=False))
            times.append(await stage.round())
            await stage.rounds(5, pause=0.5)  # longer than a session, so a silent broker is fenced by then
            after = (await stage.client.admin.describe_topic(TOPIC)).partitions
        pairs = zip(before, after, strict=True)
        lost = sum(old.leader != victim + 1 and old.leader_epoch != new.leader_epoch for old, new in pairs)
        figures.append(Figure(f"partitions that healthy brokers lost on the {name} disk", lost, 0))
    return [*figures, ratio(f"writes to all {given.partitions:,} partitions are back", times[0], times[1], 2)]


async def replays(given: argparse.Namespace) -> list[Figure]:
    """Two consumers read a topic each, again and again, which is kept out of the page cache."""
    usual, disturbed = [], []
    async with staged() as stage:
        cluster = stage.cluster
        for topic in ("old", "older"):
            await stage.client.admin.create_topic(topic, partitions=1)
            await stage.producer.send_many(topic, [os.urandom(50_000) for _ in range(1200)])
        for _ in range(TURNS):
            usual += await stage.rounds(given.seconds)
            async with beside(REPLAY, cluster.bootstrap, "old"), beside(REPLAY, cluster.bootstrap, "older"):
                for _ in range(given.seconds):  # a replay takes longer than a second
                    for i in range(3):
                        cluster.evict(i)
                    disturbed += await stage.rounds(1)
        reads = sum(disk.cold_reads for disk in cluster.disks)
        assert reads, "the replays were cold"
    return [ratio(f"p99 beside two replays with {reads:,} cold reads", p99(usual), p99(disturbed), 2)]


async def neighbour(given: argparse.Namespace) -> list[Figure]:
    """Another program rewrites 128 MiB on the same file system, and never syncs."""
    usual, disturbed = [], []
    async with staged() as stage:
        for _ in range(TURNS):
            usual += await stage.rounds(given.seconds)
            async with beside(NEIGHBOUR, str(stage.cluster.data_dir)):
                disturbed += await stage.rounds(given.seconds)
    return [ratio("p99 beside a neighbour that writes", p99(usual), p99(disturbed), 2)]


CASES: Final = {"slow-disk": slow_disk, "kill": kill, "replays": replays, "neighbour": neighbour}


def main() -> int:
    """Run the cases, and print a line for each figure."""
    parser = argparse.ArgumentParser(prog="python -m bench.cloud", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES), help="the cases to run")
    parser.add_argument("--partitions", type=int, default=3000, help="when a broker is killed")
    parser.add_argument("--seconds", type=int, default=3, help="of sends in each turn")
    given = parser.parse_args()
    if given.partitions < 3 or given.seconds < 1:
        parser.error("it takes at least three partitions and one second")
    sys.setswitchinterval(0.0002)  # the network between the brokers is a thread beside the busy client
    has_missed = False
    for name in given.only:
        for what, value, bar in asyncio.run(CASES[name](given)):
            has_missed |= value > bar
            print(
                f"{name}: {what}: {round(value, 2)} ({'MISSES' if value > bar else 'within'} {bar})",
                flush=True,
            )
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
