"""A queue's webhook is told by a real broker when a message dies. Its server is the test's own."""

from __future__ import annotations

import asyncio
import json

import pytest

from millpond.admin.queues import new_webhook_secret
from millpond.testing import LocalCluster

WAIT_SECONDS = 60


@pytest.mark.parametrize("order", ["none", "key"])
async def test_a_webhook_hears_of_a_message_that_has_failed_for_good(order) -> None:
    told: asyncio.Queue[dict[str, object]] = asyncio.Queue()

    async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        size = int(head.partition("content-length: ")[2].partition("\r")[0])
        told.put_nowait(json.loads(await reader.readexactly(size)))
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        writer.close()

    listener = await asyncio.start_server(take, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}/"
    async with (
        LocalCluster(config={"queues.webhook_networks": ["127.0.0.1"]}) as cluster,
        cluster.client() as client,
    ):
        await client.admin.create_topic("emails", partitions=1)
        changed = await client.admin.alter_queue(
            "emails", "mailer", webhook=url, webhook_secret=new_webhook_secret(), retries=[], order=order
        )
        assert changed.settings.webhook == url
        async with client.producer() as producer, client.worker("emails", group="mailer") as worker:
            await producer.send("emails", b"hello", key=b"ann")
            await producer.send("emails", b"next", key=b"ann")
            (message,) = await worker.poll(max_messages=1, timeout=WAIT_SECONDS)
            await message.nack(reason="no such address")
            async with asyncio.timeout(WAIT_SECONDS):
                heard = await told.get()
            (following,) = await worker.poll(timeout=WAIT_SECONDS)
            assert following.value == b"next"
            await following.ack()
    listener.close()
    assert heard["data"] == {
        "topic": "emails",
        "group": "mailer",
        "count": 1,
        "messages": [{"id": "emails-0-0", "attempts": 1, "reason": "no such address"}],
    }
