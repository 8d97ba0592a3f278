"""Exactly-once totals by a foreign key, while workers are killed: `python -m tests.chaos.totals`.

Four processes add each order to its customer's total: two as members of a group, and two as workers of a
queue. Each total must equal the sum of that customer's orders.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any, Final

import millpond
from millpond.testing import LocalCluster
from tests.support.awake import awake
from tests.support.history import ROOT
from tests.support.results import print_result

NUMBERS: Final[dict[str, Any]] = {
    "value_serializer": lambda number: b"%d" % number,
    "value_deserializer": int,
}
SOURCES: Final = ("streamed", "streamed", "queued", "queued")
"""The topic of each process."""
CUSTOMERS: Final = 10
ORDERS_PER_KILL: Final = 200
STANDSTILL_SECONDS: Final = 120.0


async def work(number: int) -> None:
    """Add up the orders of one source, until the process is killed."""
    topic = SOURCES[number]
    async with (
        millpond.connect() as client,
        client.producer(transactional_id=f"adder-{number}", transaction_timeout=10) as producer,
        client.table("totals", **NUMBERS) as totals,
        client.consumer(topic, group="members", session_timeout=3)
        if topic == "streamed"
        else client.worker(topic, group="workers", concurrency=10, retries=100) as orders,
    ):

        async def add(order: Any, transaction: Any) -> None:
            customer, cents = order.value.split()
            transaction.set(totals, customer, totals.get(customer, 0) + int(cents))

        await producer.process(orders, add)


async def _keep_running(number: int, bootstrap: str, running: dict[int, asyncio.subprocess.Process]) -> None:
    command = sys.executable, "-m", "tests.chaos.totals", f"--worker={number}"
    while True:
        environment = os.environ | {"MILLPOND_BOOTSTRAP": bootstrap}
        running[number] = process = await asyncio.create_subprocess_exec(*command, env=environment, cwd=ROOT)
        try:
            assert await process.wait() < 0, f"worker {number} has exited by itself"
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


async def _until_sum(totals: Any, cents: int) -> None:
    seen, moved_at = 0, awake()
    while (now := sum(totals.values())) < cents:
        if now != seen:
            seen, moved_at = now, awake()
        assert awake() - moved_at < STANDSTILL_SECONDS, f"the totals stay at {now} of {cents}"
        await asyncio.sleep(0.01)


async def prove(kills: int, seed: int) -> tuple[dict[bytes, int], dict[bytes, int]]:
    """Return the totals that were ordered, and those in the table."""
    draw = Random(seed)
    ordered = Counter[bytes]()
    running: dict[int, asyncio.subprocess.Process] = {}
    async with LocalCluster() as cluster, cluster.client(timeout=STANDSTILL_SECONDS) as client:
        for topic in ("streamed", "queued"):
            await client.admin.create_topic(topic, partitions=4)
        await client.admin.create_topic("totals", partitions=3, config={"cleanup_policy": "compact"})
        async with (
            client.table("totals", **NUMBERS) as totals,
            client.producer() as producer,
            asyncio.TaskGroup() as tasks,
        ):
            keepers = [
                tasks.create_task(_keep_running(each, cluster.bootstrap, running)) for each in range(4)
            ]
            for _ in range(kills):
                before = ordered.total()
                for number in range(ORDERS_PER_KILL):
                    customer, cents = b"customer-%d" % draw.randrange(CUSTOMERS), draw.randint(1, 100)
                    ordered[customer] += cents
                    await producer.enqueue(
                        draw.choice(SOURCES), b"%s %d" % (customer, cents), partition=number % 4
                    )
                await _until_sum(totals, before + 1)  # the kill has to hit processes at work
                with suppress(ProcessLookupError):
                    running[draw.randrange(4)].kill()
            await _until_sum(totals, ordered.total())
            for each in keepers:
                each.cancel()
        async with client.table("totals", **NUMBERS) as totals:
            return dict(ordered), totals.copy()


def main() -> int:
    """Run, and print the result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.worker is not None:
        asyncio.run(work(given.worker))
        return 1
    ordered, found = asyncio.run(prove(given.kills, given.seed))
    print_result(
        f"totals --kills {given.kills} --seed {given.seed} {'clean' if found == ordered else 'FAILED'}:"
        f" {given.kills * ORDERS_PER_KILL} orders, {sum(found.values())} of {sum(ordered.values())} cents"
    )
    return found != ordered


if __name__ == "__main__":
    sys.exit(main())
