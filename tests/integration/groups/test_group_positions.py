"""Where a group begins (rule G10), and which offsets it refuses to commit."""

from __future__ import annotations

from typing import Any

import pytest

from millpond import TopicPartition
from millpond.client import Client
from millpond.errors import CommitFenced, OffsetOutOfRange
from millpond.gateways import GroupOffset, group_delegate
from tests.integration.for_gateways.changes import Changes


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
    patient_client: Client, name: str
) -> None:
    await patient_client.admin.create_topic(name, partitions=1)
    async with patient_client.producer() as producer:
        await producer.send(name, b"before")
        await begin(patient_client, name, start="end")
        await patient_client.admin.alter_topic(name, partitions=3)
        for number in range(3):
            await producer.send(name, b"since", partition=number)
    async with patient_client.consumer(name, group=name, start="end", stop="end") as consumer:
        assert [record.value async for record in consumer] == [b"since"] * 3


async def test_a_group_is_told_of_a_gap_in_a_partition_that_never_had_a_record_for_it(
    patient_client: Client, name: str
) -> None:
    await patient_client.admin.create_topic(name, partitions=1)
    async with patient_client.producer() as producer:
        await producer.send(name, b"before the group")
        await patient_client.admin.trim_topic(name, before="end")
        await begin(patient_client, name, on_gap="raise")
        assert await committed(patient_client, name) == [1]
        await producer.send(name, b"missed")
        await patient_client.admin.trim_topic(name, before="end")
    async with patient_client.consumer(name, group=name, on_gap="raise") as consumer:
        with pytest.raises(OffsetOutOfRange):
            await anext(consumer)


async def test_a_record_of_a_deleted_topic_is_not_committed_in_a_new_one_with_its_name(
    patient_client: Client, name: str
) -> None:
    await patient_client.admin.create_topic(name, partitions=1)
    async with patient_client.producer() as producer:
        await producer.send(name, b"old", timestamp=1000)
        await producer.send(name, b"old", timestamp=1000)
    async with patient_client.consumer(name, group=name, commit="manual") as consumer:
        old = [await anext(consumer) for _ in range(2)]
        await make_anew(patient_client, name, [b"new"] * 5)
        while await committed(patient_client, name) != [0]:
            pass
        for what in (old[1], {TopicPartition(name, 0): 2}):
            with pytest.raises(CommitFenced):
                await consumer.commit(what)
        new = [await anext(consumer) for _ in range(5)]
        with pytest.raises(CommitFenced):
            await consumer.commit(old[1])
        assert await committed(patient_client, name) == [0]
        await consumer.commit(new[2])
        assert await committed(patient_client, name) == [3]


async def test_no_offset_past_the_end_of_the_log_is_committed(patient_client: Client, name: str) -> None:
    await patient_client.admin.create_topic(name, partitions=1)
    async with patient_client.producer() as producer:
        await producer.send_many(name, [b"a", b"b"])
    await begin(patient_client, name)
    async with patient_client.consumer(name, group=name) as consumer:
        while not consumer.assignment:
            await committed(patient_client, name)
        with pytest.raises(OffsetOutOfRange):
            await consumer.commit({TopicPartition(name, 0): 3})
        await consumer.commit({TopicPartition(name, 0): 1})
        await consumer.seek(name, 0, offset=1000)
    assert await committed(patient_client, name) == [2]


async def test_a_gateway_commits_no_offset_that_a_new_topic_with_the_name_has_not_reached(
    patient_client: Client, name: str
) -> None:
    await patient_client.admin.create_topic(name, partitions=1)
    changes, key = Changes(), TopicPartition(name, 0)
    async with group_delegate(patient_client, name, on_change=changes) as delegate:
        delegate.subscribe([name])
        await changes.until(lambda: key in delegate.held)
        await make_anew(patient_client, name, [b"new"])
        await changes.until(lambda: key in delegate.held)
        assert await delegate.commit({key: GroupOffset(10)}) == {key}
        assert not await delegate.commit_in_transaction(1, 0, {key: GroupOffset(10)})
        assert not await delegate.commit({key: GroupOffset(1)})
