"""Common targets for a message log, beside what millpond reaches: `python -m bench.targets`.

All brokers and clients share the machine's cores, and every record is on disk before it is acknowledged. The
table is printed, and written to `targets.json`, from which `make figures` fills docs/about/benchmarks.md.
"""

from __future__ import annotations

import asyncio
import gc
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Final

from rich.console import Console
from rich.table import Table

import millpond
from bench.failover import Acknowledged, check, kill_one, settled, write
from bench.groups import GROUP, join_and_leave, stable
from bench.metadata import at
from bench.serving import timed, values
from millpond.client import Client
from millpond.producer import Delivery
from millpond.testing import LocalCluster

FILE: Final = Path("targets.json")
TOPIC: Final = "written"
"""The topic that `bench.failover` and `bench.groups` use as well."""
RECORDS: Final = 400_000
ROUNDS: Final = 5
RATE: Final = 1000
LATENCY_SECONDS: Final = 15.0
WARM_SECONDS: Final = 3.0
JOINS: Final = 20
MEMBERS: Final = 3
KILLS: Final = 8


@dataclass(frozen=True)
class Target:
    """A row of the table of targets."""

    asked: str
    measured: str
    how: str
    is_met: bool


def two_digits(value: float) -> str:
    """Format a measurement with two significant digits, since rounds differ by more than that."""
    scientific = f"{value:.1e}"
    decimals = max(0, 1 - int(scientific.partition("e")[2]))
    return f"{float(scientific):,.{decimals}f}"


@asynccontextmanager
async def brokers(count: int, partitions: int = 1) -> AsyncIterator[tuple[LocalCluster, Client]]:
    """Start `count` brokers, and create the topic."""
    async with LocalCluster(brokers=count) as cluster, cluster.client(timeout=120.0) as client:
        await client.admin.create_topic(TOPIC, partitions=partitions)
        yield cluster, client


async def rates(client: Client) -> tuple[float, float]:
    """Return records a second with a call for each record, and with one call for all."""
    column = values(RECORDS)
    async with client.producer() as producer:

        async def each() -> None:
            for value in column:
                await producer.enqueue(TOPIC, value)
            await producer.flush()

        async def many() -> None:
            await producer.send_many(TOPIC, column)

        found: dict[str, list[float]] = {"each": [], "many": []}
        for _ in range(ROUNDS + 1):
            found["each"].append(RECORDS / await timed(each))
            found["many"].append(RECORDS / await timed(many))
    return median(found["each"][1:]), median(found["many"][1:])


async def throughput() -> list[Target]:
    """Measure the rate of one producer on one broker and on three."""
    async with brokers(1) as (_, client):
        each, many = await rates(client)
    async with brokers(3) as (_, client):
        each_of_three, many_of_three = await rates(client)
    how = "one producer, records of 100 bytes, one partition"
    return [
        Target(
            "1,000,000 messages/s", two_digits(many), f"one broker, {how}, many records a call", many >= 1e6
        ),
        Target("100,000/s on one node", two_digits(each), f"{how}, `enqueue` for each record", each >= 1e5),
        Target(
            "250,000/s replicated",
            two_digits(many_of_three),
            f"three brokers, {how}, many records a call; {two_digits(each_of_three)} with `enqueue` for each",
            many_of_three >= 250_000,
        ),
    ]


