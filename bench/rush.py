"""All three brokers restart under thousands of connected workers: `python -m bench.rush`.

Each worker has a stream to every leader. The brokers are killed together and started
again. A worker is back when the leaders of all partitions list it. The command fails unless all come back,
jobs are done afterwards, and no broker is fenced once all are ready.

The workers stand for other machines, so their processes have a lower priority than the brokers. They starve
unless the machine is otherwise idle. Two cores are enough for `--partitions 1 --sharing 10 --processes 3`.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import logging
import os
import resource
import sys
import time
from contextlib import AsyncExitStack, suppress
from itertools import cycle
from typing import Any

import millpond
from bench.compare.processes import cpu_seconds
from bench.failover import BROKERS, settled
from bench.replicated import brokers_cpu_seconds
from millpond._core.worker.tier import IDLE_PING_SECONDS
from millpond._transport.admin.work import describe
from millpond._transport.worker import streams, watchdog
from millpond.errors import MillpondError
from millpond.testing import LocalCluster
from millpond.wire.records.record import TopicPartition
from tests.support.results import print_result

QUEUE = "rush"
JOBS = 300
OPENING = 10
"""How many workers of a process connect at the same time, at first."""
FENCES = ("broker_silent", "broker_gone")
"""The events after which the controller fences a broker."""


async def work(bootstrap: str, workers: int, sharing: int) -> None:
    """Run workers until the input ends."""
    turns = asyncio.Semaphore(OPENING)

    async def handle(_message: Any) -> None:
        return

    async def run(address: str, count: int) -> None:
        async with turns:
            client = await millpond.connect(address, timeout=120)
            for _ in range(count):
                tasks.create_task((await client.worker(QUEUE, group=QUEUE, concurrency=1)).run(handle))

    async with asyncio.TaskGroup() as tasks:
        addresses = cycle(bootstrap.split(","))  # as a load balancer spreads them
        for first in range(0, workers, sharing):
            tasks.create_task(run(next(addresses), min(sharing, workers - first)))
        await asyncio.to_thread(sys.stdin.read)
        os._exit(0)


async def connected(client: millpond.Client, workers: int) -> None:
    """Wait until every partition has this many workers."""
    count = len(client.connection.view.topics[QUEUE].partitions)
    partitions = dict.fromkeys(TopicPartition(QUEUE, number) for number in range(count))
    while True:
        with suppress(MillpondError):
            found = await describe(client.connection, QUEUE, partitions, client.connection.deadline(10))
            counts = [len(each.workers) for each in found.values()]
            print(f"workers by partition: {counts}", file=sys.stderr)
            if min(counts) == workers:
                return
        await asyncio.sleep(1)


async def do_jobs(client: millpond.Client) -> None:
    """Send jobs to all partitions, and wait until they are done."""
    async with client.producer() as producer:
        for number in range(JOBS):
            await producer.enqueue(QUEUE, b"job", key=b"%d" % number)
    while True:
        queue = await client.admin.describe_queue(QUEUE, QUEUE)
        if not queue.ready + queue.leased + queue.waiting:
            return
        await asyncio.sleep(0.5)


def fences(cluster: LocalCluster) -> int:
    """How often a controller has given up a broker."""
    lines = [line for number in range(BROKERS) for line in cluster.logs(number).splitlines()]
    return sum(json.loads(line).get("event") in FENCES for line in lines if line.startswith('{"'))


async def measure(
    workers: int, partitions: int, processes: int, nice: int, seconds_max: float, *, sharing: int
) -> bool:
    """Print the result, and return whether no broker was fenced."""
    async with LocalCluster(BROKERS) as cluster, cluster.client() as client, AsyncExitStack() as started:
        await client.admin.create_topic(QUEUE, partitions=partitions)
        async with client.worker(QUEUE, group=QUEUE):  # creates the queue and its coordinators
            await connected(client, 1)
        pids = []
        for number in range(processes):
            share = len(range(number, workers, processes))
            arguments = (
                f"--work={cluster.bootstrap}",
                f"--workers={share}",
                f"--nice={nice}",
                f"--sharing={sharing}",
            )
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "bench.rush", *arguments, stdin=asyncio.subprocess.PIPE
            )
            started.push_async_callback(process.wait)
            started.callback(process.kill)
            pids.append(process.pid)
        async with asyncio.timeout(seconds_max):
            await connected(client, workers)
            await do_jobs(client)
            await settled(client)
        at_first, used, began = fences(cluster), cpu_seconds(pids), time.perf_counter()
        for number in range(BROKERS):
            cluster.kill(number)
        async with asyncio.timeout(seconds_max):
            await cluster.aio.restart(*range(BROKERS))
            ready, before = time.perf_counter() - began, fences(cluster)  # those of the killed processes
            try:
                await connected(client, workers)
            finally:
                print(f"fenced so far: {at_first + fences(cluster) - before}", file=sys.stderr)
            back = time.perf_counter() - began
            await do_jobs(client)
            await settled(client)
        fenced = at_first + fences(cluster) - before
        print_result(
            f"rush {workers} workers, {sharing} a client, {partitions} partitions:"
            f" brokers ready after {ready:.1f} s, all workers back after {back:.1f} s,"
            f" jobs done after {time.perf_counter() - began:.1f} s, {fenced} fenced; processor time:"
            f" brokers {sum(brokers_cpu_seconds().values()):.0f} s, workers {cpu_seconds(pids) - used:.0f} s"
        )
        return not fenced


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=3000)
    parser.add_argument("--sharing", type=int, default=1, help="how many workers share a client")
    parser.add_argument("--partitions", type=int, default=BROKERS)
    parser.add_argument("--processes", type=int, default=6)
    parser.add_argument("--nice", type=int, default=5, help="of the workers' processes")
    parser.add_argument("--seconds", type=float, default=120.0, help="the limit to connect, and to come back")
    parser.add_argument("--work", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.work is None:
        sys.exit(
            not asyncio.run(
                measure(
                    given.workers,
                    given.partitions,
                    given.processes,
                    given.nice,
                    given.seconds,
                    sharing=given.sharing,
                )
            )
        )
    os.nice(given.nice)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    logging.getLogger("millpond").setLevel(logging.ERROR)
    # Thousands of local checks a second would take a core. The brokers get as many pings without them.
    vars(streams)["IDLE_POLL_SECONDS"] = vars(watchdog)["BEAT_SECONDS"] = IDLE_PING_SECONDS + 0.05
    gc.set_threshold(100_000)  # a collection stops all the workers of a process
    asyncio.run(work(given.work, given.workers, given.sharing))


if __name__ == "__main__":
    main()
