"""The data of two customers in every place that a copy of a cluster has. That of `ann` has a secret."""

from __future__ import annotations

import asyncio
import base64
from contextlib import suppress

from millpond.client import Client
from millpond.errors import UnknownTopic

SECRET = b"secret-31415"
VALUES = {b"ann": SECRET, b"bob": b"bob"}
KEPT = [b"bob fails", b"bob is new"]
"""The unfinished messages of `hooks` once `ann` is erased."""
DAY = 86_400


async def fill(client: Client) -> None:
    """Write a log that ends with a record of `ann`, a queue with failures, and a topic without keys."""
    for topic in ("events", "hooks", "other"):
        await client.admin.create_topic(topic, partitions=1)
    await client.admin.alter_queue("hooks", "deliver", retries=[DAY])
    async with client.producer(transactional_id="books", compression="none") as producer:
        for keys in ([b"ann"], [b"bob", b"ann"]):
            async with producer.transaction():
                await producer.send_many("events", [VALUES[key] for key in keys], keys=keys)
    async with client.producer(compression="none") as producer:
        await producer.send("other", b"other")
        for keys in ([b"ann", b"bob", b"ann"], [b"ann"]):
            await producer.send_many("events", [VALUES[key] for key in keys], keys=keys)
        for key, value in VALUES.items():
            await producer.schedule("hooks", value, key=key, delay=DAY)
            await producer.send_many("hooks", [value + b" fails", value + b" dies"], keys=[key, key])
        async with client.worker("hooks", group="deliver") as worker:
            for _ in range(4):
                message = await anext(aiter(worker))
                reason = message.value.decode()
                await (message.reject(reason) if reason.endswith("dies") else message.nack(reason=reason))
        await _until_two_letters(client)
        for key, value in VALUES.items():
            await producer.send("hooks", value + b" is new", key=key)


async def _until_two_letters(client: Client) -> None:
    async with asyncio.timeout(30):
        while True:
            with suppress(UnknownTopic):
                if len(await records(client, "hooks.dlq")) == 2:
                    return
            await asyncio.sleep(0.05)


async def records(client: Client, topic: str) -> list[tuple[int, bytes | None, bytes | None]]:
    """The offsets, keys and values of a topic."""
    async with client.consumer(topic, stop="end") as consumer:
        return [(record.offset, record.key, record.value) async for record in consumer]


async def work_off(client: Client) -> list[bytes]:
    """Finish all messages of `hooks`, and return them."""
    await client.admin.retry_now("hooks", "deliver")
    done = []
    async with asyncio.timeout(30), client.worker("hooks", group="deliver", stop="end") as worker:
        async for message in worker:
            done.append(message.value)
            await message.ack()
    left = await client.admin.describe_queue("hooks", "deliver")
    assert (left.ready, left.leased, left.waiting) == (0, 0, 0)
    return sorted(done)


def forms_of(secret: bytes) -> list[bytes]:
    """A secret as it is, and as it appears in base64 at each alignment."""
    return [secret, *(base64.b64encode(secret[at:])[:-4] for at in range(3))]
