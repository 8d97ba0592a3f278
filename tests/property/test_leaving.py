"""Whole simulated brokers that leave their cluster, or are lost for good (rule 46)."""

import pytest

from millpond.errors import InvalidRequest, NotEnoughBrokers, OperationTimeout
from tests.sim.cluster.script import play
from tests.support.waiting import until


def holders(world, topic):
    partitions = world.image.topics[world.image.topic_ids[topic]].partitions
    return {member for each in partitions for member in each.replicas}


async def lose(world, broker):
    world.hosts[broker].kill()
    await until(lambda: world.image.brokers[broker].is_lost, seconds=30)


def test_a_broker_that_was_emptied_gets_no_new_partitions_until_the_next_rebalance():
    async def story(world, client):
        admin = client.admin
        await admin.create_topic("before", partitions=4, replicas=1)
        await admin.rebalance(without=[4])
        world.hosts[4].kill()
        world.hosts[4].start()
        await until(world.is_whole, seconds=30)
        await admin.create_topic("after", partitions=8)
        await admin.alter_topic("before", partitions=12)
        assert holders(world, "after") == holders(world, "before") == {1, 2, 3}
        assert [each.id for each in await admin.brokers() if each.leaving] == [4]
        with pytest.raises(NotEnoughBrokers):
            await admin.create_topic("wide", replicas=4)

        await admin.rebalance()
        await admin.create_topic("wide", replicas=4)

    play(story, brokers=4)


def test_only_a_stopped_broker_without_replicas_is_forgotten():
    async def story(world, client):
        admin = client.admin
        await admin.create_topic("orders", partitions=4)
        with pytest.raises(InvalidRequest, match="still running"):
            await admin.forget_broker(4)
        await lose(world, 4)
        with pytest.raises(InvalidRequest, match="rebalance --without 4"):
            await admin.forget_broker(4)
        await admin.rebalance(without=[4])
        await admin.forget_broker(4)
        assert [each.id for each in await admin.brokers()] == [1, 2, 3]
        assert (await admin.status()).silent == {}

    play(story, brokers=4)


def test_a_rebalance_moves_what_it_can_and_names_a_partition_that_is_lost():
    async def story(world, client):
        await client.admin.create_topic("scratch", partitions=4, replicas=1)
        await client.admin.create_topic("orders", partitions=4)
        await lose(world, 4)
        with pytest.raises(InvalidRequest, match=r"scratch-\d cannot be moved"):
            await client.admin.rebalance(without=[4])
        assert holders(world, "orders") == {1, 2, 3}

    play(story, brokers=4)


def test_a_rebalance_says_why_it_waits():
    async def story(world, client):
        await client.admin.create_topic("scratch", partitions=4, replicas=1)
        reasons = set()
        async with client.producer() as producer:
            for partition in range(4):
                await producer.send("scratch", b"x", partition=partition)
        for other in (1, 2, 3):
            world.network.stall(4, other, "replication")
        world.loop.call_later(2, world.hosts[4].kill)
        with pytest.raises(OperationTimeout, match=r"waits for scratch-\d"):
            await client.admin.rebalance(
                without=[4],
                timeout=20,
                on_progress=lambda progress: reasons.update(progress.waiting.values()),
            )
        assert reasons == {"it has no leader; broker 4 is unavailable"}

    play(story, brokers=4)


@pytest.mark.parametrize("replicas", [1, 2])
def test_fewer_replicas_apply_to_user_topics_while_internal_topics_keep_three(replicas):
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=2)
        async with client.producer() as producer:
            await producer.send("orders", b"kept")
        async with client.consumer("orders", group="billing", stop="end") as consumer:
            assert [record.value async for record in consumer] == [b"kept"]

        await client.admin.rebalance(replicas=replicas)

        topics = world.image.topics.values()
        counts = {topic.name: {len(each.replicas) for each in topic.partitions} for topic in topics}
        assert counts.pop("orders") == {replicas}
        assert counts["_groups"] == {3}
        assert await client.admin.rebalance(replicas=replicas) == []

    play(story, brokers=3)
