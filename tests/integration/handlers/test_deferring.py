"""Handlers that return before their messages are settled."""

from __future__ import annotations

import asyncio

import pytest

from millpond import embedded
from tests.support.waiting import until


def deferring(kept, kind):
    def plain(message):
        message.defer()
        kept.append(message)

    async def asynchronous(message):
        plain(message)

    return plain if kind == "thread" else asynchronous


@pytest.mark.parametrize("kind", ["loop", "thread"])
async def test_deferred_messages_take_no_executor_and_stay_leased_until_they_are_settled(client, name, kind):
    kept = []
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send_many(name, [b"%d" % number for number in range(5)])
    async with client.worker(name, group=name, concurrency=1) as worker:
        running = asyncio.create_task(worker.run(deferring(kept, kind)))
        await until(lambda: len(kept) == 5)
        assert (await client.admin.describe_queue(name, name)).leased == 5
        for message in kept[:4]:
            await message.ack()
    await running

    async def ready():
        return [(each.record.value, each.attempts) for each in await client.admin.peek(name, name)]

    assert await until(ready) == [(b"4", 0)]


async def test_an_embedded_worker_defers_too(tmp_path):
    kept = []
    with embedded.open(tmp_path / "queue", partitions=1) as queue:
        queue.produce_many([(None, b"%d" % number) for number in range(5)])
        with queue.worker("mailer") as worker:
            running = asyncio.create_task(worker.run_async(deferring(kept, "loop")))
            await until(lambda: len(kept) == 5)
            for message in kept[:4]:
                await message.ack()
        await running
        with queue.worker("mailer") as worker:
            assert [(each.value, each.attempt) for each in worker.poll(timeout=60)] == [(b"4", 1)]
