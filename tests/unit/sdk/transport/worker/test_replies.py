"""Replies to requests, and for how long they hold up a worker."""

from __future__ import annotations

import asyncio

from millpond._transport.worker.replies import CLOSE_SECONDS, REPLY_SECONDS, Replies
from millpond.testing import message
from millpond.wire.companions import REPLY_TO, REQUEST_ID
from millpond.wire.errors import DeliveryFailed, DeliveryTimeout


class Sender:
    """A producer whose broker is away."""

    def __init__(self) -> None:
        self.timeouts: list[float | None] = []

    async def send(self, _topic, _value, *, headers=None, partition=None, timeout=None):
        assert (headers[REQUEST_ID], partition) == (b"1", 7)
        self.timeouts.append(timeout)
        raise DeliveryTimeout(timeout=timeout)

    async def close(self, timeout=None):
        self.timeouts.append(timeout)
        raise DeliveryFailed(count=1, first=DeliveryTimeout(timeout=1.0))


async def test_a_reply_is_sent_for_as_long_as_somebody_waits_for_it() -> None:
    sender = Sender()

    async def opened() -> Sender:
        return sender

    replies, now = Replies(opened), asyncio.get_running_loop().time()
    for left_s in (None, 1000.0, 5.0, -1.0):
        asked = message(b"", headers={REPLY_TO: b"millpond.replies/7", REQUEST_ID: b"1"})
        asked.expires_at = None if left_s is None else now + left_s
        await replies.send(asked, b"", None)
    first, second, third = sender.timeouts
    assert first == second == REPLY_SECONDS
    assert third is not None
    assert 0 < third <= 5.0
    await replies.close()
    assert sender.timeouts[3:] == [CLOSE_SECONDS]


async def test_handlers_that_reply_at_once_share_a_producer() -> None:
    opened = []

    async def open_sender() -> Sender:
        opened.append(Sender())
        await asyncio.sleep(0)
        return opened[0]

    replies = Replies(open_sender)
    asked = message(b"", headers={REPLY_TO: b"millpond.replies/7", REQUEST_ID: b"1"})
    await asyncio.gather(*(replies.send(asked, b"", None) for _ in range(3)))
    assert len(opened) == 1
    assert len(opened[0].timeouts) == 3
