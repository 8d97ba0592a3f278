"""Compacted topics and the dictionaries that follow them, on a real broker."""

from __future__ import annotations

import asyncio
import time

import pytest

from millpond._core.consumer.fetch_buffer import FetchedDivergence
from millpond.client import Client
from millpond.errors import InvalidConfig, InvalidRecord, InvalidRequest, UnknownTopic
from tests.support.waiting import until

COMPACT = {"cleanup_policy": "compact", "delete_retention_ms": 0}


@pytest.mark.everyday
async def test_changes_are_told_in_order_and_a_callback_may_write(
    client: Client, millpond_topic: str
) -> None:
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    told: list[tuple[str, int | None]] = []

    async def on_change(key: str, value: int | None) -> None:
        told.append((key, value))
        if value == 1:
            await table.set("second", 2)
        raise RuntimeError("is logged, and nothing else happens")

    table = client.table(
        millpond_topic,
        key_serializer=str.encode,
        key_deserializer=bytes.decode,
        value_serializer=lambda number: b"%d" % number,
        value_deserializer=int,
        on_change=on_change,
    )
    async with table:
        await table.set("first", 1)
        await until(lambda: len(told) >= 2)
        await table.delete("first")
        assert dict(table) == {"second": 2}
        assert told == [("first", 1), ("second", 2), ("first", None)]


async def test_a_topic_that_forgets_is_no_table(client: Client, millpond_topic: str) -> None:
    await client.admin.create_topic(millpond_topic, partitions=1)
    with pytest.raises(InvalidRequest, match="cleanup_policy"):
        await client.table(millpond_topic)
    await client.admin.alter_topic(millpond_topic, config={"cleanup_policy": "both"})
    async with client.table(millpond_topic) as table:
        assert not table
    described = await client.admin.describe_topic(millpond_topic)
    assert described.config["cleanup_policy"] == "both"
    with pytest.raises(InvalidRequest, match="most keys would go to another"):
        await client.admin.alter_topic(millpond_topic, partitions=3)
    with pytest.raises(InvalidConfig, match="cannot go back"):
        await client.admin.alter_topic(millpond_topic, unset=["cleanup_policy"])


async def test_a_table_whose_topic_is_deleted_raises(client: Client, millpond_topic: str) -> None:
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    async with client.table(millpond_topic) as table:
        await table.set(b"k", b"1")
        await client.admin.delete_topic(millpond_topic)
        await until(lambda: table._error is not None)
        for read in (
            lambda: table.get(b"k"),
            lambda: b"k" in table,
            table.__len__,
            table.__iter__,
            table.copy,
        ):
            with pytest.raises(UnknownTopic):
                read()


async def test_a_table_begins_anew_after_records_were_lost(client: Client, millpond_topic: str) -> None:
    """What an unclean election has taken is not in the table any more."""
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    told: list[tuple[bytes, bytes | None]] = []
    async with client.table(millpond_topic, on_change=lambda *change: told.append(change)) as table:
        await table.set(b"kept", b"1")
        table._values.latest[b"lost"] = b"2"
        consumer = table._consumer
        cursor = next(iter(consumer._fetcher.cursors.values()))
        consumer._fetcher.buffer.push(FetchedDivergence(cursor, cursor.generation, 2, 1))
        consumer._ready.set()
        await until(lambda: b"lost" not in table)
        await table.set(b"next", b"3")
        assert dict(table) == {b"kept": b"1", b"next": b"3"}
    assert told == [(b"kept", b"1"), (b"lost", None), (b"next", b"3")]


async def test_a_callback_may_write_in_tasks_of_its_own(client: Client, millpond_topic: str) -> None:
    """A task that outlasts it finds its own change in the table, as everybody else does."""
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    results: list[object] = []
    later: list[asyncio.Task[bytes | None]] = []

    async def write_later() -> bytes | None:
        await table.set(b"later", b"3")
        return table.get(b"later")

    async def on_change(key: bytes, _value: bytes | None) -> None:
        if key == b"first":
            writes = table.set(b"second", b"2"), table.delete(b"third")
            results.extend(await asyncio.gather(*writes, return_exceptions=True))
            later.append(asyncio.create_task(write_later()))

    async with client.table(millpond_topic, on_change=on_change) as table:
        await table.set(b"first", b"1")
        await until(lambda: later)
        assert await later[0] == b"3"
        assert results == [None, None]


