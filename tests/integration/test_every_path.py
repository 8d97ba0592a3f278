"""The SDK's rules hold on each of its paths, including those that exist only for speed."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from millpond.errors import OperationTimeout, RecordTooLarge
from tests.support.cluster import values
from tests.support.fast_path import warm_producer
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.everyday

MEMBER = {"session_timeout": 30.0, "trouble_timeout": 0.05, "commit": "manual"}
FILL = [[b"0", b"1", b"2"] * 100] * 2
"""Two batches that are too large to be joined."""


def expire_session(consumer):
    """Move only this consumer's clock past its session, as after a long pause."""
    now = consumer._now
    consumer._now = lambda: now() + 3600


def has_fetched_all(consumer):
    cursors = consumer._fetcher.cursors.values()
    return [cursor.fetch_offset for cursor in cursors] == [sum(map(len, FILL))]


@pytest.mark.parametrize("path", ["iteration", "poll", "batches"])
def test_a_synchronous_member_returns_no_record_after_its_session_expired(sync_client, name, path):
    sync_client.admin.create_topic(name, partitions=1)
    with sync_client.producer() as producer:
        for each in FILL:
            producer.send_many(name, each)
    with sync_client.consumer(name, group=name, **MEMBER) as consumer:
        batches = consumer.batches()
        read = {
            "iteration": consumer.__next__,
            "poll": lambda: consumer.poll(1),
            "batches": batches.__next__,
        }[path]
        block_until(lambda: has_fetched_all(consumer._inner))
        assert read()
        expire_session(consumer._inner)
        with suppress(OperationTimeout):
            assert not read()


@pytest.mark.parametrize("path", ["iteration", "poll", "batches"])
async def test_an_asyncio_member_returns_no_record_after_its_session_expired(client, name, path):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        for each in FILL:
            await producer.send_many(name, each)
    async with client.consumer(name, group=name, **MEMBER) as consumer:
        batches = consumer.batches()
        read = {
            "iteration": consumer.__anext__,
            "poll": lambda: consumer.poll(1),
            "batches": batches.__anext__,
        }[path]
        await until(lambda: has_fetched_all(consumer))
        assert await read()
        expire_session(consumer)
        with suppress(OperationTimeout):
            assert not await read()


@pytest.mark.parametrize("path", ["asyncio", "synchronous", "fast"])
async def test_sends_keep_their_order_around_a_rejected_record(client, sync_client, name, path):
    await client.admin.create_topic(name, partitions=1, config={"record_bytes_max": 1024})
    async with client.producer() as producer:
        with sync_client.producer() as blocking:
            if path == "fast":
                await client.admin.create_topic(f"{name}-warm", partitions=1)
                await asyncio.to_thread(warm_producer, blocking, f"{name}-warm")

            async def send(value):
                return await producer.send(name, value) if path == "asyncio" else blocking.send(name, value)

            await send(b"first")
            with pytest.raises(RecordTooLarge):
                await send(bytes(2048))
            (producer if path == "asyncio" else blocking).send_nowait(name, b"not awaited")
            await send(b"last")
    assert await values(client, name) == [b"first", b"not awaited", b"last"]
