"""Where a group begins (rule G10), and which offsets it refuses to commit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from millpond import TopicPartition
from millpond.client import Client
from millpond.errors import CommitFenced, OffsetOutOfRange
from millpond.gateways import GroupOffset, group_delegate
from millpond.testing import LocalCluster
from tests.integration.for_gateways.changes import Changes


@pytest_asyncio.fixture
async def client(millpond_cluster: LocalCluster) -> AsyncIterator[Client]:
    async with asyncio.timeout(100), millpond_cluster.client(timeout=60.0) as made:
        yield made


@pytest.fixture
def topic(millpond_topic: str) -> str:
    return millpond_topic


async def committed(client: Client, group: str) -> list[int | None]:
    return [each.committed for each in (await client.admin.describe_group(group)).offsets]


async def begin(client: Client, topic: str, **options: Any) -> None:
    """Run the group until it has stored where it begins."""
    async with client.consumer(topic, group=topic, **options):
        while None in (await committed(client, topic) or [None]):
            pass


async def make_anew(client: Client, topic: str, values: list[bytes]) -> None:
    await client.admin.delete_topic(topic)
    await client.admin.create_topic(topic, partitions=1)
    async with client.producer() as producer:
        await producer.send_many(topic, values)


async def test_a_group_that_starts_at_the_end_reads_all_of_partitions_that_are_added_while_it_is_away(
    client: Client, topic: str
) -> None:
    await client.admin.create_topic(topic, partitions=1)
    async with client.producer() as producer:
        await producer.send(topic, b"before")
        await begin(client, topic, start="end")
        await client.admin.alter_topic(topic, partitions=3)
        for number in range(3):
            await producer.send(topic, b"since", partition=number)
    async with client.consumer(topic, group=topic, start="end", stop="end") as consumer:
        assert [record.value async for record in consumer] == [b"since"] * 3


async def test_a_group_is_told_of_a_gap_in_a_partition_that_never_had_a_record_for_it(
    client: Client, topic: str
) -> None:
    await client.admin.create_topic(topic, partitions=1)
    async with client.producer() as producer:
        await producer.send(topic, b"before the group")
        await client.admin.trim_topic(topic, before="end")
        await begin(client, topic, on_gap="raise")
        assert await committed(client, topic) == [1]
        await producer.send(topic, b"missed")
        await client.admin.trim_topic(topic, before="end")
    async with client.consumer(topic, group=topic, on_gap="raise") as consumer:
        with pytest.raises(OffsetOutOfRange):
            await anext(consumer)


async def test_a_record_of_a_deleted_topic_is_not_committed_in_a_new_one_with_its_name(
    client: Client, topic: str
) -> None:
    await client.admin.create_topic(topic, partitions=1)
    async with client.producer() as producer:
        await producer.send(topic, b"old", timestamp=1000)
        await producer.send(topic, b"old", timestamp=1000)
    async with client.consumer(topic, group=topic, commit="manual") as consumer:
        old = [await anext(consumer) for _ in range(2)]
        await make_anew(client, topic, [b"new"] * 5)
        while await committed(client, topic) != [0]:
            pass
        for what in (old[1], {TopicPartition(topic, 0): 2}):
            with pytest.raises(CommitFenced):
                await consumer.commit(what)
        new = [await anext(consumer) for _ in range(5)]
        with pytest.raises(CommitFenced):
            await consumer.commit(old[1])
        assert await committed(client, topic) == [0]
        await consumer.commit(new[2])
        assert await committed(client, topic) == [3]


async def test_no_offset_past_the_end_of_the_log_is_committed(client: Client, topic: str) -> None:
    await client.admin.create_topic(topic, partitions=1)
    async with client.producer() as producer:
        await producer.send_many(topic, [b"a", b"b"])
    await begin(client, topic)
    async with client.consumer(topic, group=topic) as consumer:
        while not consumer.assignment:
            await committed(client, topic)
        with pytest.raises(OffsetOutOfRange):
            await consumer.commit({TopicPartition(topic, 0): 3})
        await consumer.commit({TopicPartition(topic, 0): 1})
        await consumer.seek(topic, 0, offset=1000)
    assert await committed(client, topic) == [2]


async def test_a_gateway_commits_no_offset_that_a_new_topic_with_the_name_has_not_reached(
    client: Client, topic: str
) -> None:
    await client.admin.create_topic(topic, partitions=1)
    changes, key = Changes(), TopicPartition(topic, 0)
    async with group_delegate(client, topic, on_change=changes) as delegate:
        delegate.subscribe([topic])
        await changes.until(lambda: key in delegate.held)
        await make_anew(client, topic, [b"new"])
        await changes.until(lambda: key in delegate.held)
        assert await delegate.commit({key: GroupOffset(10)}) == {key}
        assert not await delegate.commit_in_transaction(1, 0, {key: GroupOffset(10)})
        assert not await delegate.commit({key: GroupOffset(1)})
