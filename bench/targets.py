"""Common targets for a message log, beside what millpond reaches: `python -m bench.targets`.

All brokers and clients share the machine's cores, and every record is on disk before it is acknowledged. The
table is printed, and `make figures` fills docs/about/benchmarks.md from it. That takes the targets for
throughput and keyed latency from `bench.compare`, so that each has one figure.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median
from typing import Final

from rich.console import Console
from rich.table import Table

import millpond
from bench import mqtt, mqtt_queues, schedules
from bench.compare.report import two_digits
from bench.failover import Acknowledged, check, kill_one, settled, write
from bench.groups import GROUP, join_and_leave, stable
from bench.metadata import at
from bench.other_load import OtherLoad
from bench.replicated import brokers_cpu_seconds
from bench.serving import resident_mb
from millpond.client import Client
from millpond.producer import Delivery
from millpond.testing import LocalCluster

TOPIC: Final = "written"
"""The topic that `bench.failover` and `bench.groups` use as well."""
RATE: Final = 1000
P99_MS_MAX: Final = 10
WARM_SECONDS: Final = 1
ROUND_SECONDS: Final = 2
ROUNDS: Final = 3
JOINS: Final = 20
MEMBERS: Final = 3
KILLS: Final = 8
MILLION: Final = 1_000_000
YEAR_SECONDS: Final = 365 * 86_400
JOBS_PER_SECOND: Final = 10_000


@dataclass(frozen=True)
class Target:
    """A row of the table of targets."""

    asked: str
    measured: str
    how: str
    is_met: bool
    other_cores: float = 0.0
    """What other programs took meanwhile."""
    work: str = ""
    """The name in `WORKS` that has measured it."""


@contextmanager
def without_collections() -> Iterator[None]:
    """Collect no garbage in this process, since it is the servers that are measured."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@asynccontextmanager
async def brokers(count: int, partitions: int = 1) -> AsyncIterator[tuple[LocalCluster, Client]]:
    """Start `count` brokers, and create the topic."""
    async with LocalCluster(brokers=count) as cluster, cluster.client(timeout=120.0) as client:
        await client.admin.create_topic(TOPIC, partitions=partitions)
        yield cluster, client


async def latency_target(asked: str, how: str, latencies_s: Callable[[], Awaitable[list[float]]]) -> Target:
    """Compare the median p99 of a few rounds with `P99_MS_MAX`."""
    rounds_ms = []
    for _ in range(ROUNDS):
        with without_collections():
            rounds_ms.append(1000 * at(sorted(await latencies_s()), 0.99))
    p99_ms = median(rounds_ms)
    how += f"; median of {ROUNDS} rounds of {ROUND_SECONDS} s"
    return Target(asked, f"{two_digits(p99_ms)} ms", how, p99_ms < P99_MS_MAX)


async def mqtt_queue() -> list[Target]:
    """Send jobs through the MQTT gateway at a fixed rate, and time each from its scheduled send time."""
    with ExitStack() as stack:
        port, _ = mqtt.millpond(stack, Path.cwd())
        await mqtt.until_ready(port)
        await mqtt_queues.run("millpond", port, JOBS_PER_SECOND, None)

        async def latencies_s() -> list[float]:
            return (
                await mqtt_queues.run("millpond", port, ROUND_SECONDS * JOBS_PER_SECOND, JOBS_PER_SECOND)
            )[1]

        asked = f"MQTT queue: p99 below {P99_MS_MAX} ms at {JOBS_PER_SECOND:,} jobs/s"
        how = f"one broker, one publisher, {mqtt_queues.WORKERS} workers, QoS 1, until delivery"
        return [await latency_target(asked, how, latencies_s)]


