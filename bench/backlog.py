"""How a queue flows behind a backlog that only waits: `python -m bench.backlog`.

Each case has a new cluster of three brokers. All its jobs, of 100 bytes, are in one partition, whose leader
also coordinates the queue. Healthy jobs alternate between that queue and an empty one on the same broker. The
broker is killed before the backlog is there, and again with it. This process is worker and producer.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

from bench.failover import BROKERS, settled
from bench.replicated import brokers_cpu_seconds
from millpond import Client, Message, Producer
from millpond.testing import LocalCluster
from millpond.wire.partitioner import partition_for
from tests.support.results import print_result

KINDS = ("retries", "key", "limit", "fair")
JOB_BYTES = 100
TOGETHER = 1000
SLOTS = 500
KILLS = 5
ROUNDS = 7
ROUND_JOBS = 20_000
SINGLE_JOBS = 20
FAILURES_A_SECOND_MIN = 4000
SECONDS_MAX = 1800.0


async def until(holds: Callable[[], object]) -> None:
    """Wait for a condition. The case has the deadline."""
    while not holds():
        await asyncio.sleep(0.01)


def memory_bytes() -> dict[int, int]:
    """The anonymous memory of this process and its brokers, by process id."""
    texts = {pid: Path(f"/proc/{pid}/status").read_text() for pid in (os.getpid(), *brokers_cpu_seconds())}
    return {pid: int(text.partition("RssAnon:")[2].split()[0]) << 10 for pid, text in texts.items()}


class Queue:
    """One partition of a topic, and a handler whose service is down for the big customer."""

    def __init__(
        self, producer: Producer[Any, Any], topic: str, partition: int, kind: str, size: int
    ) -> None:
        self.producer, self.topic, self.partition, self.kind, self.size = (
            producer,
            topic,
            partition,
            kind,
            size,
        )
        self.is_back = asyncio.Event()
        self.due_at = 0.0
        """When all retries come due."""
        self.times_done = bytearray(size)
        self.begun = self.done = self.out_of_order = self._healthy_left = 0
        self._healthy_done: asyncio.Future[tuple[float, int]]

    async def handle(self, message: Message[Any, Any]) -> None:
        """Handle a job of the backlog, or a healthy one."""
        if message.key != b"big":
            self._healthy_left -= 1
            if not self._healthy_left:
                self._healthy_done.set_result((time.perf_counter(), self.begun))
            return
        self.begun += 1
        if self.kind == "retries" and not self.is_back.is_set():
            message.nack(
                max(1.0, self.due_at - time.monotonic()),
                reason="ConnectionError: the service does not answer",
            )
        elif self.kind == "fair":
            await asyncio.sleep(0.01)
        elif self.kind != "limit" or message.take_slot(SLOTS, "big"):
            await self.is_back.wait()
            self.times_done[int(message.value)] += 1
            self.out_of_order += int(message.value) != self.done
            self.done += 1

    async def fill(self) -> None:
        """Send the backlog."""
        self.due_at = time.monotonic() + 60 + self.size / FAILURES_A_SECOND_MIN
        for first in range(0, self.size, TOGETHER):
            values = [b"%0*d" % (JOB_BYTES, it) for it in range(first, min(self.size, first + TOGETHER))]
            await self.producer.send_many(
                self.topic, values, keys=[b"big"] * len(values), partition=self.partition
            )

    async def healthy(self, count: int) -> tuple[float, int]:
        """Send healthy jobs. Return the seconds until the last one starts, and how many others began."""
        self._healthy_left, self._healthy_done = count, asyncio.get_running_loop().create_future()
        keys, began, begun = [b"%d" % number for number in range(count)], time.perf_counter(), self.begun
        await self.producer.send_many(
            self.topic, [bytes(JOB_BYTES)] * count, keys=keys, partition=self.partition
        )
        at, begun_then = await self._healthy_done
        return at - began, begun_then - begun


async def open_queues(stack: AsyncExitStack, client: Client, kind: str, size: int) -> tuple[int, list[Queue]]:
    """Start workers on two queues. Return their broker, which is not the controller, and the queues."""
    for topic in ("full", "empty"):
        await client.admin.create_topic(topic, partitions=BROKERS)
    await client.admin.create_topic("first", partitions=1)
    producer = await stack.enter_async_context(client.producer())
    await producer.send("first", b"")
    async with client.worker("first", group="first") as first:  # creates the topic of the coordinators
        await (await anext(first)).ack()
    broker, queues = await settled(client) % BROKERS + 1, []
    topics = {each.name: each.partitions for each in await client.admin.list_topics(internal=True)}
    names, hosts = (f"group-{number}" for number in range(1000)), topics["__queues"]
    options: dict[str, dict[str, Any]] = {
        "retries": {"concurrency": 20, "retries": 9},
        "key": {"concurrency": 20, "order": "key"},
        "limit": {"concurrency": SLOTS + 20},
        "fair": {"concurrency": 20, "fair": "key"},
    }
    for topic in ("full", "empty"):
        group = next(it for it in names if hosts[partition_for(it.encode(), len(hosts))].leader == broker)
        partition = next(each.partition for each in topics[topic] if each.leader == broker)
        queues.append(Queue(producer, topic, partition, kind, size))
        worker = await stack.enter_async_context(client.worker(topic, group=group, **options[kind]))
        stack.callback(asyncio.create_task(worker.run(queues[-1].handle, grace=0)).cancel)
    return broker, queues


async def kill(cluster: LocalCluster, client: Client, broker: int, queue: Queue) -> float:
    """Return the median seconds from the kill of a broker until a new healthy job starts."""
    seconds = []
    for _ in range(KILLS):
        began = time.perf_counter()
        cluster.kill(broker - 1)
        await queue.healthy(1)
        seconds.append(time.perf_counter() - began)
        await cluster.aio.restart(broker - 1)
        await settled(client)
        await client.admin.elect_leaders()
        await queue.healthy(1)
        await asyncio.sleep(1.0)
    return median(seconds)


async def compare(queues: list[Queue]) -> str:
    """Send healthy jobs to both queues in turn, and describe their rates and their times to start."""
    rates: dict[Queue, list[float]] = {queue: [] for queue in queues}
    starts: dict[Queue, list[float]] = {queue: [] for queue in queues}
    for queue in queues * ROUNDS:
        rates[queue].append(ROUND_JOBS / (await queue.healthy(ROUND_JOBS))[0])
        await asyncio.sleep(0.2)
        starts[queue] += [1000 * (await queue.healthy(1))[0] for _ in range(SINGLE_JOBS)]
    (rate, empty_rate), (ms, empty_ms) = map(median, rates.values()), map(median, starts.values())
    return f"healthy {rate:,.0f}/s ({rate / empty_rate:.2f} x), start {ms:.1f} ms ({ms / empty_ms:.2f} x)"


async def measure(kind: str, size: int) -> None:
    """Print the figures of one case."""
    async with (
        LocalCluster(brokers=BROKERS) as cluster,
        AsyncExitStack() as stack,
        asyncio.timeout(SECONDS_MAX),
    ):
        client = await stack.enter_async_context(cluster.client(timeout=120.0))
        broker, queues = await open_queues(stack, client, kind, size)
        full, name = queues[0], f"backlog {kind} {size:,}:"
        await full.healthy(ROUND_JOBS)
        if kind == "fair":
            await full.fill()
            seconds, jobs = await full.healthy(1)
            print_result(f"{name} a second key's first job starts after {jobs} others, and {seconds:.2f} s")
            return
        empty_s = await kill(cluster, client, broker, full)
        for queue in queues * 3:  # buffers grow to their working size
            await queue.healthy(ROUND_JOBS)
        before, began = memory_bytes(), time.perf_counter()
        await full.fill()
        await until(lambda: kind == "key" or full.begun >= size)
        await full.healthy(1)
        filled_s = time.perf_counter() - began
        await asyncio.sleep(2.0)  # for the last outcomes, and the snapshot
        grown = {pid: after - before[pid] for pid, after in memory_bytes().items()}
        worker_mib, job_bytes = grown.pop(os.getpid()) / (1 << 20), max(grown.values()) / size
        print_result(
            f"{name} waits after {filled_s:.0f} s; {job_bytes:.0f} B a job, worker {worker_mib:+.0f} MiB"
        )
        print_result(f"{name} {await compare(queues)}")
        full_s = await kill(cluster, client, broker, full)
        print_result(f"{name} flows {full_s:.2f} s after a kill ({full_s / empty_s:.2f} x)")
        if kind == "retries" and time.monotonic() > full.due_at:
            raise SystemExit(f"{name} this machine is too slow: the retries were due, and did not only wait")
        full.is_back.set()
        await until(lambda: full.done)
        began = time.perf_counter()
        await until(lambda: full.done >= size)
        order = f", {full.out_of_order} out of order" if kind == "key" else ""
        print_result(
            f"{name} {full.times_done.count(1):,} done once{order}, in {time.perf_counter() - began:.0f} s"
        )


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kind", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--jobs", nargs="+", type=int, default=[100_000, 1_000_000])
    arguments = parser.parse_args()
    for size in arguments.jobs:
        for kind in arguments.kind:
            asyncio.run(measure(kind, size))


if __name__ == "__main__":
    main()
