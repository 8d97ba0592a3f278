"""Work queues as administrators see them, on a real broker."""

from __future__ import annotations

import pytest

from millpond import Backoff
from millpond.admin.queues import QueueSettings
from millpond.client import Client
from millpond.errors import InvalidConfig, InvalidRequest, UnknownGroup, UnknownTopic

pytestmark = pytest.mark.everyday


async def test_a_queue_is_there_once_its_first_worker_has_come(client: Client, millpond_topic: str) -> None:
    """Rule Q0."""
    admin, group = client.admin, f"{millpond_topic}-g"
    await admin.create_topic(millpond_topic, partitions=3)
    assert await admin.list_queues(millpond_topic) == []
    await admin.set_queue_defaults(f"{millpond_topic[:-1]}*", order="key", retries=[1, 2.5])
    async with client.producer() as producer:
        await producer.send(millpond_topic, b"job")
    async with client.worker(millpond_topic, group=group) as worker:
        assert len(await worker.poll(timeout=20.0)) == 1
        (queue,) = await admin.list_queues(millpond_topic)
    assert queue.as_dict() | {"topic": "", "group": ""} == {
        "topic": "",
        "group": "",
        "retries": [1.0, 2.5],
        "lease": 120.0,
        "ttl": None,
        "depth": None,
        "rate": None,
        "order": "key",
        "dead_letter": True,
        "paused": False,
        "webhook": None,
        "fair": None,
        "filter": None,
        "give_up_after": None,
        "depth_per_key": None,
        "on_dead": "skip",
        "paused_keys": 0,
    }
    await admin.set_queue_defaults(f"{millpond_topic[:-1]}*")
    assert await admin.queue_defaults() == {}
    with pytest.raises(InvalidRequest, match="belongs to workers"):
        async with client.consumer(millpond_topic, group=group) as consumer:
            await consumer.poll(timeout=20.0)


async def test_settings_are_changed_one_by_one(client: Client, millpond_topic: str) -> None:
    admin = client.admin
    await admin.create_topic(millpond_topic, partitions=1)
    with pytest.raises(UnknownGroup):
        await admin.pause_queue(millpond_topic, "g")
    await admin.alter_queue(millpond_topic, "g", retries=Backoff(1, maximum=4, total=10), lease=30, depth=9)
    await admin.pause_queue(millpond_topic, "g")
    made = await admin.alter_queue(millpond_topic, "g", lease=None, rate=0.5, ttl=60)
    assert made.settings == QueueSettings(retries=(1.0, 2.0, 4.0), ttl=60, depth=9, rate=0.5, paused=True)
    await admin.resume_queue(millpond_topic, "g")
    assert not (await admin.list_queues(millpond_topic))[0].settings.paused
    with pytest.raises(UnknownTopic):
        await admin.alter_queue("nothing-there", "g", lease=30)


async def test_a_paused_queue_hands_out_nothing(client: Client, millpond_topic: str) -> None:
    topic, group = millpond_topic, f"{millpond_topic}-g"
    await client.admin.create_topic(topic, partitions=1)
    await client.admin.alter_queue(topic, group)
    await client.admin.pause_queue(topic, group)
    async with client.producer() as producer:
        await producer.send(topic, b"job")
    async with client.worker(topic, group=group) as worker:
        assert await worker.poll(timeout=0.5) == []
        assert (await client.admin.describe_queue(topic, group)).paused
        await client.admin.resume_queue(topic, group)
        assert len(await worker.poll(timeout=60.0)) == 1


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("retries", "5"),
        ("retries", [-1]),
        ("lease", 0.5),
        ("ttl", float("nan")),
        ("depth", 0),
        ("depth", 1.5),
        ("rate", 0),
        ("rate", True),
        ("order", "keys"),
        ("dead_letter", 1),
    ],
)
async def test_a_bad_value_is_named_by_its_key(
    client: Client, millpond_topic: str, key: str, value: object
) -> None:
    await client.admin.create_topic(millpond_topic, partitions=1)
    with pytest.raises(InvalidConfig) as refused:
        await client.admin.alter_queue(millpond_topic, "g", **{key: value})  # type: ignore[arg-type] # some are wrong
    assert refused.value.key == key


async def test_a_name_of_consumers_is_refused_to_workers(client: Client, millpond_topic: str) -> None:
    """Rule G2."""
    await client.admin.create_topic(millpond_topic, partitions=1)
    group = f"{millpond_topic}-readers"
    async with client.consumer(millpond_topic, group=group) as consumer:
        await consumer.poll(timeout=0.1)
        with pytest.raises(InvalidRequest, match="belongs to consumers"):
            await client.admin.alter_queue(millpond_topic, group, lease=30)
        async with client.worker(millpond_topic, group=group) as worker:
            with pytest.raises(InvalidRequest, match="belongs to consumers"):
                await worker.poll(timeout=60.0)
            with pytest.raises(InvalidRequest, match="belongs to consumers"):
                await worker.run(print)


async def test_compacted_topics_have_no_queues(client: Client, millpond_topic: str) -> None:
    """Compaction would remove messages that nobody has handled."""
    await client.admin.create_topic(millpond_topic, config={"cleanup_policy": "compact"})
    with pytest.raises(InvalidRequest, match="compacted"):
        await client.admin.alter_queue(millpond_topic, "g", rate=1)
    with pytest.raises(InvalidRequest, match="compacted"):
        async with client.worker(millpond_topic, group="g") as worker:
            await worker.run(print)
