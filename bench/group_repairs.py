"""What `consumer.run` and the repairs of a running group cost: `python -m bench.group_repairs`.

Each reader is a process that reads a whole topic as a new group. Its rate is in records per second of its CPU
time. The readers take turns, and a ratio is the median over the rounds.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench.ordered import run_cases, until
from millpond import Client
from millpond.testing import LocalCluster
from tests.support.history import RELEASED, SOURCES, extract_source

TOPIC: Final = "trips"
PARTITIONS: Final = 3
RECORDS: Final = 600_000
ROUNDS: Final = 7
READER: Final = """
import asyncio, sys, time, uuid, millpond, millpond.sync

async def nothing(given): pass

async def in_asyncio(way, **options):
    async with millpond.connect(sys.argv[1]) as client, client.consumer("trips", **options) as consumer:
        if way == "loop":
            async for record in consumer: pass
        elif way == "poll":
            while not consumer.finished: await consumer.poll(1000)
        else:
            await consumer.run(nothing, batch=1000 if way == "batch" else None)

def synchronous(way, **options):
    with millpond.sync.connect(sys.argv[1]) as client, client.consumer("trips", **options) as consumer:
        if way == "loop":
            for record in consumer: pass
        elif way == "poll":
            while not consumer.finished: consumer.poll(1000)
        else:
            consumer.run(lambda given: None, batch=1000 if way == "batch" else None)

for line in sys.stdin:
    style, way = line.split()
    options, began = {"group": uuid.uuid4().hex, "stop": "end"}, time.process_time()
    synchronous(way, **options) if style == "sync" else asyncio.run(in_asyncio(way, **options))
    print(time.process_time() - began, flush=True)
"""


async def _fill(client: Client, records: int) -> None:
    await client.admin.create_topic(TOPIC, partitions=PARTITIONS)
    async with client.producer() as producer:
        for batch in range(records // 1000):
            await producer.send_many(TOPIC, [b"x" * 100] * 1000, partition=batch % PARTITIONS)


async def _start_reader(stack: AsyncExitStack, cluster: LocalCluster, variables: Mapping[str, str]) -> Any:
    pipe, command = asyncio.subprocess.PIPE, (sys.executable, "-P", "-c", READER, cluster.bootstrap)
    reader = await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=pipe, env={**os.environ, **variables}
    )
    stack.push_async_callback(reader.communicate, b"")
    stack.callback(reader.terminate)
    return reader


async def _ratio(measured: tuple[Any, str], baseline: tuple[Any, str]) -> str:
    """Compare the rates of two readers, each with its command. The first round warms them up."""
    seconds: dict[tuple[Any, str], list[float]] = {measured: [], baseline: []}
    for number in range(ROUNDS + 1):
        for reader, command in (measured, baseline) if number % 2 else (baseline, measured):
            reader.stdin.write(f"{command}\n".encode())
            seconds[reader, command].append(float(await reader.stdout.readline()))
    ratios = [its / ours for ours, its in zip(seconds[measured][1:], seconds[baseline][1:], strict=True)]
    rate = RECORDS / median(seconds[baseline][1:])
    return f"\n  {measured[1]}: {median(ratios):.2f} [{min(ratios):.2f} … {max(ratios):.2f}] of {rate:,.0f}"


async def run(client: Client, cluster: LocalCluster) -> str:
    """`run` with an empty handler against the plain loop, and with `batch=1000` against `poll(1000)`."""
    await _fill(client, RECORDS)
    async with AsyncExitStack() as stack:
        reader = await _start_reader(stack, cluster, {})
        return "".join(
            [
                await _ratio((reader, f"{style} {way}"), (reader, f"{style} {plain}"))
                for style in ("asyncio", "sync")
                for way, plain in (("run", "loop"), ("batch", "poll"))
            ]
        )


async def against_release(client: Client, cluster: LocalCluster) -> str:
    """A plain group's reader against that of the last release, on today's broker."""
    await _fill(client, RECORDS)
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        extract_source(RELEASED[-1], directory)
        ours = await _start_reader(stack, cluster, {})
        released = await _start_reader(stack, cluster, {"PYTHONPATH": str(directory / SOURCES[0])})
        commands = ("asyncio loop", "asyncio poll", "sync loop", "sync poll")
        return "".join([await _ratio((ours, command), (released, command)) for command in commands])


async def repairs(client: Client, _cluster: LocalCluster) -> str:
    """Three busy members, whose calls take 5 ms. An action lasts until it has returned and, but for a pause,
    until each partition that it concerns delivers again.
    """
    await _fill(client, 30_000)
    admin, delivering = client.admin, set[int]()

    async def handle(record: Any) -> None:
        delivering.add(record.partition)
        await asyncio.sleep(0.005)

    seconds: dict[str, list[float]] = {}
    async with asyncio.TaskGroup() as runs, AsyncExitStack() as members:
        for _ in range(PARTITIONS):
            consumer = await members.enter_async_context(client.consumer(TOPIC, group="billing"))
            runs.create_task(consumer.run(handle))
        await until(lambda: len(delivering) == PARTITIONS)
        for number in range(ROUNDS):
            actions = {
                "reset": partial(admin.reset_offsets, "billing", TOPIC, to=number),
                "skip": partial(admin.skip_record, "billing", TOPIC, partition=0, offset=5000 + number),
                "pause": partial(admin.pause_group, "billing"),
                "resume": partial(admin.resume_group, "billing"),
            }
            for name, action in actions.items():
                began = time.monotonic()
                await action()
                delivering.clear()
                if name != "pause":
                    await until(lambda: len(delivering) == PARTITIONS)
                seconds.setdefault(name, []).append(time.monotonic() - began)
    return "; ".join(f"{name} {median(its):.2f} s, at most {max(its):.2f}" for name, its in seconds.items())


if __name__ == "__main__":
    run_cases("bench.group_repairs", __doc__, {run: 1, against_release: 1, repairs: 3})
