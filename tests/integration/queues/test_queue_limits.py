"""Work queues that are full, and what retention leaves them, on a real broker."""

from __future__ import annotations

import asyncio
import urllib.request
from datetime import UTC, datetime, timedelta

import pytest

from millpond.client import Client
from millpond.errors import PartialDelivery, QueueFull
from millpond.testing import LocalCluster

WAIT_SECONDS = 60


async def test_a_full_queue_refuses_exactly_what_does_not_fit(client: Client, millpond_topic: str) -> None:
    """Rule Q13."""
    topic, group = millpond_topic, f"{millpond_topic}-g"
    await client.admin.create_topic(topic, partitions=2)
    await client.admin.alter_queue(topic, group, depth=5)
    await client.admin.purge(topic, group)  # a broker that begins to lead first has to learn how far it is
    async with client.producer() as producer:
        for number in range(3):
            await producer.send(topic, b"%d" % number, partition=number % 2)
        with pytest.raises(PartialDelivery) as partial:
            await producer.send_many(topic, [b"more"] * 4, partition=0)
        assert [type(error) for error in partial.value.failed.values()] == [QueueFull, QueueFull]
        with pytest.raises(QueueFull) as refused:
            await producer.send(topic, b"one more", partition=1)
        assert (refused.value.group, refused.value.depth, refused.value.retriable) == (group, 5, True)
        async with client.worker(topic, group=group) as worker:
            (message,) = await worker.poll(max_messages=1, timeout=WAIT_SECONDS)
            await message.ack()
        await producer.send(topic, b"now there is room", partition=1)


async def test_messages_older_than_the_queue_allows_are_not_handled(
    client: Client, millpond_topic: str
) -> None:
    topic, group = millpond_topic, f"{millpond_topic}-g"
    await client.admin.create_topic(topic, partitions=1)
    await client.admin.alter_queue(topic, group, ttl=3600)
    async with client.producer() as producer:
        await producer.send(topic, b"old", timestamp=datetime.now(UTC) - timedelta(hours=2))
        await producer.send(topic, b"new")
    async with client.worker(topic, group=group) as worker, asyncio.timeout(WAIT_SECONDS):
        (message,) = await worker.poll(timeout=WAIT_SECONDS)
        assert message.value == b"new"
        while (await client.admin.describe_queue(topic, group)).expired != 1:
            await asyncio.sleep(0.05)


async def test_retention_waits_for_a_queue() -> None:
    """Rule Q12."""
    config = {"limits.upkeep_ms": 100}
    with LocalCluster(config=config) as cluster:
        async with cluster.client() as client:
            admin = client.admin
            await admin.create_topic("jobs", partitions=1, config={"retention_ms": 1, "segment_bytes": 4096})
            await admin.create_topic("news", partitions=1, config={"retention_ms": 1, "segment_bytes": 4096})
            await admin.alter_queue("jobs", "workers", lease=30)
            async with client.producer() as producer:
                for topic in ("jobs", "news"):
                    for _ in range(4):
                        await producer.send(topic, b"x" * 4000)
            await _begins_late(client, "news")
            assert await admin.list_offsets("jobs") == {("jobs", 0): 0}
            await _told(cluster, "ready", 4)
            await admin.alter_topic("jobs", config={"retention_bytes": 9000})
            await _told(cluster, "cut_total", 1)
            await admin.alter_topic("jobs", unset=["retention_bytes"])
            before = (await admin.list_offsets("jobs"))["jobs", 0]  # type: ignore[index] # it is equal
            await admin.purge("jobs", "workers")
            await _begins_late(client, "jobs", before)


async def _begins_late(client: Client, topic: str, before: int = 0) -> None:
    async with asyncio.timeout(WAIT_SECONDS):
        while (await client.admin.list_offsets(topic))[topic, 0] <= before:  # type: ignore[index] # it is equal
            await asyncio.sleep(0.05)


async def _told(cluster: LocalCluster, name: str, value: int) -> None:
    """Wait for a metric of the queue."""
    line = f'millpond_queue_{name}{{topic="jobs",group="workers"}} {value}\n'
    async with asyncio.timeout(WAIT_SECONDS):
        while line not in await asyncio.to_thread(_metrics, cluster):
            await asyncio.sleep(0.05)


def _metrics(cluster: LocalCluster) -> str:
    with urllib.request.urlopen(f"http://{cluster.http_address(0)}/metrics", timeout=10) as answer:
        text: str = answer.read().decode()
    return text
