"""Lists, memory and recovery beside many results and many sleeping jobs: `python -m bench.many_jobs`.

One broker leads all partitions. The records are made as workers make them, but without messages, which would
take far longer. Recovery is the time from the broker's readiness after a kill until new jobs have their
results. A new leader does the same work: it builds the indexes of the app's state.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from statistics import median
from typing import Final

from msgspec import Raw

from bench.mqtt import memory_kb
from bench.steps import seconds_of
from millpond._jobs.call import Pause, TaskCall
from millpond._jobs.history import Entry
from millpond._jobs.outcomes import ReportedOutcome
from millpond._jobs.owner.commands import Delivery, Suspend
from millpond._jobs.status import State, Status, put_of
from millpond.tasks import App
from millpond.tasks._rules.owner_client import ask_all
from millpond.tasks._rules.port import Port
from millpond.testing import LocalCluster

TOGETHER: Final = 1000
DAY_MS: Final = 86_400_000
WAIT_SECONDS: Final = 300.0
FEW: Final = 10_000
LISTED: Final = 100

Store = Callable[[Port, list[TaskCall]], Awaitable[object]]


def store_results(port: Port, calls: list[TaskCall]) -> Awaitable[object]:
    now_ms = port.now_ms()
    return port.put([put_of(Status(call, attempts=1).ended("done", now_ms), 0, now_ms) for call in calls])


def store_sleepers(port: Port, calls: list[TaskCall]) -> Awaitable[object]:
    """Each has done one step, and sleeps for a day."""
    now_ms = port.now_ms()
    wake_ms = now_ms + DAY_MS
    entries = (
        Entry("charge", "done", now_ms, value=Raw(b"1")),
        Entry("nap", "waiting", now_ms, "sleep", now_ms, wake_ms),
    )
    pause = Pause("sleep", "nap", wake_ms, wake_ms, 0, "")
    outcome = ReportedOutcome("snooze", now_ms, entries=entries)
    return ask_all(port, [Suspend(call.id, Delivery("bench", call, 1), pause, outcome) for call in calls])


class Shop:
    """An app on a broker of its own."""

    def __init__(self, cluster: LocalCluster, app: App) -> None:
        self._cluster = cluster
        self.app = app
        self.plain = app.task(name="plain")(lambda: None)
        self.broken = app.task(name="broken", retries=0)(lambda: 1 / 0)

    async def fill(self, store: Store, count: int) -> None:
        async def fill_part(port: Port) -> None:
            now_ms = port.now_ms()
            await store(
                port,
                [
                    TaskCall(port.new_id(), "order", "default", Raw(b"{}"), now_ms, DAY_MS)
                    for _ in range(TOGETHER)
                ],
            )

        for _ in range(count // TOGETHER // 2):
            await asyncio.gather(
                *(self.app.session.acall(lambda jobs: fill_part(jobs.port)) for _ in range(2))
            )

    async def recovery_seconds(self) -> float:
        self._cluster.kill(0)
        await self._cluster.aio.restart(0)
        began = time.perf_counter()
        async with self.app.running():
            jobs = [await self.plain.aenqueue() for _ in range(50)]  # some for each partition
            for job in jobs:
                await job.aresult(WAIT_SECONDS)
            return time.perf_counter() - began

    def memory_bytes(self) -> int:
        return memory_kb(self._cluster._broker(0).pid) << 10

    async def list_seconds(self, state: State) -> float:
        async def listing() -> None:
            found = await self.app.call_admin(lambda tasks: tasks.jobs(state=state, limit=LISTED))
            assert len(found) == LISTED, len(found)

        return await seconds_of(listing())


@asynccontextmanager
async def new_shop() -> AsyncIterator[Shop]:
    async with LocalCluster() as cluster:
        with closing(App("bench", bootstrap=cluster.bootstrap, timeout=WAIT_SECONDS)) as app:
            yield Shop(cluster, app)


async def beside_results(count: int) -> None:
    async with new_shop() as shop:
        for _ in range(LISTED):
            await (await shop.plain.aenqueue()).acancel()
        async with shop.app.running():
            await (await shop.broken.aenqueue_many([()] * LISTED, errors="collect")).aresults(WAIT_SECONDS)
        for total, more in (FEW, FEW), (count, count - FEW):
            await shop.fill(store_results, more)
            first_s = await shop.list_seconds("cancelled")
            print(
                f"beside {total:,} results: the first list of ended jobs {first_s:.2f} s; then, in ms,",
                end="",
            )
            for state in ("failed", "cancelled", "done"):
                print(
                    f" {state} {1000 * median([await shop.list_seconds(state) for _ in range(15)]):.0f}",
                    end="",
                )
            print(flush=True)
        print(f"recovery with {count:,} results: {await shop.recovery_seconds():.1f} s", flush=True)


async def beside_sleepers(count: int) -> None:
    async with new_shop() as shop:
        print(f"recovery without jobs: {await shop.recovery_seconds():.1f} s", flush=True)
        empty_bytes = shop.memory_bytes()
        await shop.fill(store_sleepers, count)
        filled_bytes = shop.memory_bytes()
        print(f"recovery with {count:,} sleepers: {await shop.recovery_seconds():.1f} s")
        recovered_bytes = shop.memory_bytes()
        counts = await shop.app.call_admin(lambda tasks: tasks.counts())
        assert counts["scheduled"] == count, counts
        each = [
            round((it - empty_bytes) / count) for it in (filled_bytes, recovered_bytes, shop.memory_bytes())
        ]
        print("bytes for each: {} as they fell asleep, {} after the recovery, {} after a count".format(*each))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.many_jobs", description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="a multiple of 2,000")
    count = parser.parse_args().jobs
    asyncio.run(beside_results(count))
    asyncio.run(beside_sleepers(count))


if __name__ == "__main__":
    main()
