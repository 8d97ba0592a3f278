"""The figures of the sizing guide: `python -m bench.sizing`.

It derives the brokers' CPU time per request, batch and megabyte from four workloads, and compares what
these costs predict for keyed workloads with what those use. One consumer reads everything. It also measures
further consumers, idle CPU time, a failover and a restart with few and with many partitions.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from bench.idle import processor_seconds
from millpond.client import Client
from millpond.testing import LocalCluster
from millpond.wire.partitioner import partition_for
from millpond_broker.storage.log.append import JOURNALED_BYTES_MAX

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
    consumers: int = 1


class Usage(NamedTuple):
    """What a load causes per second, for all brokers together."""

    counts: tuple[float, ...]
    """One for each of UNITS."""
    cpu_ms: float


UNITS: Final = ("request", "small batch", "large batch", "MB")
CALIBRATION: Final = (Load(4, 3, 1, 100), Load(1, 30, 60, 100), Load(1, 6, 180, 1000), Load(1, 1, 600, 1000))
"""For each of UNITS, a load in which it is the main cost."""
CHECKED: Final = (Load(2, 12, 10, 1000), Load(4, 6, 5, 200), Load(1, 100, 40, 1000), Load(1, 12, 200, 1000))
FAN_OUT: Final = Load(1, 1, 1, 100, consumers=31)
"""Compared with one consumer, it gives the cost of a delivery."""


def cpu_seconds(cluster: LocalCluster) -> float:
    return sum(processor_seconds(broker.pid) for broker in cluster._brokers)


async def run_load(cluster: LocalCluster, client: Client, load: Load) -> Usage:
    topic = await client.admin.create_topic(f"t-{random.getrandbits(32)}", partitions=load.partitions)
    values = [os.urandom(load.record_bytes) for _ in range(load.records_per_call)]
    calls: list[Counter[int]] = []  # for each call, its records by partition

    async def produce(number: int) -> None:
        async with client.producer() as producer:
            await asyncio.sleep(number / load.producers / CALLS_PER_SECOND)
            while True:
                due = time.monotonic() + 1 / CALLS_PER_SECOND
                keys = [random.randbytes(8) for _ in values]
                await producer.send_many(topic.name, values, keys=keys)
                calls.append(Counter(partition_for(key, load.partitions) for key in keys))
                await asyncio.sleep(due - time.monotonic())

    async def consume() -> None:
        async with client.consumer(topic.name) as consumer:
            async for _ in consumer.batches():
                pass

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(consume()) for _ in range(load.consumers)]
        tasks += [group.create_task(produce(number)) for number in range(load.producers)]
        await asyncio.sleep(1)
        calls.clear()
        before = cpu_seconds(cluster)
        await asyncio.sleep(SECONDS)
        cpu_ms = 1000 * (cpu_seconds(cluster) - before) / SECONDS
        for task in tasks:
            task.cancel()
    requests = sum(len({topic.partitions[each].leader for each in call}) for call in calls)
    sizes = [records * load.record_bytes for call in calls for records in call.values()]
    large = sum(size > JOURNALED_BYTES_MAX for size in sizes)
    counts = (requests, len(sizes) - large, large, sum(sizes) / 1e6)
    return Usage(tuple(count / SECONDS for count in counts), cpu_ms)


async def print_costs(cluster: LocalCluster) -> None:
    before = cpu_seconds(cluster)
    await asyncio.sleep(SECONDS)
    idle_ms = 1000 * (cpu_seconds(cluster) - before) / SECONDS
    costs_ms = [0.0] * len(UNITS)

    def predict_ms(usage: Usage) -> float:
        return idle_ms + sum(count * cost for count, cost in zip(usage.counts, costs_ms, strict=True))

    async with cluster.client() as client:
        calibration = [await run_load(cluster, client, load) for load in CALIBRATION]
        for _ in range(200):  # solves the four equations by Gauss-Seidel iteration
            for unit, usage in enumerate(calibration):
                costs_ms[unit] += (usage.cpu_ms - predict_ms(usage)) / usage.counts[unit]
        costs = ", ".join(f"{unit} {cost:.2f}" for unit, cost in zip(UNITS, costs_ms, strict=True))
        print(f"  CPU ms per idle second {idle_ms:.0f}, {costs}")
        alone = await run_load(cluster, client, FAN_OUT._replace(consumers=1))
        fanned_out = await run_load(cluster, client, FAN_OUT)
        deliveries = (FAN_OUT.consumers - 1) * fanned_out.counts[UNITS.index("small batch")]
        delivery_ms = (fanned_out.cpu_ms - alone.cpu_ms) / deliveries
        print(f"  CPU ms per delivery to a further consumer {delivery_ms:.2f}")
        for load in CHECKED:
            usage = await run_load(cluster, client, load)
            print(f"  {load}: predicted {predict_ms(usage):.0f} ms per second, used {usage.cpu_ms:.0f}")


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
        cluster.kill(2)
        began = time.monotonic()
        await write_to_all(client, topics)
        failover_s = time.monotonic() - began
        await cluster.aio.restart(2)
        for broker in range(3):
            cluster.kill(broker)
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
