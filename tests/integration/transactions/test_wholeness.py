"""Rules 61 and 62: another client's table, and a reader that stops at the end, see all of a transaction."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

import millpond
from millpond._api import table_reader
from millpond._core.tables import held_batches
from millpond._transport.consumer import whole_ends
from tests.support.waiting import until


@pytest.fixture
async def compacted(client, millpond_topic):
    await client.admin.create_topic(millpond_topic, partitions=3, config={"cleanup_policy": "compact"})
    return millpond_topic


@pytest.fixture
async def begin(client, compacted):
    """Begins transactions in another client. Each has `write(key, partition)`, which waits for the log."""
    async with AsyncExitStack() as stack:
        address = next(iter(client.connection.view.brokers.values())).address
        other = await stack.enter_async_context(millpond.connect(address))

        async def begun(name):
            producer = await stack.enter_async_context(other.producer(transactional_id=f"{compacted}-{name}"))
            transaction = await producer.transaction().__aenter__()
            transaction.write = lambda key, at: producer.send(compacted, name.encode(), key=key, partition=at)
            return transaction

        yield begun


async def transfer(begin, name):
    transaction = await begin(name)
    await transaction.write(b"from", 0)
    await transaction.write(b"to", 1)
    await transaction.commit()


@pytest.mark.parametrize("bound", [None, "ROUND_BYTES_MAX", "HELD_BYTES_MAX"])
async def test_a_table_waits_for_the_half_that_lies_behind_an_open_transaction(
    client, compacted, begin, monkeypatch, bound
):
    if bound:
        monkeypatch.setattr(table_reader, bound, 1)
    seen = []
    async with client.table(compacted, on_change=lambda *_: seen.append(table.copy())) as table:
        reader, slow = table._consumer, await begin("slow")
        await slow.write(b"other", 1)
        await transfer(begin, "paid")
        await until(lambda: reader._held.ahead or table._own_meanwhile is not None or seen)
        await slow.abort()
        await until(lambda: len(seen) == 2)
        assert seen == 2 * [{b"from": b"paid", b"to": b"paid"}]
        assert (table._consumer is not reader) == (bound == "HELD_BYTES_MAX")


async def test_an_open_transaction_in_another_partition_holds_nothing_back(client, compacted, begin):
    async with client.table(compacted) as table:
        slow = await begin("slow")
        await slow.write(b"other", 2)
        await transfer(begin, "paid")
        await until(lambda: len(table) == 2)
        await slow.commit()


async def test_a_whole_transaction_overtakes_one_that_it_overlaps_and_no_earlier_one(
    client, compacted, begin, monkeypatch
):
    monkeypatch.setattr(held_batches, "IN_ORDER_SECONDS", 0.0)
    told = []
    async with client.table(compacted, on_change=lambda *change: told.append(change)) as table:
        slow, first, second, third = [await begin(name) for name in ("slow", "first", "second", "third")]
        await slow.write(b"other", 1)
        await first.write(b"shared", 0)
        await first.write(b"stuck", 1)
        await second.write(b"shared", 0)
        await first.commit()
        await third.write(b"later", 0)
        await third.commit()
        await second.commit()
        await until(lambda: told)
        assert table.copy() == {b"shared": b"second"}
        await slow.abort()
        await table.catch_up()
        assert table.copy() == dict(told) == {b"shared": b"second", b"stuck": b"first", b"later": b"third"}


@pytest.fixture
def divided(begin, monkeypatch):
    """The first partition tells its end before a commit, and the others after it."""
    find = whole_ends.find_ends

    async def find_divided(connection, questions, deadline):
        monkeypatch.setattr(whole_ends, "find_ends", find)
        early = await find(connection, questions[:1], deadline)
        await transfer(begin, "paid")
        return early | await find(connection, questions[1:], deadline)

    monkeypatch.setattr(whole_ends, "find_ends", find_divided)
    monkeypatch.setattr(whole_ends, "SEARCH_SECONDS", 3600.0)


@pytest.mark.usefixtures("divided")
@pytest.mark.parametrize("has_group", [False, True])
async def test_the_end_moves_past_a_transaction_that_it_would_divide(client, compacted, has_group):
    async with client.consumer(compacted, stop="end", group=compacted if has_group else None) as consumer:
        assert sorted([record.key async for record in consumer]) == [b"from", b"to"]


@pytest.mark.usefixtures("divided")
@pytest.mark.parametrize(("start", "keys", "position"), [("beginning", [], 0), (0, [b"to"], 1)])
async def test_without_a_better_end_it_is_left_out_unless_the_program_keeps_offsets(
    client, compacted, monkeypatch, caplog, *, start, keys, position
):
    monkeypatch.setattr(whole_ends, "SEARCH_SECONDS", 0.0)
    async with client.consumer(compacted, stop="end", start=start) as consumer:
        assert [record.key async for record in consumer] == keys
        assert min(1, consumer.position(compacted, 1)) == position
    assert "transactions" in caplog.text


async def test_when_compaction_moves_one_end_the_others_follow(client, compacted, begin):
    await transfer(begin, "old")
    async with client.consumer(compacted, stop="end") as consumer:
        consumer.pause()
        transaction = await begin("new")
        await transaction.write(b"from", 0)
        await transaction.write(b"third", 2)
        await transaction.commit()
        await client.admin.compact_topic(compacted)
        consumer.resume()
        found = {record.key: record.value async for record in consumer}
    assert found == {b"from": b"new", b"to": b"old", b"third": b"new"}
