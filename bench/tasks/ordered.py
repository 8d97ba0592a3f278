"""Jobs per second with `order`, compared with a limit of 1: `python -m bench.tasks.ordered`.

Empty jobs are spread evenly over the values, and enqueued by 100 concurrent callers. Then a worker starts in
this process, with one broker, and runs them all. `order` costs more, because each job's start and end are
commits of its owner.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from typing import Any

from bench.replicated import brokers_cpu_seconds
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.support.results import print_result

CALLERS = 100
SECONDS_MAX = 600.0
OPTIONS: dict[str, dict[str, Any]] = {"limit": {"limit": (1, "{x}")}, "order": {"order": "{x}"}}


async def measure(cluster: LocalCluster, name: str, jobs: int, values: int) -> float:
    """Print the results of one option, and return the jobs that ran per second."""
    app = App(name, bootstrap=cluster.bootstrap, timeout=120)
    ran = 0
    has_run_all = asyncio.Event()

    async def empty(x: int) -> None:
        nonlocal ran
        ran += 1
        if ran == jobs:
            has_run_all.set()

    task = app.task(**OPTIONS[name])(empty)

    async def call(first: int) -> None:
        for number in range(first, jobs, CALLERS):
            await task.aenqueue(number % values)

    async with app.running():  # which creates the topics
        pass
    began = time.monotonic()
    await asyncio.gather(*map(call, range(CALLERS)))
    enqueued_per_s = jobs / (time.monotonic() - began)

    worker_before, broker_before = time.process_time(), sum(brokers_cpu_seconds().values())
    async with app.running():
        began = time.monotonic()
        await has_run_all.wait()
        ran_per_s = jobs / (time.monotonic() - began)
    worker_s = time.process_time() - worker_before
    broker_s = sum(brokers_cpu_seconds().values()) - broker_before
    print_result(
        f"{name}: {enqueued_per_s:,.0f} jobs enqueued and {ran_per_s:,.0f} run per second;"
        f" CPU time to run them: worker {worker_s:.1f} s, broker {broker_s:.1f} s"
    )
    await asyncio.to_thread(app.close)
    return ran_per_s


async def compare(jobs: int, values: int) -> None:
    """Measure both options on one cluster."""
    async with LocalCluster(brokers=1) as cluster, asyncio.timeout(SECONDS_MAX):
        limited, ordered = [await measure(cluster, name, jobs, values) for name in OPTIONS]
    print_result(f"order runs {ordered / limited:.2f} times as many jobs per second as a limit of 1")


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--values", type=int, default=1000)
    arguments = parser.parse_args()
    asyncio.run(compare(arguments.jobs, arguments.values))


if __name__ == "__main__":
    main()
