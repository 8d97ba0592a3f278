"""A changed setting holds for the next call (rule Q0), on simulated brokers."""

from __future__ import annotations

import asyncio

import pytest

import millpond
from millpond.client import Client
from millpond.wire.errors import QueueFull
from millpond_broker.core.metadata.image import BrokerState
from tests.sim.cluster.script import play
from tests.sim.cluster.tunnels import tunnelling
from tests.sim.cluster.world import World

CLIENT = 100
"""The host of a story."""


def test_a_pause_holds_at_a_sleeping_dispatcher_and_its_end_wakes_a_waiting_call() -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"job"] * 10)
        assert await client.receipts.receive("jobs", "g")
        await asyncio.sleep(2)
        await client.admin.pause_queue("jobs", "g")
        assert await client.receipts.receive("jobs", "g") == []

        waiting = asyncio.create_task(client.receipts.receive("jobs", "g", wait=15))
        await asyncio.sleep(1)
        await client.admin.resume_queue("jobs", "g")
        resumed_at = world.loop.time()
        assert await waiting
        assert world.loop.time() - resumed_at < 0.1

    play(story)


def test_the_depth_of_a_queue_without_workers_goes_by_its_new_filter() -> None:
    async def story(_world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", depth=5)
        await client.admin.describe_queue("jobs", "g")  # which waits until the coordinator is there
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"job"] * 5, keys=[b"old"] * 5)
            await asyncio.sleep(1)  # the leader reads the queue's state
            with pytest.raises(QueueFull):
                await producer.send("jobs", b"job", key=b"new")
            await client.admin.alter_queue("jobs", "g", filter="key = new")
            await producer.send("jobs", b"job", key=b"new")

    play(story)


@pytest.mark.parametrize("broker", [1, 2, 3])
def test_a_change_waits_for_a_silent_broker_only_until_it_is_fenced(broker: int) -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=1)
        for other in {1, 2, 3, CLIENT} - {broker}:
            world.network.cut(other, broker)
            world.network.cut(broker, other)
        await client.admin.alter_queue("jobs", "g", depth=5, timeout=8)
        assert world.image.brokers[broker].state is BrokerState.FENCED

    play(story)


def test_a_change_is_confirmed_through_a_tunnel() -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=1)
        with tunnelling(world):
            world.network.block(2, [CLIENT])
            async with await millpond.connect(client.connection.view.brokers[1].address) as outside:
                assert len((await outside.admin.alter_topic("jobs", partitions=2)).partitions) == 2

    play(story)
