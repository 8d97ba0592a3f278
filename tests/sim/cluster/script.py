"""Runs a test's own program against whole simulated brokers, without faults but those that it causes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from millpond.client import Client
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.cluster.internal_topics import topic_id_of
from millpond_broker.core.metadata.image import PartitionImage
from millpond_broker.replication.partition import Partition
from tests.sim.cluster.sdk import SdkProcess, installed
from tests.sim.cluster.world import World, running
from tests.sim.loop import stacks_of

SECONDS_MAX = 10_000.0
"""In virtual time."""


def play(
    scenario: Callable[[World, Client], Awaitable[None]], brokers: int = 3, voters: int = 3, seed: int = 1
) -> None:
    """Start the brokers, and run the scenario as a process that has a client."""
    ended: list[BaseException | None] = []

    async def told(client: Client) -> None:
        try:
            async with client:
                await scenario(world, client)
        except (Exception, pytest.fail.Exception) as error:  # raised below, with its traceback
            ended.append(error)
        else:
            ended.append(None)

    with running(lambda loop: World(loop, seed, brokers, voters=voters)) as world, installed(world):
        for host in world.hosts.values():
            host.start()
        if world.run(30, world.is_whole) and world.hosts[1].holds_level():
            world.hosts[1].kill()
            world.run(1, lambda: False)
            world.hosts[1].start()
        assert world.run(30, lambda: world.is_whole() and world.image.feature_level == FEATURE_LEVEL)
        process = SdkProcess(world, 100, "story")
        process.run(told)
        has_ended = world.run(SECONDS_MAX, lambda: bool(ended))
        assert has_ended, f"the scenario does not end\n{stacks_of(process.owner.tasks())}"
        if ended[0] is not None:
            ended[0].add_note("\n".join(world.told()[-20:]))
            raise ended[0]


def leaders(world: World, topic: str) -> set[int | None]:
    """The brokers that lead the partitions of a topic."""
    return {each.leader for each in world.image.topics[world.image.topic_ids[topic]].partitions}


def state_of(world: World, topic: str, number: int = 0) -> PartitionImage:
    """A partition in the latest metadata."""
    return world.image.topics[topic_id_of(world.image, topic) or b""].partitions[number]


def replica(world: World, broker_id: int, topic: str, number: int = 0) -> Partition:
    """A partition on a running broker."""
    broker = world.hosts[broker_id].broker
    assert broker is not None, "it runs"
    return broker._running_replicas().find(topic_id_of(world.image, topic) or b"", number)


def health_problems(world: World, kind: str) -> dict[int, str]:
    """The texts of this kind of health problem, by the brokers that report it."""
    brokers = {key: host.broker for key, host in world.hosts.items() if host.broker is not None}
    return {
        key: each.text
        for key, at in brokers.items()
        for each in at.health_monitor.current
        if each.kind == kind
    }


async def within(seconds: float, holds: Callable[[], object]) -> None:
    """Wait until it holds, which must be within so much virtual time."""
    async with asyncio.timeout(seconds):
        while not holds():
            await asyncio.sleep(0.05)


async def values_of(client: Client, topic: str) -> list[bytes | None]:
    """All that a topic has."""
    async with client.consumer(topic, stop="end") as consumer:
        return [record.value async for record in consumer]
