"""What a backlog of a task with a rate costs the other jobs of its queue: `python -m bench.tasks.rates`.

The backlog waits in the task's rate topic, or in the queue's main topic under a rate with one key. Plain jobs
are enqueued behind it, and then a worker starts in this process, with one broker. The measurement ends when
all plain jobs have run, or when the CPU budget is spent.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import Counter
from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from bench.replicated import brokers_cpu_seconds
from millpond.tasks import App, handling
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.port import Lease
from millpond.tasks.options import KeyLimit
from millpond.testing import LocalCluster
from tests.support.results import print_result

RATE = 10
PLAIN_JOBS = 100
TOGETHER = 5000
SECONDS_MAX = 1800.0


async def measure(place: str, size: int, cpu_seconds_max: float) -> None:
    """Print the results of one case."""
    counts = Counter[str]()
    take = handling._take

    def counting(lease: Lease, slot: KeyLimit) -> bool:
        is_taken = take(lease, slot)
        counts["returned"] += not is_taken
        return is_taken

    async with LocalCluster(brokers=1) as cluster, asyncio.timeout(SECONDS_MAX):
        app = App("rates", bootstrap=cluster.bootstrap, timeout=120)

        @app.task(rate=RATE if place == "rate-topic" else (RATE, "all"))
        async def limited() -> None:
            counts["limited"] += 1

        @app.task
        async def plain() -> None:
            counts["plain"] += 1

        call = limited.prepare().call
        for first in range(0, size, TOGETHER):
            calls = [replace(call, id=f"{at:032x}") for at in range(first, min(size, first + TOGETHER))]
            await app.session.acall(partial(Jobs.send, calls=calls))
        for _ in range(PLAIN_JOBS):
            await plain.aenqueue()

        worker_before, broker_before = time.process_time(), sum(brokers_cpu_seconds().values())
        worker_s = broker_s = 0.0
        with patch.object(handling, "_take", counting):
            async with app.running(grace=0):
                while counts["plain"] < PLAIN_JOBS and worker_s + broker_s < cpu_seconds_max:
                    await asyncio.sleep(0.5)
                    worker_s = time.process_time() - worker_before
                    broker_s = sum(brokers_cpu_seconds().values()) - broker_before
                print_result(
                    f"{size:,} jobs in the {place}: {counts['plain']} of {PLAIN_JOBS} plain jobs and"
                    f" {counts['limited']:,} limited jobs ran, {counts['returned']:,} were returned to wait;"
                    f" CPU time: worker {worker_s:.1f} s, broker {broker_s:.1f} s"
                )
        await asyncio.to_thread(app.close)


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000_000)
    parser.add_argument("--cpu-seconds", type=float, default=150.0, help="the budget of each case")
    arguments = parser.parse_args()
    for place in ("rate-topic", "main-topic"):
        asyncio.run(measure(place, arguments.jobs, arguments.cpu_seconds))


if __name__ == "__main__":
    main()
