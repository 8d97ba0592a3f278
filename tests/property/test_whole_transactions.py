"""Automatic commits, ends, tables and backups beside transactions, on simulated brokers (rules 23, 60-63)."""

import asyncio
from contextlib import suppress

import pytest

from millpond._api import table_reader
from millpond._transport.backup import calls
from millpond._transport.consumer import whole_ends
from millpond.backup import _scope as scope
from millpond.backup import back_up, restore
from millpond.errors import BrokerNotReady
from millpond.wire.records.record import TopicPartition
from tests.sim.cluster.script import play, state_of, within
from tests.sim.mixed.admins import MemoryStore

COMPACT = {"cleanup_policy": "compact"}


async def orders(client):
    await client.admin.create_topic("orders", partitions=1)
    async with client.producer() as producer:
        for number in range(10):
            await producer.send("orders", b"%d" % number)


async def left(client):
    async with client.consumer("orders", group="g", stop="end", commit="manual") as consumer:
        return len([each async for each in consumer])


async def transfer(producer, value, partitions=(0, 1)):
    async with producer.transaction():
        for number in partitions:
            await producer.send("t", value, key=b"%d" % number, partition=number)


async def accounts(client):
    await client.admin.create_topic("t", partitions=2, config=COMPACT)
    return await client.producer(transactional_id="bank")


async def move_leader(world, client, number):
    await client.admin.drain(state_of(world, "t", number).leader)
    await asyncio.sleep(2)


def test_a_table_does_not_begin_to_load_for_ever(monkeypatch):
    monkeypatch.setattr(table_reader, "HELD_BYTES_MAX", -1)

    async def story(world, client):
        await transfer(await accounts(client), b"old")
        with pytest.raises(BrokerNotReady, match="began 10 times"):
            await client.table("t")

    play(story)


def test_a_short_job_with_an_idle_transactional_producer_gets_on():
    async def story(world, client):
        await orders(client)
        async with client.producer(transactional_id="rare"):
            with suppress(TimeoutError):
                async with asyncio.timeout(40), client.consumer("orders", group="g") as consumer:
                    async for _ in consumer:
                        pass
        assert await left(client) == 0

    play(story)


async def compact(client, topic="t"):
    await asyncio.sleep(2)  # for the markers, in simulated time
    await client.admin.compact_topic(topic)


async def values_of(consumer):
    async with consumer:
        consumer.resume()
        return [each.value async for each in consumer]


@pytest.mark.parametrize("group", [None, "g"])
def test_a_new_leader_of_a_log_with_gaps_moves_no_end(group):
    async def story(world, client):
        producer = await accounts(client)
        for value in (b"replaced", b"old"):
            await transfer(producer, value)
        await compact(client)
        consumer = await client.consumer("t", group=group, stop="end")
        consumer.pause()
        await transfer(producer, b"new")
        await move_leader(world, client, 0)
        assert await values_of(consumer) == [b"old"] * 2

    play(story)


def test_a_leader_that_only_copied_a_compacted_log_moves_the_end():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1, replicas=1, config=COMPACT)
        first = state_of(world, "t").leader
        async with client.producer() as producer:
            await producer.send("t", b"old", key=b"k")
            consumer = await client.consumer("t", stop="end")
            consumer.pause()
            await producer.send("t", b"new", key=b"k")
        await compact(client)
        await client.admin.reassign("t", {0: [first % 3 + 1]})
        await within(60, lambda: state_of(world, "t").leader == first % 3 + 1)
        assert await values_of(consumer) == [b"new"]

    play(story)


@pytest.mark.parametrize(("group", "members"), [(None, 1), ("g", 1), ("g", 2)])
def test_an_end_that_compaction_moves_takes_all_partitions_along_even_new_ones(group, members):
    async def story(world, client):
        producer = await accounts(client)
        await client.admin.create_topic("audit", partitions=1)
        await transfer(producer, b"old", [0])
        consumers = [await client.consumer("t", "audit", group=group, stop="end") for _ in range(members)]
        for consumer in consumers:
            consumer.pause()
        await client.admin.alter_topic("audit", partitions=2)
        async with producer.transaction():
            for topic in ("t", "audit"):
                for number in (0, 1):
                    await producer.send(topic, b"new", key=b"0", partition=number)
        await compact(client)
        read = await asyncio.gather(*map(values_of, consumers))
        assert [value for values in read for value in values] == [b"new"] * 4

    play(story)


