"""Whole simulated brokers that balance themselves (rule 55)."""

import asyncio
from collections import Counter

import pytest

from millpond.errors import InvalidConfig, InvalidRequest
from millpond_broker.core.cluster.balancer import SETTLE_MS
from millpond_broker.core.replication.throttle import Throttle
from millpond_broker.replication import replica_manager
from tests.sim.cluster.script import play, state_of, values_of, within

SETTLE_SECONDS = SETTLE_MS / 1000


def states(world):
    return [each for topic in world.image.topics.values() for each in topic.partitions]


def held(world):
    return Counter(member for each in states(world) for member in each.replicas)


def is_even(world, *brokers):
    counts, led = held(world), Counter(each.leader for each in states(world))
    return (
        world.image.balancing.status == "balanced"
        and counts.keys() == led.keys() == set(brokers)
        and max(counts.values()) - min(counts.values()) <= 1
    )


async def leave_out(world, *brokers):
    for each in brokers:
        world.hosts[each].kill()
    await within(30, lambda: all(world.image.brokers[each].is_lost for each in brokers))


def watch_copies(world):
    """Fail if a change of a partition's replicas ever leaves fewer of them, or fewer in sync."""
    before = {}

    def look():
        for topic in world.image.topics.values() if before.get("topics") is not world.image.topics else ():
            for number, state in enumerate(topic.partitions):
                old = before.get((topic.topic_id, number), state)
                before[topic.topic_id, number] = state
                assert len(state.target) >= len(old.target)
                if not {*old.replicas} <= {*state.replicas}:
                    assert len(state.isr) >= min(len(old.isr), len(old.target)), (old, state)
        before["topics"] = world.image.topics

    world.on_round.append(look)


@pytest.mark.parametrize("lost", [1, 5])
def test_three_brokers_grow_to_five_and_lose_one_under_load(lost):
    async def story(world, client):
        await leave_out(world, 4, 5)
        await client.admin.create_topic("orders", partitions=10)
        await client.admin.balance(on=True, replace_after=20)
        watch_copies(world)
        sent = []

        async def send():
            async with client.producer() as producer:
                while True:
                    sent.append(b"%d" % len(sent))
                    await producer.send("orders", sent[-1], partition=len(sent) % 10)
                    await asyncio.sleep(0.3)

        sending = asyncio.ensure_future(send())
        world.hosts[4].start(), world.hosts[5].start()
        await within(120, lambda: held(world)[5] > 2)
        await leave_out(world, lost)  # in the middle of the moves
        await within(200, lambda: is_even(world, *{1, 2, 3, 4, 5} - {lost}))
        assert not sending.done()
        sending.cancel()
        await asyncio.wait([sending])
        assert [it for it in sorted(await values_of(client, "orders"), key=int) if it != sent[-1]] == sent[
            :-1
        ]

    play(story, brokers=5)


def test_it_rests_for_a_short_absence_and_keeps_a_replica_that_nobody_can_take():
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=3)
        assert (await client.admin.balance()).status == "off"
        with pytest.raises(InvalidConfig, match="at least 10 s"):
            await client.admin.balance(on=True, replace_after=1)
        await client.admin.balance(on=True, replace_after=40)
        with pytest.raises(InvalidRequest, match="balance off"):
            await client.admin.drain(1)
        await leave_out(world, 3)
        await asyncio.sleep(30)
        assert (await client.admin.balance()).status == "resting: broker 3 is away, and is not replaced yet"
        await within(60, lambda: "no broker is left to take" in world.image.balancing.status)
        assert held(world)[3] == held(world)[1]

    play(story)


def test_a_move_is_throttled_ends_under_faster_writes_and_can_be_paused():
    async def story(world, client):
        await leave_out(world, 4)
        await client.admin.create_topic("big", partitions=1)
        async with client.producer(compression="none") as producer:
            for _ in range(80):
                await producer.send("big", bytes(16 << 10))
            world.hosts[4].start()
            await within(30, world.is_whole)
            await asyncio.sleep(SETTLE_SECONDS + 5)
            assert not held(world)[4], "it is off"
            await client.admin.balance(on=True, throttle=64 << 10)  # 20 s for a lone move
            began = world.loop.time()
            await client.admin.reassign("big", {0: [*state_of(world, "big").replicas[:2], 4]})
            assert (await client.admin.balance(on=False)).status.startswith("off, and finishing")
            while state_of(world, "big").adding:
                await producer.send("big", bytes(48 << 10))
                await asyncio.sleep(0.5)
                assert world.loop.time() - began < 30
            assert world.loop.time() - began > 10
            await within(30, lambda: not world.image.balancing.status)

    play(story, brokers=4)


def test_the_copy_of_a_partition_that_refuses_writes_leaves_no_debt_for_later_copies(monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1, replicas=2)
        await client.admin.create_topic("small", partitions=1, replicas=2)
        for topic in "orders", "small":
            await client.admin.reassign(topic, {0: (1, 2)}, wait=True)
        async with client.producer(compression="none") as producer:
            await producer.send("small", b"one")
            for _ in range(60):
                await producer.send("orders", bytes(64 << 10))
        await client.admin.reassign("small", {0: (1, 3)}, wait=True)
        world.hosts[2].kill()
        await within(20, lambda: state_of(world, "orders").isr == (1,))
        await client.admin.reassign("orders", {0: (1, 3)}, wait=True)
        await client.admin.reassign("small", {0: (1, 3, 4)})
        await within(30, lambda: 4 in state_of(world, "small").isr)

    monkeypatch.setattr(replica_manager, "Throttle", lambda _rate: Throttle(64 << 10))
    play(story, brokers=4)


def test_a_partition_that_refuses_writes_is_copied_at_once_beside_throttled_moves():
    async def story(world, client):
        await client.admin.create_topic("archive", partitions=5)
        await client.admin.create_topic("orders", partitions=1, replicas=2)
        await client.admin.reassign("archive", dict.fromkeys(range(5), (1, 2, 4)), wait=True)
        await client.admin.reassign("orders", {0: (1, 4)}, wait=True)
        async with client.producer(compression="none") as producer:
            for topic, number in [*(("archive", number) for number in range(5)), ("orders", 0)]:
                for _ in range(10):
                    await producer.send(topic, bytes(64 << 10), partition=number)
            await leave_out(world, 4)
            await client.admin.balance(on=True, replace_after=10, throttle=64 << 10)
            await within(60, lambda: any(each.adding for each in states(world)))
            async with asyncio.timeout(3):
                await producer.send("orders", b"next")
        assert sum(len(state_of(world, "archive", number).isr) for number in range(5)) == 10

    play(story, brokers=4)
