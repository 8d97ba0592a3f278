"""Five real brokers of which three vote: the others lead, replicate and serve as those do (rule 44)."""

from __future__ import annotations

import asyncio
import json
import os
import time
from contextlib import suppress

import pytest

import millpond
from millpond.client import Client
from millpond.errors import NotEnoughBrokers
from millpond.testing import LocalCluster
from tests.integration.followers.conftest import BROKERS
from tests.integration.followers.roles import becomes
from tests.support.awake import Stalls
from tests.support.cluster import HEALED_SECONDS, controller_of, healed, led_by, millpond_command
from tests.support.load import Load, Reading
from tests.support.waiting import until

FAIL_OVER_SECONDS = 20.0
"""Most that a test waits for the next acknowledgement after what it did."""
STALL_SECONDS = 0.5
"""A longer stall of the machine and an election may together outlast a session."""


async def move(client: Client, topic: str, to: int) -> None:
    """Begin to move the first partition. A broker that a stall has fenced is waited for."""
    async with asyncio.timeout(HEALED_SECONDS):
        while True:
            with suppress(NotEnoughBrokers):
                await client.admin.reassign(topic, {0: [to]})
                return
            await asyncio.sleep(0.1)


def copied(cluster: LocalCluster, topic: str, broker_id: int) -> int:
    """How many bytes a broker has of the first partition."""
    partitions = cluster.data_dir / f"broker-{broker_id}" / "data" / "partitions"
    return sum(path.stat().st_size for path in partitions.glob(f"{topic}-0-*/*.log"))


def follows(cluster: LocalCluster, broker: int, events: str) -> list[dict[str, object]]:
    """What a broker, counted from 0, has logged under that name."""
    lines = (json.loads(line) for line in cluster.logs(broker).splitlines() if line.startswith("{"))
    return [line for line in lines if line["event"] == events]


@pytest.mark.gate
async def test_brokers_that_do_not_vote_do_everything_else(
    five: LocalCluster, client: Client, topic: str
) -> None:
    metadata = {path.parent.parent.name for path in five.data_dir.glob("broker-*/data/metadata")}
    assert metadata == {"broker-1", "broker-2", "broker-3"}, "what is followed is not kept on disk"
    assert [broker.voter for broker in await client.admin.brokers()] == [True, True, True, False, False]
    load = Load(topic, range(5))
    async with Reading(client, topic) as reading, load.running(client):
        await load.progress()
        address = five.bootstrap.split(",")[4]
        async with millpond.connect(address, timeout=30) as by_follower:
            assert len(await by_follower.admin.brokers()) == 5
            made = await by_follower.admin.create_topic(f"{topic}-5", partitions=2)
            assert made.name in [each.name for each in await client.admin.list_topics()]
            await by_follower.admin.delete_topic(made.name)
    assert not load.failures
    await reading.reaches(load)
    await load.audit(five.bootstrap)


@pytest.mark.timeout(300)  # five brokers, and five more starts of one
async def test_followers_and_voters_are_killed_in_turn_and_nothing_acknowledged_is_lost(
    five: LocalCluster, client: Client, topic: str
) -> None:
    """A follower; the voter that the other one follows; the controller; and a follower with a voter."""
    load = Load(topic, range(5))
    async with Reading(client, topic) as reading, load.running(client):
        await load.progress()
        controller = await controller_of(client)
        for victims in ((4,), (1 + controller % 3,), (controller,), (5, 1 + (controller + 1) % 3)):
            partition = await led_by(client, topic, victims[0])
            for victim in victims:
                five.kill(victim - 1)
            if len(victims) == 1:  # of two, a partition may have had two of its three replicas
                await load.progress(partition, timeout=FAIL_OVER_SECONDS)
                await load.progress()
            await five.aio.restart(*(victim - 1 for victim in victims))
            await healed(client)
            await load.progress()
    assert not load.failures
    await reading.reaches(load)
    await load.audit(five.bootstrap)


async def test_a_follower_that_is_paused_is_fenced_and_comes_back_with_the_metadata_of_meanwhile(
    five: LocalCluster, client: Client, topic: str
) -> None:
    """Voters restart meanwhile, so that none keeps the commands that it lacks: it gets the image whole."""
    load = Load(topic, range(5))
    async with load.running(client):
        await load.progress()
        partition = await led_by(client, topic, 4)
        five.pause(3)
        await load.progress(partition, timeout=FAIL_OVER_SECONDS)
        await becomes(client, 4, "fenced")
        await client.admin.create_topic(f"{topic}-m", partitions=3, replicas=1)
        for voter in range(3):
            await five.aio.restart(voter)
            await becomes(client, voter + 1, "running")
        five.resume(3)
        await becomes(client, 4, "running")
        async with millpond.connect(five.bootstrap.split(",")[3], timeout=30) as by_follower:
            async with asyncio.timeout(30):
                while f"{topic}-m" not in [each.name for each in await by_follower.admin.list_topics()]:
                    await asyncio.sleep(0.1)
        await client.admin.delete_topic(f"{topic}-m")
        await healed(client)
        await load.progress()
    assert not load.failures
    await load.audit(five.bootstrap)