@pytest.mark.parametrize("reader", ["consumer", "group", "worker"])
def test_an_end_includes_partitions_that_are_added_during_its_search(reader, monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        producer = await client.producer(transactional_id="bank")

        async def after_growth(*arguments):
            monkeypatch.undo()
            await client.admin.alter_topic("t", partitions=2)
            await transfer(producer, b"v", [0] + [1] * 20)
            return await whole_ends.find_ends(*arguments)

        monkeypatch.setattr(whole_ends, "find_ends", after_growth)
        values = []
        if reader == "worker":
            async with client.worker("t", group="g", stop="end") as worker:
                async for message in worker:
                    await asyncio.sleep(1)
                    values.append(message.value)
                    await message.ack()
        else:
            consumer = await client.consumer("t", group="g" if reader == "group" else None, stop="end")
            values = await values_of(consumer)
        assert values == [b"v"] * 21

    play(story)


def divide(monkeypatch, producer):
    find = whole_ends.find_ends

    async def divided(connection, questions, deadline):
        monkeypatch.setattr(whole_ends, "find_ends", find)
        early = await find(connection, questions[:1], deadline)
        await transfer(producer, b"late")
        return early | await find(connection, questions[1:], deadline)

    monkeypatch.setattr(whole_ends, "find_ends", divided)
    monkeypatch.setattr(whole_ends, "SEARCH_SECONDS", 0.0)


def test_a_new_leader_is_no_compaction(monkeypatch):
    async def story(world, client):
        producer = await accounts(client)
        await transfer(producer, b"old")
        divide(monkeypatch, producer)
        async with client.consumer("t", stop="end") as consumer:
            consumer.pause(TopicPartition("t", 0))
            for _ in range(3):
                await consumer.poll(timeout=1)
            await move_leader(world, client, 0)
            consumer.resume()
            assert [each.value async for each in consumer] == [b"old"]

    play(story)


def test_a_slow_backup_aborts_no_transaction(monkeypatch):
    read = calls.read_positions

    async def slow(*arguments):
        await asyncio.sleep(15)  # stands for many scheduled messages, or a slow store
        return await read(*arguments)

    monkeypatch.setattr(calls, "read_positions", slow)

    async def story(world, client):
        await orders(client)
        await accounts(client)
        async with client.producer(transactional_id="p", transaction_timeout=2) as producer:
            backup = asyncio.create_task(back_up(client, MemoryStore(), topics=["orders"]))
            try:
                while not backup.done():
                    await transfer(producer, b"v")
                    await asyncio.sleep(0.5)
            finally:
                await backup

    play(story)


def test_a_dead_partition_of_another_topic_invalidates_no_backup():
    async def story(world, client):
        await orders(client)
        await client.admin.create_topic("t", partitions=1, replicas=1)
        async with client.producer(transactional_id="p") as producer, producer.transaction():
            await producer.send("t", b"v")
            world.hosts[state_of(world, "t").leader].kill()
        await asyncio.sleep(20)
        assert (await back_up(client, MemoryStore(), topics=["orders"])).missing == ()

    play(story)


def test_a_seek_elsewhere_keeps_the_position_before_what_was_left_out(monkeypatch):
    async def story(world, client):
        divide(monkeypatch, await accounts(client))
        async with client.consumer("t", stop="end") as consumer:
            assert [each async for each in consumer] == []
            assert consumer.position("t", 1) == 0, "set-up"
            await consumer.seek("t", 0, offset=0)
            assert consumer.position("t", 1) == 0

    play(story)


def test_poll_keeps_its_timeout_when_the_end_moves():
    async def story(world, client):
        producer = await accounts(client)
        await transfer(producer, b"old")
        clock = asyncio.get_running_loop().time
        async with client.consumer("t", stop="end") as consumer, client.producer() as plain:
            consumer.pause()
            await transfer(producer, b"new")
            await compact(client)
            async with producer.transaction():
                await producer.send("t", b"open", key=b"a", partition=1)
                await plain.send("t", b"behind", key=b"b", partition=1)
                consumer.resume()
                for _ in range(8):
                    began = clock()
                    await consumer.poll(timeout=0.5)
                    assert clock() - began < 2
            assert [each.value async for each in consumer][-1] == b"behind"

    play(story)


def test_a_backup_brings_back_no_key_whose_tombstone_expired_between_its_rounds(monkeypatch):
    async def story(world, client):
        await client.admin.create_topic("prices", partitions=1, config={**COMPACT, "delete_retention_ms": 0})
        async with client.producer() as producer:
            await producer.send("prices", b"1", key=b"old")

            async def delete_and_compact(_run):
                monkeypatch.undo()
                await producer.send("prices", None, key=b"old")
                for _ in range(3):
                    await producer.send("prices", b"2", key=b"new")
                    await client.admin.compact_topic("prices")
                return True  # asks for another round

            monkeypatch.setattr(scope.Scope, "adopt_changed_policies", delete_and_compact)
            await back_up(client, store := MemoryStore())
        await client.admin.delete_topic("prices")
        await restore(client, store)
        async with client.table("prices") as table:
            assert dict(table) == {b"new": b"2"}

    play(story)
