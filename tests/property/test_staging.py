"""Whole simulated brokers as a standby: its role, the fence, and what a mirror stages (rules M1 and M2)."""

import asyncio

import pytest
from crc32c import crc32c

from millpond._core.backup.snapshot import GroupPosition
from millpond._transport.backup.calls import ask_leader
from millpond._transport.backup.restoring import set_positions
from millpond.errors import ClusterReadOnly, CorruptBatch, InvalidRequest, MirrorFenced, OffsetOutOfRange
from millpond.receipts import Outcome
from millpond.v1 import backup_pb2 as pb
from millpond.wire.records.batch import Producer
from millpond.wire.records.record import TopicPartition
from millpond.wire.standby import HEADS_PARTITION, STANDBY_TOPIC
from millpond_broker.core.metadata.apply import apply, from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import DeleteTopic, Envelope
from tests.sim.cluster.roles import as_mirror, batch_at, call, restore, set_role
from tests.sim.cluster.script import leaders, play, values_of, within

HEADS = TopicPartition(STANDBY_TOPIC, HEADS_PARTITION)


async def read_head(client, offset=None):
    request = pb.ReadStagedRequest(partition=HEADS_PARTITION, offset=offset)
    record = await ask_leader(client.connection, HEADS, "ReadStaged", request)
    return record.value if record.HasField("value") else None


async def summary_of(client):
    return await ask_leader(client.connection, HEADS, "DescribeStandby", pb.DescribeStandbyRequest())


def test_a_role_is_set_once_by_each_request_and_fences_the_mirror_before():
    async def story(world, client):
        first = await call(client, "DescribeRole", pb.DescribeRoleRequest())
        assert (first.role, first.since) == ("primary", 0)
        request = pb.SetRoleRequest(role="standby", request_id=7)
        since = (await call(client, "SetRole", request)).since
        assert (await call(client, "SetRole", request)).since == since
        with pytest.raises(MirrorFenced):
            await call(client, "SetRole", pb.SetRoleRequest(role="primary", request_id=8))
        with pytest.raises(InvalidRequest, match="no role 'spare'"):
            await call(client, "SetRole", pb.SetRoleRequest(role="spare", replaces=since))
        with as_mirror(client, since):
            await client.admin.create_topic("orders", partitions=1)
            await set_role(client, "standby")
            with pytest.raises(MirrorFenced):
                await client.admin.delete_topic("orders")
            with pytest.raises(MirrorFenced):
                await restore(client, "orders", batches=batch_at(0, b"late"))
        with pytest.raises(ClusterReadOnly, match="write to its source at east:7070"):
            await restore(client, "orders", batches=batch_at(0, b"stranger"))
        assert await values_of(client, "orders") == []

        image = from_snapshot(to_snapshot(world.image))
        assert image.role == world.image.role
        late = Envelope(bytes(16), 1, image.controller_epoch, DeleteTopic(image.topic_ids["orders"]), since)
        after, result = apply(image, image.version + 1, late)
        assert isinstance(result.error, MirrorFenced)
        assert "orders" in after.topic_ids

    play(story)


def test_every_leader_appends_staged_batches_between_its_log_end_and_the_moments_end():
    async def story(world, client):
        with as_mirror(client, await set_role(client, "standby")):
            await client.admin.create_topic("orders", partitions=3)
            assert len(leaders(world, "orders")) == 3
            batches = b"".join(batch_at(at, b"%d" % at, producer=Producer(5, 0, at)) for at in range(4))
            await restore(client, STANDBY_TOPIC, batches=batch_at(0, b"before" + batches + b"after"))
            staged = {"at": 6, "size": len(batches), "crc": crc32c(batches)}
            for number in range(3):
                with pytest.raises(CorruptBatch):
                    await restore(client, "orders", number, staged=staged | {"crc": 1, "end": 1})
                with pytest.raises(OffsetOutOfRange):
                    await restore(client, "orders", number, staged=staged | {"offset": 1})
                assert await restore(client, "orders", number, staged=staged | {"end": 1}) == (0, 1)
                assert await restore(client, "orders", number, staged=staged | {"end": 3}) == (0, 1)
                bounds = await restore(
                    client, "orders", number, log_end=1, staged=staged | {"end": 3}, trim_before=1
                )
                assert bounds == (1, 3)
            assert await restore(client, "orders", 2, log_end=-1, trim_before=99) == (3, 3)
        assert sorted(await values_of(client, "orders")) == [b"1", b"1", b"2", b"2"]

    play(story)


def test_a_later_standby_finds_no_head_even_on_a_broker_that_was_away():
    async def story(world, client):
        with as_mirror(client, await set_role(client, "standby")):
            assert await read_head(client) is None
            assert (await summary_of(client)).moment_ms == 0
            for at in range(2):
                key = pb.StandbySummary(moment_ms=100 + at).SerializeToString()
                await restore(client, *HEADS, log_end=at, batches=batch_at(at, b"head %d" % at, key))
            assert await read_head(client) == b"head 1"
            assert await read_head(client, 0) == b"head 0"
        summary = await summary_of(client)
        assert summary.moment_ms == 101 < summary.now_ms
        old_id = world.image.role.staging_id
        world.hosts[3].kill()
        await within(30, lambda: world.image.brokers[3].is_lost)
        await set_role(client, "primary")
        assert old_id not in world.image.topics
        await set_role(client, "standby")
        world.hosts[3].start()
        await within(60, world.is_whole)
        assert world.image.role.staging_id != old_id
        assert await read_head(client) is None

    play(story)


def test_a_promotion_installs_queues_positions_and_schedules_in_topics_that_were_read_meanwhile():
    async def story(_world, client):
        connection = client.connection
        await client.admin.create_topic("source", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("source", [b"done", b"left"])
        (first,) = await client.receipts.receive("source", "g", wait=5)
        await client.receipts.settle([Outcome(receipt=first.receipt, outcome="ack")])
        request = pb.ReadProgressRequest(group="g", topic_id=connection.view.topics["source"].topic_id)
        stored = await ask_leader(connection, TopicPartition("source", 0), "ReadProgress", request)

        with as_mirror(client, await set_role(client, "promoting")):
            await client.admin.create_topic("copy", partitions=1)
            await restore(client, "copy", batches=batch_at(0, b"done") + batch_at(1, b"left"))
            await client.admin.alter_queue("copy", "g")
            assert (await client.admin.describe_queue("copy", "g")).ready == 2
            topic_id = connection.view.topics["copy"].topic_id
            request = pb.RestoreProgressRequest(group="g", topic_id=topic_id, progress=stored.progress)
            await ask_leader(connection, TopicPartition("copy", 0), "RestoreProgress", request)
            await set_positions(connection, "readers", [GroupPosition("copy", 0, 1)], {})
            async with client.producer() as producer:
                await producer.schedule("copy", b"due", delay=1)
        await asyncio.sleep(10)
        await set_role(client, "primary")

        await asyncio.sleep(2)
        received = await client.receipts.receive("copy", "g", max_messages=9, wait=5)
        assert [each.value for each in received] == [b"left", b"due"]
        async with client.consumer("copy", group="readers", stop="end") as consumer:
            assert [record.value async for record in consumer] == [b"left", b"due"]

    play(story)
