"""The scenario of `tests.sim.large` in a small cluster, and work that must not grow with a cluster."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from unittest.mock import patch

import millpond
from millpond.client import Client
from millpond_broker.cluster.membership import LEFT_ASKED_MAX, Membership
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.rpc import convert
from tests.sim.cluster.calls import client_address_of
from tests.sim.cluster.script import play, within
from tests.sim.cluster.world import World
from tests.sim.large import Size, run


def test_a_cluster_keeps_what_it_acknowledged_through_kills_and_restarts() -> None:
    counts = run(Size(brokers=18, partitions=18, topics=2))
    assert counts["records acknowledged"] == counts["records sent"] > 18


def test_a_broker_that_stops_asks_few_others_and_concerns_only_its_own_partitions() -> None:
    async def story(world: World, client: Client) -> None:
        topic = await client.admin.create_topic("t", partitions=14, replicas=3)
        await asyncio.sleep(1)
        with (
            patch.object(ReplicaManager, "_assign_role", autospec=True) as assigned,
            patch.object(Membership, "_answers_ping", autospec=True, return_value=True) as asked,
        ):
            assigned.side_effect = assign
            world.hosts[14].stop()
            await within(10, lambda: world.image.brokers[14].is_lost)
        its = {each.partition for each in topic.partitions if 14 in each.replicas}
        assert {call.args[1][1] for call in assigned.call_args_list} == its
        assert len({call.args[2] for call in asked.call_args_list}) == 3 + LEFT_ASKED_MAX

    assign = ReplicaManager._assign_role
    play(story, brokers=14)


def test_a_change_is_encoded_once_for_all_clients_of_a_broker() -> None:
    async def story(_world: World, client: Client) -> None:
        await client.admin.create_topic("t", partitions=1)
        async with AsyncExitStack() as stack:
            for _ in range(8):
                other = await stack.enter_async_context(await millpond.connect(client_address_of(1)))
                await (await other.producer()).send("t", b"it watches the metadata")
            with patch.object(convert, "topic_message", wraps=convert.topic_message) as encoded:
                await client.admin.create_topic("u", partitions=1)
                await asyncio.sleep(1)
        assert 0 < encoded.call_count < 8

    play(story, brokers=1, voters=1)
