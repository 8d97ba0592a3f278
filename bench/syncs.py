"""Counts the syncs that stand in a row before a caller has its answer: `python -m bench.syncs`.

Each sync takes SYNC_MS here, so the time of a call, in such units, is that count plus a little for the work.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from statistics import fmean, median
from typing import Final

import millpond
from bench.compare import processes, systems
from bench.compare.settings import Setting
from bench.compare.slow_disk import slowed
from millpond.tasks import App

SYNC_MS: Final = 40.0
"""Long beside the work of a call, and short of what brokers avoid as a slow disk."""
CALLS: Final = 25
WARM_CALLS: Final = 20
SETTLE_SECONDS: Final = 1.0
APPS: Final = 3

app = App("syncs")


def echo(number: int) -> int:
    return number


plain, unique = app.task(name="plain")(echo), app.task(name="unique", unique=True)(echo)


async def _syncs(call: Callable[[], Awaitable[object]]) -> float:
    began = time.perf_counter()
    await call()
    return 1000 * (time.perf_counter() - began) / SYNC_MS


async def _row(what: str, call: Callable[[], Awaitable[object]]) -> None:
    """One call directly after the other, so that each meets what the last one has left to do."""
    found = [await _syncs(call) for _ in range(WARM_CALLS + CALLS)][WARM_CALLS:]
    print(f"| {what} | {median(found):.2f} | {fmean(found):.2f} |", flush=True)


async def _first_enqueues() -> None:
    found = []
    for number in range(1 + APPS):
        await asyncio.sleep(SETTLE_SECONDS)
        new = App(f"new-{number}")
        found.append(await _syncs(lambda new=new: new.task(echo).aenqueue(1)))
        new.close()
    print(f"| the first `enqueue` of a cluster | {found[0]:.2f} | |")
    print(f"| an app's first `enqueue` | {median(found[1:]):.2f} | {fmean(found[1:]):.2f} |", flush=True)


async def _sends() -> None:
    async with millpond.connect() as client, client.producer() as producer:
        await client.admin.create_topic("sent", partitions=12)
        for width in 1, 2, 12:

            def send(width: int = width) -> Awaitable[object]:
                return asyncio.gather(*(producer.send("sent", b"x", partition=at) for at in range(width)))

            await _row(f"a send to {width} of 12 partitions", send)


async def _tasks() -> None:
    numbers = count()

    async def result() -> None:
        await (await plain.aenqueue(0)).aresult(60)

    await result()
    await _row("`enqueue`", lambda: plain.aenqueue(0))
    await _row("`enqueue` with `unique=`", lambda: unique.aenqueue(next(numbers)))
    await _row("from `enqueue` to the result", result)


@contextmanager
def _cluster(brokers: int) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="bench-") as directory, ExitStack() as stack:
        with slowed(place := Path(directory), SYNC_MS):
            server = systems.load("millpond").serve(place / "data", Setting(nodes=brokers), stack)
        os.environ["MILLPOND_BOOTSTRAP"] = server.address["bootstrap"]
        stack.callback(app.close)
        yield place


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--brokers", type=int, default=3)
    print("| syncs in a row | median | mean |\n| --- | --- | --- |")
    with _cluster(parser.parse_args().brokers) as place:
        asyncio.run(_first_enqueues())
        asyncio.run(_sends())
        worker = (sys.executable, "-m", "millpond", "tasks", "run", "bench.syncs:app")
        with processes.running(worker, place / "worker.log", {"PYTHONPATH": str(Path(__file__).parents[1])}):
            asyncio.run(_tasks())


if __name__ == "__main__":
    main()
