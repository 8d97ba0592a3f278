"""One chaos run on a cluster that is up: start the clients, inject faults, and read everything back."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import millpond
from tests.chaos import jobs
from tests.chaos.containers import ChaosError, Containers
from tests.chaos.erasing import Erasing
from tests.chaos.growing import Growing
from tests.chaos.interrupts import interruptible
from tests.chaos.judge import FRESH, differences
from tests.chaos.nemesis import WHOLE_SECONDS_MAX, Nemesis
from tests.chaos.observer import Observer
from tests.chaos.timeline import Timeline
from tests.chaos.workers import CRASHED, JOB_CLIENTS, MIN_INSYNC, PARTITIONS, RECORD_CLIENTS, Workers

LOST_BYTES: Final = 2000
"""Some dozens of records, so that most of what is lost was acknowledged."""
START_LOOKS: Final = 120
"""A second apart, for each sender's first acknowledgement."""
SAME_LOOKS: Final = 10
"""A second apart, for the last batches to reach all replicas."""
DONE_LOOKS: Final = 90
"""A second apart, for the last jobs to be done and read."""


class Run:
    """The clients leave their histories in `directory`. `failures` lists problems that those do not show."""

    def __init__(
        self, options: argparse.Namespace, containers: Containers, topic: str, directory: Path
    ) -> None:
        self._options = options
        self._containers = containers
        self._topic = topic
        self._directory = directory
        self._workers = Workers(containers.bootstrap, topic, directory, options)
        self._observer = Observer(containers, topic)
        self._erasing = None if options.running else Erasing(containers)
        self._growing = None if options.running else Growing(containers.bootstrap, options.minutes * 60)
        self.timeline = Timeline(topic, MIN_INSYNC)
        self._began_at = time.monotonic()
        self._crashed = 0
        self.nemesis = Nemesis(
            containers,
            self._observer,
            options.faults,
            options.seed,
            crash_client=self._crash_client,
            tell=self._say,
        )
        self.failures: list[str] = []
        self.is_read_back = False

    def _say(self, text: str) -> None:
        acknowledged = self._workers.total("acknowledged")
        print(f"{time.monotonic() - self._began_at:5.0f} s {acknowledged:9,} acked  {text}", flush=True)

    async def work(self) -> None:
        """Run to the end. Raises CancelledError after Ctrl-C, possibly with a fault still in effect."""
        task = asyncio.create_task(self._work())
        try:
            with interruptible(lambda: task.get_loop().call_soon_threadsafe(task.cancel)):
                await task
        except asyncio.CancelledError:
            with suppress(OSError):  # the terminal may be closed
                self._say("interrupted; cleaning up")
            raise
        finally:
            await self._workers.close()

    async def _work(self) -> None:
        topics, clients = {self._topic: PARTITIONS}, dict(RECORD_CLIENTS)
        if not self._options.running:
            topics[jobs.TOPIC] = jobs.PARTITIONS
            clients |= JOB_CLIENTS
        async with millpond.connect(self._containers.bootstrap, timeout=60.0) as client:
            for topic, partitions in topics.items():
                await client.admin.create_topic(
                    topic, partitions=partitions, replicas=3, min_insync=MIN_INSYNC
                )
        watching = [self._observer.run(), self._log_status()]
        if not self._options.running:  # the timeline connects without credentials
            watching.append(self.timeline.run(self._containers.bootstrap.split(",")))
        async with self._beside(watching):
            for name, role in clients.items():
                await self._workers.start(name, role)
            await self._first_acknowledgements()
            self._say(f"{len(clients)} clients started; injecting faults for {self._options.minutes:g} min")
            async with self._beside([each.run() for each in (self._erasing, self._growing) if each]):
                await self.nemesis.run(time.monotonic() + self._options.minutes * 60)
            self.failures += self.nemesis.failures
            await self._finish()

    async def _first_acknowledgements(self) -> None:
        for _ in range(START_LOOKS):
            if ended := self._workers.ended():
                raise ChaosError(f"client {ended[0]} exited before the first fault: see {ended[0]}.log")
            if not self._workers.unacknowledged():
                return
            await asyncio.sleep(1.0)
        waiting = ", ".join(self._workers.unacknowledged())
        raise ChaosError(f"{waiting} got no acknowledgement within {START_LOOKS} s, before any fault")

    async def _crash_client(self) -> None:
        """Kill a client of each role, and then the gateway, in turn."""
        self._crashed += 1
        turn = self._crashed % (len(CRASHED) + 1)
        if turn == len(CRASHED):
            self._say("kill the gateway and restart it")
            await asyncio.to_thread(self._containers.restart_gateway)
            return
        role = list(CRASHED)[turn]
        successor = f"{CRASHED[role]}-{self._crashed + 2}"  # each role starts with two
        name = await self._workers.crash(role, successor)
        self._say(f"kill client {name} and start {successor}")

    async def _finish(self) -> None:
        self._say("no more faults; stopping the clients")
        await asyncio.to_thread(self._containers.heal)
        try:
            async with asyncio.timeout(WHOLE_SECONDS_MAX):
                await self._observer.becomes_whole()
        except TimeoutError:
            self.failures.append(f"the cluster had not recovered at the end: {self._observer.line()}")
        self.failures += [f"client {name} exited unexpectedly" for name in self._workers.ended()]
        self.failures += await self._workers.stop("order")
        await self._jobs_done()
        self.failures += await self._workers.stop()
        if self._erasing is not None:
            self._say(f"{self._erasing.summary()}; searching the disks")
            self.failures += await self._erasing.failures()
        if self._growing is not None:
            self._say(f"{self._growing.summary()}; checking each key's order")
            self.failures += await self._growing.failures()
        if self._options.plant_loss:
            self._say(f"planting a loss: deleting the last {LOST_BYTES} bytes of partition 0 on all brokers")
            await asyncio.to_thread(self._containers.lose_tail, f"{self._topic}-0", LOST_BYTES)
        self._say("reading all records back, and comparing the replicas")
        await self._workers.start(FRESH, FRESH)
        read_failures = await self._workers.wait(FRESH)
        self.is_read_back = not read_failures
        self.failures += read_failures + await self._replicas_differ()
        if not self._options.running:  # a user's brokers also log errors that are not this test's
            self.failures += await asyncio.to_thread(self._containers.faults)

    async def _jobs_done(self) -> None:
        """Wait until workers and readers have everything. What is missing then is an anomaly."""
        for _ in range(DONE_LOOKS):
            if (await asyncio.to_thread(jobs.judged, self._directory)).is_done:
                return
            await asyncio.sleep(1.0)

    async def _replicas_differ(self) -> list[str]:
        """Without writes, replicas soon become identical, including unacknowledged records."""
        pattern = f"{self._topic}-*" if self._options.running else "*"
        found: list[str] = []
        for _ in range(SAME_LOOKS):
            found = differences(await asyncio.to_thread(self._containers.logs_on_disk, pattern))
            if not found:
                break
            await asyncio.sleep(1.0)
        return found

    @asynccontextmanager
    async def _beside(self, watching: list[Coroutine[object, object, None]]) -> AsyncIterator[None]:
        tasks = [asyncio.create_task(watch) for watch in watching]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            for outcome in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(outcome, Exception):
                    self.failures.append(f"a task of the test failed: {outcome!r}")

    async def _log_status(self) -> None:
        with (self._directory / "status.log").open("w", buffering=1) as log:
            while True:
                now = f"{datetime.now(UTC):%H:%M:%S} {time.monotonic() - self._began_at:4.0f} s"
                counts = [
                    f"{it} {self._workers.total(it):,}"
                    for it in ("acknowledged", "failed", "unknown", "read")
                ]
                print(now, "|", self._observer.line(), "|", *counts, file=log)
                await asyncio.sleep(1.0)
