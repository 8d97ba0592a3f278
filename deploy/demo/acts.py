"""What the demo does to its cluster: processes that work, and brokers that are killed meanwhile."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import corpus
import gate
import millpond
import probe
import produce
from evidence import Tally
from group import Group, coordinator
from millpond.testing import LocalCluster
from probe import Probe
from view import View

BACK_SECONDS_MAX: Final = 120.0
"""For a broker that was killed to be started again, and in sync. It takes about one; a machine that does much
else may take a hundred times as long, and that is no failure of the demo."""
PHASE_SECONDS_MAX: Final = 3 * BACK_SECONDS_MAX
"""A process that takes longer is stuck: two brokers may be waited for while it is at work."""
POLL_SECONDS: Final = 0.05

READERS: Final = ("reader-1", "reader-2", "reader-3")
SESSION_SECONDS: Final = 5.0
"""When a reader is killed, the others take over its partitions after so long. The default is ten."""

Strike = tuple[float, Callable[[int], Awaitable[None]]]
"""After which share of the work, and what is done then, given how much that is."""


class Demo:
    """The cluster, its client, the group that reads, and what is done to them."""

    def __init__(
        self, cluster: LocalCluster, client: millpond.Client, group: Group, stopwatch: Probe, view: View
    ) -> None:
        self._cluster = cluster
        self._client = client
        self._group = group
        self._stopwatch = stopwatch
        self._view = view

    async def kill_leader(self, done: int) -> None:
        """SIGKILL to a leader that is not the controller; back again and in sync when this returns."""
        others = [broker.id for broker in await self._client.admin.brokers() if not broker.controller]
        await self._strike(others[0], "a leader", done)

    async def kill_controller(self, done: int) -> None:
        """The same with the controller, which leads partitions as well."""
        brokers = await self._client.admin.brokers()
        await self._strike(next(broker.id for broker in brokers if broker.controller), "the controller", done)

    async def kill_reader(self, done: int) -> None:
        """SIGKILL to one of the processes of the group; the others read its partitions when this returns, and
        a new process has joined.
        """
        victim, *others = READERS
        held = self._group.partitions_of(victim)
        killed_at = time.monotonic()
        await self._group.kill(victim)
        self._view.say(f"SIGKILL to consumer {victim} after {done:,} records; it owned {_numbers(held)}")
        async with asyncio.timeout(BACK_SECONDS_MAX):
            await self._group.shared_by(others, corpus.PARTITIONS)
            now = time.monotonic() - killed_at
            self._view.say(f"  the other two resumed from the committed offsets {now:.1f} s after the kill")
            await self._group.start(victim)
            await self._group.shared_by(READERS, corpus.PARTITIONS)
        now = time.monotonic() - killed_at
        self._view.say(f"  a new consumer joined and was assigned partitions {now:.1f} s after the kill")

    async def kill_coordinator(self, done: int) -> None:
        """SIGKILL to the broker that coordinates the group; the group commits again when this returns."""
        victim = await coordinator(self._client)
        killed_at = time.monotonic()
        # What is committed beyond this was written after the kill, and read after it.
        written = done + produce.CHUNK_LINES

        async def next_commit() -> None:
            await self._group.until(
                lambda found: sum(each.committed or 0 for each in found.offsets) > written
            )
            now = time.monotonic() - killed_at
            self._view.say(f"  the group committed offsets for new records {now:.1f} s after the kill")

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(next_commit())
            await self._strike(victim, "the group coordinator", done)

    async def finish_reading(self) -> None:
        """Wait until the group has committed everything, and let its processes end."""
        began = time.monotonic()
        async with asyncio.timeout(PHASE_SECONDS_MAX):
            await self._group.until(lambda found: not any(each.lag_records for each in found.offsets))
            now = time.monotonic() - began
            self._view.say(f"the group consumed and committed everything {now:.1f} s after the last write")
            await self._group.leave(*READERS)

    async def _strike(self, victim: int, what: str, done: int) -> None:
        led = await self._led_by(victim)
        beats = await self._led_by(victim, probe.TOPIC)
        killed_at = time.monotonic()
        self._cluster.kill(victim - 1)
        self._view.say(f"SIGKILL to broker {victim}, {what}, after {done:,} records; it led {_numbers(led)}")
        if beats:
            async with asyncio.timeout(BACK_SECONDS_MAX):
                at = [await self._stopwatch.next_write(partition, killed_at) for partition in beats]
            took = f"{max(at) - killed_at:.2f} s after the kill"
            self._view.say(f"  next acknowledged write to its partitions: {took}")
        async with asyncio.timeout(BACK_SECONDS_MAX):
            await self._cluster.aio.restart(victim - 1)
            await self._settled()
        now = time.monotonic() - killed_at
        self._view.say(f"  broker {victim} restarted; all replicas in sync {now:.1f} s after the kill")

    async def _led_by(self, broker: int, topic: str = corpus.TOPIC) -> list[int]:
        found = {each.name: each for each in await self._client.admin.list_topics()}[topic]
        return [each.partition for each in found.partitions if each.leader == broker]

    async def _settled(self) -> None:
        """Every replica is in sync, and preferred leaders lead."""
        while True:
            topics = await self._client.admin.list_topics()
            partitions = [partition for topic in topics for partition in topic.partitions]
            if all(len(partition.isr) == len(partition.replicas) for partition in partitions):
                break
            await asyncio.sleep(POLL_SECONDS)
        await self._client.admin.elect_leaders()

    async def act(
        self, name: str, command: Sequence[str], tally: Tally, total: int, strikes: Sequence[Strike]
    ) -> None:
        """As `work`, told to whoever looks on."""
        self._view.progress = lambda: f"{name}: {tally.count():,} of {total:,} records"
        began = time.monotonic()
        await work(name, command, tally, total, strikes)
        seconds = time.monotonic() - began
        self._view.progress = str
        self._view.say(f"{name}d: {total:,} records in {seconds:.1f} s, {total / seconds:,.0f} records/s")


async def work(
    name: str, command: Sequence[str], tally: Tally, total: int, strikes: Sequence[Strike]
) -> None:
    """Run a process to its end, through strikes after shares of its work. It has a `Gate`, which is opened as
    the last of them begins. Raises RuntimeError if it fails, or ends before them.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, str(int(gate.SHARE * total)), stdin=asyncio.subprocess.PIPE
    )
    assert process.stdin is not None, "a pipe was asked for"
    try:
        async with asyncio.timeout(PHASE_SECONDS_MAX):
            for number, (share, strike) in enumerate(strikes, start=1):
                assert share < gate.SHARE, "it gets so far by itself"
                # Of what another process writes to a file there is no event to wait for.
                while process.returncode is None and tally.count() < share * total:  # noqa: ASYNC110 - see above
                    await asyncio.sleep(POLL_SECONDS)
                if process.returncode is not None:
                    raise RuntimeError(f"{name} exited with code {process.returncode} before the next kill")
                if number == len(strikes):
                    process.stdin.close()
                await strike(tally.count())
            process.stdin.close()
            if await process.wait():
                raise RuntimeError(f"{name} exited with code {process.returncode}")
    finally:
        process.stdin.close()
        if process.returncode is None:
            process.kill()
            await process.wait()


def _numbers(partitions: list[int]) -> str:
    if not partitions:
        return "no partitions"
    return f"partition{'' if len(partitions) == 1 else 's'} {', '.join(map(str, partitions))}"
