"""A transaction does not commit if another producer has written a table key that it has read (rule 64)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from contextvars import Context
from dataclasses import make_dataclass, replace

import pytest

from millpond.errors import TransactionAborted
from tests.chaos import totals
from tests.integration.transactions.conftest import NUMBERS, fill


@pytest.fixture
async def rivals(millpond_cluster, client, names):
    """A producer and a table of each of four clients. The table has several partitions."""
    await client.admin.create_topic(names.name, partitions=3, config={"cleanup_policy": "compact"})
    async with AsyncExitStack() as stack:
        made = []
        for number in range(4):
            own = await stack.enter_async_context(millpond_cluster.client())
            producer = await stack.enter_async_context(
                own.producer(transactional_id=f"{names.name}-{number}")
            )
            made.append((own, producer, await stack.enter_async_context(own.table(names.name, **NUMBERS))))
        yield made


@pytest.mark.everyday
@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_four_programs_lose_no_update_and_use_up_no_attempt(client, names, rivals, kind) -> None:
    await client.admin.alter_topic(names.source, partitions=4)
    numbers = await fill(client, names.source, 120, partitions=4)

    async def work(own, producer, table) -> None:
        async def add(record, transaction) -> None:
            key = b"%d" % (int(record.value) % 3)
            transaction.set(table, key, table.get(key, 0) + int(record.value))

        options = {"group": names.name, "stop": "end"}
        opened = (
            own.consumer(names.source, **options)
            if kind == "group"
            else own.worker(names.source, retries=0, concurrency=5, **options)
        )
        async with opened as source:
            await producer.process(source, add, max_records=5 if kind == "group" else None)

    await asyncio.gather(*(work(*each) for each in rivals))
    async with client.table(names.name, **NUMBERS) as table:
        assert table.copy() == {b"%d" % rest: sum(numbers[rest::3]) for rest in range(3)}


READS = {
    "the key that it sets": lambda table: table.get(b"mine"),
    "another key": lambda table: table.get(b"theirs"),
    "whether a key exists": lambda table: b"theirs" in table,
    "all keys": len,
}


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("other", ["open", "committed", "aborted"])
async def test_a_block_is_aborted_if_what_it_has_read_is_written(names, rivals, read, other) -> None:
    (_, producer, table), (_, rival, _), *_ = rivals
    key = b"mine" if read == "the key that it sets" else b"theirs"
    async with AsyncExitStack() as stack:
        mine = await stack.enter_async_context(producer.transaction())
        READS[read](table)
        mine.set(table, b"mine", 1)
        theirs = await stack.enter_async_context(rival.transaction())
        await rival.send(names.name, b"7", key=key)
        if other != "open":
            await (theirs.commit() if other == "committed" else theirs.abort())
        if other == "aborted":
            await mine.commit()
        else:
            with pytest.raises(TransactionAborted):
                await mine.commit()
    await table.catch_up()
    assert table.copy() == ({b"mine": 1} if other == "aborted" else {key: 7})


async def test_two_blocks_that_each_write_what_the_other_has_read_do_not_both_commit(rivals) -> None:
    both_have_read = asyncio.Barrier(2)

    async def claim(rival, mine: bytes, theirs: bytes) -> None:
        _, producer, table = rival
        async with producer.transaction() as transaction:
            assert theirs not in table
            await both_have_read.wait()
            transaction.set(table, mine, 1)

    for number in range(5):
        first, second = b"a%d" % number, b"b%d" % number
        claims = claim(rivals[0], first, second), claim(rivals[1], second, first)
        results = {type(each) for each in await asyncio.gather(*claims, return_exceptions=True)}
        assert results - {type(None)} == {TransactionAborted}


async def test_other_keys_and_tables_that_are_only_read_cause_no_conflict(client, names, rivals) -> None:
    async def count(own, producer, table, key: bytes) -> None:
        async with own.table(names.table) as prices:
            for _ in range(5):
                async with producer.transaction() as transaction:
                    prices.get(b"tea")
                    await asyncio.create_task(prices.set(b"tea", key), context=Context())  # outside it
                    transaction.set(table, key, table.get(key, 0) + 1)

    await asyncio.gather(*(count(*each, b"%d" % number) for number, each in enumerate(rivals)))
    async with client.table(names.name, **NUMBERS) as table:
        assert [*table.values()] == [5] * 4


async def test_a_transaction_does_not_conflict_with_its_own_direct_write(rivals) -> None:
    _, producer, table = rivals[0]
    async with producer.transaction() as transaction:
        await table.set(b"attempts", table.get(b"attempts", 0) + 1)
        transaction.set(table, b"total", 5)
    assert dict(table) == {b"attempts": 1, b"total": 5}


async def test_values_that_cannot_be_compared_cause_no_conflict(client, names) -> None:
    class Count:
        def __init__(self, data) -> None:
            self.number = int(data)

    async with (
        client.producer(transactional_id=names.name) as producer,
        client.table(
            names.table, value_serializer=lambda it: b"%d" % it.number, value_deserializer=Count
        ) as table,
    ):
        for _ in range(5):
            async with producer.transaction() as transaction:
                number = table.get(b"n", Count(0)).number
                await table.catch_up()  # the table reads its previous commit back
                transaction.set(table, b"n", Count(number + 1))
        assert table[b"n"].number == 5


async def test_a_transaction_keeps_a_field_that_its_model_lacks(client, names) -> None:
    seat = make_dataclass("Seat", [("row", int)])
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.table(names.table, value_serializer=seat, value_deserializer=seat) as table,
        client.table(names.table) as raw,
    ):
        await raw.set(b"k", b'{"row":1,"meal":"fish"}')
        await table.catch_up()
        for _ in range(2):
            async with producer.transaction() as transaction:
                transaction.set(table, b"k", replace(table[b"k"], row=table[b"k"].row + 1))
        assert raw[b"k"] == b'{"row":3,"meal":"fish"}'


@pytest.mark.proofs
@pytest.mark.timeout(600)  # it notices by itself when nothing moves
async def test_totals_stay_exact_while_four_processes_are_killed() -> None:
    ordered, found = await totals.prove(kills=4, seed=1)
    assert found == ordered
