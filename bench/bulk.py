"""Bulk tasks: their rate beside a plain task's, and what one poisonous item costs the others.

One broker, and one Python process that is caller and worker. Each backlog is enqueued before its worker
starts, and the worker has `concurrency=1`.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import time
from typing import Any, Final

from millpond.tasks import App, Job, JobInfo, Task
from millpond.testing import LocalCluster

CALL_SECONDS: Final = 0.02
ITEM_SECONDS: Final = 0.0002
SIZE: Final = 64
PLAIN_JOBS: Final = 150
AT_ONCE: Final = 500
POISON: Final = -1
WAIT_SECONDS: Final = 600.0

app: Final = App("bench")


@app.task(queue="plain")
def plain(number: int) -> int:
    time.sleep(CALL_SECONDS + ITEM_SECONDS)
    return number


@app.bulk_task(queue="bulk", size=SIZE)
def bulk(numbers: list[int]) -> list[int]:
    time.sleep(CALL_SECONDS + ITEM_SECONDS * len(numbers))
    return numbers


@app.bulk_task(queue="raising", size=SIZE, retries=0)
def raising(numbers: list[int]) -> list[int]:
    if POISON in numbers:
        raise ValueError("poison")
    return numbers


@app.bulk_task(queue="crashing", size=SIZE, retries=0, run_in="process")
def crashing(numbers: list[int]) -> list[int]:
    if POISON in numbers:
        os._exit(9)
    return numbers


async def work_off(
    task: Task[Any, Any], numbers: list[int], *, as_batches: bool = False
) -> tuple[list[Job[int]], float]:
    """Return the jobs, and how many ended each second from the first to the last."""
    jobs: list[Job[int]] = []
    for start in range(0, len(numbers), AT_ONCE):
        some = numbers[start : start + AT_ONCE]
        if as_batches:
            jobs += (await task.aenqueue_many([(number,) for number in some])).jobs
        else:
            jobs += await asyncio.gather(*map(task.aenqueue, some))
    async with app.running(queues=[task.info.queue], concurrency=1, processes=1) as worker:
        figures = worker.metrics.tasks[task.name]

        async def until_ended(count: int) -> tuple[int, float]:
            while (ended := figures.done + sum(figures.failures.values())) < count:
                await asyncio.sleep(0.005)
            return ended, time.monotonic()

        async with asyncio.timeout(WAIT_SECONDS):
            first, began = await until_ended(1)
            last, ended = await until_ended(len(jobs))
    return jobs, (last - first) / (ended - began)


async def rates(count: int) -> None:
    for call, as_batches in (("enqueue", False), ("enqueue_many", True)):
        _, of_plain = await work_off(plain, list(range(PLAIN_JOBS)), as_batches=as_batches)
        _, of_bulk = await work_off(bulk, list(range(count)), as_batches=as_batches)
        figures = f"plain {of_plain:.0f} jobs/s, bulk {of_bulk:.0f} jobs/s"
        print(f"{call}: {figures}, {of_bulk / of_plain:.1f} times as many (bar: 25)")


async def poison(count: int) -> None:
    numbers = list(range(count))
    numbers[count // 3] = POISON
    for task in (raising, crashing):
        jobs, _ = await work_off(task, numbers)
        infos: list[JobInfo] = []
        for start in range(0, count, AT_ONCE):
            infos += await asyncio.gather(*(job.ainfo() for job in jobs[start : start + AT_ONCE]))
        failed = sum(info.state == "failed" for info in infos)
        done = [info for info in infos if info.state == "done"]
        charged = sum(bool(info.errors) or info.attempts != 1 for info in done)
        print(
            f"{task.info.queue}: {failed} failed, {len(done)} done, {charged} of those with a failed attempt"
        )


def main() -> None:
    sections = {each.__name__: each for each in (rates, poison)}
    parser = argparse.ArgumentParser(prog="python -m bench.bulk", description=__doc__)
    parser.add_argument("--only", choices=sections, nargs="+", default=list(sections))
    parser.add_argument("--jobs", type=int, default=10_000)
    options = parser.parse_args()
    logging.getLogger("millpond").setLevel(logging.CRITICAL)
    with LocalCluster() as cluster:
        app.configure(bootstrap=cluster.bootstrap)
        try:
            for name in options.only:
                asyncio.run(sections[name](options.jobs))
        finally:
            app.close()


if __name__ == "__main__":
    main()
