"""Sends the results of handlers as replies to the requesters.

A request is a message whose headers name a partition of a topic for replies, where `requests.py` reads.
`worker.py` gives `Replies.send` to the runner, which calls it before it acknowledges the request.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from millpond._core.worker.messages import Message, Verdict, reply_of
from millpond.wire.companions import REPLIES, REPLY_TO, REQUEST_ERROR, REQUEST_ID
from millpond.wire.errors import DeliveryFailed, MillpondError, RecordTooLarge
from millpond.wire.replies import without_principal

REPLY_SECONDS: Final = 30.0
"""How long sending a reply may take. A request that expires sooner leaves less."""
CLOSE_SECONDS: Final = 1.0
"""How long the producer may take to close. Handlers have ended by then, so only late replies can be left."""

_log: Final = logging.getLogger("millpond")


class Sender(Protocol):
    """The producer methods that are needed to send replies."""

    async def send(
        self,
        topic: str,
        value: Any,
        *,
        headers: Any = None,
        partition: Any = None,
        timeout: float | None = None,
    ) -> Any:
        """Send one record and wait until it is acknowledged."""

    async def close(self, timeout: float | None = None) -> None:
        """Release all resources."""


class Replies:
    """Sends a worker's replies. The producer is opened for the first reply."""

    def __init__(self, open_sender: Callable[[], Awaitable[Sender]]) -> None:
        self._open_sender = open_sender
        self._sender: Sender | None = None
        self._opening = asyncio.Lock()

    async def send(self, message: Message[Any, Any], result: object, error: BaseException | None) -> None:
        """Send what a handler returned or raised, if the requester is still waiting. A reply that cannot be
        sent is logged, and the requester gets a time-out.
        """
        left_s = REPLY_SECONDS
        if message.expires_at is not None:
            left_s = min(REPLY_SECONDS, message.expires_at - asyncio.get_running_loop().time())
        if left_s <= 0:
            _log.info("nobody is waiting for the reply to request %s any more", message.id)
            return
        topic, _, partition = message.headers[REPLY_TO].decode(errors="replace").rpartition("/")
        if without_principal(topic) != REPLIES:  # otherwise a requester could make it write anywhere
            _log.warning(
                "request %s wants its reply in %r, which is not for replies", message.id, topic[:100]
            )
            return
        value, reason = _contents_of_reply(message, result, error)
        try:
            try:
                await self._send(message, (topic, int(partition)), value, reason, left_s)
            except RecordTooLarge as large:
                _log.warning("the reply to request %s is too large: %s", message.id, large)
                await self._send(
                    message, (topic, int(partition)), None, f"the reply is too large: {large}", left_s
                )
        except (MillpondError, ValueError) as failed:
            _log.warning("the reply to request %s was not sent: %s", message.id, failed)

    async def _send(
        self,
        message: Message[Any, Any],
        address: tuple[str, int],
        value: bytes | None,
        reason: str | None,
        left_s: float,
    ) -> None:
        headers = {REQUEST_ID: bytes(message.headers.get(REQUEST_ID, b""))}
        if reason is not None:
            headers[REQUEST_ERROR] = reason.encode()
        async with self._opening:
            if self._sender is None:
                self._sender = await self._open_sender()
        topic, partition = address
        await self._sender.send(topic, value, headers=headers, partition=partition, timeout=left_s)

    async def close(self) -> None:
        """Close the producer, if there is one."""
        if self._sender is not None:
            # `send` has logged the failure, or nobody waits for that reply.
            with suppress(DeliveryFailed):
                await self._sender.close(CLOSE_SECONDS)


def _contents_of_reply(
    message: Message[Any, Any], result: object, error: BaseException | None
) -> tuple[bytes | None, str | None]:
    """Return a reply's value and error text. A rejected request gets the reason of the rejection."""
    if message.outcome is Verdict.REJECT:
        return None, message.reason
    return reply_of(result, error)
