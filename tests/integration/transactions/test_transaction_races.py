"""Transactions of a producer that several tasks use, that is cancelled, or whose client closes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from millpond._transport.connection.channel import Link
from millpond._transport.producer.end_stream import EndStream
from millpond.client import Client
from millpond.errors import (
    ClientClosed,
    MillpondError,
    OperationTimeout,
    Outcome,
    TransactionAborted,
)
from tests.integration.transactions.committed import read


@pytest.fixture(autouse=True)
async def _one_partition(client, millpond_topic):
    await client.admin.create_topic(millpond_topic, partitions=1)


async def test_tasks_that_begin_while_another_commits_lose_nothing(
    client: Client, millpond_topic: str
) -> None:
    """Each of them would ask for a name, and one would commit under another than it has written with."""
    committed = []
    async with asyncio.timeout(60), client.producer(transactional_id=millpond_topic) as producer:

        async def write(value: bytes) -> None:
            async with producer.transaction():
                await producer.send(millpond_topic, value)
            committed.append(value)

        first = await asyncio.create_task(producer.transaction().__aenter__())  # this task stays outside
        first.send(millpond_topic, b"a")
        ending = asyncio.create_task(first.commit())
        while producer._transactional.has_open(first._part._writes):
            await asyncio.sleep(0)
        await asyncio.gather(ending, write(b"b"), write(b"c"))
        await write(b"d")
    assert committed == [b"b", b"c", b"d"]
    assert sorted(await read(client, millpond_topic)) == [b"a", *committed]


async def test_tasks_that_begin_together_after_a_failure_lose_nothing(
    client: Client, millpond_topic: str
) -> None:
    """The producer has to ask for a name then. Only one of them does."""
    committed = []
    async with asyncio.timeout(60), client.producer(transactional_id=millpond_topic) as producer:

        async def write(value: bytes) -> None:
            async with producer.transaction():
                await producer.send(millpond_topic, value)
            committed.append(value)

        await client.admin.abort_transaction(millpond_topic)
        with pytest.raises(TransactionAborted):
            await write(b"x")
        await asyncio.gather(write(b"a"), write(b"b"))
    assert await read(client, millpond_topic) == committed == [b"a", b"b"]


async def test_a_transaction_is_not_committed_without_offsets_that_were_cancelled(
    client: Client, millpond_topic: str
) -> None:
    async with client.producer() as plain:
        await plain.send(millpond_topic, b"a")
    async with (
        asyncio.timeout(60),
        client.producer(transactional_id=millpond_topic) as producer,
        client.consumer(millpond_topic, group=millpond_topic, commit="manual") as consumer,
        producer.transaction() as transaction,
    ):
        assert await consumer.poll(timeout=60)
        await producer.enqueue(millpond_topic, b"made of a")
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await transaction.commit_offsets(consumer)
        with pytest.raises(TransactionAborted, match="cancelled"):
            await transaction.commit()


async def test_a_commit_keeps_its_deadline_while_it_connects(
    client: Client, millpond_topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first write to a stream waits for the connection, which a stopped broker never completes."""

    class Connecting:
        async def write(self, _request: Any) -> None:
            await asyncio.Event().wait()

        def done(self) -> bool:
            return False

        def cancel(self) -> None:
            """Nothing was sent."""

    stream = Link.stream
    monkeypatch.setattr(
        Link, "stream", lambda *asked: Connecting() if asked[-1] == "EndEach" else stream(*asked)
    )
    async with asyncio.timeout(20), client.producer(transactional_id=millpond_topic) as producer:
        with pytest.raises(OperationTimeout):
            async with producer.transaction(timeout=0.1):
                await producer.send(millpond_topic, b"a")


async def test_a_commit_whose_client_closes_before_the_answer_has_an_unknown_outcome(
    client: Client, millpond_topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = EndStream.answer

    async def closed(self: EndStream, seconds: float) -> Any:
        await answer(self, seconds)
        raise ClientClosed(what="client")

    monkeypatch.setattr(EndStream, "answer", closed)
    async with asyncio.timeout(60), client.producer(transactional_id=millpond_topic) as producer:
        with pytest.raises(MillpondError) as raised:
            async with producer.transaction():
                await producer.send(millpond_topic, b"a")
    assert await read(client, millpond_topic) == [b"a"]
    assert raised.value.outcome is Outcome.UNKNOWN


@pytest.mark.parametrize("failing", [b"0", b"1", b"3"])
async def test_records_come_again_after_a_caught_exception_if_offsets_come_first(
    client: Client, millpond_topic: str, failing: bytes
) -> None:
    """The first two of these records are in the very first transaction."""
    source, target = millpond_topic, f"{millpond_topic}-copy"
    values, seen = [b"%d" % number for number in range(6)], []
    await client.admin.create_topic(target, partitions=1)
    async with client.producer() as producer:
        for value in values:
            await producer.enqueue(source, value)
    async with (
        asyncio.timeout(60),
        client.consumer(source, group=source, commit="manual") as consumer,
        client.producer(transactional_id=source) as producer,
    ):
        while values[-1] not in seen:
            records = await consumer.poll(max_records=2, timeout=10)
            with suppress(ZeroDivisionError):
                async with producer.transaction() as transaction:
                    await transaction.commit_offsets(consumer)
                    for record in records:
                        seen.append(record.value)
                        await producer.send(target, record.value)
                        if record.value == failing and seen.count(failing) == 1:
                            raise ZeroDivisionError
    assert seen.count(failing) == 2
    assert await read(client, target) == values
    assert [each.lag_records for each in (await client.admin.describe_group(source)).offsets] == [0]
