"""Whole simulated brokers give up batches that are damaged in every replica (rule 52)."""

import asyncio
import errno
from random import Random

import pytest

from millpond.errors import CorruptBatch, InvalidRequest, MillpondError, OffsetOutOfRange
from millpond_broker.core.cluster.internal_topics import topic_id_of
from millpond_broker.replication import segment_repairer
from millpond_broker.storage.segment import segment_path
from tests.property.damaging import damage, restart
from tests.sim.cluster.script import play, replica, state_of, values_of, within

VALUES = [b"%d" % number for number in range(8)]


async def fill(client, **settings):
    await client.admin.create_topic("orders", partitions=1, **settings)
    async with client.producer() as producer:
        for value in VALUES:
            await producer.send("orders", value, key=value)


async def meet_damage(client):
    with pytest.raises((MillpondError, TimeoutError)):
        async with asyncio.timeout(20):
            await values_of(client, "orders")


def busy_partition(world, topic):
    count = len(world.image.topics[topic_id_of(world.image, topic)].partitions)
    return max(range(count), key=lambda number: replica(world, 1, topic, number).log.log_end)


@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize(("replicas", "lost"), [(1, 3), (1, 7), (3, 0), (3, 3), (3, 7)])
def test_the_other_records_stay_and_readers_hear_of_the_gap(policy, replicas, lost):
    async def story(world, client):
        await fill(client, replicas=replicas, config={"cleanup_policy": policy})
        assert await client.admin.give_up_damaged("orders", partition=0) == []
        await damage(world, dict.fromkeys(state_of(world, "orders").replicas, (lost,)))
        assert await client.admin.give_up_damaged("orders", partition=0) == [range(lost, lost + 1)]
        async with client.producer() as producer:
            assert (await producer.send("orders", b"new", key=b"new")).offset == 8
        await within(60, world.is_whole)
        if policy == "compact":
            await client.admin.compact_topic("orders")
            async with client.table("orders") as table:
                assert len(table) == 8
        for _ in range(replicas):
            async with client.consumer("orders", stop="end") as consumer:
                assert [each.offset async for each in consumer] == [at for at in range(9) if at != lost]
                assert consumer.records_skipped == 1
            await client.admin.drain(state_of(world, "orders").leader)
        async with client.consumer("orders", stop="end", on_gap="raise") as consumer:
            with pytest.raises(OffsetOutOfRange) as gap:
                _ = [each async for each in consumer]
        assert (gap.value.offset, gap.value.log_start) == (lost, lost + 1)

    play(story)


def test_damage_in_a_segment_that_was_compacted_is_given_up_once_a_reader_has_met_it():
    async def story(world, client):
        await fill(client, config={"cleanup_policy": "compact"})
        await client.admin.compact_topic("orders")
        async with client.producer() as producer:
            await producer.send("orders", b"new", key=b"new")
        await damage(world, dict.fromkeys(world.hosts, (1,)))
        await meet_damage(client)
        (lost,) = await client.admin.give_up_damaged("orders", partition=0)
        await within(60, world.is_whole)
        assert 1 in lost
        assert await values_of(client, "orders") == [*VALUES[: lost.start], *VALUES[lost.stop :], b"new"]

    play(story)


def test_nothing_is_given_up_that_any_replica_has_or_may_have():
    async def story(world, client):
        await fill(client)
        await damage(world, {1: (2, 3, 4, 5), 2: (1, 2, 3, 4, 6), 3: (3, 4, 5, 6)})
        other = world.hosts[min(world.hosts.keys() - state_of(world, "orders").elr)]
        other.kill()
        await asyncio.sleep(5)
        with pytest.raises(InvalidRequest, match=f"broker {other.broker_id} may have"):
            await client.admin.give_up_damaged("orders", partition=0)
        other.start()
        await within(30, world.is_ready)
        assert await client.admin.give_up_damaged("orders", partition=0) == [range(3, 5)]
        assert await values_of(client, "orders") == VALUES[:3] + VALUES[5:]

    play(story)


