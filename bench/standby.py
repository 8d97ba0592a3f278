"""The age of a standby's last moment, and what its mirror costs the source: `python -m bench.standby`.

The source has three brokers. One process makes its load: records, tasks with their worker, and transactions,
without which a mirror would hold nothing. The mirror is `millpond mirror run` with its defaults.

age: the standby has three brokers behind a link with a round trip of 50 ms. The second turn has a million
results more, which are stored as workers store them, but without their messages.

cost: turns alternate between a plain reader of all topics, a *copier* that also sends what it reads to
another cluster, and the mirror. In real life the standby has its own processors. Here it takes those of the
source, so it has only one broker, and the copier's side pays for such a broker too.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager, closing
from functools import partial
from statistics import mean, median, quantiles
from typing import Final, NamedTuple

import millpond
from bench.compare.processes import cpu_seconds
from bench.many_jobs import Shop, store_results
from millpond import mirror
from millpond.client import Client
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.support.far_cluster import FarCluster

BROKERS: Final = 3
RECORDS_PER_SECOND: Final = 10_000
TASKS_PER_SECOND: Final = 200
TRANSACTIONS_PER_SECOND: Final = 10
VALUE_BYTES: Final = 100
SEND_RECORDS: Final = 100
SENDERS: Final = 4
"""For the highest rate: so many tasks each await one send after the other."""
UNDER_WAY_MAX: Final = 500
"""Calls of one kind. Beyond that, a paced load falls behind, and reports the rate that it has reached."""
ROUND_TRIP_SECONDS: Final = 0.05
SAMPLE_SECONDS: Final = 0.2
WARM_SECONDS: Final = 1.0
WAIT_SECONDS: Final = 900.0
SIDES: Final = ("reader", "copier", "mirror")


class Paced(NamedTuple):
    """The rates that a paced load has reached, and the seconds of each of its sends."""

    records: float
    tasks: float
    send_seconds: list[float]


async def at_pace(call: Callable[[], Awaitable[object]], per_second: float, seconds: float) -> list[float]:
    """Begin calls at a fixed pace. Returns how long each took from when it was due, after a warm-up."""
    took = []
    room = asyncio.Semaphore(UNDER_WAY_MAX)
    counts_from = time.monotonic() + WARM_SECONDS

    async def timed(due: float) -> None:
        await call()
        room.release()
        if due >= counts_from:
            took.append(time.monotonic() - due)

    due = time.monotonic()
    async with asyncio.TaskGroup() as calls:
        while time.monotonic() < counts_from + seconds:
            await room.acquire()
            calls.create_task(timed(due))
            due += 1 / per_second
            await asyncio.sleep(due - time.monotonic())
    return took


def some_values() -> list[bytes]:
    data = os.urandom(SEND_RECORDS * VALUE_BYTES)
    return [data[at : at + VALUE_BYTES] for at in range(0, len(data), VALUE_BYTES)]


async def paced(bootstrap: str, seconds: float, share: float = 1.0) -> Paced:
    """`share`: of the full load."""
    app = App("bench", bootstrap=bootstrap)

    @app.task(name="report")
    async def report() -> int:
        return 1

    async def transact() -> None:
        async with transactional.transaction():
            await transactional.send("ledger", b"entry")

    with closing(app):
        async with (
            millpond.connect(bootstrap) as client,
            client.producer() as producer,
            client.producer(transactional_id="ledger") as transactional,
            app.running(log_jobs=False, concurrency=64) as worker,
        ):
            sends, *_ = await asyncio.gather(
                at_pace(
                    lambda: producer.send_many("records", some_values()),
                    share * RECORDS_PER_SECOND / SEND_RECORDS,
                    seconds,
                ),
                at_pace(report.aenqueue, share * TASKS_PER_SECOND, seconds),
                at_pace(transact, share * TRANSACTIONS_PER_SECOND, seconds),
            )
            done = worker.metrics.tasks["report"].done
    return Paced(len(sends) * SEND_RECORDS / seconds, done / (seconds + WARM_SECONDS), sends)


async def flat_out(bootstrap: str, seconds: float) -> float:
    """Return the highest rate of records."""

    async def keep_sending() -> int:
        sent = 0
        while time.monotonic() < ends_at:
            await producer.send_many("records", some_values())
            sent += SEND_RECORDS
        return sent

    async with millpond.connect(bootstrap) as client, client.producer() as producer:
        ends_at = time.monotonic() + seconds
        return sum(await asyncio.gather(*(keep_sending() for _ in range(SENDERS)))) / seconds


def run_load(load: Callable[[str, float], Awaitable[object]], bootstrap: str, seconds: float) -> object:
    return asyncio.run(load(bootstrap, seconds))


async def read_all(bootstrap: str, target: str) -> None:
    """Read all topics from their ends on. With a `target`, send each value there."""
    async with millpond.connect(bootstrap) as client, millpond.connect(target or bootstrap) as other:
        topics = [topic.name for topic in await client.admin.list_topics()]
        async with client.consumer(*topics, start="end") as consumer, other.producer() as producer:
            print("reading", flush=True)
            while True:
                records = await consumer.poll(max_records=50_000)
                if target and records:
                    await producer.send_many("copy", [record.value for record in records])


class Source(NamedTuple):
    """The source cluster, and the process that makes its load."""

    cluster: LocalCluster
    process: ProcessPoolExecutor

    async def load(self, load, seconds: float):
        return await asyncio.wrap_future(self.process.submit(run_load, load, self.cluster.bootstrap, seconds))

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.cluster._broker(number).pid for number in range(BROKERS))


@asynccontextmanager
async def new_source() -> AsyncIterator[Source]:
    async with LocalCluster(BROKERS) as cluster, cluster.client() as client:
        await client.admin.create_topic("records", partitions=6)
        await client.admin.create_topic("ledger", partitions=1)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            source = Source(cluster, process)
            await source.load(paced, 1)  # it creates the topics of the app
            yield source


@asynccontextmanager
async def running(*words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """A Python program, from its first line of output on."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", *words, stdout=subprocess.PIPE)
    try:
        assert await asyncio.wait_for(process.stdout.readline(), WAIT_SECONDS), f"{words} has not begun"
        yield process
        assert process.returncode is None, f"{words} has ended"
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@asynccontextmanager
async def mirroring(source: Source, standby: Client) -> AsyncIterator[asyncio.subprocess.Process]:
    """A mirror that has caught up."""
    addresses = ("--from", source.cluster.bootstrap, "-b", standby.connection.bootstrap)
    async with running("millpond", "mirror", "run", *addresses) as process:
        yield process