async def scheduled_million() -> list[Target]:
    """A million messages are scheduled for next year. While they wait, others have to come on time."""
    async with schedules.stage() as stage:
        before_mb = {pid: resident_mb(pid) for pid in brokers_cpu_seconds()}
        rate = await stage.schedule("later", MILLION, int(1000 * (time.time() + YEAR_SECONDS)))
        grown_mb = max(resident_mb(pid) - before for pid, before in before_mb.items())
        late_ms = await stage.lateness()
        waiting = MILLION - await stage.produced("later")
    how = (
        f"three brokers; scheduled at {two_digits(rate)}/s, and due in a year. "
        f"Memory grows by at most {two_digits(grown_mb)} MB per broker. "
        f"Other scheduled messages arrive {two_digits(median(late_ms))} ms late; "
        f"p99 {two_digits(at(late_ms, 0.99))} ms"
    )
    return [Target("1,000,000 scheduled messages", f"{waiting:,} pending", how, waiting == MILLION)]


async def latency() -> list[Target]:
    """Publish to three brokers at a fixed rate, and time each record from its scheduled send time."""
    async with brokers(3) as (_, client), client.producer() as producer:

        async def latency_s(due: float, delivery: Delivery) -> float:
            await delivery
            return time.perf_counter() - due

        async def latencies_s() -> list[float]:
            sends = []
            async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
                began = time.perf_counter()
                for number in range((WARM_SECONDS + ROUND_SECONDS) * RATE):
                    due = began + number / RATE
                    await asyncio.sleep(due - time.perf_counter())
                    sends.append(tasks.create_task(latency_s(due, await producer.enqueue(TOPIC, bytes(100)))))
            return [send.result() for send in sends[WARM_SECONDS * RATE :]]

        asked = f"publish p99 below {P99_MS_MAX} ms at {RATE:,} records/s"
        how = "three brokers, one partition, until the acknowledgement"
        return [await latency_target(asked, how, latencies_s)]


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
    how = f"{len(took)} joins and leaves in a group of {MEMBERS}, 12 partitions, until all are assigned"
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
    how = f"{KILLS} leader kills (SIGKILL; half were also the controller), until the next acknowledged write"
    return [
        Target(
            "failover below 5 s",
            f"{two_digits(max(took))} s at most",
            f"{how}; median {two_digits(median(took))} s",
            max(took) < 5,
        ),
        Target(
            "no data loss",
            f"{missing:,} of {len(acknowledged):,} records",
            "records acknowledged during these kills, verified by another process",
            not missing,
        ),
    ]


WORKS: Final = {
    "latency": latency,
    "mqtt-queue": mqtt_queue,
    "scheduled-million": scheduled_million,
    "rebalances": rebalances,
    "failovers": failovers,
}


def load(path: Path) -> list[Target]:
    """Read the saved targets."""
    return [Target(**each) for each in json.loads(path.read_text())]


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"any of {', '.join(WORKS)}; by default all")
    parser.add_argument("--json", type=Path, help="the results are saved here after each work")
    parser.add_argument("--resume", action="store_true", help="keep the results in --json")
    arguments = parser.parse_args()
    names = arguments.names
    if unknown := [name for name in names if name not in WORKS]:
        parser.error(f"{unknown[0]} is not one of {', '.join(WORKS)}")
    path = arguments.json
    if arguments.resume and path is None:
        parser.error("--resume needs --json")
    found = load(path) if arguments.resume and path.exists() else []
    for name in names or WORKS:
        if all(each.work != name for each in found):
            print(f"{time.strftime('%X')} {name}", flush=True)
            others = OtherLoad()
            its = asyncio.run(WORKS[name]())
            found += [replace(each, other_cores=others.cores(), work=name) for each in its]
            if path is not None:
                path.write_text(json.dumps([asdict(each) for each in found], indent=2) + "\n")
    table = Table()
    for heading in ("target", "measured", "", "method", "other load (cores)"):
        table.add_column(heading)
    for each in found:
        table.add_row(
            each.asked, each.measured, "yes" if each.is_met else "NO", each.how, f"{each.other_cores:.2f}"
        )
    Console().print(table)


if __name__ == "__main__":
    main()
