"""What an erase costs: `python -m bench.erase`.

In the cases with jobs, the variable EARLIER may name the `millpond` command of another version to compare.
"""

from __future__ import annotations

import asyncio
import os
import resource
import sys
import tempfile
import time
from collections.abc import Awaitable
from random import Random
from statistics import quantiles
from typing import Final

from bench.backlog import memory_bytes
from bench.ordered import run_cases
from millpond import Client
from millpond.backup import back_up, opened
from millpond.backup.writing import read_snapshot
from millpond.tasks import App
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


async def backups(client: Client, _cluster: LocalCluster) -> str:
    """Twenty customers with three records each are erased from one of four topics, which have 1 GB
    together.
    """
    random, topics = Random(1), ["orders", "visits", "mails", "payments"]
    async with client.producer(compression="none") as producer:
        for topic in topics:
            await client.admin.create_topic(topic, partitions=PARTITIONS)
        rare = {place: b"rare-%d" % (at % 20) for at, place in enumerate(random.sample(range(250), 60))}
        for megabyte in range(250):
            for topic in topics:
                keys = [b"customer-%d" % random.randrange(CUSTOMERS) for _ in range(1000)]
                keys[0] = rare.get(megabyte, keys[0])
                await producer.send_many(topic, [random.randbytes(1000) for _ in keys], keys=keys)
    with tempfile.TemporaryDirectory() as folder:
        async with opened(folder, is_new=True) as store:
            saved = [await back_up(client, store)]
            for number in range(20):
                await client.admin.erase("orders", keys=[b"rare-%d" % number])
                saved.append(await back_up(client, store))
            first, last = [await read_snapshot(store, saved[at].id) for at in (0, -1)]
    untouched = [
        piece.size
        for topic in topics[1:]
        for copy in last.topics[topic].partitions
        for piece in copy.pieces
        if piece.file not in first.files
    ]
    return (
        f"the first backup stores {saved[0].new_bytes:,} bytes, and the next 20 together "
        f"{sum(it.new_bytes for it in saved[1:]):,}, of which {sum(untouched):,} are of untouched topics"
    )


async def _erase_jobs(cluster: LocalCluster, count: int) -> str:
    app = App("shop", bootstrap=cluster.bootstrap)

    @app.task(name="mail")
    async def mail(customer: str, order: dict[str, object]) -> str:
        return f"sent to {customer}"

    order = {"id": 17, "items": [{"sku": "tea", "price": 4.5}] * 3, "note": "Leave it at the door."}
    async with app.running(concurrency=100):
        for start in range(0, count, 2000):
            numbers = range(start, start + 2000)
            jobs = await asyncio.gather(*(mail.aenqueue(f"c{it % (count // 4)}", order) for it in numbers))
            await asyncio.gather(*(job.aresult(timeout=600) for job in jobs[-50:]))
    await asyncio.to_thread(app.close)

    async def cpu_of(command: list[str], customers: range) -> str:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        words = [
            "tasks",
            "erase",
            "shop",
            "-b",
            cluster.bootstrap,
            *(f"--field=customer=c{it}" for it in customers),
        ]
        process = await asyncio.create_subprocess_exec(
            *command, *words, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL
        )
        said = (await process.communicate())[0].decode().partition("\n")[0]
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        seconds = used.ru_utime + used.ru_stime - before.ru_utime - before.ru_stime
        name = "this version" if command is own else "the earlier one"
        return f"{name}: {seconds:.1f} s of CPU time, at most {used.ru_maxrss >> 10} MiB; {said}"

    own = [sys.executable, "-m", "millpond"]
    lines = [await cpu_of(own, range(1)), await cpu_of(own, range(100, 200))]
    if earlier := os.environ.get("EARLIER"):
        lines.append(await cpu_of([earlier], range(1, 2)))
    return "\n  ".join(lines)


async def few_jobs(_client: Client, cluster: LocalCluster) -> str:
    """One customer and then a hundred, among 20,000 finished jobs."""
    return await _erase_jobs(cluster, 20_000)


async def many_jobs(_client: Client, cluster: LocalCluster) -> str:
    """The same among 200,000."""
    return await _erase_jobs(cluster, 200_000)


if __name__ == "__main__":
    run_cases("bench.erase", __doc__, {ten_million: 3, backups: 1, few_jobs: 1, many_jobs: 1})
