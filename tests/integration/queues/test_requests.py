"""Requests and their replies, on a real broker."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest

import millpond.sync
from millpond._api.requests import REPLIES
from millpond.client import Client
from millpond.errors import ClientClosed, OperationTimeout, RequestFailed, UnknownTopic
from millpond.testing import LocalCluster

pytestmark = pytest.mark.everyday


@asynccontextmanager
async def answering(client: Client, topic: str) -> AsyncIterator[None]:
    """Reply as a worker does: with the value, or an error if there is none. What is `late` gets no reply."""
    async with client.consumer(topic) as consumer, client.producer() as producer:

        async def answer() -> None:
            async for record in consumer:
                if record.value == b"late":
                    continue
                name, _, partition = record.headers["millpond-reply-to"].decode().rpartition("/")
                had = {"millpond-request-id": record.headers["millpond-request-id"]}
                if record.value is None:
                    had["millpond-request-error"] = b"KeyError: 'sku-7'"
                reply = None if record.value is None else record.value * 2
                await producer.enqueue(name, reply, headers=had, partition=int(partition))

        task = asyncio.create_task(answer())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])


async def test_a_request_returns_what_its_handler_returned_and_raises_what_it_raised(
    client: Client, millpond_topic: str
) -> None:
    await client.admin.create_topic(millpond_topic, partitions=2)
    async with answering(client, millpond_topic), client.producer() as producer, client.producer() as other:
        asked = [
            (producer, other)[number % 2].request(millpond_topic, b"%d" % number) for number in range(100)
        ]
        assert await asyncio.gather(*asked) == [b"%d" % number * 2 for number in range(100)]
        with pytest.raises(RequestFailed, match="KeyError: 'sku-7'") as failed:
            await producer.request(millpond_topic, None, key=b"k", headers={"a": b"1"})
        assert failed.value.topic == millpond_topic
        with pytest.raises(OperationTimeout, match="reply to a request"):
            await producer.request(millpond_topic, b"late", timeout=0.2)
        with pytest.raises(UnknownTopic):
            await producer.request(f"{millpond_topic}-other", b"")
    del failed
    gc.collect()  # the errors refer to their requests
    assert not producer._requests._waiting


async def test_a_worker_goes_on_after_a_reply_that_nobody_waits_for(
    client: Client, millpond_topic: str
) -> None:
    await client.admin.create_topic(millpond_topic, partitions=1)
    given_up = asyncio.Event()

    async def answer(message) -> bytes:
        if message.value == b"late":
            await given_up.wait()
        return message.value

    async with client.worker(millpond_topic, group="g") as worker, client.producer() as producer:
        working = asyncio.create_task(worker.run(answer))
        with pytest.raises(OperationTimeout):
            await producer.request(millpond_topic, b"late", timeout=0.2)
        given_up.set()
        assert await producer.request(millpond_topic, b"next") == b"next"
        await worker.close()
        await working
    queue = await client.admin.describe_queue(millpond_topic, "g")
    assert (queue.ready, queue.leased, queue.dead) == (0, 0, 0)


async def test_who_waits_for_a_reply_learns_that_none_can_come_any_more(
    client: Client, millpond_topic: str
) -> None:
    """The next request makes the topic of replies anew."""
    await client.admin.create_topic(millpond_topic, partitions=1)
    async with client.producer() as producer:
        waiting = asyncio.create_task(producer.request(millpond_topic, b"late", timeout=30))
        async with client.consumer(millpond_topic) as consumer:
            await anext(consumer)
        await client.admin.delete_topic(REPLIES)
        with pytest.raises(UnknownTopic):
            await waiting
        async with answering(client, millpond_topic):
            assert await producer.request(millpond_topic, b"a") == b"aa"
        waiting = asyncio.create_task(producer.request(millpond_topic, b"late", timeout=30))
        while not producer._requests._waiting:
            await asyncio.sleep(0)
    with pytest.raises(ClientClosed):
        await waiting


async def test_threads_ask_side_by_side(
    client: Client, millpond_cluster: LocalCluster, millpond_topic: str
) -> None:
    await client.admin.create_topic(millpond_topic, partitions=2)

    def ask() -> list[bytes | None]:
        with (
            millpond.sync.connect(millpond_cluster.bootstrap) as other,
            other.producer() as producer,
            ThreadPoolExecutor(4) as threads,
        ):
            with pytest.raises(RequestFailed):
                producer.request(millpond_topic, None)
            with pytest.raises(OperationTimeout):
                producer.request(millpond_topic, b"late", timeout=0.2)
            return list(
                threads.map(lambda number: producer.request(millpond_topic, b"%d" % number), range(20))
            )

    async with answering(client, millpond_topic):
        assert await asyncio.to_thread(ask) == [b"%d" % number * 2 for number in range(20)]
