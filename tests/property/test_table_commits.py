"""What a commit to a table reads, and how many commits a worker needs (rule 64). The broker is simulated."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from contextvars import Context

import pytest

from millpond._core.tables import unshown_keys
from millpond._transactions.steps import Steps
from millpond._transport.backup.records import RecordReader
from millpond.errors import TransactionAborted
from tests.sim.cluster.script import play, replica, within

NUMBERS = {"value_serializer": lambda number: b"%d" % number, "value_deserializer": int}
CONFIG = {"cleanup_policy": "compact", "flush": "interval", "flush_interval_ms": 3_600_000}


async def elsewhere(work):
    """Await a coroutine outside the caller's transaction."""
    return await asyncio.get_running_loop().create_task(work, context=Context())


async def leave_open(client, stack, name, key, partition=0):
    """Write a key in a transaction that stays open, as after a crash."""
    producer = await stack.enter_async_context(
        client.producer(transactional_id=name, transaction_timeout=900)
    )

    async def write():
        transaction = await producer.transaction().__aenter__()
        await producer.send("totals", b"1", key=key, partition=partition)
        return transaction

    return await elsewhere(write())


async def add_one(producer, table, *keys):
    async with producer.transaction() as transaction:
        for key in keys:
            transaction.set(table, key, table.get(key, 0) + 1)


@pytest.mark.parametrize("partitions", [1, 3])
def test_behind_an_open_transaction_each_commit_fetches_and_decodes_as_much_as_the_one_before(
    monkeypatch, partitions
):
    fetched, decoded = [], []
    take, decode = RecordReader._verify_and_advance, unshown_keys.decode_batch
    monkeypatch.setattr(RecordReader, "_verify_and_advance", lambda *a: fetched.append(len(a[1])) or take(*a))
    monkeypatch.setattr(unshown_keys, "decode_batch", lambda batch: decoded.append(1) or decode(batch))
    keys = [b"south-%d" % number for number in range(30)]

    async def told(_, client):
        await client.admin.create_topic("totals", partitions=partitions, config=CONFIG)
        async with (
            AsyncExitStack() as stack,
            client.table("totals", **NUMBERS) as table,
            client.producer(transactional_id="south") as producer,
        ):
            await leave_open(client, stack, "north", b"north")
            costs = []
            for _ in range(8):
                fetched.clear()
                decoded.clear()
                for _ in range(10):
                    await add_one(producer, table, *keys)
                costs.append((sum(fetched), len(decoded)))
            assert table.copy() == dict.fromkeys(keys, 80)
            # Early on, the table's reader does not look ahead yet, which fetches each batch once more.
            for early, late in zip(costs[2], costs[-1], strict=True):
                assert 0 < late < 1.5 * early

    play(told, brokers=1, voters=1)


def test_what_an_earlier_commit_has_read_still_conflicts_until_it_is_aborted():
    async def told(_, client):
        await client.admin.create_topic("totals", partitions=1, config=CONFIG)
        async with (
            AsyncExitStack() as stack,
            client.table("totals", **NUMBERS) as table,
            client.producer(transactional_id="south") as producer,
        ):
            await leave_open(client, stack, "north", b"north")
            west = await leave_open(client, stack, "west", b"west")
            await add_one(producer, table, b"south")
            for key in b"north", b"west":
                with pytest.raises(TransactionAborted):
                    await add_one(producer, table, key)
            await elsewhere(west.abort())
            await add_one(producer, table, b"west")
            assert table.copy() == {b"south": 1, b"west": 1}

    play(told, brokers=1, voters=1)


def test_a_commit_finds_a_conflict_at_an_offset_whose_earlier_record_was_lost():
    async def told(world, client):
        await client.admin.create_topic("totals", partitions=1, config=CONFIG)
        async with (
            AsyncExitStack() as stack,
            client.table("totals", **NUMBERS) as table,
            client.producer(transactional_id="south") as producer,
            client.producer() as plain,
        ):
            await leave_open(client, stack, "north", b"north")
            segment = replica(world, 1, "totals").log._segments.last
            end = segment.path, segment.size_bytes
            await plain.send("totals", b"1", key=b"lost")
            with pytest.raises(TransactionAborted):
                await add_one(producer, table, b"lost")
            world.hosts[1].kill()
            world.hosts[1].disk.cut(*end)
            world.hosts[1].start()
            await within(30, world.is_whole)
            for key in b"shared", b"a", b"b", b"c", b"d":
                await plain.send("totals", b"7", key=key)
            with pytest.raises(TransactionAborted):
                await add_one(producer, table, b"shared")

    play(told, brokers=1, voters=1)


def test_the_handlers_of_a_worker_share_commits_even_if_they_start_apart(monkeypatch):
    sizes = []
    commit = Steps.commit
    monkeypatch.setattr(Steps, "commit", lambda steps: sizes.append(len(steps.calls)) or commit(steps))

    async def told(_, client):
        for topic in "in", "out":
            await client.admin.create_topic(topic, partitions=1)
        async with client.producer() as plain:
            await plain.send_many("in", [b"%d" % number for number in range(200)])

        async def forward(message, transaction):
            if 0 < message.offset < 10:
                await asyncio.sleep(1e-6)
            transaction.send("out", message.value)

        async with (
            client.producer(transactional_id="one") as producer,
            client.worker("in", group="g", concurrency=10, stop="end") as worker,
        ):
            await producer.process(worker, forward)

    play(told, brokers=1, voters=1)
    assert sum(sizes) == 200
    assert len(sizes) <= 25
