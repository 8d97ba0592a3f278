"""What "the end" is for all that read up to it, and that markers are no records (rule 24)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from millpond._transport.admin import ends
from millpond.client import Client
from millpond.errors import OffsetOutOfRange, OperationTimeout
from millpond.producer import Producer
from millpond.testing import LocalCluster


@pytest.fixture
def waiting(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Set when somebody waits for an open transaction."""
    wait, event = ends._wait_for_open_transactions, asyncio.Event()

    async def noticed(*arguments: Any, **named: Any) -> Any:
        event.set()
        return await wait(*arguments, **named)

    monkeypatch.setattr(ends, "_wait_for_open_transactions", noticed)
    return event


async def write(producer: Producer, topic: str, *values: bytes, aborts: bool = False) -> None:
    """One transaction, with a value for each partition in turn."""
    with suppress(ZeroDivisionError):
        async with producer.transaction():
            for number, value in enumerate(values):
                await producer.send(topic, value, key=value, partition=number)
            if aborts:
                raise ZeroDivisionError


async def by_consumer(client: Client, topic: str, **options: Any) -> set[Any]:
    async with client.consumer(topic, stop="end", **options) as consumer:
        return {record.value async for record in consumer}


async def by_group(client: Client, topic: str) -> set[Any]:
    return await by_consumer(client, topic, group=topic)


async def by_worker(client: Client, topic: str) -> set[Any]:
    found = set()
    async with client.worker(topic, group=topic, stop="end") as worker:
        async for message in worker:
            found.add(message.value)
            await message.ack()
    return found


async def by_table(client: Client, topic: str) -> set[Any]:
    async with client.table(topic) as table:
        return set(table)


@pytest.mark.parametrize("read", [by_consumer, by_group, by_worker, by_table])
async def test_a_committed_transaction_is_read_whole_although_an_older_one_is_open(
    patient_client: Client,
    name: str,
    waiting: asyncio.Event,
    read: Callable[[Client, str], Awaitable[set[Any]]],
) -> None:
    policy = "compact" if read is by_table else "delete"
    await patient_client.admin.create_topic(name, partitions=2, config={"cleanup_policy": policy})
    async with (
        patient_client.producer(transactional_id=f"{name}-slow") as slow,
        patient_client.producer(transactional_id=name) as bank,
    ):
        async with slow.transaction():
            await slow.send(name, b"first", key=b"first", partition=0)
            await write(bank, name, b"debit", b"credit")
            reading = asyncio.ensure_future(read(patient_client, name))
            await waiting.wait()
            await slow.send(name, b"second", key=b"second", partition=1)
        assert await reading == {b"first", b"second", b"debit", b"credit"}


async def test_a_transaction_that_stays_open_is_an_error_only_if_it_holds_up_other_records(
    millpond_cluster: LocalCluster, patient_client: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ends, "OPEN_SECONDS", 0.0)
    await patient_client.admin.create_topic(name, partitions=2)
    async with (
        patient_client.producer(transactional_id=f"{name}-slow", transaction_timeout=300) as slow,
        patient_client.producer(transactional_id=name) as bank,
    ):
        await write(bank, name, b"before")
        async with slow.transaction():
            await slow.send(name, b"open", partition=0)
            await write(bank, name, b"aborted", aborts=True)
            assert await by_consumer(patient_client, name) == {b"before"}
            await write(bank, name, b"debit", b"credit")
            assert b"open" in await by_consumer(patient_client, name, isolation="uncommitted")
            async with millpond_cluster.client(timeout=2.0) as hasty:
                with pytest.raises(OperationTimeout, match=f"open in {name}-0 at offset 2"):
                    await by_consumer(hasty, name)