def test_a_transaction_that_has_lost_its_marker_holds_up_nobody():
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1)
        async with client.producer(transactional_id="shop") as producer:
            for value in VALUES[:3]:
                async with producer.transaction():
                    await producer.send("orders", value)
        await damage(world, dict.fromkeys(world.hosts, (3,)))
        assert await client.admin.give_up_damaged("orders", partition=0) == [range(3, 4)]
        assert await values_of(client, "orders") == [b"0", b"2"]

    play(story)


def test_a_coordinator_with_a_gap_waits_until_its_state_is_given_up_too():
    """Rule H6."""

    async def story(world, client):
        async def read():
            async with client.consumer("orders", group="billing", stop="end") as consumer:
                return [each.value async for each in consumer]

        await fill(client)
        await read()
        number = busy_partition(world, "__groups")
        await damage(world, dict.fromkeys(world.hosts, (0,)), "__groups", number)
        assert await client.admin.give_up_damaged("__groups", partition=number)
        await within(60, world.is_whole)
        with pytest.raises(CorruptBatch, match="millpond topic trim __groups"):
            await client.admin.describe_group("billing")
        await client.admin.trim_topic("__groups", partition=number, before=0)
        await asyncio.sleep(5)
        assert await read() == VALUES
        await restart(world)
        assert await read() == []

    play(story)


@pytest.mark.parametrize("lost", [0, 2, 4, 5, 7])
def test_the_other_scheduled_messages_are_produced_once_the_loss_is_accepted(lost):
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1)
        async with client.producer() as producer:
            for value, delay in (b"0", 1), (b"1", 3), (b"2", 60), (b"3", 180):
                await producer.schedule("orders", value, delay=delay)
        await asyncio.sleep(5)
        number = busy_partition(world, "__scheduled")
        await damage(world, dict.fromkeys(world.hosts, (lost,)), "__scheduled", number)
        assert await client.admin.give_up_damaged("__scheduled", partition=number)
        await asyncio.sleep(70)
        assert await values_of(client, "orders") == VALUES[:2], "nothing is produced yet (rule H6)"
        await client.admin.trim_topic("__scheduled", partition=number, before=0)
        await asyncio.sleep(5)
        await restart(world)  # the next leader does not wait again
        await asyncio.sleep(120)
        produced = await values_of(client, "orders")
        assert set(produced) == set(VALUES[:4]) - {VALUES[lost] if lost > 1 else None}

    play(story)


def test_a_last_replica_that_finds_a_torn_write_behind_repaired_damage_leads_without_a_restart():
    async def story(world, client):
        await fill(client)
        await damage(world, {1: (1,), 2: (3,), 3: (5,)}, is_torn=True)
        await within(60, world.is_whole)
        assert await values_of(client, "orders") == VALUES

    play(story)


def test_a_source_replica_that_cannot_read_just_now_has_not_said_no(monkeypatch):
    def no_descriptors(*_arguments):
        raise OSError(errno.EMFILE, "Too many open files")

    async def story(world, client):
        await fill(client)
        with monkeypatch.context() as patch:
            patch.setattr(segment_repairer, "read_intact", no_descriptors)
            patch.setattr(segment_repairer, "read_after_damage", no_descriptors)
            await damage(world, {1: (1,), 2: (3,), 3: (5,)})
            with pytest.raises(InvalidRequest, match="Too many open files"):
                await client.admin.give_up_damaged("orders", partition=0)
        await within(60, world.is_whole)
        assert await values_of(client, "orders") == VALUES

    play(story)


@pytest.mark.parametrize("lost", [0, 3, 7])
def test_workers_pass_a_gap(lost):
    async def story(world, client):
        await fill(client)
        await damage(world, dict.fromkeys(world.hosts, (lost,)))
        await client.admin.give_up_damaged("orders", partition=0)
        seen, counted = set(), []
        async with client.worker("orders", group="hands") as worker:
            for _ in range(8):
                for message in await worker.poll(timeout=1.0):
                    seen.add(message.offset)
                    message.reject("to the dead letters")
                counted.append(lost_in_queues(world))  # the preferred leader takes over, with its own count
        assert seen == set(range(8)) - {lost}
        assert sum("messages_lost" in line for line in world.told()) == 1
        assert max(counted) == 1

    play(story)


