"""Every combination of what can be wrong when three replicas return from a power loss (rules 50 and 51)."""

import asyncio
from itertools import product

import pytest

from tests.sim.cluster.disks import forgettable
from tests.sim.cluster.script import health_problems, play, replica, state_of, values_of, within

VALUES = [b"%d" % number for number in range(6)]
LEADER, FOLLOWER, THIRD = REPLICAS = 4, 5, 6
TOPICS = {
    "default": {"min_insync": 2},
    "one": {"min_insync": 1},
    "interval": {"min_insync": 2, "config": {"flush": "interval", "flush_interval_ms": 100}},
}
LOSSES = [(None, "nothing"), *product((LEADER, FOLLOWER), ("no trace", "torn", "checkpoint"))]


@pytest.mark.parametrize("is_blocked", [False, True])
@pytest.mark.parametrize("third_lags", [False, True])
@pytest.mark.parametrize(("forgetful", "trace"), LOSSES)
def test_nothing_is_lost_and_two_whole_copies_take_writes(forgetful, trace, third_lags, is_blocked):
    async def send(client, values):
        async with client.producer(delivery_timeout=60) as producer:
            for topic, value in product(TOPICS, values):
                await producer.send(topic, value)

    async def story(world, client):
        for topic, settings in TOPICS.items():
            await client.admin.create_topic(topic, partitions=1, **settings)
            await client.admin.reassign(topic, {0: list(REPLICAS)}, wait=True)
        await within(60, lambda: all(state_of(world, topic).leader == LEADER for topic in TOPICS))
        logs = [replica(world, forgetful, topic).log for topic in TOPICS if forgetful]
        await send(client, VALUES[:2])
        if third_lags:
            world.hosts[THIRD].kill()
        await asyncio.sleep(3)
        places = [(log._segments.last.path, log.size_bytes + 20 * (trace == "torn")) for log in logs]
        await send(client, VALUES[2:4])
        await within(60, lambda: trace != "checkpoint" or not any(map(forgettable, logs)))
        await send(client, VALUES[4:])
        await asyncio.sleep(0.2)
        for broker in reversed(REPLICAS):
            if world.hosts[broker].owner is not None:
                world.hosts[broker].kill(power=True)
                await within(10, lambda broker=broker: world.image.brokers[broker].is_lost)
        for place in places:
            world.hosts[forgetful].disk.cut(*place)
        if is_blocked:
            winner = FOLLOWER if forgetful == LEADER else LEADER
            world.network.block(winner, [each for each in REPLICAS if each != winner])
        for broker in REPLICAS:
            world.hosts[broker].start()
        if is_blocked and forgetful and third_lags:  # nobody reaches the only whole copy
            await asyncio.sleep(45)
            world.network.repair_all()
        await send(client, [b"next"])
        world.network.repair_all()
        await within(60, world.is_whole)
        for topic in TOPICS:
            assert await values_of(client, topic) == [*VALUES, b"next"], topic
        assert not health_problems(world, "records_set_aside")

    play(story, brokers=6)
