"""Automatic commits, ends, tables and backups beside transactions, on simulated brokers (rules 23, 60-63)."""

import asyncio
import logging
from contextlib import suppress

import pytest

from millpond import _table_reader
from millpond._core.consumer import fetcher
from millpond._transport.backup import calls
from millpond._transport.consumer import whole_ends
from millpond.backup import back_up, restore, scope
from millpond.errors import BrokerNotReady
from millpond.wire.record import TopicPartition
from tests.sim.cluster.script import play, state_of
from tests.sim.mixed.keepers import Shelf

COMPACT = {"cleanup_policy": "compact"}


class Crash(Exception):
    pass


@pytest.fixture
def warned(monkeypatch):
    """The SDK's warnings, which a simulation keeps from `caplog`."""
    texts = []
    monkeypatch.setattr(logging.getLogger("millpond"), "warning", lambda text, *_, **__: texts.append(text))
    return texts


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


@pytest.mark.parametrize("shape", ["producer first", "consumer first", "finally"])
def test_an_error_before_the_first_transaction_skips_nothing(shape, warned):
    async def collect(consumer):
        async for record in consumer:
            if record.offset == 8:
                raise Crash

    async def story(world, client):
        await orders(client)
        consumer, producer = client.consumer("orders", group="g"), client.producer(transactional_id="p")
        with suppress(Crash):
            if shape == "producer first":
                async with producer, consumer:
                    await collect(consumer)
            elif shape == "consumer first":
                async with consumer, producer:
                    await collect(consumer)
            else:
                async with producer:
                    await consumer
                    try:
                        await collect(consumer)
                    finally:
                        await consumer.close()
        assert await left(client) == 10
        assert str(warned).count("will read its last records again") == 1

    play(story)


def test_a_table_does_not_begin_to_load_for_ever(monkeypatch):
    monkeypatch.setattr(_table_reader, "HELD_BYTES_MAX", -1)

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


@pytest.mark.parametrize("has_gaps", [False, True])
def test_a_new_leader_moves_a_groups_end_only_after_gaps_and_with_a_warning(has_gaps, monkeypatch, warned):
    if has_gaps:
        monkeypatch.setattr(fetcher, "lacks_records", lambda *_: True)

    async def story(world, client):
        producer = await accounts(client)
        assert state_of(world, "t", 0).leader != state_of(world, "t", 1).leader, "set-up"
        await transfer(producer, b"old")
        async with client.consumer("t", group="g", stop="end") as consumer:
            (first,) = await consumer.poll(max_records=1, timeout=20)
            consumer.pause()
            await transfer(producer, b"new")
            await move_leader(world, client, 1 - first.partition)
            consumer.resume()
            values = [each.value async for each in consumer]
        assert (b"new" in values) == ("has moved the end" in str(warned)) == has_gaps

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
            backup = asyncio.create_task(back_up(client, Shelf(), topics=["orders"]))
            try:
                while not backup.done():
                    await transfer(producer, b"v")
                    await asyncio.sleep(0.5)
            finally:
                await backup

    play(story)


def test_a_dead_partition_of_another_topic_spoils_no_backup():
    async def story(world, client):
        await orders(client)
        await client.admin.create_topic("t", partitions=1, replicas=1)
        async with client.producer(transactional_id="p") as producer, producer.transaction():
            await producer.send("t", b"v")
            world.hosts[state_of(world, "t").leader].kill()
        await asyncio.sleep(20)
        assert (await back_up(client, Shelf(), topics=["orders"])).missing == ()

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


def test_poll_keeps_its_timeout_when_the_end_moves(monkeypatch):
    monkeypatch.setattr(fetcher, "lacks_records", lambda *_: True)

    async def story(world, client):
        producer = await accounts(client)
        await transfer(producer, b"old")
        clock = asyncio.get_running_loop().time
        async with client.consumer("t", stop="end") as consumer, client.producer() as plain:
            consumer.pause()
            await transfer(producer, b"new")
            await move_leader(world, client, 0)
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
            await back_up(client, shelf := Shelf())
        await client.admin.delete_topic("prices")
        await restore(client, shelf)
        async with client.table("prices") as table:
            assert dict(table) == {b"new": b"2"}

    play(story)
