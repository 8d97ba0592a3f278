"""A loop that receives until it gets nothing has drained the queue (rule Q22), on simulated brokers."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from millpond.client import Client
from millpond.receipts import Outcome
from millpond.wire.errors import NotLeader
from tests.sim.cluster.script import play, replica, state_of, within
from tests.sim.cluster.world import World


async def drain(client: Client, each: int = 500) -> list[bytes | None]:
    values = []
    while got := await client.receipts.receive("jobs", "g", each):
        values += [message.value for message in got]
        assert not any(await client.receipts.settle(Outcome(message.receipt) for message in got))
    return values


@pytest.mark.parametrize(
    ("settings", "count"),
    [({}, 1501), ({"fair": "key"}, 1501), ({"filter": "key = last"}, 1)],
    ids=["plain", "turns", "filter"],
)
def test_a_new_queue_gives_all_of_its_partitions_and_priorities(settings: dict[str, Any], count: int) -> None:
    async def story(_world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=3)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"job"] * 1500, keys=[b"%d" % (n % 9) for n in range(1500)])
            await producer.send("jobs", b"job", key=b"last", priority="background")
        await client.admin.alter_queue("jobs", "g", **settings)
        assert len(await drain(client)) == count

    play(story)


def test_a_fresh_leader_gives_the_rest() -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=2)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"job"] * 50, partition=0)
        assert len(await client.receipts.receive("jobs", "g", 10)) == 10
        world.hosts[state_of(world, "jobs").leader].kill()
        assert len(await drain(client)) == 40

    play(story)


def test_a_partition_without_a_leader_is_not_taken_for_empty_and_holds_up_no_other() -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=2, replicas=1)
        async with client.producer() as producer:
            await producer.send("jobs", b"there", partition=1)
        world.hosts[state_of(world, "jobs").leader].kill()
        await within(30, lambda: client.connection.view.leader("jobs", 0) is None)
        assert [each.value for each in await client.receipts.receive("jobs", "g", 5, 20)] == [b"there"]
        with pytest.raises(NotLeader):
            await client.receipts.receive("jobs", "g", timeout=2)

    play(story)


def test_a_rate_ends_a_call_at_once() -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.alter_queue("jobs", "g", rate=0.01)
        async with client.producer() as producer:
            await producer.send_many("jobs", [b"job"] * 50)
        began = world.loop.time()
        assert len(await drain(client)) < 3
        assert world.loop.time() - began < 1

    play(story)


def test_offsets_without_a_message_are_not_taken_for_the_end() -> None:
    async def story(_world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer(transactional_id="t") as producer:
            for value in (b"first", b"second"):
                with suppress(KeyError):
                    async with producer.transaction():
                        await producer.send_many("jobs", [b"aborted"] * 3)
                        raise KeyError
                async with producer.transaction():
                    await producer.send("jobs", value)
        await asyncio.sleep(1)
        assert await drain(client, 1) == [b"first", b"second"]

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("outcome", ["release", "nack"])
def test_a_message_without_a_delay_is_ready_at_a_leader_whose_clock_is_behind(outcome: Any) -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            await producer.send("jobs", b"job")
        leader = world.hosts[state_of(world, "jobs").leader]
        leader.clock.skew_ms = 25_000
        (message,) = await client.receipts.receive("jobs", "g")
        assert await client.receipts.settle([Outcome(message.receipt, outcome, 0)]) == [None]
        leader.kill()
        assert await drain(client) == [b"job"]

    play(story)


async def peeked(client: Client) -> int:
    return len(await client.admin.peek("jobs", "g"))


async def drained(client: Client) -> int:
    return len(await drain(client))


@pytest.mark.parametrize("count", [peeked, drained])
def test_a_new_leader_knows_what_its_predecessor_has_acknowledged_last(count: Any) -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=1, replicas=3)
        await client.admin.alter_queue("jobs", "g")
        first, second, third = state_of(world, "jobs").replicas
        async with client.producer() as producer:
            await producer.send("jobs", b"job")
            world.hosts[first].kill()
            world.hosts[third].pause()  # so the next leader commits nothing for a while
        await within(30, lambda: client.connection.view.leader("jobs", 0).id == second)
        await asyncio.sleep(20)  # until the group's coordinator works without those two
        assert replica(world, second, "jobs").high_watermark == 0
        world.loop.call_later(2, world.hosts[third].resume)
        assert await count(client) == 1

    play(story, brokers=5, voters=5)