async def test_a_consumer_reads_in_its_rack_and_never_backwards(
    five: LocalCluster, client: Client, topic: str
) -> None:
    """Also while the broker there is paused and comes back, and while others lead."""
    described = await client.admin.describe_topic(topic)
    near = {each.partition for each in described.partitions if 4 in each.replicas}
    load = Load(topic, range(5))
    async with (
        Reading(client, topic, read_from="nearest", rack="rack-4") as reading,
        load.running(client),
    ):

        async def reads_near() -> None:
            await until(
                lambda: {partition for partition, broker in reading.brokers().items() if broker == 4} == near
            )

        await load.progress()
        await reads_near()
        five.kill(0)
        await load.progress(timeout=FAIL_OVER_SECONDS)
        await reads_near()
        await five.aio.restart(0)
        await healed(client)
        five.pause(3)
        await load.progress(timeout=FAIL_OVER_SECONDS)
        await becomes(client, 4, "fenced")
        five.resume(3)
        await healed(client)
        await reads_near()
        await load.progress()
        await reading.reaches(load)
    await load.audit(five.bootstrap)


async def test_copies_of_a_partition_that_moves_are_throttled_and_a_move_is_cancelled(
    five: LocalCluster, client: Client
) -> None:
    # Half a minute for what is sent: the command that cancels the move has to come before its end.
    made = await client.admin.create_topic("big", partitions=1, replicas=1, config={"catch_up_rate": 1 << 17})
    (holder,) = made.partitions[0].replicas
    to = holder % BROKERS + 1
    async with client.producer() as producer:
        for _ in range(8):
            await producer.send("big", os.urandom(1 << 19))
    await move(client, "big", to)
    await until(lambda: copied(five, "big", to), seconds=HEALED_SECONDS)
    (moving,) = (await client.admin.describe_topic("big")).partitions
    assert moving.isr == (holder,)
    assert await millpond_command(five, "cluster", "rebalance", "--cancel") == [
        {"topic": "big", "partition": 0, "cancelled": True}
    ]
    (kept,) = (await client.admin.describe_topic("big")).partitions
    assert (kept.replicas, kept.isr) == ((holder,), (holder,))

    await client.admin.alter_topic("big", config={"catch_up_rate": 1 << 21})
    began = time.monotonic()
    await move(client, "big", to)
    async with asyncio.timeout(30):
        while (await client.admin.describe_topic("big")).partitions[0].replicas != (to,):
            await asyncio.sleep(0.05)
    assert time.monotonic() - began > 1, "4 MiB at 2 MiB a second, of which the first are free"
    await client.admin.delete_topic("big")


async def test_followers_keep_their_leadership_while_any_voter_is_paused(
    five: LocalCluster, client: Client, topic: str
) -> None:
    """Each voter in turn, the controller among them: what the followers lead is not interrupted for long."""
    load = Load(topic, range(5))
    async with load.running(client):
        await load.progress()
        for voter in (1, 2, 3):
            epochs = {broker.id: broker.epoch for broker in await client.admin.brokers()}
            stalls = Stalls()
            five.pause(voter - 1)
            await load.progress(timeout=FAIL_OVER_SECONDS)
            await becomes(client, voter, "fenced")
            await client.admin.create_topic(f"{topic}-{voter}", partitions=1, replicas=1)
            after = {broker.id: (broker.epoch, broker.state) for broker in await client.admin.brokers()}
            assert [after[key][0] for key in (4, 5)] == [epochs[key] for key in (4, 5)]
            if stalls.seconds < STALL_SECONDS:
                assert [after[key][1] for key in (4, 5)] == ["running", "running"]
            five.resume(voter - 1)
            await healed(client)
            await client.admin.delete_topic(f"{topic}-{voter}")
    assert not load.failures
    assert follows(five, 3, "subscription_over") or follows(five, 4, "subscription_over")
    await load.audit(five.bootstrap)


async def test_a_cluster_of_voters_and_followers_survives_the_death_of_all_its_brokers(
    five: LocalCluster, client: Client, topic: str
) -> None:
    """Followers start without a voter to follow, and wait for one."""
    load = Load(topic, range(5))
    async with load.running(client):
        await load.progress()
        for broker in range(5):
            five.kill(broker)
        await five.aio.restart(4, 3, 2, 1, 0)
        await load.progress(timeout=60)
        await healed(client)
    await load.audit(five.bootstrap)
