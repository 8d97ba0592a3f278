"""Tables in transactions."""

from __future__ import annotations

import asyncio
import json
from contextvars import Context

import pytest

from millpond._transport.producer.end_stream import EndStream
from millpond.errors import ClientClosed, InvalidRequest, MillpondError, OperationTimeout
from millpond.testing import LocalCluster
from tests.integration.transactions.conftest import NUMBERS
from tests.support.waiting import until

JSON = {"value_serializer": lambda value: json.dumps(value).encode(), "value_deserializer": json.loads}


@pytest.mark.parametrize("way", ["set", "enqueue"])
async def test_a_table_has_what_its_own_program_has_committed(client, names, way) -> None:
    """Also while it cannot read on, because the transaction of another producer is open."""
    async with (
        client.table(names.table, **NUMBERS) as table,
        client.producer(transactional_id=names.name) as producer,
        client.producer(transactional_id=f"{names.name}-slow") as slow,
    ):
        async with slow.transaction():
            await slow.send(names.table, b"-1", key=b"other")
            for _ in range(20):
                async with producer.transaction() as transaction:
                    if way == "set":
                        transaction.set(table, b"n", table.get(b"n", 0) + 1)
                    else:
                        await producer.enqueue(names.table, b"%d" % (table.get(b"n", 0) + 1), key=b"n")
        assert table[b"n"] == 20
        await table.catch_up()
        assert table[b"n"] == 20
    async with client.table(names.table, **NUMBERS) as table:
        assert table[b"n"] == 20


@pytest.mark.parametrize("is_committed", [True, False])
async def test_only_its_transaction_sees_a_change_before_the_commit(client, names, is_committed) -> None:
    before, after = {b"a": {"n": 1}, b"b": {"n": 2}}, {b"a": {"n": 5}, b"c": {"n": 3}}
    async with (
        client.table(names.table, **JSON) as table,
        client.producer(transactional_id=names.name) as producer,
    ):
        for key, value in before.items():
            await table.set(key, value)
        is_changed = asyncio.Event()

        async def outside() -> dict:
            await is_changed.wait()
            return dict(table)

        seen = asyncio.create_task(outside())
        async with producer.transaction() as transaction:
            account = table[b"a"]
            account["n"] = 5  # in place
            transaction.set(table, b"a", account)
            transaction.set(table, b"c", {"n": 3})
            transaction.delete(table, b"b")
            assert (dict(table), table.copy(), len(table), b"b" in table) == (after, after, 2, False)
            is_changed.set()
            assert await seen == before
            if not is_committed:
                await transaction.abort()
        assert dict(table) == (after if is_committed else before)
    async with client.table(names.table, **JSON) as table:
        assert dict(table) == (after if is_committed else before)


async def test_a_table_is_changed_in_its_own_partitions_whatever_the_producer_chooses(client, names) -> None:
    await client.admin.create_topic(names.name, partitions=3, config={"cleanup_policy": "compact"})
    async with (
        client.table(names.name) as table,
        client.producer(transactional_id=names.name, partitioner=lambda *_: 0) as producer,
        producer.transaction() as transaction,
    ):
        for key in b"a b c d e f".split():
            await table.set(key, b"old")
            transaction.set(table, key, b"new")
        with pytest.raises(TypeError, match="table"):
            transaction.set(names.name, b"a", b"new")
    async with client.consumer(names.name, stop="end") as consumer:
        assert len({(record.key, record.partition) async for record in consumer}) == 6


async def test_the_next_transaction_sees_a_commit_whose_answer_was_lost(client, names, monkeypatch) -> None:
    answer, may_read = EndStream.answer, asyncio.Event()

    async def lost(self: EndStream, seconds: float) -> None:
        await answer(self, seconds)
        raise OperationTimeout(what="a commit", timeout=seconds)

    async with (
        client.table(names.table, on_change=lambda *_: may_read.wait(), **NUMBERS) as table,
        client.producer(transactional_id=names.name) as producer,
    ):

        async def count() -> None:
            async with producer.transaction() as transaction:
                transaction.set(table, b"n", table.get(b"n", 0) + 1)

        await (await client.producer()).send(names.table, b"0", key=b"other")
        await until(lambda: b"other" in table)  # `on_change` keeps it behind until it is told to catch up
        catch_up = table.catch_up
        monkeypatch.setattr(table, "catch_up", lambda timeout: may_read.set() or catch_up())
        with monkeypatch.context() as patch:
            patch.setattr(EndStream, "answer", lost)
            with pytest.raises(OperationTimeout):
                await count()
        await count()
        assert table[b"n"] == 2


async def test_catching_up_brings_what_others_have_written(millpond_cluster, client, names) -> None:
    errors = []

    async def on_change(_key, _value) -> None:
        try:
            await table.catch_up()
        except InvalidRequest as error:
            errors.append(error)

    async with (
        millpond_cluster.client() as other,
        other.producer(transactional_id=names.name) as producer,
        client.table(names.table, on_change=on_change, **NUMBERS) as table,
    ):
        for number in range(10):
            async with producer.transaction():
                await producer.enqueue(names.table, b"%d" % number, key=b"n")
            await table.catch_up()
            assert table[b"n"] == number
    assert len(errors) == 10


@pytest.mark.proofs
async def test_calls_of_a_table_end_within_the_time_out_of_its_client() -> None:
    async with LocalCluster() as cluster, cluster.client() as client:
        await client.admin.create_topic("states", partitions=1, config={"cleanup_policy": "compact"})
        table = await client.table("states")
        cluster.kill(0)
        client.connection.timeout = 0.2
        for call in (table.set(b"a", b"1"), table.delete(b"a"), table.catch_up()):
            async with asyncio.timeout(60):  # half of what a producer waits
                with pytest.raises(MillpondError):
                    await call
        async with asyncio.timeout(60):
            await table.close()


async def test_a_table_that_does_not_show_the_transaction_takes_none_of_its_changes(client, names) -> None:
    """A counter would lose updates: in a thread that is not inside, and in a table that is closed."""
    async with client.producer(transactional_id=names.name) as producer:
        async with producer.transaction() as transaction, client.table(names.table, **NUMBERS) as table:

            def count() -> None:
                transaction.set(table, b"n", table.get(b"n", 0) + 1)

            count()
            await asyncio.to_thread(count)
            with pytest.raises(InvalidRequest, match="not inside"):
                await asyncio.get_running_loop().run_in_executor(None, count)
        assert table[b"n"] == 2
        async with producer.transaction() as transaction:
            with pytest.raises(ClientClosed):
                count()


async def test_a_table_that_ends_while_set_waits_does_not_say_that_nothing_was_written(client, names) -> None:
    async with (
        client.table(names.table) as table,
        client.producer(transactional_id=names.name) as slow,
        client.consumer(names.table, isolation="uncommitted") as log,
        slow.transaction(),
    ):
        await slow.send(names.table, b"holds it up", key=b"n")
        setting = asyncio.create_task(table.set(b"n", b"written"), context=Context())  # outside it
        while (await anext(log)).value != b"written":
            pass
        await table.close()
        with pytest.raises(ClientClosed) as written:
            await setting
        with pytest.raises(ClientClosed) as refused:
            await table.set(b"n", b"not written")
    assert (written.value.outcome, refused.value.outcome) == ("unknown", "not_written")