async def statuses_during(work: asyncio.Future, standby: Client) -> list[mirror.MirrorStatus]:
    found = []
    while not work.done():
        found.append(await mirror.status(standby))
        await asyncio.sleep(SAMPLE_SECONDS)
    return found


async def age(options: argparse.Namespace) -> None:
    async with (
        new_source() as source,
        FarCluster(BROKERS, round_trip_s=ROUND_TRIP_SECONDS) as far,
        far.client() as standby,
    ):
        for results in sorted({0, options.results}):
            with closing(App("bench", bootstrap=source.cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
                await Shop(source.cluster, app).fill(store_results, results)
            began = time.monotonic()
            async with mirroring(source, standby) as process:
                caught_up_s = time.monotonic() - began
                while (await mirror.status(standby)).age > 2 * SAMPLE_SECONDS + 2:
                    assert time.monotonic() < began + WAIT_SECONDS, "the mirror does not catch up"
                    await asyncio.sleep(SAMPLE_SECONDS)
                cpu_s = cpu_seconds([process.pid])
                loading = asyncio.ensure_future(
                    source.load(partial(paced, share=options.load), options.seconds)
                )
                statuses = await statuses_during(loading, standby)
                cores = (cpu_seconds([process.pid]) - cpu_s) / options.seconds
            load = await loading
            ages = [status.age for status in statuses]
            print(
                f"{results:,} results, copied in {caught_up_s:.0f} s; at {load.records:,.0f} records/s and"
                f" {load.tasks:.0f} tasks/s: age median {median(ages):.1f} s, at most {max(ages):.1f} s"
                f" (bar: 10); commits held {mean(status.held_share for status in statuses):.1%} of the time;"
                f" the mirror takes {cores:.2f} cores",
                flush=True,
            )


class Turn(NamedTuple):
    rate: float
    p99_ms: float
    broker_cores: float
    """Of the source, at the paced load."""


async def take_turn(source: Source, seconds: float, share: float) -> Turn:
    cpu_s = source.cpu_seconds()
    load = await source.load(partial(paced, share=share), seconds)
    cores = (source.cpu_seconds() - cpu_s) / (seconds + WARM_SECONDS)
    return Turn(await source.load(flat_out, seconds), 1000 * quantiles(load.send_seconds, n=100)[98], cores)


async def cost(options: argparse.Namespace) -> None:
    turns: dict[str, list[Turn]] = {side: [] for side in SIDES}
    held_shares = []
    async with (
        new_source() as source,
        LocalCluster() as second,
        LocalCluster() as third,
        second.client() as standby,
        third.client() as target,
    ):
        await target.admin.create_topic("copy", partitions=6)
        reader = ("bench.standby", "--read", source.cluster.bootstrap)
        for number in range(options.turns):
            first = number % len(SIDES)
            for side in (*SIDES[first:], *SIDES[:first]):
                beside = {
                    "reader": lambda: running(*reader),
                    "copier": lambda: running(*reader, "--copy-to", third.bootstrap),
                    "mirror": lambda: mirroring(source, standby),
                }
                async with beside[side]():
                    turn = asyncio.ensure_future(take_turn(source, options.turn_seconds, options.load))
                    statuses = await statuses_during(turn, standby)  # on each side, since that costs too
                turns[side].append(await turn)
                if side == "mirror":
                    held_shares += [status.held_share for status in statuses]
                print(f"{side}: {describe(turns[side][-1])}", flush=True)
    medians = {side: Turn(*map(median, zip(*its, strict=True))) for side, its in turns.items()}
    for side, its in medians.items():
        print(f"median beside the {side}: {describe(its)}")
    for side in ("reader", "copier"):
        rate, p99, cores = (ours / its for ours, its in zip(medians["mirror"], medians[side], strict=True))
        print(f"mirror to {side}: rate {rate:.2f} (bar: 0.85), p99 {p99:.2f} (bar: 1.5), cores {cores:.2f}")
    print(f"commits were held {mean(held_shares):.1%} of the time")


def describe(turn: Turn) -> str:
    return (
        f"at most {turn.rate:,.0f} records/s; paced, p99 {turn.p99_ms:.0f} ms, {turn.broker_cores:.2f} cores"
    )


def main() -> None:
    sections = {each.__name__: each for each in (age, cost)}
    parser = argparse.ArgumentParser(prog="python -m bench.standby", description=__doc__)
    parser.add_argument("--only", choices=sections, nargs="+", default=list(sections))
    parser.add_argument("--results", type=int, default=1_000_000, help="a multiple of 2,000")
    parser.add_argument("--load", type=float, default=1.0, help="the share of the full paced load")
    parser.add_argument("--seconds", type=float, default=30, help="for which the age is sampled")
    parser.add_argument("--turns", type=int, default=3, help="of each side")
    parser.add_argument("--turn-seconds", type=float, default=6, help="of each of a turn's two loads")
    parser.add_argument("--read", help=argparse.SUPPRESS)
    parser.add_argument("--copy-to", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.read:
        asyncio.run(read_all(options.read, options.copy_to))
        return
    for name in options.only:
        asyncio.run(sections[name](options))


if __name__ == "__main__":
    main()
