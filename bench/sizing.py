"""The figures of the sizing guide: `python -m bench.sizing`.

It derives the brokers' CPU time per request, batch and megabyte from three workloads, and compares what
these costs predict for keyed workloads with what those use. One consumer reads everything. It then measures
idle CPU time, a failover and a restart with few and with many partitions.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from bench.idle import processor_seconds
from millpond.client import Client
from millpond.testing import LocalCluster
from millpond.wire.partitioner import partition_for

SECONDS: Final = 4.0
CALLS_PER_SECOND: Final = 50
TOPIC_PARTITIONS: Final = 50
WAIT_SECONDS: Final = 120.0
SETTLE_SECONDS: Final = 12.0
"""The pause before idle CPU time is measured, in which the journal is written back."""


class Load(NamedTuple):
    """Each producer calls `send_many` CALLS_PER_SECOND times per second, with random keys."""

    producers: int
    partitions: int
    records_per_call: int
    record_bytes: int


class Usage(NamedTuple):
    """What a load causes per second, for all brokers together."""

    requests: float
    batches: float
    megabytes: float
    cpu_ms: float


SINGLE, SPREAD, LARGE = Load(1, 1, 1, 100), Load(1, 30, 60, 100), Load(1, 1, 400, 1000)
CHECKED: Final = (Load(2, 12, 10, 1000), Load(4, 6, 5, 200), Load(1, 100, 40, 1000), Load(1, 12, 200, 1000))


def cpu_seconds(cluster: LocalCluster) -> float:
    return sum(processor_seconds(broker.pid) for broker in cluster._brokers)


async def run_load(cluster: LocalCluster, client: Client, load: Load) -> Usage:
    topic = await client.admin.create_topic(f"t-{random.getrandbits(32)}", partitions=load.partitions)
    values = [os.urandom(load.record_bytes) for _ in range(load.records_per_call)]
    calls: list[set[int]] = []  # the partitions of each

    async def produce(number: int) -> None:
        async with client.producer() as producer:
            await asyncio.sleep(number / load.producers / CALLS_PER_SECOND)
            while True:
                due = time.monotonic() + 1 / CALLS_PER_SECOND
                keys = [random.randbytes(8) for _ in values]
                await producer.send_many(topic.name, values, keys=keys)
                calls.append({partition_for(key, load.partitions) for key in keys})
                await asyncio.sleep(due - time.monotonic())

    async def consume() -> None:
        async with client.consumer(topic.name) as consumer:
            async for _ in consumer.batches():
                pass

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work) for work in (consume(), *map(produce, range(load.producers)))]
        await asyncio.sleep(1)
        calls.clear()
        before = cpu_seconds(cluster)
        await asyncio.sleep(SECONDS)
        usage = Usage(
            requests=sum(len({topic.partitions[each].leader for each in call}) for call in calls) / SECONDS,
            batches=sum(map(len, calls)) / SECONDS,
            megabytes=len(calls) * load.records_per_call * load.record_bytes / 1e6 / SECONDS,
            cpu_ms=1000 * (cpu_seconds(cluster) - before) / SECONDS,
        )
        for task in tasks:
            task.cancel()
    return usage


async def print_costs(cluster: LocalCluster) -> None:
    async with cluster.client() as client:
        single, spread, large = [await run_load(cluster, client, load) for load in (SINGLE, SPREAD, LARGE)]
        single_ms = single.cpu_ms / single.requests  # a request with one small batch
        megabyte_ms = (large.cpu_ms - large.requests * single_ms) / large.megabytes
        beyond_single_ms = spread.cpu_ms - spread.requests * single_ms - spread.megabytes * megabyte_ms
        batch_ms = beyond_single_ms / (spread.batches - spread.requests)
        request_ms = single_ms - batch_ms
        print(f"  CPU ms per request {request_ms:.2f}, batch {batch_ms:.2f}, MB {megabyte_ms:.1f}")
        for load in CHECKED:
            used = await run_load(cluster, client, load)
            predicted = used.requests * request_ms + used.batches * batch_ms + used.megabytes * megabyte_ms
            print(f"  {load}: predicted {predicted:.0f} ms per second, used {used.cpu_ms:.0f}; {used[:3]}")


async def write_to_all(client: Client, topics: Sequence[str]) -> None:
    async with client.producer(delivery_timeout=WAIT_SECONDS) as producer:
        for topic in topics:
            for number in range(TOPIC_PARTITIONS):
                await producer.enqueue(topic, b"x", partition=number)
        await producer.flush()


async def print_by_partitions(cluster: LocalCluster, partitions: int) -> None:
    topics = [f"t{number}" for number in range(partitions // TOPIC_PARTITIONS)]
    async with cluster.client(timeout=WAIT_SECONDS) as client:
        for topic in topics:
            await client.admin.create_topic(topic, partitions=TOPIC_PARTITIONS)
        await write_to_all(client, topics)
        await asyncio.sleep(SETTLE_SECONDS)
        before = cpu_seconds(cluster)
        await asyncio.sleep(10)
        idle_percent = 100 * (cpu_seconds(cluster) - before) / 10 / 3
        await cluster.aio.kill(2)
        began = time.monotonic()
        await write_to_all(client, topics)
        failover_s = time.monotonic() - began
        await cluster.aio.restart(2)
        for broker in range(3):
            await cluster.aio.kill(broker)
        began = time.monotonic()
        await cluster.aio.restart(0, 1, 2)
        await write_to_all(client, topics)
        restart_s = time.monotonic() - began
    print(f"{partitions} partitions: idle {idle_percent:.1f}% of a core per broker")
    print(f"  all written {failover_s:.1f} s after a kill, and {restart_s:.1f} s after all were killed")


def main() -> None:
    for brokers in 1, 3:
        print(f"{brokers} broker(s), with as many replicas")
        with LocalCluster(brokers) as cluster:
            asyncio.run(print_costs(cluster))
    for partitions in 400, 4000:
        with LocalCluster(3) as cluster:
            asyncio.run(print_by_partitions(cluster, partitions))


if __name__ == "__main__":
    main()