async def test_a_callback_that_awaits_something_cancelled_misses_no_change(
    client: Client, millpond_topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    """That is logged; a result that cannot be awaited is no failure."""
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    told: list[bytes] = []
    cancelled = asyncio.get_running_loop().create_future()
    cancelled.cancel()

    def on_change(key: bytes, _value: bytes | None) -> object:
        told.append(key)
        return cancelled if key == b"a" else key

    async with client.table(millpond_topic, on_change=on_change) as table, client.producer() as producer:
        await producer.send_many(millpond_topic, [b"1", b"2"], keys=[b"a", b"b"])
        await table.set(b"c", b"3")
    assert told == [b"a", b"b", b"c"]
    assert caplog.text.count("on_change of table") == 1


async def test_a_table_does_not_mix_two_topics_of_one_name(client: Client, millpond_topic: str) -> None:
    """The table is held up while its topic is deleted and made again, so it never sees that there is none."""
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    told: list[tuple[bytes, bytes | None]] = []
    replaced = asyncio.Event()

    async def on_change(key: bytes, value: bytes | None) -> None:
        told.append((key, value))
        await replaced.wait()

    async with client.table(millpond_topic, on_change=on_change) as table:
        async with client.producer() as producer:
            await producer.send(millpond_topic, b"1", key=b"old")
        await until(lambda: told)
        await client.admin.delete_topic(millpond_topic)
        await client.admin.create_topic(millpond_topic, partitions=2, config=COMPACT)
        await until(lambda: len(table._consumer.assignment) >= 2)
        replaced.set()
        await table.set(b"new", b"2")
        assert dict(table) == {b"new": b"2"}
        await until(lambda: len(told) >= 3)
    assert told == [(b"old", b"1"), (b"old", None), (b"new", b"2")]


@pytest.mark.parametrize("partitions", [1, 2])
async def test_a_table_reloads_before_it_applies_records_of_a_recreated_topic(
    client: Client, millpond_topic: str, partitions: int
) -> None:
    """The records of the new topic are already fetched when `on_change` returns."""
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    seen: list[dict[bytes, bytes]] = []
    replaced = asyncio.Event()

    async def on_change(_key: bytes, _value: bytes | None) -> None:
        seen.append(dict(table))
        await replaced.wait()

    async with client.table(millpond_topic, on_change=on_change) as table, client.producer() as producer:
        await producer.send(millpond_topic, b"1", key=b"old")
        await until(lambda: seen)
        await client.admin.delete_topic(millpond_topic)
        await client.admin.create_topic(millpond_topic, partitions=partitions, config=COMPACT)
        await producer.send(millpond_topic, b"2", key=b"new", partition=partitions - 1)
        await until(lambda: table._consumer._fetcher.buffer.bytes)
        replaced.set()
        await table.catch_up()
        await until(lambda: len(seen) >= 3)
    assert seen == [{b"old": b"1"}, {b"new": b"2"}, {b"new": b"2"}]


async def test_a_group_goes_on_in_a_topic_that_was_altered(client: Client, millpond_topic: str) -> None:
    """Offsets are missing all at once."""
    await client.admin.create_topic(millpond_topic, partitions=1)
    async with (
        client.producer() as producer,
        client.consumer(millpond_topic, group=millpond_topic, start="beginning") as consumer,
    ):
        await producer.send(millpond_topic, b"first", key=b"first")
        assert (await anext(aiter(consumer))).value == b"first"
        await client.admin.alter_topic(millpond_topic, config=COMPACT)
        await until(lambda: all(cursor.holes for cursor in consumer._fetcher.cursors.values()))


async def test_only_records_without_a_key_are_refused(client: Client, millpond_topic: str) -> None:
    """The others of their batch are written."""
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    async with client.producer(linger=0.05) as producer:
        sent = [
            producer.send_nowait(
                millpond_topic, b"%d" % number, key=None if number % 3 == 0 else b"%d" % number
            )
            for number in range(9)
        ]
        results = await asyncio.gather(*sent, return_exceptions=True)
        for number, result in enumerate(results):
            assert isinstance(result, InvalidRecord) is (number % 3 == 0)
        assert getattr(results[0], "keyless_in", None) == millpond_topic
        with pytest.raises(InvalidRecord, match=millpond_topic):
            await producer.schedule(millpond_topic, b"later", delay=60)
    async with client.table(millpond_topic) as table:
        assert sorted(table) == [b"1", b"2", b"4", b"5", b"7", b"8"]


async def test_a_topic_is_compacted_in_a_process_of_its_own_while_it_is_read(
    client: Client, millpond_topic: str
) -> None:
    """Offsets stay what they were; a dry run changes nothing."""
    await client.admin.create_topic(millpond_topic, partitions=1, config=COMPACT)
    async with client.producer() as producer:
        for round_ in range(4):
            values = [b"%d of round %d" % (number, round_) for number in range(2000)]
            await producer.send_many(millpond_topic, values, keys=[b"%d" % number for number in range(2000)])
        would = (await client.admin.compact_topic(millpond_topic, dry_run=True))[0]
        assert would.removed_records == 6000
        assert 0 < would.removed_bytes < would.size_bytes
        done = (await client.admin.compact_topic(millpond_topic))[0]
        assert (done.removed_records, done.size_bytes) == (6000, would.size_bytes)
        assert abs(done.removed_bytes - would.removed_bytes) < 2000
        again = (await client.admin.compact_topic(millpond_topic))[0]
        assert (again.size_bytes, again.removed_records) == (done.size_bytes - done.removed_bytes, 0)
    async with client.consumer(millpond_topic, stop="end") as consumer:
        offsets = [record.offset async for record in consumer]
    assert offsets == list(range(6000, 8000))
    async with client.consumer(millpond_topic, start=3000, stop="end") as consumer:
        assert (await anext(aiter(consumer))).offset == 6000


async def test_a_leader_compresses_and_dates_records_where_the_topic_asks_for_it(
    client: Client, millpond_topic: str
) -> None:
    config = {"compression": "zstd", "timestamp_type": "append", "unclean_election": True}
    await client.admin.create_topic(millpond_topic, partitions=1, config=config)
    before = time.time_ns() // 1_000_000
    async with client.producer(compression="gzip") as producer:
        await producer.send(millpond_topic, b"x" * 100_000, timestamp=5)
    async with client.consumer(millpond_topic, stop="end") as consumer:
        record = await anext(aiter(consumer))
    assert record.value == b"x" * 100_000
    assert record.timestamp >= before


async def test_the_number_of_replicas_that_must_be_in_sync_can_be_changed(
    client: Client, millpond_topic: str
) -> None:
    await client.admin.create_topic(millpond_topic, partitions=1)
    assert (await client.admin.alter_topic(millpond_topic, min_insync=1)).min_insync == 1
    with pytest.raises(InvalidRequest, match="min_insync 2 of 1 replicas"):
        await client.admin.alter_topic(millpond_topic, min_insync=2)


async def test_a_table_that_was_not_opened_does_not_look_empty(client, millpond_topic):
    table = client.table(millpond_topic)
    for look in (len, list, dict, lambda table: table.get(b"flag"), lambda table: b"flag" in table):
        with pytest.raises(InvalidRequest, match="not open"):
            look(table)
    assert "not open" in repr(table)


async def test_a_topic_that_grew_before_it_was_compacted_brings_no_old_value_back(
    client: Client, millpond_topic: str
) -> None:
    keys = [b"%d" % number for number in range(40)]
    await client.admin.create_topic(millpond_topic, partitions=2)
    async with client.producer() as producer:
        await producer.send_many(millpond_topic, [b"old"] * len(keys), keys=keys)
    await client.admin.alter_topic(millpond_topic, partitions=5, reorder_keys=True)
    await client.admin.alter_topic(millpond_topic, config=COMPACT)
    wanted = dict.fromkeys(keys[20:30], b"new") | dict.fromkeys(keys[30:], b"old")
    async with client.table(millpond_topic) as table:
        await asyncio.gather(*map(table.delete, keys[:20]), *(table.set(key, b"new") for key in keys[20:30]))
        assert table.copy() == wanted
    for _ in range(3):  # elsewhere, the second pass removes the deletions
        async with client.table(millpond_topic) as table:
            assert table.copy() == wanted
        await client.admin.compact_topic(millpond_topic)
    async with client.consumer(millpond_topic, stop="end") as consumer:
        assert {record.key async for record in consumer if record.value is None} == set(keys[:20])


@pytest.mark.parametrize("policy", ["compact", "both"])
async def test_trimmed_keys_leave_an_open_table(client: Client, millpond_topic: str, policy: str) -> None:
    """Rule 63. Nothing is written or asked after the first trim."""
    await client.admin.create_topic(millpond_topic, partitions=1, config={"cleanup_policy": policy})
    told = []
    async with client.table(millpond_topic, on_change=lambda *change: told.append(change)) as table:
        for key in (b"a", b"b", b"c", b"a"):
            await table.set(key, b"1")
        await client.admin.trim_topic(millpond_topic, before=2)
        await until(lambda: (b"b", None) in told)
        reader = table._consumer
        await client.admin.trim_topic(millpond_topic, before=3)
        await table.catch_up()
        assert table.copy() == {b"a": b"1"}
        assert told[4:] == [(b"b", None), (b"c", None)]
        assert table._consumer is reader, "it is not read again for each trim"


async def test_a_table_that_has_missed_a_tombstone_drops_the_key(client: Client, millpond_topic: str) -> None:
    await client.admin.create_topic(
        millpond_topic, partitions=1, config={**COMPACT, "delete_retention_ms": 0}
    )
    async with client.table(millpond_topic) as table, client.producer() as producer, asyncio.timeout(60):
        await table.set(b"gone", b"1")
        table._consumer.pause()
        await producer.send(millpond_topic, None, key=b"gone")
        keys = [b"gone"]
        while b"gone" in keys:
            await producer.send(millpond_topic, b"2", key=b"kept")
            await client.admin.compact_topic(millpond_topic)
            async with client.consumer(millpond_topic, stop="end") as consumer:
                keys = [record.key async for record in consumer]
        table._consumer.resume()
        await table.catch_up()
        assert table.copy() == {b"kept": b"2"}
