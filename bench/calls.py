"""What one message costs in Python: calls and turns of the event loop, as cProfile counts them, and processor
time without it. With PROFILES=DIRECTORY, the profiles are kept there for `python -m pstats`.
"""

from __future__ import annotations

import asyncio
import cProfile
import os
import pstats
import shutil
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Final

from bench.compare.processes import children
from bench.metadata import Row, at, row
from millpond.testing import LocalCluster

MESSAGES: Final = 600
REQUESTS: Final = 60
REQUEST_BATCHES: Final = 30
JOBS_A_SECOND: Final = 200
VALUE: Final = b"x" * 100

_PROFILER: Final = """
import cProfile, os, signal

profile = cProfile.Profile()

def stop(*_):
    profile.disable()
    path = os.path.join(os.path.dirname(__file__), str(os.getpid()))
    profile.dump_stats(path)
    os.rename(path, path + ".prof")
    profile.clear()

signal.signal(signal.SIGUSR1, lambda *_: profile.enable())
signal.signal(signal.SIGUSR2, stop)
"""
"""Python imports this in each broker, so that one of any version can be profiled."""


def _processor_us(pid: int) -> float:
    threads = Path(f"/proc/{pid}/task").iterdir()
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1000


def _counts(who: str, stats: pstats.Stats, count: int) -> dict[str, float]:
    turns = sum(found[1] for (_, _, name), found in stats.stats.items() if name == "_run_once")
    in_python = sum(found[1] for (file, _, _), found in stats.stats.items() if file != "~")
    totals = {"calls": stats.total_calls, "python_calls": in_python, "turns": turns}
    return {f"{who}_{name}": total / count for name, total in totals.items()}


async def _measured(
    name: str, directory: Path, work: Callable[[], Awaitable[list[float]]], count: int = MESSAGES
) -> Row:
    brokers, client = [*children(os.getpid())], os.getpid()
    await work()
    before = {pid: _processor_us(pid) for pid in (client, *brokers)}
    took = sorted(await work())
    used = {pid: (_processor_us(pid) - us) / count for pid, us in before.items()}
    for pid in brokers:
        os.kill(pid, signal.SIGUSR1)
    with cProfile.Profile() as profile:
        await work()
    paths = [directory / f"{pid}.prof" for pid in brokers]
    for pid in brokers:
        os.kill(pid, signal.SIGUSR2)
    async with asyncio.timeout(30):
        while not all(path.exists() for path in paths):
            await asyncio.sleep(0.05)
    profiles = {"brokers": pstats.Stats(*map(str, paths)), "client": pstats.Stats(profile)}
    for path in paths:
        path.unlink()
    counts = {}
    for who, stats in profiles.items():
        counts |= _counts(who, stats, count)
        if kept := os.environ.get("PROFILES"):
            stats.dump_stats(Path(kept) / f"{'-'.join(name.replace(',', '').split())}-{who}.prof")
    client_us = used.pop(client)
    return row(
        name,
        "ms",
        [at(took, 0.5)],
        p99=at(took, 0.99),
        brokers_us=sum(used.values()),
        client_us=client_us,
        **counts,
    )


async def _cluster(brokers: int, directory: Path) -> list[Row]:
    async with (
        LocalCluster(brokers=brokers) as cluster,
        cluster.client() as client,
        client.producer() as producer,
    ):
        await client.admin.create_topic("sends", partitions=1)
        await client.admin.create_topic("jobs", partitions=3)

        async def send() -> list[float]:
            took = []
            for _ in range(MESSAGES):
                began = time.perf_counter()
                await producer.send("sends", VALUE)
                took.append(1e3 * (time.perf_counter() - began))
            return took

        rows = [await _measured(f"send, {brokers}", directory, send)]
        waited: asyncio.Queue[float] = asyncio.Queue()

        async def handle(message) -> None:
            waited.put_nowait(1e3 * (time.perf_counter() - float(message.value)))

        async def jobs() -> list[float]:
            began = time.perf_counter()
            for number in range(MESSAGES):
                await asyncio.sleep(began + number / JOBS_A_SECOND - time.perf_counter())
                producer.send_nowait("jobs", repr(time.perf_counter()).encode().ljust(len(VALUE)))
            return [await waited.get() for _ in range(MESSAGES)]

        async with client.worker("jobs", group="workers") as worker, asyncio.TaskGroup() as tasks:
            tasks.create_task(worker.run(handle))
            rows.append(await _measured(f"job, {brokers}", directory, jobs))
            await worker.close()
        partitions = brokers * REQUEST_BATCHES
        await client.admin.create_topic("small", partitions=partitions)
        async with client.producer(linger=1) as lingering:

            async def small_batches() -> list[float]:
                took = []
                for _ in range(REQUESTS):
                    began = time.perf_counter()
                    for partition in range(partitions):
                        await lingering.enqueue("small", 10 * VALUE, partition=partition)
                    await lingering.flush()
                    took.append(1e3 * (time.perf_counter() - began))
                return took

            rows.append(
                await _measured(f"small batch, {brokers}", directory, small_batches, REQUESTS * partitions)
            )
    return rows


def calls() -> Iterator[Row]:
    """An awaited send, a job until its handler, and one of 30 small batches, on one and on three brokers."""
    directory, path = Path(tempfile.mkdtemp()), os.environ.get("PYTHONPATH", "")
    (directory / "sitecustomize.py").write_text(_PROFILER)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(directory), path)))
    try:
        for brokers in (1, 3):
            yield from asyncio.run(_cluster(brokers, directory))
    finally:
        os.environ["PYTHONPATH"] = path
        shutil.rmtree(directory)


LONG_SECTIONS: Final = {"calls": calls}
