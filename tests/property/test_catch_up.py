"""Replicas that catch up under a throttle while producers write faster, on simulated brokers (rule 79)."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import Mock

import pytest

from millpond._transport.admin.topics import reassign
from millpond.backup._installing import create_topic
from millpond.cli.health import problems_of
from millpond.errors import InvalidConfig
from tests.sim.cluster import world as worlds
from tests.sim.cluster.script import health_problems, play, replica, state_of, within

RATE = 64 << 10
BATCH_BYTES = 32 << 10
THROTTLE_AT_LEVEL_26 = 10**18 + RATE + 1


async def fill(client, seconds, partition=0):
    """Write a backlog that takes this long to copy at RATE."""
    async with client.producer(compression="none") as producer:
        for _ in range(seconds * RATE // BATCH_BYTES):
            await producer.send("t", bytes(BATCH_BYTES), partition=partition)


@asynccontextmanager
async def writing_at_twice_the_rate(client):
    async def write():
        while True:
            await producer.send("t", bytes(BATCH_BYTES), partition=0)
            await asyncio.sleep(BATCH_BYTES / (2 * RATE))

    async with client.producer(compression="none") as producer:
        writer = asyncio.ensure_future(write())
        yield
        assert not writer.done()
        writer.cancel()
        await asyncio.wait([writer])


@pytest.mark.parametrize("seconds_of_partitions", [(10,), (8, 1, 1)])
def test_the_copies_of_a_rebalance_share_its_whole_throttle_on_top_of_new_writes(seconds_of_partitions):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=len(seconds_of_partitions), replicas=1)
        for partition, seconds in enumerate(seconds_of_partitions):
            await fill(client, seconds, partition)
        async with writing_at_twice_the_rate(client):
            began = world.loop.time()
            await client.admin.set_replicas("t", 3, throttle=RATE, timeout=60)
            assert 16 < world.loop.time() - began < 23, "two copies of 10 s each"
        assert (await client.admin.describe_topic("t")).config["catch_up_rate"] == "-1"

    play(story)


@pytest.fixture
def log(monkeypatch):
    """The logger of rebalances. The simulation keeps log records from `caplog`."""
    logger = Mock()
    monkeypatch.setattr("millpond.admin.rebalance._log", logger)
    return logger


async def rate_of(client, name="t"):
    return int((await client.admin.describe_topic(name)).config["catch_up_rate"])


@pytest.mark.parametrize("then", ["rerun", "rerun unthrottled", "rerun later", "rebalance", "cancel"])
def test_an_interrupted_rebalance_keeps_its_throttle_until_it_is_rerun_or_cancelled(then):
    async def story(world, client):
        admin = client.admin
        await admin.create_topic("t", partitions=1, replicas=1)
        await fill(client, 10)
        began = world.loop.time()
        call = asyncio.ensure_future(admin.set_replicas("t", 3, throttle=RATE))
        await asyncio.sleep(3)
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()
        await asyncio.sleep(3)
        assert (await admin.describe_topic("t")).partitions[0].throttle == RATE
        assert len(state_of(world, "t").isr) == 1
        if then == "rerun later":
            await within(20, lambda: len(state_of(world, "t").isr) == 3)
        if then == "cancel":
            assert await admin.cancel_moves() == [("t", 0)]
        elif then == "rerun unthrottled":
            await admin.set_replicas("t", 3, timeout=5)
        else:
            if then == "rebalance":
                await admin.rebalance(replicas=3, throttle=RATE, timeout=60)
            else:
                await admin.set_replicas("t", 3, throttle=RATE, timeout=60)
            assert world.loop.time() - began > 16, "two copies of 10 s each"
        assert len(state_of(world, "t").isr) == (1 if then == "cancel" else 3)
        assert state_of(world, "t").throttle == 0

    play(story)


def test_a_rebalance_keeps_any_limit_that_a_user_has_set():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1, replicas=1, config={"catch_up_rate": 3333333})
        await client.admin.rebalance(replicas=3)
        await client.admin.cancel_moves()
        assert await rate_of(client) == 3333333

    play(story)


def test_an_older_client_learns_that_its_throttle_would_be_ignored():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1, replicas=1)
        with pytest.raises(InvalidConfig) as raised:
            await client.admin.alter_topic("t", config={"catch_up_rate": THROTTLE_AT_LEVEL_26})
        assert raised.value.key == "catch_up_rate"

    play(story)


@pytest.mark.parametrize(("throttle", "warnings"), [(RATE, 1), (None, 0)])
def test_a_rebalance_warns_if_a_topics_own_rate_overrides_its_throttle(throttle, warnings, log):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1, replicas=1, config={"catch_up_rate": RATE})
        await client.admin.set_replicas("t", 3, throttle=throttle)
        assert (log.warning.call_count, await rate_of(client)) == (warnings, RATE)

    play(story)


def test_a_restored_or_mirrored_topic_gets_a_users_rate_but_not_the_throttle_of_a_rebalance():
    async def story(world, client):
        for name, rate, copied in ("t", THROTTLE_AT_LEVEL_26, -1), ("u", RATE + 1, RATE + 1):
            config = {"catch_up_rate": str(rate)}
            owner = {"name": name, "partitions": 1, "replicas": 1, "min_insync": 1, "config": config}
            await create_topic(client.connection, owner, None)
            await create_topic(client.connection, {**owner, "name": f"{name}.high"}, owner)
            assert [await rate_of(client, each) for each in (name, f"{name}.high")] == [copied] * 2

    play(story)


def test_a_move_to_a_stopped_broker_takes_no_share():
    async def story(world, client):
        connection = client.connection
        await client.admin.create_topic("t", partitions=2, replicas=1)
        await client.admin.reassign("t", {0: [1], 1: [1]}, wait=True)
        await fill(client, 10, partition=0)
        await fill(client, 10, partition=1)
        await reassign(connection, "t", {1: [1, 4]}, connection.deadline(None), RATE)
        world.hosts[4].kill()
        await within(30, lambda: world.image.brokers[4].is_lost)
        await reassign(connection, "t", {0: [1, 2]}, connection.deadline(None), RATE)
        await within(12, lambda: 2 in state_of(world, "t").isr)

    play(story, brokers=4)


def test_a_returning_replica_catches_up_at_the_brokers_rate_on_top_of_new_writes(monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        await client.admin.reassign("t", {0: [1, 2, 3]}, wait=True)
        world.hosts[3].kill()
        await within(30, lambda: 3 not in state_of(world, "t").isr)
        await fill(client, 40)
        async with writing_at_twice_the_rate(client):
            world.hosts[3].start()
            await asyncio.sleep(20)  # the first push is free, and can have 16 s
            assert 3 not in state_of(world, "t").isr
            assert not health_problems(world, "losing_ground")
            await within(25, lambda: 3 in state_of(world, "t").isr)

    def config_of(*arguments):
        config = usual_config_of(*arguments)
        return replace(config, limits=replace(config.limits, catch_up_bytes_per_second=RATE))

    usual_config_of = worlds.config_of
    monkeypatch.setattr(worlds, "config_of", config_of)
    play(story)


@pytest.mark.parametrize("limit", [RATE, RATE + 1])
def test_a_topics_rate_is_a_hard_limit_and_a_replica_that_loses_ground_is_a_warning(limit):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1, replicas=1, config={"catch_up_rate": limit})
        await client.admin.reassign("t", {0: [1]}, wait=True)
        await fill(client, 4)
        async with writing_at_twice_the_rate(client):
            began = world.loop.time()
            await client.admin.reassign("t", {0: [1, 2]})
            await within(20, lambda: health_problems(world, "losing_ground").keys() == {1})
            assert replica(world, 2, "t").log.size_bytes < (world.loop.time() - began + 1.1) * limit
            problems = {problem.name: problem for problem in problems_of(await client.admin.status())}
            assert not problems["losing_ground"].harmful
            unwarned = problems_of(replace(await client.admin.status(), troubles={}))
            assert problems["under_replicated"].do not in [problem.do for problem in unwarned]
            await client.admin.alter_topic("t", config={"catch_up_rate": -1})
            await within(5, lambda: 2 in state_of(world, "t").isr)
            await within(2, lambda: not health_problems(world, "losing_ground"))

    play(story)
