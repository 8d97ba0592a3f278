"""Common targets for a message log, beside what millpond reaches: `python -m bench.targets`.

All brokers and clients share the machine's cores, and every record is on disk before it is acknowledged. The
table is printed, and written to `targets.json`, from which `make figures` fills docs/about/benchmarks.md.
It takes the targets for throughput and keyed latency from `bench.compare`, so that each has one figure.
Names as arguments, such as `python -m bench.targets mqtt-queue`, print only their rows and write no file.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median
from typing import Final

from rich.console import Console
from rich.table import Table

import millpond
from bench import mqtt, mqtt_queues, schedules
from bench.compare.searches import highest_rate
from bench.failover import Acknowledged, check, kill_one, settled, write
from bench.groups import GROUP, join_and_leave, stable
from bench.machine import hardware, machine
from bench.metadata import at
from bench.other_load import less_disturbed, needs_repeating, undisturbed
from bench.replicated import brokers_cpu_seconds
from bench.serving import resident_mb
from millpond.client import Client
from millpond.producer import Delivery
from millpond.testing import LocalCluster

FILE: Final = Path("targets.json")
TOPIC: Final = "written"
"""The topic that `bench.failover` and `bench.groups` use as well."""
RATE: Final = 1000
P99_MS_MAX: Final = 10
WARM_SECONDS: Final = 1
ROUND_SECONDS: Final = 3
SEARCHES: Final = 3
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
    hardware: str = ""
    work: str = ""
    """The name in `WORKS` that has measured it."""


def two_digits(value: float) -> str:
    """Format a measurement with two significant digits, since rounds differ by more than that."""
    scientific = f"{value:.1e}"
    decimals = max(0, 1 - int(scientific.partition("e")[2]))
    return f"{float(scientific):,.{decimals}f}"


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


def up_to(rate: float) -> str:
    """Format the highest rate that meets a latency target."""
    return f"up to {two_digits(rate)}/s" if rate else "at no rate"


async def highest_quick_rate(latencies_s: Callable[[int], Coroutine[None, None, list[float]]]) -> float:
    """Find the highest rate whose p99 latency is below `P99_MS_MAX`. Return the median of a few searches."""
    loop = asyncio.get_running_loop()

    def passes(rate: int) -> bool:
        with without_collections():
            found_s = asyncio.run_coroutine_threadsafe(latencies_s(rate), loop).result()
        return 1000 * at(sorted(found_s), 0.99) < P99_MS_MAX

    return median([await asyncio.to_thread(highest_rate, passes) for _ in range(SEARCHES)])


async def mqtt_queue() -> list[Target]:
    """Send jobs through the MQTT gateway at fixed rates, and time each from its scheduled send time."""
    with ExitStack() as stack:
        port, _ = mqtt.millpond(stack, Path.cwd())
        await mqtt.until_ready(port)
        await mqtt_queues.run("millpond", port, JOBS_PER_SECOND, None)

        async def latencies_s(rate: int) -> list[float]:
            return (await mqtt_queues.run("millpond", port, ROUND_SECONDS * rate, rate))[1]

        rate = await highest_quick_rate(latencies_s)
    asked = f"MQTT queue: p99 below {P99_MS_MAX} ms at {JOBS_PER_SECOND:,} jobs/s"
    how = f"one broker, one publisher, {mqtt_queues.WORKERS} workers, QoS 1, until delivery"
    return [Target(asked, up_to(rate), how, rate >= JOBS_PER_SECOND)]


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
    """Publish to three brokers at fixed rates, and time each record from its scheduled send time."""
    async with brokers(3) as (_, client), client.producer() as producer:

        async def latency_s(due: float, delivery: Delivery) -> float:
            await delivery
            return time.perf_counter() - due

        async def latencies_s(rate: int) -> list[float]:
            sends = []
            async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
                began = time.perf_counter()
                for number in range((WARM_SECONDS + ROUND_SECONDS) * rate):
                    due = began + number / rate
                    await asyncio.sleep(due - time.perf_counter())
                    sends.append(tasks.create_task(latency_s(due, await producer.enqueue(TOPIC, bytes(100)))))
            return [send.result() for send in sends[WARM_SECONDS * rate :]]

        rate = await highest_quick_rate(latencies_s)
    asked = f"publish p99 below {P99_MS_MAX} ms at {RATE:,} records/s"
    how = "three brokers, one partition, until the acknowledgement"
    return [Target(asked, up_to(rate), how, rate >= RATE)]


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


def measure(name: str, earlier: list[Target]) -> list[Target]:
    """Measure the targets of one work, unless `earlier` has undisturbed results for it."""
    kept = [each for each in earlier if each.work == name]
    if not needs_repeating(kept):
        return kept
    found, other_cores = undisturbed(lambda: asyncio.run(WORKS[name]()))
    conditions = {"other_cores": other_cores, "hardware": hardware(machine()), "work": name}
    return less_disturbed(kept, [replace(each, **conditions) for each in found])


def main() -> None:
    """Measure, print the table and write `targets.json`."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"any of {', '.join(WORKS)}; by default all")
    parser.add_argument("--again", action="store_true", help=f"keep the undisturbed rows of {FILE}")
    arguments = parser.parse_args()
    names = arguments.names
    if unknown := [name for name in names if name not in WORKS]:
        parser.error(f"{unknown[0]} is not one of {', '.join(WORKS)}")
    is_resumed = arguments.again and FILE.exists()
    earlier = [Target(**each) for each in json.loads(FILE.read_text())] if is_resumed else []
    found = [each for name in names or WORKS for each in measure(name, earlier)]
    table = Table()
    for heading in ("target", "measured", "", "method", "other load (cores)"):
        table.add_column(heading)
    for each in found:
        table.add_row(
            each.asked, each.measured, "yes" if each.is_met else "NO", each.how, f"{each.other_cores:.2f}"
        )
    Console().print(table)
    if not names:  # a part of the rows would replace the manual's whole table
        FILE.write_text(json.dumps([asdict(each) for each in found], indent=2) + "\n")


if __name__ == "__main__":
    main()
