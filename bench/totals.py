"""The rate of exactly-once totals by a foreign key, compared with a release in the same run:
`python -m bench.totals`.

`producer.process` adds each order to its customer's total in a table. The versions take turns, in many
short rounds, because the time of a sync drifts. With several workers, only today's version is measured,
because the release loses updates.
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
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final

from millpond.testing import LocalCluster

SOURCES_OF_ORDERS: Final = ("group", "queue")
CUSTOMERS: Final = 1000
NUMBERS: Final[dict[str, Any]] = {
    "value_serializer": lambda number: b"%d" % number,
    "value_deserializer": int,
}
RATIO_MIN: Final = 0.8
"""The target for one worker."""


async def work(cluster: LocalCluster, source: str, number: int, handled: list[float]) -> None:
    """Add up orders until none is left, and note the time of each."""
    async with (
        cluster.client() as client,
        client.producer(transactional_id=f"{source}-{number}") as producer,
        client.table(f"totals-{source}", **NUMBERS) as totals,
        client.consumer("orders", group=source, stop="end")
        if source == "group"
        else client.worker("orders", group=source, stop="end", concurrency=20) as orders,
    ):

        async def add(order: Any, transaction: Any) -> None:
            handled.append(time.perf_counter())
            transaction.set(totals, order.value, totals.get(order.value, 0) + 1)

        await producer.process(orders, add)


async def measure(options: argparse.Namespace) -> dict[str, float]:
    """Return the orders per second from each source, for the millpond of this process."""
    rates = {}
    draw = Random(0)
    async with LocalCluster(options.brokers) as cluster, cluster.client() as client:
        await client.admin.create_topic("orders", partitions=4)
        async with client.producer() as producer:
            for number in range(options.orders):
                await producer.enqueue("orders", b"%d" % draw.randrange(CUSTOMERS), partition=number % 4)
        for source in SOURCES_OF_ORDERS:
            await client.admin.create_topic(f"totals-{source}", config={"cleanup_policy": "compact"})
            handled: list[float] = []
            await asyncio.gather(*(work(cluster, source, each, handled) for each in range(options.workers)))
            rates[source] = options.orders / (handled[-1] - handled[0])
            async with client.table(f"totals-{source}", **NUMBERS) as totals:
                assert sum(totals.values()) == options.orders, f"the totals add up to {sum(totals.values())}"
    return rates


def compare(options: argparse.Namespace) -> None:
    from tests.support.history import ROOT, SOURCES, extract_source  # noqa: PLC0415 - `--alone` runs without the tests

    def measured_with(root: Path, workers: int = 1) -> dict[str, float]:
        sizes = [f"--orders={options.orders}", f"--brokers={options.brokers}", f"--workers={workers}"]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(str(root / name) for name in SOURCES)}
        rates: dict[str, float] = json.loads(
            subprocess.check_output([sys.executable, "-P", __file__, "--alone", *sizes], env=environment)
        )
        return rates

    with tempfile.TemporaryDirectory() as directory:
        extract_source(options.commit, Path(directory))
        rounds = [(measured_with(ROOT), measured_with(Path(directory))) for _ in range(options.rounds)]
    together = measured_with(ROOT, 4)
    print(f"{'orders/s':10}{'today':>10}{options.commit:>12}{'ratio':>8}{'its range':>14}{'4 workers':>12}")
    for source in SOURCES_OF_ORDERS:
        now, then = (median(each[side][source] for each in rounds) for side in (0, 1))
        ratios = sorted(new[source] / old[source] for new, old in rounds)
        spread = f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
        print(f"{source:10}{now:10.0f}{then:12.0f}{median(ratios):8.2f}{spread:>14}{together[source]:12.0f}")
    print(f"The target for the ratio is at least {RATIO_MIN}.")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.totals", description=__doc__)
    parser.add_argument("--commit", default="596048cbc", help="the version to compare with")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--orders", type=int, default=2000)
    parser.add_argument("--brokers", type=int, default=3)
    parser.add_argument("--workers", type=int, default=1, help="with --alone")
    parser.add_argument("--alone", action="store_true", help="only this version, once, as JSON")
    options = parser.parse_args()
    if options.alone:
        print(json.dumps(asyncio.run(measure(options))))
    else:
        compare(options)


if __name__ == "__main__":
    main()