async def test_a_reader_goes_on_if_compaction_has_passed_its_end(patient_client: Client, name: str) -> None:
    await patient_client.admin.create_topic(name, partitions=1, config={"cleanup_policy": "compact"})
    keys = [b"%d" % number for number in range(100)]
    async with patient_client.producer() as producer:
        await producer.send_many(name, [b"old"] * 100, keys=keys)
        async with patient_client.consumer(name, stop="end") as consumer:
            consumer.pause()
            await producer.send_many(name, [b"new"] * 30, keys=keys[:30])
            await patient_client.admin.compact_topic(name)
            consumer.resume()
            assert {record.key async for record in consumer} == set(keys)


@pytest.mark.parametrize("unread", [0, 1])
async def test_of_what_was_trimmed_only_records_count_as_skipped(
    patient_client: Client, name: str, unread: int
) -> None:
    await patient_client.admin.create_topic(name, partitions=1)
    async with patient_client.producer(transactional_id=name) as producer:
        await write(producer, name, b"read")
        await write(producer, name, b"aborted", aborts=True)
        for _ in range(unread):
            await write(producer, name, b"missed")
        await patient_client.admin.trim_topic(name, before="end")
        await write(producer, name, b"new")
    async with patient_client.consumer(name, start=1, stop="end") as consumer:
        assert [record.value async for record in consumer] == [b"new"]
        assert consumer.records_skipped == unread
    if unread:
        with pytest.raises(OffsetOutOfRange):
            await by_consumer(patient_client, name, start=1, on_gap="raise")
    else:
        assert await by_consumer(patient_client, name, start=1, on_gap="raise") == {b"new"}


async def test_a_shift_counts_records(patient_client: Client, name: str) -> None:
    await patient_client.admin.create_topic(name, partitions=1)
    async with patient_client.producer(transactional_id=name) as producer:
        for value in (b"a", b"b", b"aborted", b"c", b"d"):
            await write(producer, name, value, aborts=value == b"aborted")
    await by_group(patient_client, name)
    await patient_client.admin.reset_offsets(name, name, shift=-3)
    assert await by_group(patient_client, name) == {b"b", b"c", b"d"}
    await patient_client.admin.reset_offsets(name, name, shift=-(10**30))
    await patient_client.admin.reset_offsets(name, name, shift=3)
    assert await by_group(patient_client, name) == {b"d"}


async def test_members_that_commit_each_record_reach_the_end_although_markers_follow(
    patient_client: Client, name: str
) -> None:
    await patient_client.admin.create_topic(name, partitions=2)
    async with patient_client.producer(transactional_id=name) as producer, patient_client.producer() as plain:
        await write(producer, name, b"a", b"b")
        for _ in range(30):  # more than a leader passes over for one question
            await write(producer, name, b"aborted", b"aborted", aborts=True)
        options: Any = {"group": name, "stop": "end", "commit": "manual"}
        async with (
            patient_client.consumer(name, **options) as one,
            patient_client.consumer(name, **options) as other,
        ):
            for number in range(2):
                await plain.send(name, b"behind the end", partition=number)
            while (len(one.assignment), len(other.assignment)) != (1, 1):
                await patient_client.admin.describe_group(name)

            async def work(consumer: Any) -> bytes:
                done = b""
                async for record in consumer:
                    await consumer.commit(record)
                    done += record.value
                return done

            assert sorted(await asyncio.gather(work(one), work(other))) == [b"a", b"b"]


async def test_a_table_catches_up_behind_an_open_transaction_and_over_markers(
    millpond_cluster: LocalCluster, patient_client: Client, name: str, waiting: asyncio.Event
) -> None:
    await patient_client.admin.create_topic(name, partitions=2, config={"cleanup_policy": "compact"})
    async with (
        millpond_cluster.client(timeout=60.0) as another,
        another.table(name) as table,
        patient_client.producer(transactional_id=f"{name}-slow") as slow,
        patient_client.producer(transactional_id=name) as bank,
    ):
        async with slow.transaction() as transaction:
            await slow.send(name, b"aborted", key=b"aborted", partition=0)
            await write(bank, name, b"debit", b"credit")
            catching_up = asyncio.ensure_future(table.catch_up())
            await waiting.wait()
            await transaction.abort()
        await catching_up
        assert set(table) == {b"debit", b"credit"}
