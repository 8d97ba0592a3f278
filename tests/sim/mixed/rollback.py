"""A source that goes back in time (rule M3): all its disks are put back to an earlier copy, it starts by
itself, and takes new records at the offsets of the lost ones. The mirror has run all the time, or starts with
it.

If the mirror stops, the operator promotes the standby, which `promoted` judges as always; or accepts the
loss.

standby-destroyed   a mirror that goes on without being told has removed no record that the source has lost
standby-lacks       a mirror that goes on has the source's new records
standby-differs     and no record that the source lacks, nor another one at any offset
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any, Final, NamedTuple

from millpond import mirror
from millpond._core.backup.divergence import may_lose_records
from millpond.client import Client
from tests.sim.cluster.world import Anomaly, World
from tests.sim.mixed.context import Phase, Program, RunContext

LOOK_SECONDS: Final = 0.25
MOMENTS: Final = 3
"""The first may have begun too early, and the second is applied only up to its stable ends."""


class DiskCopy:
    """A copy of all disks of a cluster at one instant, with its metadata."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._disks = {key: host.disk.clone(host.disk._random) for key, host in world.hosts.items()}
        self._version = world.voters.last_index

    def put_back(self) -> None:
        """Kill the brokers, and start them on the copy."""
        for key, host in self._world.hosts.items():
            host.kill()
            host.disk = self._disks[key]
            host.disk.heal()
            host.disk.capacity_bytes = None
        self._world.voters.go_back_to(self._version)
        for host in self._world.hosts.values():
            host.start()


class Contents(NamedTuple):
    """The records of a topic by partition and offset, and the bounds of its partitions."""

    records: dict[tuple[int, int], Any]
    bounds: list[range]
    keeps_all: bool
    """Whether it has every record within those bounds, and its settings allow no loss."""

    def lacks(self, place: tuple[int, int]) -> bool:
        number, offset = place
        is_trimmed = number < len(self.bounds) and offset < self.bounds[number].start
        return self.keeps_all and not is_trimmed and place not in self.records


class Rollback(Program):
    """It puts the source back, and decides as an operator does."""

    last_phase = Phase.FINISHING

    def __init__(self, context: RunContext, copy: DiskCopy, standby: World, spared: list[Program]) -> None:
        """`spared`: the programs that are no clients of the source's topics."""
        super().__init__(context, "rollback")
        self.neighbour = standby
        self.is_to_promote = False
        self.accepted_loss: str | None = None
        self._copy: DiskCopy | None = copy
        self._spared = spared
        self._before: dict[str, Contents] = {}
        self._written: dict[str, set[tuple[int, int]]] = {}

    async def once(self, client: Client) -> None:
        if self._copy is not None:
            self._before = await self._read_all(client)
            self._put_back(self._copy)
        async with await self.connect_to(self.world) as source:
            await self._write(source)
            if await self._until_decided(client):
                self.is_to_promote = True
            else:
                copied = await self._read_all(client)
                self._judge(await self._read_all(source), copied)
        self.stopping = True

    def _put_back(self, copy: DiskCopy) -> None:
        self._copy = None
        for program in self.context.programs:
            is_client = program is not self and program not in self._spared
            if is_client and not program.owner.is_dead:
                program.crash()
                program.has_ended = True
        self.context.watch.stop()
        copy.put_back()
        self.world.count("sources that went back")

    async def _write(self, source: Client) -> None:
        """Write a few records, or as many as the standby has more, or more than that."""
        more = self.knob("writes after a rollback", None, 0, 0, 3)
        ends = await self._read_all(source)
        async with source.producer() as producer:
            for name in sorted(self._before.keys() & ends.keys() - self._written.keys()):
                pairs = zip(self._before[name].bounds, ends[name].bounds, strict=False)
                places = set()
                is_placed_by_key = source.connection.view.topics[name].config["key_index"] == "true"
                for number, (had, has) in enumerate(pairs):
                    for at in range(1 if more is None else had.stop - has.stop + more):
                        partition = None if is_placed_by_key else number
                        sent = await producer.send(name, b"new", key=b"new %d" % at, partition=partition)
                        places.add((sent.partition, sent.offset))
                self._written[name] = places

    async def _until_decided(self, standby: Client) -> bool:
        """Wait until the mirror follows the source, or the standby is to be promoted. True for the latter."""
        moments = set()
        while len(moments) <= MOMENTS:
            status = await mirror.status(standby)
            moments.add(status.moment)
            if status.loss not in ("", self.accepted_loss):
                if self.accepted_loss is not None:
                    raise Anomaly("false-loss", f"after a loss was accepted: {status.problem}")
                self.world.count("mirrors that stopped for a rollback")
                if not self.knob("accepts the loss", False, True):
                    return True
                self.accepted_loss = status.loss
                moments = set()
            await asyncio.sleep(LOOK_SECONDS)
        return False

    async def _read_all(self, client: Client) -> dict[str, Contents]:
        """Read the topics that all programs share."""
        found = {}
        for listed in await client.admin.list_topics():
            if listed.name not in self.context.topics:
                continue
            config = client.connection.view.topics[listed.name].config
            if config["restoring"] != "0":  # no moment has it
                continue
            async with client.consumer(listed.name, stop="end") as consumer:
                records = {
                    (it.partition, it.offset): (it.key, it.value)
                    async for it in consumer
                    if it.topic == listed.name
                }
            partitions = (await client.admin.describe_topic(listed.name)).partitions
            keeps_all = config.get("cleanup_policy", "delete") == "delete" and not may_lose_records(config)
            bounds = [range(each.log_start, each.high_watermark) for each in partitions]
            found[listed.name] = Contents(records, bounds, keeps_all)
        return found

    def _judge(self, source: dict[str, Contents], standby: dict[str, Contents]) -> None:
        for name, original in source.items():
            copy = standby.get(name)
            if copy is None or any(map(copy.lacks, self._written.get(name, ()))):
                raise Anomaly("standby-lacks", f"the standby lacks new records of {name}")
            for place, record in copy.records.items():
                if original.lacks(place) or original.records.get(place, record) != record:
                    raise Anomaly("standby-differs", f"at {place} of {name}, the standby has {record}")
            was_replaced = sum(each.name == name for each in self.model.topics.values()) > 1
            if self.accepted_loss is None and name in self._before and not was_replaced:
                for place, record in self._before[name].records.items():
                    if copy.lacks(place) or (copy.keeps_all and copy.records.get(place, record) != record):
                        raise Anomaly("standby-destroyed", f"the standby had {record} at {place} of {name}")
        self.world.count(f"standbys that followed a rollback, told: {self.accepted_loss is not None}")


def goes_back(context: RunContext) -> bool:
    """Whether the source of a run goes back. One whose data may be lost anyway does not."""
    is_wanted = context.knob(Random(f"rollback {context.world.seed}"), "goes back", False, True)
    return is_wanted and context.source_vanishes and not may_have_lost(context)


def may_have_lost(context: RunContext) -> bool:
    """Whether faults may have taken committed records from the source."""
    return bool(context.world.rotted) or "a loss" in context.faults or "journal loss" in context.features
