"""Messages that are scheduled or cancelled in a transaction share its fate (rule S4)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import millpond.sync
from millpond._transport.producer import scheduling
from millpond.client import Client
from millpond.errors import InvalidRequest, TransactionAborted
from millpond.testing import LocalCluster
from millpond.wire.schedules import partition_of

HOUR = 3600


async def waiting(client: Client, topic: str) -> dict[str, bytes | None]:
    """The keys of the messages that wait, by id."""
    return {each.id: each.key for each in await client.admin.list_scheduled(topic)}


async def test_a_message_that_is_due_is_sent_only_after_its_commit(client: Client, topic: str) -> None:
    async with client.producer(transactional_id=topic) as producer, client.consumer(topic) as consumer:
        with suppress(ZeroDivisionError):
            async with producer.transaction():
                await producer.schedule(topic, b"aborted", delay=0)
                raise ZeroDivisionError
        await producer.schedule(topic, b"outside", delay=0)
        assert (await anext(consumer)).value == b"outside"
        async with producer.transaction():
            await producer.schedule(topic, b"committed", delay=0)
            assert await waiting(client, topic) == {}
        assert (await anext(consumer)).value == b"committed"
        assert await waiting(client, topic) == {}


@pytest.mark.parametrize("is_committed", [True, False])
async def test_replacing_and_cancelling_count_with_the_commit(
    client: Client, topic: str, is_committed: bool
) -> None:
    async with client.producer(transactional_id=topic) as producer:
        await producer.schedule(topic, b"", key=b"old", delay=HOUR, id="replaced")
        unnamed = await producer.schedule(topic, b"", key=b"old", delay=HOUR)
        before = await waiting(client, topic)
        with suppress(ZeroDivisionError):
            async with producer.transaction():
                assert (await producer.schedule(topic, b"", key=b"new", delay=HOUR, id="replaced")).replaced
                assert await producer.cancel(topic, unnamed.id)
                assert not await producer.cancel(topic, unnamed.id)
                assert not await producer.cancel(topic, "never")
                own = await producer.schedule(topic, b"", delay=HOUR)
                assert await producer.cancel(topic, own.id)
                assert await waiting(client, topic) == before
                if not is_committed:
                    raise ZeroDivisionError
    assert await waiting(client, topic) == ({"replaced": b"new"} if is_committed else before)


async def test_a_commit_waits_for_calls_that_are_under_way(client: Client, topic: str) -> None:
    async with client.producer(transactional_id=topic) as producer:
        async with producer.transaction():
            calls = [
                asyncio.create_task(producer.schedule(topic, b"", delay=HOUR, id=str(number)))
                for number in range(50)
            ]
            await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        assert (await waiting(client, topic)).keys() == {each.id for each in await asyncio.gather(*calls)}


async def test_a_message_that_is_refused_aborts_its_transaction(client: Client, topic: str) -> None:
    async with client.producer(transactional_id=topic) as producer:
        transaction = await producer.transaction().__aenter__()
        await producer.schedule(topic, b"", delay=HOUR)
        with pytest.raises(InvalidRequest):
            await producer.schedule(topic, b"", cron="never", id="x")
        with pytest.raises(TransactionAborted):
            await transaction.__aexit__(None, None, None)
    assert await waiting(client, topic) == {}


async def test_a_topic_that_is_deleted_meanwhile_aborts_the_transaction(client: Client, topic: str) -> None:
    await client.admin.create_topic(f"{topic}-gone", partitions=1)
    async with client.producer(transactional_id=topic) as producer:
        transaction = await producer.transaction().__aenter__()
        await producer.schedule(topic, b"", delay=HOUR)
        await producer.schedule(f"{topic}-gone", b"", delay=HOUR)
        await client.admin.delete_topic(f"{topic}-gone")
        with pytest.raises(TransactionAborted):
            await transaction.__aexit__(None, None, None)
    assert await waiting(client, topic) == {}


async def test_a_message_outlives_the_broker_that_kept_it(
    three: LocalCluster, client: Client, topic: str
) -> None:
    async with client.producer(transactional_id=topic) as producer:
        async with producer.transaction():
            await producer.schedule(topic, b"", key=b"first", delay=HOUR, id="x")
            keeper = scheduling.coordinator_of(client._connection, partition_of(topic, "x"))
            three.kill(keeper - 1)
            await producer.schedule(topic, b"", key=b"second", delay=HOUR, id="x")
        assert await waiting(client, topic) == {"x": b"second"}
    await three.aio.restart(keeper - 1)


def test_the_synchronous_producer_schedules_in_its_transaction(three: LocalCluster) -> None:
    with millpond.sync.connect(three.bootstrap) as client:
        client.admin.create_topic("without-a-loop", partitions=1)
        with client.producer(transactional_id="without-a-loop") as producer:
            with suppress(ZeroDivisionError), producer.transaction():
                producer.schedule("without-a-loop", b"", delay=HOUR, id="aborted")
                raise ZeroDivisionError
            with producer.transaction():
                producer.schedule("without-a-loop", b"", delay=HOUR, id="committed")
            with suppress(ZeroDivisionError), producer.transaction():
                assert producer.cancel("without-a-loop", "committed")
                raise ZeroDivisionError
        assert [each.id for each in client.admin.list_scheduled("without-a-loop")] == ["committed"]
