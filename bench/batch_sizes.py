"""What an awaited write costs by its number of records, on both disks: `python -m bench.batch_sizes`."""

from __future__ import annotations

import asyncio
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

import millpond
from bench.compare import systems
from bench.compare.client import values
from bench.compare.settings import SYNC_MS, Setting
from bench.compare.slow_disk import Speed, slowed
from bench.targets import two_digits

SIZES: Final = (1, 10, 100, 1_000, 10_000)
SECONDS: Final = 0.7
WARM_CALLS: Final = 20


async def _column(bootstrap: str, disk: Speed, sync_ms: float) -> list[str]:
    cells = []
    disk.add(sync_ms)
    async with millpond.connect(bootstrap) as client, client.producer() as producer:
        await client.admin.create_topic("sizes", partitions=1, exist_ok=True)
        for size in SIZES:
            column, took, end = values(size, 100), list[float](), time.perf_counter() + SECONDS
            while (began := time.perf_counter()) < end or len(took) < 2 * WARM_CALLS:
                await producer.send_many("sizes", column)
                took.append(time.perf_counter() - began)
            seconds = median(took[WARM_CALLS:])
            cells.append(f"{two_digits(1000 * seconds)} ms, {two_digits(size / seconds)}/s")
    return cells


def main() -> None:
    """The command."""
    columns = {}
    for nodes, brokers in (1, "one broker"), (3, "three brokers"):
        with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
            with slowed(place := Path(directory), SYNC_MS) as disk:
                server = systems.load("millpond").serve(place / "data", Setting(nodes=nodes), stack)
            for sync_ms, name in (0.0, brokers), (SYNC_MS, f"{brokers}, syncs of {SYNC_MS:g} ms"):
                columns[name] = asyncio.run(_column(server.address["bootstrap"], disk, sync_ms))
    print(f"| records in a call | {' | '.join(columns)} |\n|{' --- |' * (len(columns) + 1)}")
    for size, *cells in zip(SIZES, *columns.values(), strict=True):
        print(f"| {size:,} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
