"""Sends to many partitions on a volume that limits operations a second: `python -m bench.operations`.

One broker of today and one of an earlier release take turns. Records come at a fixed rate, each for any
partition, and their time counts from when they were due.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from random import Random
from typing import Final

import millpond
from bench.compare import systems
from bench.compare.client import times
from bench.compare.settings import SYNC_MS, Setting
from bench.compare.slow_disk import slowed
from bench.compare.system import Skipped
from bench.targets import two_digits

PARTITIONS: Final = (12, 100, 1000)
OPERATIONS: Final = (0, 3000)
"""No limit, and that of a basic cloud volume."""
VALUE: Final = b"x" * 100


async def _sends(bootstrap: str, partitions: int, rate: int, seconds: float) -> str:
    random, took = Random(partitions), list[float]()
    async with millpond.connect(bootstrap) as client, client.producer() as producer:
        topic = producer.topic(f"of-{partitions}")
        await asyncio.gather(*(topic.send(VALUE, partition=each) for each in range(partitions)))
        await asyncio.sleep(seconds)  # the first write to a partition leaves files to be written

        async def send(due: float) -> None:
            await topic.send(VALUE, partition=random.randrange(partitions))
            took.append(time.monotonic() - due)

        async with asyncio.TaskGroup() as tasks:
            began = time.monotonic()
            for number in range(round(rate * seconds)):
                if (early := (due := began + number / rate) - time.monotonic()) > 0:
                    await asyncio.sleep(early)
                tasks.create_task(send(due))
    found = times(took)
    return f"{two_digits(found['p50'])}, {two_digits(found['p99'])}"


async def _create(bootstrap: str) -> None:
    async with millpond.connect(bootstrap, timeout=120) as client:
        for partitions in PARTITIONS:
            await client.admin.create_topic(f"of-{partitions}", partitions=partitions)


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=int, default=4000, help="records a second")
    parser.add_argument("--seconds", type=float, default=3.0)
    given, brokers = parser.parse_args(), {}
    with tempfile.TemporaryDirectory(prefix="bench-") as directory, ExitStack() as stack:
        for name in "millpond", "earlier":
            (place := Path(directory, name)).mkdir()
            with slowed(place, SYNC_MS) as disk:
                (place / "in").mkdir()
                try:
                    server = systems.load(name).serve(place / "in", Setting(), stack)
                except Skipped as why:
                    print(f"SKIPPED: {name} {why}")
                    continue
                bootstrap = server.address["bootstrap"]
                asyncio.run(_create(bootstrap))
            brokers[name] = disk, bootstrap
        print(f"| ms for a send; median, p99 | {' | '.join(brokers)} |\n| --- | --- | --- |")
        for operations, partitions in product(OPERATIONS, PARTITIONS):
            cells = []
            for disk, bootstrap in brokers.values():
                disk.limit(operations)
                cells.append(asyncio.run(_sends(bootstrap, partitions, given.rate, given.seconds)))
            limit = f"{operations:,} operations a second" if operations else "no limit"
            print(f"| {partitions:,} partitions, {limit} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
