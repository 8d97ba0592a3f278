"""What gateways use of the SDK for groups and transactions of others, with a real broker."""

import asyncio

import pytest

from millpond import TopicPartition
from millpond.errors import GroupNotEmpty, InvalidGroupName, OperationTimeout, ProducerFenced, UnknownMember
from millpond.gateways import (
    GroupOffset,
    committed_offsets,
    group_delegate,
    set_offsets,
    transaction_delegate,
)
from tests.integration.for_gateways.changes import Changes


async def partitions(client, topic, count=4):
    await client.admin.create_topic(topic, partitions=count)
    await client.connection.topic(topic, client.connection.deadline(None))
    return [TopicPartition(topic, number) for number in range(count)]


@pytest.mark.everyday
async def test_a_delegate_and_a_consumer_share_partitions_and_offsets(client, millpond_topic):
    ours = await partitions(client, millpond_topic)
    async with client.producer() as producer:
        for key in ours:
            await producer.send(key.topic, b"first", partition=key.partition)
            await producer.send(key.topic, b"second", partition=key.partition)
    changes = Changes()
    async with group_delegate(client, millpond_topic, on_change=changes) as delegate:
        delegate.subscribe([millpond_topic])
        await changes.until(lambda: delegate.is_whole([millpond_topic]))
        wanted = {key: GroupOffset(1, note=f"for {key.partition}") for key in ours}
        assert not await delegate.commit(wanted)
        assert await delegate.committed(ours) == wanted
        async with client.consumer(millpond_topic, group=millpond_topic) as consumer:
            await changes.until(lambda: delegate.revoked)
            given_up = delegate.revoked
            assert not await delegate.commit(dict.fromkeys(given_up, GroupOffset(1))), "not yet given up"
            delegate.release(given_up)
            async with asyncio.timeout(20):
                records = [await anext(consumer) for _ in given_up]
            assert {TopicPartition(each.topic, each.partition) for each in records} == given_up
            assert {record.value for record in records} == {b"second"}
            refused = await delegate.commit(dict.fromkeys(ours, GroupOffset(0)))
            assert refused == given_up, "nobody overwrites what another one commits"
            await consumer.commit()
        await changes.until(lambda: delegate.is_whole([millpond_topic]))
    assert {key: at.offset for key, at in (await committed_offsets(client, millpond_topic)).items()} == {
        key: 2 if key in given_up else 0 for key in ours
    }


async def test_offsets_of_a_group_without_members_can_be_set(client, millpond_topic):
    ours = await partitions(client, millpond_topic, 1)
    assert await committed_offsets(client, millpond_topic) is None
    await set_offsets(client, millpond_topic, {ours[0]: GroupOffset(0, note="x")})
    assert await committed_offsets(client, millpond_topic) == {ours[0]: GroupOffset(0, note="x")}
    async with group_delegate(client, millpond_topic, on_change=lambda: None):
        with pytest.raises(GroupNotEmpty):
            await set_offsets(client, millpond_topic, {ours[0]: GroupOffset(0)})


async def test_a_delegate_needs_a_name_that_groups_can_have(client):
    with pytest.raises(InvalidGroupName):
        group_delegate(client, "", on_change=lambda: None)


async def test_offsets_count_with_their_transaction(client, millpond_topic):
    ours = await partitions(client, millpond_topic, 1)
    changes = Changes()
    transaction = transaction_delegate(client, millpond_topic, 60_000)
    async with group_delegate(client, millpond_topic, on_change=changes) as delegate:
        delegate.subscribe([millpond_topic])
        await changes.until(lambda: delegate.is_whole([millpond_topic]))
        offsets = {ours[0]: GroupOffset(1, note="n" * 4096)}
        for is_committed, expected in ((False, {}), (True, offsets)):
            name = transaction.name or await transaction.take()
            assert await delegate.commit_in_transaction(*name, offsets)
            with pytest.raises(OperationTimeout):
                await delegate.committed(ours, timeout=0.2)
            await transaction.end([], [millpond_topic], commit=is_committed)
            assert await delegate.committed(ours) == expected
        other = TopicPartition(millpond_topic, 7)
        assert not await delegate.commit_in_transaction(*transaction.name, {other: GroupOffset(1)})


async def test_an_older_delegate_cannot_end_a_transaction(client, millpond_topic):
    first = transaction_delegate(client, millpond_topic, 60_000)
    await first.take()
    second = transaction_delegate(client, millpond_topic, 60_000)
    await second.take()
    with pytest.raises(ProducerFenced):
        await first.take()
    await second.end([], [], commit=True)


async def test_a_delegate_goes_on_for_another_one_by_its_id(client, millpond_topic):
    ours = await partitions(client, millpond_topic)
    changes = Changes()
    with pytest.raises(UnknownMember):
        await group_delegate(client, millpond_topic, on_change=changes, member_id="it", is_returning=True)
    first = await group_delegate(
        client, millpond_topic, on_change=changes, member_id="it", topics=[millpond_topic]
    )
    await changes.until(lambda: first.held == set(ours))
    await first.abandon()
    async with group_delegate(
        client, millpond_topic, on_change=changes, member_id="it", is_returning=True, topics=[millpond_topic]
    ) as second:
        await changes.until(lambda: second.held == set(ours))
        assert second.epoch >= first.epoch
        assert not await second.commit({ours[0]: GroupOffset(0)})


async def test_a_delegate_commits_in_topics_to_which_nobody_subscribes(client, millpond_topic):
    (read,), (other,) = [await partitions(client, f"{millpond_topic}{end}", 1) for end in ("", "-other")]
    changes = Changes()
    transaction = transaction_delegate(client, millpond_topic, 60_000)
    async with group_delegate(client, millpond_topic, on_change=changes, topics=[read.topic]) as delegate:
        await changes.until(lambda: delegate.held)
        first = {read: GroupOffset(1), other: GroupOffset(7)}
        assert not await delegate.commit(first)
        second = {read: GroupOffset(2), other: GroupOffset(8)}
        for is_committed, expected in ((False, first), (True, second)):
            name = transaction.name or await transaction.take()
            assert await delegate.commit_in_transaction(*name, second)
            await transaction.end([], [millpond_topic], commit=is_committed)
            assert await delegate.committed([read, other]) == expected
        async with group_delegate(client, millpond_topic, on_change=changes, topics=[other.topic]):
            assert await delegate.commit(first) == {other}, "now another member reads it"
            assert not await delegate.commit_in_transaction(*transaction.name, first)
        assert delegate.held == {read}
