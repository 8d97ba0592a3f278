"""The dead letters of every priority get the retention of `TOPIC.dlq` (rule Q8), on simulated brokers."""

import asyncio

from millpond_broker.core.metadata.commands import SetTopicConfig
from millpond_broker.queues.backlog import SEEN_SECONDS
from tests.sim.cluster.script import play

DAY_MS = 86_400_000


async def reject(client, topic, *priorities):
    await client.admin.create_topic(topic, partitions=1, exist_ok=True)
    async with client.producer() as producer, client.worker(topic, group="g") as worker:
        for priority in priorities:
            await producer.send(topic, b"x", priority=priority)
            (message,) = await worker.poll(timeout=10)
            await message.reject("bad")
    await asyncio.sleep(1)


def topic_of(world, name):
    return world.image.topics[world.image.topic_ids[name]]


def test_existing_and_later_dead_letter_topics_follow_except_those_that_a_user_created():
    async def story(world, client):
        await reject(client, "jobs", "normal", "high")
        await client.admin.create_topic("jobs.critical.dlq", config={"retention_ms": 5 * DAY_MS})
        await reject(client, "jobs", "critical")
        await client.admin.alter_topic("jobs.dlq", config={"retention_ms": DAY_MS, "retention_bytes": 10**9})
        await reject(client, "jobs", "low")
        for name in ("jobs.high.dlq", "jobs.low.dlq"):
            assert topic_of(world, name).config == topic_of(world, "jobs.dlq").config
        assert topic_of(world, "jobs.critical.dlq").config.retention_ms == 5 * DAY_MS
        await client.admin.alter_topic("jobs.dlq", unset=["retention_bytes"])
        assert topic_of(world, "jobs.low.dlq").config.retention_bytes is None

    play(story, brokers=1, voters=1)


def test_an_upgrade_extends_the_default_retention_and_shortens_none():
    async def story(world, client):
        for topic, retention_ms in (("short", DAY_MS), ("long", 900 * DAY_MS), ("forever", -1)):
            await reject(client, topic, "normal", "high", "low")
            await client.admin.alter_topic(f"{topic}.low.dlq", config={"retention_ms": 2 * DAY_MS})
            setting = ("retention_ms", str(retention_ms))
            # As an older broker does, change only the topic itself.
            change = SetTopicConfig(topic_of(world, f"{topic}.dlq").topic_id, (setting,), ())
            await world.hosts[1].broker.change(change)
        await reject(client, "sized", "normal", "high")
        by_size = (("retention_ms", "-1"), ("retention_bytes", str(10**9)))
        await world.hosts[1].broker.change(SetTopicConfig(topic_of(world, "sized.dlq").topic_id, by_size, ()))
        await asyncio.sleep(SEEN_SECONDS + 5)
        assert topic_of(world, "sized.high.dlq").config.retention_ms == 30 * DAY_MS, "its only bound"
        for topic, retention_ms in (("short", 30 * DAY_MS), ("long", 900 * DAY_MS), ("forever", None)):
            assert topic_of(world, f"{topic}.high.dlq").config.retention_ms == retention_ms
            assert topic_of(world, f"{topic}.low.dlq").config.retention_ms == 2 * DAY_MS, "it was chosen"

    play(story, brokers=1, voters=1)
