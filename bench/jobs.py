"""Jobs of each kind, beside a released version in the same run: `python -m bench.jobs`.

Each version has one broker of its own, and one process that is caller and worker. The versions take turns.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from typing import Any, Final

import millpond
from millpond.tasks import App, current
from millpond.testing import LocalCluster

AT_ONCE: Final = 50
BATCH_JOBS: Final = 200
WAIT_SECONDS: Final = 120.0

Run = Callable[[], Awaitable[int]]
"""Runs some jobs to their end, and returns how many."""


def kinds_of(app: App) -> dict[str, Run]:
    """Declare the tasks, and return a way to run each kind of job."""
    waiting: dict[str, asyncio.Event] = {}

    @app.task
    async def plain(number: int = 0) -> int:
        return number

    @app.task(unique=True)
    async def unique(_key: str) -> None: ...

    @app.task
    async def steps() -> None:
        for number in range(10):
            await current().astep(str(number), asyncio.sleep, 0)

    @app.task
    async def waits() -> None:
        try:
            await current().await_signal("go")
        finally:
            waiting.setdefault(current().id, asyncio.Event()).set()

    @app.task
    async def parent() -> int:
        return await current().acall("child", plain.later())

    async def one(task: Any, *arguments: object) -> int:
        await (await task.aenqueue(*arguments)).aresult(WAIT_SECONDS)
        return 1

    async def signalled() -> int:
        job = await waits.aenqueue()
        await waiting.setdefault(job.id, asyncio.Event()).wait()
        await job.asignal("go")
        await job.aresult(WAIT_SECONDS)
        return 1

    async def batch() -> int:
        sent = await plain.aenqueue_many([()] * BATCH_JOBS, then=plain.later())
        assert sent.then is not None, "it was given"
        await sent.then.aresult(WAIT_SECONDS)
        return BATCH_JOBS

    return {
        "plain": lambda: one(plain),
        "unique": lambda: one(unique, os.urandom(8).hex()),
        "ten steps": lambda: one(steps),
        "one signal": signalled,
        "one child": lambda: one(parent),
        "batch with then": batch,
    }


async def records_in(client: millpond.Client) -> int:
    """Count what the app's topics have ever stored. Scheduled messages are not among them."""
    topics = [topic.name for topic in await client.admin.list_topics() if topic.name.startswith("tasks.")]
    return sum([sum((await client.admin.list_offsets(topic, at="end")).values()) for topic in topics])


async def jobs_until(run: Run, until: float) -> int:
    jobs = 0
    while time.perf_counter() < until:
        jobs += await run()
    return jobs


async def measure(seconds: float) -> dict[str, tuple[float, float]]:
    """Return the jobs a second and the records for each job, by kind, for the millpond of this process."""
    figures = {}
    async with LocalCluster() as cluster, millpond.connect(cluster.bootstrap) as client:
        app = App("bench", bootstrap=cluster.bootstrap, timeout=WAIT_SECONDS)
        kinds = kinds_of(app)
        async with app.running(concurrency=AT_ONCE):
            for kind, run in kinds.items():
                callers = max(2, AT_ONCE // await run())
                records, began = await records_in(client), time.perf_counter()
                jobs = sum(await asyncio.gather(*(jobs_until(run, began + seconds) for _ in range(callers))))
                rate = jobs / (time.perf_counter() - began)
                figures[kind] = rate, (await records_in(client) - records) / jobs
        app.close()
    return figures


def measured_with(python_path: str, seconds: float) -> dict[str, list[float]]:
    command = [sys.executable, "-P", __file__, "--alone", "--seconds", str(seconds)]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": python_path})
    figures: dict[str, list[float]] = json.loads(output)
    return figures


def compare(commit: str, rounds: int, seconds: float) -> None:
    from tests.support.history import SOURCES, extract_source  # noqa: PLC0415 - `--alone` runs without the tests

    with tempfile.TemporaryDirectory() as directory:
        extract_source(commit, Path(directory))
        released = os.pathsep.join(str(Path(directory) / source) for source in SOURCES)
        pairs = [(measured_with("", seconds), measured_with(released, seconds)) for _ in range(rounds)]
    print(f"{'':16} {'jobs/s':>8} {commit:>9} {'ratio':>6} {'records':>8} {commit:>9}")
    for kind in pairs[0][0]:
        rate, records = (median(new[kind][at] for new, _ in pairs) for at in (0, 1))
        old_rate, old_records = (median(old[kind][at] for _, old in pairs) for at in (0, 1))
        ratio = median(new[kind][0] / old[kind][0] for new, old in pairs)
        print(f"{kind:16} {rate:8,.0f} {old_rate:9,.0f} {ratio:6.2f} {records:8.1f} {old_records:9.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.jobs", description=__doc__)
    parser.add_argument("--commit", default="dcfd3290", help="the version to compare with")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="for each kind of job in a round")
    parser.add_argument("--alone", action="store_true", help="only the installed version, once, as JSON")
    options = parser.parse_args()
    if options.alone:
        print(json.dumps(asyncio.run(measure(options.seconds))))
    else:
        compare(options.commit, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
