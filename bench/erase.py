"""What an erase costs on three brokers: `python -m bench.erase`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from random import Random
from statistics import quantiles
from typing import Final

from bench.backlog import memory_bytes
from bench.ordered import run_cases
from millpond import Client
from millpond.testing import LocalCluster

RECORDS: Final = 10_000_000
RECORD_BYTES: Final = 200
CUSTOMERS: Final = 100_000
CHUNK: Final = 10_000
PARTITIONS: Final = 3


async def _fill(client: Client) -> None:
    """Every customer is in every segment of its partition, and `rare` has one record."""
    await client.admin.create_topic("events", partitions=PARTITIONS)
    await client.admin.create_topic("small", partitions=1)
    random = Random(1)
    values = [random.randbytes(RECORD_BYTES) for _ in range(CUSTOMERS)]
    keys = [b"customer-%d" % number for number in range(CUSTOMERS)]
    async with client.producer(compression="none") as producer:
        await producer.send("events", values[0], key=b"rare")
        for sent in range(0, RECORDS, CHUNK):
            part = slice(sent % CUSTOMERS, sent % CUSTOMERS + CHUNK)
            await producer.send_many("events", values[part], keys=keys[part])
            if sent % CUSTOMERS == 0:
                for partition in range(PARTITIONS):
                    await producer.send("events", values[0], key=b"everywhere", partition=partition)


async def _beside(client: Client, work: Awaitable[object]) -> tuple[float, int]:
    """Return a small writer's p99 in seconds during some work, and the largest memory of a broker."""
    task, waits, largest = asyncio.ensure_future(work), [], 0
    async with client.producer() as producer:
        while not task.done():
            began = time.monotonic()
            await producer.send("small", b"x" * 100)
            waits.append(time.monotonic() - began)
            if len(waits) % 50 == 1:
                largest = max(largest, *list(memory_bytes().values())[1:])
            await asyncio.sleep(0.01)
    await task
    return quantiles(waits, n=100)[-1], largest


async def ten_million(client: Client, _cluster: LocalCluster) -> str:
    """A key in one segment, a key in every segment, and a thousand keys."""
    await _fill(client)
    await asyncio.sleep(10)
    idle_s, idle_bytes = await _beside(client, asyncio.sleep(20))
    lines = [f"idle, a small writer's p99 is {1000 * idle_s:.1f} ms, and a broker has {idle_bytes >> 20} MiB"]
    thousand = [b"customer-%d" % number for number in range(0, CUSTOMERS, CUSTOMERS // 1000)]
    for name, keys in {"rare": [b"rare"], "everywhere": [b"everywhere"], "1,000 keys": thousand}.items():
        began = time.monotonic()
        erasing = asyncio.ensure_future(client.admin.erase("events", keys=keys))
        p99_s, size_bytes = await _beside(client, erasing)
        erased = erasing.result()
        lines.append(
            f"{name}: {erased.records:,} records in {time.monotonic() - began:.0f} s, "
            f"{erased.rewritten_bytes >> 20:,} MiB rewritten, p99 {p99_s / idle_s:.1f} times idle, "
            f"{size_bytes >> 20} MiB"
        )
    return "\n  ".join(lines)


if __name__ == "__main__":
    run_cases("bench.erase", __doc__, {ten_million: 3})