async def latency() -> list[Target]:
    """One record a millisecond through three brokers, each timed from the instant at which it is due."""
    async with brokers(3) as (_, client), client.producer() as producer, client.consumer(TOPIC) as consumer:
        due, acked, seen = dict[int, float](), dict[int, float](), dict[int, float]()
        total = int((WARM_SECONDS + LATENCY_SECONDS) * RATE)

        async def read() -> None:
            async for record in consumer:
                seen[int(record.value)] = time.perf_counter()
                if len(seen) == total:
                    return

        async def note(number: int, delivery: Delivery) -> None:
            await delivery
            acked[number] = time.perf_counter()

        gc.collect()
        gc.disable()  # of this process: what is measured are the brokers
        try:
            async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
                tasks.create_task(read())
                began = time.perf_counter()
                for number in range(total):
                    due[number] = began + number / RATE
                    if (early := due[number] - time.perf_counter()) > 0:
                        await asyncio.sleep(early)
                    delivery = await producer.enqueue(TOPIC, (b"%d" % number).ljust(100))
                    tasks.create_task(note(number, delivery))
        finally:
            gc.enable()
    warm = range(int(WARM_SECONDS * RATE), total)
    published = sorted(1000 * (acked[each] - due[each]) for each in warm)
    consumed = sorted(1000 * max(0.0, seen[each] - acked[each]) for each in warm)
    both = sorted(1000 * (seen[each] - due[each]) for each in warm)
    how = f"three brokers, {RATE:,} records/s"
    return [
        Target(
            "publish p99 below 10 ms",
            f"{two_digits(at(published, 0.99))} ms",
            f"{how}, from when a record is due until it is acknowledged; "
            f"median {two_digits(median(published))} ms",
            at(published, 0.99) < 10,
        ),
        Target(
            "consume p99 below 5 ms",
            f"{two_digits(at(consumed, 0.99))} ms",
            f"from then on until a consumer has it; from end to end {two_digits(at(both, 0.99))} ms",
            at(consumed, 0.99) < 5,
        ),
    ]


async def rebalances() -> list[Target]:
    """A fourth member joins and leaves a group, again and again."""
    joins: list[float] = []
    leaves: list[float] = []
    async with brokers(3, partitions=12) as (cluster, client):

        async def member() -> None:
            async with (
                millpond.connect(cluster.bootstrap) as own,
                own.consumer(TOPIC, group=GROUP) as consumer,
            ):
                async for _ in consumer.batches():
                    pass

        members = [asyncio.create_task(member()) for _ in range(MEMBERS)]
        await stable(client, MEMBERS)
        for _ in range(JOINS):
            await join_and_leave(client, MEMBERS, joins, leaves)
        for each in members:
            each.cancel()
        await asyncio.gather(*members, return_exceptions=True)
    took = sorted(joins + leaves)
    how = f"{len(took)} joins and leaves of a group of {MEMBERS}, 12 partitions, until they are shared out"
    return [
        Target(
            "rebalance below 1 s",
            f"{two_digits(took[-1])} s at most",
            f"{how}; median {two_digits(median(took))} s",
            took[-1] < 1,
        )
    ]


async def failovers() -> list[Target]:
    """Leaders are killed under load. Another process reads what was acknowledged."""
    acknowledged: Acknowledged = {}
    took: list[float] = []
    async with brokers(3, partitions=3) as (cluster, client):
        async with client.producer() as producer, asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(write(producer, number, acknowledged)) for number in range(3)]
            number = 0
            while len(took) < KILLS:
                found = await kill_one(
                    cluster, client, of_controller=number % 2 == 1, acknowledged=acknowledged, number=number
                )
                number += 1
                if found is None:
                    await client.admin.elect_leaders()
                else:
                    took.append(found)
            for writer in writers:
                writer.cancel()
        await settled(client)
        missing = await asyncio.to_thread(check, cluster.bootstrap, acknowledged)
    how = f"{KILLS} times SIGKILL to a leader, half of them the controller, until the next acknowledged write"
    return [
        Target(
            "fail-over below 5 s",
            f"{two_digits(max(took))} s at most",
            f"{how}; median {two_digits(median(took))} s",
            max(took) < 5,
        ),
        Target(
            "nothing lost",
            f"{missing:,} of {len(acknowledged):,} records",
            "what was acknowledged during these kills, read by another process",
            not missing,
        ),
    ]


async def measure() -> list[Target]:
    """Measure all targets, one after the other."""
    found = []
    for work in (throughput, latency, rebalances, failovers):
        found += await work()
    return found


def main() -> None:
    """Measure, print the table and write `targets.json`."""
    found = asyncio.run(measure())
    table = Table()
    for heading in ("asked for", "measured", "", "how"):
        table.add_column(heading)
    for each in found:
        table.add_row(each.asked, each.measured, "yes" if each.is_met else "NO", each.how)
    Console().print(table)
    FILE.write_text(json.dumps([asdict(each) for each in found], indent=2) + "\n")


if __name__ == "__main__":
    main()
