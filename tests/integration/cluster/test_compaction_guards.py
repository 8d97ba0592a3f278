"""What compaction, retention and trimming leave alone, and what they remove from every disk."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from millpond.client import Client
from millpond.errors import InvalidConfig
from millpond.testing import LocalCluster
from tests.support.cluster import healed
from tests.support.waiting import until

pytestmark = pytest.mark.alone  # the cleaner has the lowest priority, so other clusters would starve it

COMPACT = {"cleanup_policy": "compact"}


@pytest_asyncio.fixture
async def people(client: Client) -> AsyncIterator[str]:
    """A compacted topic on all brokers, in which Ann's address was deleted and Bob's was not."""
    await healed(client, elect=False)
    name = f"people-{uuid.uuid4().hex[:8]}"
    await client.admin.create_topic(name, partitions=1, replicas=3, config=COMPACT)
    async with client.producer() as producer:
        for key, value in ((b"ann", b"her address"), (b"bob", b"his address"), (b"ann", None)):
            await producer.send(name, value, key=key)
    yield name
    await client.admin.delete_topic(name)


def copies(three: LocalCluster, topic: str, value: bytes) -> int | None:
    """In how many segments of all brokers a value is; None while some are being replaced."""
    try:
        paths = three.data_dir.glob(f"*/data/partitions/{topic}-*/**/*.log")
        return sum(value in path.read_bytes() for path in paths)
    except FileNotFoundError:
        return None


async def test_compacting_by_command_cleans_every_replica(
    three: LocalCluster, client: Client, people: str
) -> None:
    assert copies(three, people, b"her address") == 3
    await client.admin.compact_topic(people, dry_run=True)
    assert copies(three, people, b"her address") == 3
    assert (await client.admin.compact_topic(people))[0].removed_records == 1
    assert (copies(three, people, b"her address"), copies(three, people, b"his address")) == (0, 3)


async def test_compacting_by_command_names_a_replica_that_is_away(
    three: LocalCluster, client: Client, people: str, caplog: pytest.LogCaptureFixture
) -> None:
    away = (await client.admin.describe_topic(people)).partitions[0].replicas[-1]
    three.kill(away - 1)
    await client.admin.compact_topic(people)
    assert f"{people}-0 was not compacted on broker {away}" in caplog.text
    assert copies(three, people, b"her address") == 1
    await three.aio.restart(away - 1)


async def test_a_time_to_erase_holds_on_every_disk_however_little_is_written(
    three: LocalCluster, client: Client, people: str
) -> None:
    await client.admin.alter_topic(people, config={"compaction_lag_ms_max": 2000})
    async with asyncio.timeout(60), client.producer() as producer:
        await until(lambda: copies(three, people, b"her address") == 0)
        await producer.send(people, b"another place", key=b"bob")
        await until(
            lambda: (copies(three, people, b"his address"), copies(three, people, b"another place")) == (0, 3)
        )


async def test_a_topic_with_a_work_queue_is_not_compacted(client: Client, topic: str) -> None:
    async with client.producer() as producer:
        await producer.send(topic, b"job", key=b"key")
    async with client.worker(topic, group=topic, stop="end") as worker:
        await worker.run(lambda _message: None)
    with pytest.raises(InvalidConfig, match="has the work queue"):
        await client.admin.alter_topic(topic, config=COMPACT)


async def test_trimming_stops_at_an_open_transaction(client: Client, topic: str) -> None:
    async with client.producer() as plain, client.producer(transactional_id=topic) as producer:
        await plain.send(topic, b"before", partition=0)
        async with producer.transaction():
            await producer.send(topic, b"debit", partition=0)
            await plain.send(topic, b"between", partition=0)
            assert await client.admin.trim_topic(topic, before=3, partition=0) == {0: 1}
            await producer.send(topic, b"credit", partition=0)
    async with client.consumer(topic, stop="end") as consumer:
        assert [record.value async for record in consumer] == [b"debit", b"between", b"credit"]


async def test_retention_leaves_a_transaction_to_a_reader_that_keeps_up(client: Client, topic: str) -> None:
    async with client.producer() as plain, client.producer(transactional_id=topic) as producer:
        await client.admin.alter_topic(topic, config={"retention_bytes": 10_000, "segment_bytes": 4096})
        await plain.send(topic, b"x" * 5000, partition=0)
        async with client.consumer(topic) as consumer, asyncio.timeout(60):
            await anext(consumer)
            async with producer.transaction():
                await producer.send(topic, b"debit", partition=0)
                for _ in range(10):
                    await plain.send(topic, b"x" * 5000, partition=0)
                while (await client.admin.describe_topic(topic)).partitions[0].log_start == 0:
                    await asyncio.sleep(0.1)
                await producer.send(topic, b"credit", partition=0)
            values = [(await anext(consumer)).value for _ in range(12)]
    assert (values[0], values[-1]) == (b"debit", b"credit")
