"""What encryption costs: the same records through a broker with TLS and one without, turn by turn."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from bench.serving import BATCH_BYTES, RECORD_BYTES, RECORDS, ROUNDS, Row, row, timed, values
from millpond.client import Client
from millpond.testing import LocalCluster

KINDS = {"without TLS": False, "with TLS": True}
SENDS = 300
TICKS = os.sysconf("SC_CLK_TCK")


def encryption() -> Iterator[Row]:
    """Records of 100 B with TLS, as a ratio to without: throughput and CPU time of one broker, and the time
    of an awaited send to three.
    """
    yield from asyncio.run(_encryption())
    yield from asyncio.run(_replicated_sends())


def cpu_seconds(cluster: LocalCluster) -> float:
    """What its broker has used so far."""
    pid = cluster._brokers[0].pid
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


async def _produce(client: Client, topic: str, column: list[bytes]) -> None:
    async with client.producer(batch_bytes=BATCH_BYTES) as producer:
        await producer.send_many(topic, column, partition=0)


async def _consume(client: Client, topic: str) -> None:
    async with client.consumer(topic, stop="end") as consumer:
        count = 0
        async for batch in consumer.batches():
            count += len(batch)
    assert count == RECORDS


async def _encryption() -> list[Row]:
    column = values(RECORDS)
    works: dict[str, Callable[[Client, str], Any]] = {
        "produce": lambda client, topic: _produce(client, topic, column),
        "consume": _consume,
    }
    rates: dict[tuple[str, str], list[float]] = {(work, kind): [] for work in works for kind in KINDS}
    used = dict.fromkeys(rates, 0.0)
    async with AsyncExitStack() as stack:
        clusters = {
            kind: await stack.enter_async_context(LocalCluster(secure=secure))
            for kind, secure in KINDS.items()
        }
        clients = {
            kind: await stack.enter_async_context(cluster.client()) for kind, cluster in clusters.items()
        }
        for turn in range(ROUNDS + 1):
            topic = f"turn-{turn}"
            for kind, client in clients.items():
                await client.admin.create_topic(topic, partitions=1, config={"flush": "interval"})
                for name, work in works.items():
                    before = cpu_seconds(clusters[kind])
                    seconds = await timed(lambda: work(client, topic))  # noqa: B023 - awaited in this turn
                    if turn:  # the first one warms up
                        rates[name, kind].append(RECORDS * RECORD_BYTES / 1e6 / seconds)
                        used[name, kind] += cpu_seconds(clusters[kind]) - before
                await client.admin.delete_topic(topic)
    return [
        row(
            f"{name} {kind}",
            "MB/s",
            found,
            ratio=statistics.median(found) / statistics.median(rates[name, "without TLS"]),
            broker_cpu_us_per_record=used[name, kind] / ROUNDS / RECORDS * 1e6,
        )
        for (name, kind), found in rates.items()
    ]


async def _replicated_sends() -> list[Row]:
    (value,) = values(1)
    medians: dict[str, list[float]] = {kind: [] for kind in KINDS}
    async with AsyncExitStack() as stack:
        producers = {}
        for kind, secure in KINDS.items():
            cluster = await stack.enter_async_context(LocalCluster(brokers=3, secure=secure))
            client = await stack.enter_async_context(cluster.client())
            await client.admin.create_topic("sends", partitions=1)
            producers[kind] = await stack.enter_async_context(client.producer())
        for turn in range(ROUNDS + 1):
            took: dict[str, list[float]] = {kind: [] for kind in KINDS}
            for _ in range(SENDS):
                for kind, producer in producers.items():  # send by send, so that both meet the same disk
                    began = time.perf_counter()
                    await producer.send("sends", value)
                    took[kind].append(1e3 * (time.perf_counter() - began))
            if turn:  # the first one warms up
                for kind, found in took.items():
                    medians[kind].append(statistics.median(found))
    plain = statistics.median(medians["without TLS"])
    return [
        row(f"replicated send {kind}", "ms", found, ratio=statistics.median(found) / plain)
        for kind, found in medians.items()
    ]
