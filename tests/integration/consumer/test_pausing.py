"""`consumer.pause` and `resume`."""

from __future__ import annotations

import asyncio

import pytest

import millpond.sync
from millpond import TopicPartition
from millpond.errors import InvalidRequest, UnknownPartition
from millpond.testing import LocalCluster


@pytest.mark.parametrize("has_group", [False, True])
async def test_a_paused_partition_hands_out_nothing_loses_nothing_and_leaves_room_for_others(
    millpond_cluster: LocalCluster, millpond_topic: str, has_group: bool
) -> None:
    topic, group = millpond_topic, millpond_topic if has_group else None
    async with asyncio.timeout(100), millpond_cluster.client() as client, client.producer() as producer:
        await client.admin.create_topic(topic, partitions=2)

        async def fill(partition: int) -> None:
            for _ in range(10):
                await producer.send_many(topic, [bytes(1000)] * 10, partition=partition)

        await fill(0)
        async with client.consumer(topic, group=group, buffer_bytes=20_000) as consumer:
            assert (await anext(consumer)).offset == 0
            consumer.pause(TopicPartition(topic, 0))
            assert consumer.paused == [(topic, 0)]
            await fill(1)
            assert [(await anext(consumer))[1:3] for _ in range(100)] == [(1, at) for at in range(100)]
            assert consumer.position(topic, 0) == 1
            if has_group:
                await consumer.commit()
                assert [each.committed for each in (await client.admin.describe_group(topic)).offsets] == [
                    1,
                    100,
                ]
            waiting = asyncio.ensure_future(anext(consumer))
            await asyncio.sleep(0)
            consumer.resume()
            rest = [await waiting, *[await anext(consumer) for _ in range(98)]]
            assert [record[1:3] for record in rest] == [(0, at) for at in range(1, 100)]
            assert consumer.paused == []


async def test_the_record_in_hand_is_not_committed_because_its_partition_is_paused(
    millpond_cluster: LocalCluster, millpond_topic: str
) -> None:
    topic = millpond_topic
    async with asyncio.timeout(100), millpond_cluster.client() as client, client.producer() as producer:
        await client.admin.create_topic(topic, partitions=1)
        await producer.send_many(topic, [b"a", b"b", b"c"])
        consumer = await client.consumer(topic, group=topic)
        assert [(await anext(consumer)).value for _ in range(2)] == [b"a", b"b"]
        consumer.pause()
        await consumer.close()
        assert (await client.admin.describe_group(topic)).offsets[0].committed == 1


def test_a_synchronous_consumer_pauses_and_is_not_finished_meanwhile(
    millpond_cluster: LocalCluster, millpond_topic: str
) -> None:
    topic = millpond_topic
    with millpond.sync.connect(millpond_cluster.bootstrap) as client, client.producer() as producer:
        client.admin.create_topic(topic, partitions=2)
        producer.send_many(topic, [b"a", b"b", b"c"], partition=0)
        with client.consumer(topic, partitions=[0], stop="end") as consumer:
            assert next(consumer).value == b"a"
            with pytest.raises(InvalidRequest, match="does not read"):
                consumer.pause(TopicPartition(topic, 0), TopicPartition(topic, 1))
            with pytest.raises(UnknownPartition):
                consumer.pause(TopicPartition(topic, 2))
            with pytest.raises(TypeError, match="not a partition"):
                consumer.pause(topic)  # type: ignore[arg-type]  # the mistake
            assert consumer.paused == []
            consumer.pause()
            assert (consumer.poll(timeout=0), consumer.finished) == ([], False)
            consumer.resume(*consumer.paused)
            assert [record.value for record in consumer] == [b"b", b"c"]
