"""A large cluster, by default of 100 brokers and 20,000 partitions.

Every partition is written to, and a producer goes on while the controller and another broker die, a third
restarts in order, and at last all lose their power. Then everything is read and judged:

    lost            an acknowledged record is not at its offset
    duplicate       a record is there twice
    unsent          a record is there that was never sent, or was refused as not written
    diverged        the replicas of a partition end at different offsets
    images-differ   a broker's metadata are not those of the voters
    fenced          a broker that nobody touched has lost its session
    stuck           a step does not end in time

The invariants that smaller runs check after each round of callbacks would take days here. Each step reports
what it has cost all brokers together.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final, NamedTuple
from unittest.mock import patch

from millpond.client import Client
from millpond.producer import Producer
from millpond.wire.errors import MillpondError, Outcome
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.cluster.image_digest import Digests
from millpond_broker.config import Config, load
from millpond_broker.core.metadata.apply import BrokerState
from millpond_broker.core.metadata.topic_changes import tally
from millpond_broker.core.metadata.topics import PARTITIONS_TOTAL_MAX
from millpond_broker.metadata.command_codec import encode_snapshot
from tests.sim.cluster.calls import CALL
from tests.sim.cluster.network import End
from tests.sim.cluster.process import DATA_DIR
from tests.sim.cluster.script import replica
from tests.sim.cluster.sdk import SdkProcess, installed
from tests.sim.cluster.world import Anomaly, World, running
from tests.sim.runner import Report, conclude, run_seeds

RACKS: Final = 5
STEP_SECONDS_MAX: Final = 120.0
"""In virtual time, like all others."""
STEPS_MAX: Final = 20
POLL_SECONDS: Final = 0.25
IDLE_SECONDS: Final = 2.0
SEND_SECONDS: Final = 0.02
"""From one record to the next, while brokers fail."""

Place = tuple[str, int]


@dataclass(frozen=True)
class Size:
    """What to run. Each partition has three replicas."""

    brokers: int = 100
    partitions: int = 20_000
    topics: int = 20
    seed: int = 2


class Cost(NamedTuple):
    """What a step has taken. `messages` are those between brokers, and `commands` those of the metadata."""

    seconds: float
    cpu_seconds: float
    messages: int
    commands: int
    command_bytes: int


def _config_of(broker_id: int, _scrub_pause_ms: int | None) -> Config:
    settings = {
        "broker.id": broker_id,
        "broker.data_dir": DATA_DIR,
        "broker.listen": "sim:7070",
        "broker.rack": f"rack-{broker_id % RACKS}",
        "limits.partitions_max": PARTITIONS_TOTAL_MAX,
    }
    return load(None, {}, {key: str(value) for key, value in settings.items()})


class LargeRun:
    """The scenario, as a client lives it. `tell` hears of each step."""

    def __init__(self, world: World, size: Size, tell: Callable[[str, Cost], None]) -> None:
        self.counts: Counter[str] = Counter()
        self.is_over = False
        self._world, self._size, self._tell = world, size, tell
        self._random = Random(f"large {size.seed}")
        self._places = [(f"t{at % size.topics}", at // size.topics) for at in range(size.partitions)]
        self._topics = Counter(topic for topic, _ in self._places)
        self._possible: dict[bytes, Place] = {}
        self._acknowledged: dict[bytes, int] = {}
        self._struck: set[int] = set()
        self._is_writing = True
        world.config_of = _config_of
        world.network.on_sent = self._count_message

    def _count_message(self, end: End, _message: object) -> None:
        self.counts["messages of clients" if end.kind == CALL else "messages between brokers"] += 1

    async def play(self, client: Client) -> None:
        """Run all steps. Raises Anomaly."""
        async with client, await client.producer(delivery_timeout=STEP_SECONDS_MAX) as producer:
            async with self._step("create the topics"):
                for topic, partitions in self._topics.items():
                    await client.admin.create_topic(topic, partitions=partitions, replicas=3)
                await self._until(self._world.is_whole)
            async with self._step("write to each partition"):
                await asyncio.gather(*(self._send(producer, place) for place in self._places))
            async with self._step("idle"):
                await asyncio.sleep(IDLE_SECONDS)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._keep_writing(producer, tasks))
                await self._strike()
                self._is_writing = False
            async with self._step("read everything"):
                await self._judge_records(client)
                status = await client.admin.status()
                assert len(status.brokers) == self._size.brokers, "the status has all"
            self._judge_brokers()
        self.is_over = True

    async def _strike(self) -> None:
        world, hosts = self._world, self._world.hosts
        controller = world.image.controller_id
        assert controller is not None, "there is one"
        other, stopped = self._random.sample(sorted(hosts.keys() - set(world.voters.ids)), 2)
        async with self._step("kill the controller and another"):
            self._struck |= {controller, other}
            hosts[controller].kill()
            hosts[other].kill(power=True)
            await self._until(lambda: all(world.image.brokers[at].is_lost for at in (controller, other)))
        async with self._step("start them again"):
            await self._start((controller, other))
        async with self._step("restart one in order"):
            self._struck.add(stopped)
            hosts[stopped].stop()
            await self._until(lambda: hosts[stopped].owner is None)
            await self._start((stopped,))
        async with self._step("cut the power of all, and start them"):
            self._struck.update(hosts)
            for host in hosts.values():
                host.kill(power=True)
            await self._start(hosts)
        async with self._step("balance the leaders"):
            await self._until(lambda: not tally(world.image).unsettled)

    async def _start(self, broker_ids: Collection[int]) -> None:
        for broker_id in broker_ids:
            self._world.hosts[broker_id].start()
        await self._until(self._world.is_whole)

    async def _until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            await asyncio.sleep(POLL_SECONDS)
            self._look()

    def _look(self) -> None:
        for broker in self._world.image.brokers.values():
            if broker.state is not BrokerState.RUNNING and broker.broker_id not in self._struck:
                raise Anomaly("fenced", f"broker {broker.broker_id} is {broker.state.value}")
        ends = [end for end in self._world.network._ends if end.kind != CALL and not end.has_opened]
        for what, streams in (
            ("streams between brokers", len(ends)),
            ("streams served by one broker", max(Counter(end.host_id for end in ends).values(), default=0)),
        ):
            self.counts[what] = max(self.counts[what], streams)

    @asynccontextmanager
    async def _step(self, name: str) -> AsyncIterator[None]:
        before = self._spent()
        try:
            async with asyncio.timeout(STEP_SECONDS_MAX):
                yield
        except TimeoutError:
            raise Anomaly("stuck", name) from None
        self._look()
        self._tell(name, Cost._make(now - then for now, then in zip(self._spent(), before, strict=True)))

    def _spent(self) -> Cost:
        log, messages = self._world.voters.log, self.counts["messages between brokers"]
        size_bytes = sum(len(entry.data) for entry in log)
        return Cost(self._world.loop.time(), time.process_time(), messages, len(log), size_bytes)

    # --- records ----------------------------------------------------------------------------------------

    async def _keep_writing(self, producer: Producer[bytes, bytes], tasks: asyncio.TaskGroup) -> None:
        while self._is_writing:
            tasks.create_task(self._send(producer, self._random.choice(self._places)))
            await asyncio.sleep(SEND_SECONDS)

    async def _send(self, producer: Producer[bytes, bytes], place: Place) -> None:
        self.counts["records sent"] += 1
        value = b"%d" % self.counts["records sent"]
        self._possible[value] = place
        try:
            ack = await producer.topic(place[0]).send(value, partition=place[1])
        except MillpondError as error:
            if getattr(error, "outcome", None) is Outcome.NOT_WRITTEN:
                del self._possible[value]
        else:
            self._acknowledged[value] = ack.offset
            self.counts["records acknowledged"] += 1

    async def _judge_records(self, client: Client) -> None:
        found: dict[bytes | None, int] = {}
        async with client.consumer(*self._topics, stop="end") as consumer:
            async for record in consumer:
                if record.value in found:
                    raise Anomaly("duplicate", repr(record))
                if self._possible.get(record.value or b"") != (record.topic, record.partition):
                    raise Anomaly("unsent", repr(record))
                found[record.value] = record.offset
        for value, offset in self._acknowledged.items():
            if found.get(value) != offset:
                raise Anomaly("lost", f"{value!r} at {offset} of {self._possible[value]}")

    def _judge_brokers(self) -> None:
        world = self._world
        for name, number in self._places:
            members = world.image.topics[world.image.topic_ids[name]].partitions[number].replicas
            logs = [replica(world, member, name, number).log for member in members]
            if len(ends := {log and log.log_end for log in logs}) > 1:
                raise Anomaly("diverged", f"{name}-{number} ends at {ends}")
        for host in world.hosts.values():
            assert host.broker is not None, "all run"
            image = host.broker.metadata()
            if image != world.voters.snapshots[image.version]:
                raise Anomaly("images-differ", f"broker {host.broker_id} at version {image.version}")
        self.counts["replicas on one broker"] = max(tally(world.image).held.values())
        self.counts["bytes of the metadata"] = len(encode_snapshot(world.image))
        self.counts["bytes of the largest command"] = max(len(entry.data) for entry in world.voters.log)


def run(size: Size, tell: Callable[[str, Cost], None] = lambda _step, _cost: None) -> Counter[str]:
    """Simulate the cluster, and return its counts. Raises Anomaly."""
    make = partial(World, seed=size.seed, brokers=size.brokers, voters=3, feature_level=FEATURE_LEVEL)
    with (
        running(make) as world,
        installed(world),
        # Real brokers spend 2 % of their time on digests, but here no time passes while they do. Images are
        # compared at the end instead.
        patch.object(Digests, "of", lambda *_told: b""),
        patch.object(world.voters, "compare", lambda _image: None),
    ):
        scenario = LargeRun(world, size, tell)
        try:
            for host in world.hosts.values():
                host.start()
            if not world.run(STEP_SECONDS_MAX, world.is_whole):
                raise Anomaly("stuck", "the brokers do not start")
            SdkProcess(world, size.brokers + 1, "story").run(scenario.play)
            if not world.run(STEPS_MAX * STEP_SECONDS_MAX, lambda: scenario.is_over):
                raise Anomaly("stuck", "the scenario does not end")
        except Anomaly as anomaly:
            anomaly.add_note("\n".join(world.told()[-20:]))
            raise
    return scenario.counts


def _print_step(name: str, cost: Cost) -> None:
    print(
        f"{name:38}{cost.seconds:6.1f} s simulated{cost.cpu_seconds:8.1f} s of CPU"
        f"{cost.messages:11,} messages{cost.commands:7,} commands of{cost.command_bytes:11,} bytes",
        flush=True,
    )


def _report_of(options: argparse.Namespace, seed: int) -> Report:
    try:
        counts = run(Size(options.brokers, options.partitions, options.topics, seed), _print_step)
    except Anomaly as found:
        return Report(seed, (found.name, "\n".join([found.detail, *found.__notes__])), Counter())
    return Report(seed, (), counts)


def add_options(parser: argparse.ArgumentParser) -> None:
    for name in ("brokers", "partitions", "topics"):
        parser.add_argument(f"--{name}", type=int, default=getattr(Size, name), help="default: %(default)s")
    parser.set_defaults(seeds=1, first=Size.seed)


def main(options: argparse.Namespace) -> int:
    if options.brokers < RACKS or not 1 <= options.topics <= options.partitions:
        sys.exit(f"it takes at least {RACKS} brokers, one topic, and a partition for each topic")
    return conclude(run_seeds(partial(_report_of, options), options), options)
