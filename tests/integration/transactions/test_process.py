"""`producer.process`: transactional processing in one call."""

from __future__ import annotations

import asyncio
import threading

import pytest

import millpond.sync
from millpond.errors import InvalidConfig, ProducerFenced, TransactionAborted
from tests.integration.transactions.conftest import NUMBERS, committed, fill, numbers
from tests.support.waiting import until


@pytest.mark.parametrize("source", ["consumer", "worker"])
@pytest.mark.parametrize("way", ["async", "plain", "synchronous client"])
@pytest.mark.everyday
async def test_everything_counts_once_and_no_update_of_a_table_is_lost(
    millpond_cluster, client, names, source, way
) -> None:
    inputs = await fill(client, names.source, 30)
    options = {"group": names.name, "stop": "end"}
    options |= {"concurrency": 10, "retries": []} if source == "worker" else {}
    tables = []

    def handle(record, transaction) -> None:
        transaction.send(names.target, record.value)
        transaction.set(tables[0], b"sum", tables[0].get(b"sum", 0) + int(record.value))

    async def handle_slowly(record, transaction) -> None:
        handle(record, transaction)
        await asyncio.sleep(0)

    def program() -> None:
        with millpond.sync.connect(millpond_cluster.bootstrap) as sync:
            tables.append(sync.table(names.table, **NUMBERS))
            producer = sync.producer(transactional_id=names.name)
            producer.process(getattr(sync, source)(names.source, **options), handle)

    if way == "synchronous client":
        await asyncio.to_thread(program)
    else:
        tables.append(await client.table(names.table, **NUMBERS))
        async with (
            client.producer(transactional_id=names.name) as producer,
            getattr(client, source)(names.source, **options) as opened,
        ):
            await producer.process(opened, handle if way == "plain" else handle_slowly)
    assert await numbers(client, names.target) == inputs
    async with client.table(names.table, **NUMBERS) as table:
        assert table[b"sum"] == sum(inputs)
    if source == "consumer":
        assert await committed(client, names.name) == 30
    else:
        found = await client.admin.describe_queue(names.source, names.name)
        assert (found.ready, found.leased, found.waiting, found.dead) == (0, 0, 0, 0)


@pytest.mark.parametrize("is_async", [True, False])
async def test_the_handlers_of_a_worker_run_side_by_side(client, names, is_async) -> None:
    inputs = await fill(client, names.source, 5)
    tasks, threads = asyncio.Barrier(5), threading.Barrier(5, timeout=60)

    async def in_task(message, transaction) -> None:
        transaction.send(names.target, message.value)
        await tasks.wait()

    def in_thread(message, transaction) -> None:
        transaction.send(names.target, message.value)
        threads.wait()

    async with (
        client.producer(transactional_id=names.name) as producer,
        client.worker(names.source, group=names.name, concurrency=5, stop="end") as worker,
    ):
        await producer.process(worker, in_task if is_async else in_thread)
    assert await numbers(client, names.target) == inputs


async def test_a_bad_job_fails_alone_and_writes_nothing(client, names) -> None:
    await fill(client, names.source, 7)
    producer = await client.producer(transactional_id=names.name)

    async def handle(message, transaction) -> None:
        transaction.send(names.target, message.value)
        match message.offset:
            case 1:
                raise ConnectionError
            case 2:
                message.reject("no")
            case 3:
                transaction.send("nowhere", b"")
            case 4:
                await producer.send(names.target, b"99")
            case 5:
                transaction.send(names.target, "text")

    async with client.worker(names.source, group=names.name, concurrency=3, retries=[], stop="end") as worker:
        await producer.process(worker, handle)
    assert await numbers(client, names.target) == [0, 6]
    async with asyncio.timeout(60):
        while (await client.admin.describe_queue(names.source, names.name)).dead != 5:
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("source", ["consumer", "worker"])
async def test_what_the_cluster_aborts_is_handled_again_and_a_fenced_producer_stops(
    client, names, source
) -> None:
    await fill(client, names.source, 1)
    producer, calls = await client.producer(transactional_id=names.name), []

    async def handle(record, transaction) -> None:
        calls.append(record.offset)
        transaction.send(names.target, record.value)
        if calls == [0]:
            await client.admin.abort_transaction(names.name)
        elif record.offset == 1:
            await client.producer(transactional_id=names.name)

    options = {"retries": []} if source == "worker" else {}
    async with getattr(client, source)(names.source, group=names.name, **options) as opened:
        running = asyncio.create_task(producer.process(opened, handle))
        await until(lambda: len(calls) == 2)
        await fill(client, names.source, 1)
        with pytest.raises(ProducerFenced, match=names.name):
            await running
    assert calls == [0, 0, 1]
    assert await numbers(client, names.target) == [0]


async def test_an_error_in_a_group_is_raised_and_its_records_come_again(client, names) -> None:
    inputs = await fill(client, names.source, 6)

    def fails(record, transaction) -> None:
        transaction.send(names.target, record.value)
        if record.offset == 3:
            raise TimeoutError

    def is_refused(record, transaction) -> None:
        transaction.send("nowhere", record.value)

    def never_runs(record, transaction):
        yield

    async with (
        client.producer(transactional_id=names.name) as producer,
        client.consumer(names.source, group=names.name, stop="end") as consumer,
    ):
        for handler, error in (
            (fails, TimeoutError),
            (is_refused, TransactionAborted),
            (never_runs, TypeError),
        ):
            with pytest.raises(error):
                await producer.process(consumer, handler, max_records=2)
            assert await numbers(client, names.target) == [0, 1, 2]
        await producer.process(consumer, lambda record, changes: changes.send(names.target, record.value))
        with pytest.raises(InvalidConfig, match="group"):
            await producer.process(client.consumer(names.source), fails)
    assert await numbers(client, names.target) == inputs