async def lose_file(world, client, lost, policy="delete"):
    """Write four segments of one record to an only replica, remove one, and return the offsets of the others
    and of a new record.
    """
    config = {"segment_bytes": 1 << 20, "cleanup_policy": policy, "compaction_lag_ms_min": 3_600_000}
    await client.admin.create_topic("orders", partitions=1, replicas=1, config=config)
    async with client.producer() as producer:
        for key in VALUES[:4]:
            await producer.send("orders", Random(key).randbytes(600_000), key=key)
    await asyncio.sleep(60)
    only = state_of(world, "orders").leader
    world.hosts[only].disk.unlink(segment_path(replica(world, only, "orders").log.directory, lost))
    await restart(world)
    async with client.producer() as producer:
        new = await producer.send("orders", b"new", key=b"new")
    return [at for at in range(4) if at != lost] + [new.offset]


@pytest.mark.parametrize(("lost", "policy"), [(1, "delete"), (3, "delete"), (1, "compact")])
def test_consumers_hear_of_a_missing_file_and_go_on(lost, policy):
    async def story(world, client):
        left = await lose_file(world, client, lost, policy)
        async with client.consumer("orders", stop="end") as consumer:
            assert [each.offset async for each in consumer] == left
            assert consumer.records_skipped == left[-1] - 3
        async with client.consumer("orders", stop="end", on_gap="raise") as consumer:
            with pytest.raises(OffsetOutOfRange) as gap:
                _ = [each async for each in consumer]
        assert (gap.value.offset, gap.value.log_start) == (lost, left[lost])

    play(story)


@pytest.mark.parametrize("lost", [1, 3])
def test_workers_pass_a_missing_file_however_many_offsets_it_took(lost):
    async def story(world, client):
        left, seen = await lose_file(world, client, lost), []
        assert lost == 1 or left[-1] > 1_000_000
        async with asyncio.timeout(15), client.worker("orders", group="hands") as worker:
            while len(seen) < len(left):
                for message in await worker.poll():
                    seen.append(message.offset)
                    message.ack()
        assert seen == left
        assert lost_in_queues(world) == left[-1] - 3

    play(story)


def test_scheduled_messages_behind_a_missing_file_are_produced_once_the_loss_is_accepted():
    async def story(world, client):
        await client.admin.create_topic("orders", partitions=1)
        values = [Random(seed).randbytes(600_000) for seed in range(4)]
        async with client.producer() as producer:
            for value in values:
                await producer.schedule("orders", value, delay=30)
        number = busy_partition(world, "__scheduled")
        world.hosts[1].disk.unlink(segment_path(replica(world, 1, "__scheduled", number).log.directory, 1))
        await restart(world)
        await asyncio.sleep(40)
        assert not len(await values_of(client, "orders"))
        await client.admin.trim_topic("__scheduled", partition=number, before=0)
        await asyncio.sleep(10)
        assert list(map(values.index, await values_of(client, "orders"))) == [0, 2, 3]

    play(story, brokers=1, voters=1)


def lost_in_queues(world):
    broker = world.hosts[state_of(world, "orders").leader].broker
    return sum(value for name, _, value in broker.gauges() if name == "queue_lost_total")


def test_a_last_replica_whose_sync_fails_beside_damage_can_still_be_repaired():
    async def story(world, client):
        await fill(client, replicas=1)
        await asyncio.sleep(2)
        only = state_of(world, "orders").leader
        disk, log = world.hosts[only].disk, replica(world, only, "orders").log
        disk.flip_bit(
            segment_path(log.directory, 0), 8 * next(log._segments.batches_from(3)).end_position - 1
        )
        log.fail(OSError(errno.EIO, "a sync has failed"))
        await asyncio.sleep(10)
        assert await client.admin.give_up_damaged("orders", partition=0) == [range(3, 4)]
        assert await values_of(client, "orders") == VALUES[:3] + VALUES[4:]

    play(story)
