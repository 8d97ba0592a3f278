"""The block of a transaction: who is inside, whose turn it is, and what its end means."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress

import pytest

import millpond.sync
from millpond._transport.producer import transactional
from millpond.errors import InvalidRequest, OperationTimeout, Outcome, ProducerFenced, TransactionAborted
from tests.integration.transactions.conftest import fill, numbers


async def test_a_block_whose_producer_was_closed_meanwhile_raises(client, names) -> None:
    producer = await client.producer(transactional_id=names.name)

    async def block() -> None:
        async with producer.transaction():
            await producer.send(names.target, b"1")
            await producer.close()

    with pytest.raises(TransactionAborted, match=f"{names.name}.*producer was closed"):
        await block()
    assert await numbers(client, names.target) == []


async def test_closing_the_producer_lets_a_commit_end_that_has_begun(client, names) -> None:
    producer = await client.producer(transactional_id=names.name)
    async with producer.transaction() as transaction:
        await producer.enqueue(names.target, b"1")
        await asyncio.gather(transaction.commit(), producer.close())
    assert await numbers(client, names.target) == [1]


@pytest.mark.parametrize("call", ["send", "enqueue", "send_nowait", "send_many"])
async def test_only_the_tasks_of_a_transaction_send_in_it(client, names, call) -> None:
    async with client.producer(transactional_id=names.name) as producer:
        is_open = asyncio.Event()

        async def send(value: bytes) -> None:
            await getattr(producer, call)(names.target, [value] if call == "send_many" else value)

        async def stranger() -> None:
            await is_open.wait()
            with pytest.raises(InvalidRequest, match=names.name):
                await send(b"9")

        outside = asyncio.create_task(stranger())
        await asyncio.sleep(0)
        async with producer.transaction():
            await asyncio.create_task(send(b"1"))
            is_open.set()
            producer.send_nowait(names.target, b"2")  # the stranger comes while this batch is hot
            await outside
    assert await numbers(client, names.target) == [1, 2]


async def test_only_the_thread_of_a_transaction_sends_in_it_but_any_may_add_to_it(
    millpond_cluster, client, names
) -> None:
    refused = []

    def program() -> None:
        with (
            millpond.sync.connect(millpond_cluster.bootstrap) as sync,
            sync.producer(transactional_id=names.name) as producer,
            producer.transaction() as transaction,
        ):

            def stranger() -> None:
                for send in (producer.send_nowait, producer.send):
                    try:
                        send(names.target, b"9")
                    except InvalidRequest as error:
                        refused.append(error)
                transaction.send(names.target, b"2")

            producer.send_many(names.target, [b"0"])
            producer.send_nowait(names.target, b"1")
            thread = threading.Thread(target=stranger)
            thread.start()
            thread.join()

    await asyncio.to_thread(program)
    assert len(refused) == 2
    assert await numbers(client, names.target) == [0, 1, 2]


async def test_the_handlers_of_a_worker_take_turns_with_one_producer(client, names) -> None:
    jobs = await fill(client, names.source, 20)
    async with (
        client.producer(transactional_id=names.name) as producer,
        client.worker(names.source, group=names.name, concurrency=10, retries=[], stop="end") as worker,
    ):

        async def handle(message) -> None:
            async with producer.transaction() as transaction:
                await producer.send(names.target, message.value)
                transaction.ack(message)

        await worker.run(handle)
    assert await numbers(client, names.target) == jobs


async def test_a_wait_for_the_turn_ends_and_takes_nothing_along(client, names) -> None:
    async with client.producer(transactional_id=names.name) as producer:
        is_open, may_end = asyncio.Event(), asyncio.Event()

        async def write(value: bytes, timeout: float | None = None) -> None:
            async with producer.transaction(timeout=timeout):
                await producer.send(names.target, value)
                with pytest.raises(InvalidRequest, match="nest"):
                    await producer.transaction().__aenter__()
                is_open.set()
                await may_end.wait()

        first = asyncio.create_task(write(b"1"))
        await is_open.wait()
        cancelled, last = asyncio.create_task(write(b"8")), asyncio.create_task(write(b"2"))
        with pytest.raises(OperationTimeout, match=names.name) as late:
            await write(b"9", 0.01)
        assert late.value.outcome is Outcome.NOT_WRITTEN
        cancelled.cancel()
        may_end.set()
        await asyncio.gather(first, last)
    assert await numbers(client, names.target) == [1, 2]


@pytest.mark.parametrize("by", ["administrator", "another producer"])
async def test_a_send_that_is_refused_ends_the_block_with_the_true_reason(client, names, by) -> None:
    async with client.producer(transactional_id=names.name) as producer:

        async def block() -> None:
            async with producer.transaction():
                await producer.send(names.target, b"1")
                if by == "administrator":
                    await client.admin.abort_transaction(names.name)
                else:
                    await client.producer(transactional_id=names.name)
                async with asyncio.timeout(60):
                    while True:  # until the partition has heard of it
                        await producer.send(names.target, b"2")

        with pytest.raises(TransactionAborted if by == "administrator" else ProducerFenced) as raised:
            await block()
    assert by in str(raised.value)
    assert names.name in str(raised.value)


async def test_a_producer_that_was_idle_takes_its_id_again_unless_another_has(
    client, names, monkeypatch
) -> None:
    """The cluster may have forgotten it: see `test_a_producer_whose_id_was_forgotten_is_not_fenced`."""
    monkeypatch.setattr(transactional, "IDLE_SECONDS", 0.0)
    async with client.producer(transactional_id=names.name) as producer:
        await client.admin.abort_transaction(names.name)  # its name is void, as that of a forgotten id
        async with producer.transaction():
            await producer.send(names.target, b"1")
        await client.producer(transactional_id=names.name)
        with pytest.raises(ProducerFenced, match=names.name):
            await producer.transaction().__aenter__()
    assert await numbers(client, names.target) == [1]


async def test_what_is_noted_is_written_as_it_was_or_aborts_everything(client, names) -> None:
    async with client.producer(transactional_id=names.name, buffer_bytes=200) as producer:
        async with producer.transaction() as transaction:
            value = bytearray(b"0")
            for number in range(30):  # more than the buffer has room for
                value[:] = b"%d" % number
                transaction.send(names.target, value)
        with pytest.raises(InvalidRequest, match="ended"):
            transaction.send(names.target, b"98")
        with suppress(TransactionAborted):
            async with producer.transaction() as transaction:
                transaction.send(names.target, b"99")
                transaction.send("nowhere", b"99")
        with pytest.raises(InvalidRequest, match="request"):
            await producer.request(names.target, b"97")
    assert await numbers(client, names.target) == list(range(30))


async def test_what_is_noted_for_one_scheduled_id_counts_in_its_order(client, names) -> None:
    async with (
        client.producer(transactional_id=names.name) as producer,
        producer.transaction() as transaction,
    ):
        for name in ("gone", "kept"):
            transaction.cancel(names.target, "kept")
            transaction.schedule(names.target, b"1", delay=600, id=name)
        transaction.cancel(names.target, "gone")
    assert [each.id for each in await client.admin.list_scheduled(names.target)] == ["kept"]
