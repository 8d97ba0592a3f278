"""Forwards messages with QoS 0 between session pools, in the topic `mqtt.live`, without acknowledgements.

Each pool numbers the messages that it forwards, and writes them all to one partition. So a reader knows from
a number that all earlier messages of that pool have passed, or are lost. `session_pool` is the only caller.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import millpond
from millpond.errors import MillpondError
from millpond.gateways import find_topic
from millpond_gateway.mqtt.messages import SERVED, Mark, Message, headers_of
from millpond_gateway.mqtt.packets import Publish
from millpond_gateway.mqtt.routing.log import Dispatch, dispatch_in_parts
from millpond_gateway.mqtt.routing.order import partition_of

LIVE: Final = "mqtt.live"
PARTITIONS: Final = 2
FROM: Final = "mqtt-hub"
"""The header that names the sending session pool, whose own clients already have the message."""
MARK: Final = "mqtt-mark"
"""The header that numbers the messages of a pool."""
LATE_SECONDS: Final = 1.0
"""How long a message from the log waits for an earlier forwarded message of its publisher, which may have
been lost.
"""
POOLS_MAX: Final = 10_000
"""For how many pools the number of the last message is remembered."""

_log: Final = logging.getLogger("millpond")


class LiveForwarder:
    """Forwards this pool's messages with QoS 0 to the other pools, and reads theirs."""

    def __init__(self, client: millpond.Client, own: str, dispatch: Dispatch) -> None:
        self._client = client
        self.own: Final = (FROM, own.encode())
        """The header on this pool's messages."""
        self._dispatch = dispatch
        self._sent = Mark(own, 0)
        """This pool's id, and the number of the last message that it has forwarded."""
        self._passed: dict[str, int] = {}
        """For each pool, the number of its last message that was dispatched here."""
        self._advanced = asyncio.Event()
        self._is_read = False
        """Whether this pool reads the topic. A pool without the rights for that never calls `open`."""
        self.lost = 0
        """How many messages could not be sent."""

    async def open(self) -> None:
        """Start reading at the end of the topic."""
        self._consumer = await self._client.consumer(
            LIVE, start="end", on_gap="warn", trouble_timeout=math.inf
        )
        self._is_read = True
        producer: Any = await self._client.producer(acks="none", buffer_bytes=8 << 20, delivery_timeout=5.0)
        self._topic = producer.topic(LIVE)
        partitions = len((await find_topic(self._client, LIVE)).partitions)
        self._partition = partition_of(self._sent.place, partitions)

    async def follow(self) -> None:
        """Dispatch each new batch, until the consumer is closed."""
        if not self._is_read:
            return
        async for batch in self._consumer.batches():
            async for part in dispatch_in_parts(batch, self._dispatch):
                for headers in part.headers if part.has_headers else ():  # they may be from several pools
                    if mark := Mark.from_bytes(headers.get(MARK) or b""):
                        self._record_passed(mark)

    def _record_passed(self, mark: Mark) -> None:
        if len(self._passed) >= POOLS_MAX:
            self._passed.clear()
        self._passed[mark.place] = max(mark.number, self._passed.get(mark.place, 0))
        self._advanced.set()

    def has_passed(self, mark: Mark) -> bool:
        """Whether this pool's clients have been offered a forwarded message, or never will be."""
        if not self._is_read:
            return True
        return mark.place == self._sent.place or self._passed.get(mark.place, 0) >= mark.number

    async def wait_until_passed(self, mark: Mark) -> None:
        """Wait up to LATE_SECONDS until a forwarded message has been dispatched. If it has not arrived by
        then, it counts as lost, and nothing waits for it again.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(LATE_SECONDS):
                while not self.has_passed(mark):
                    self._advanced.clear()
                    await self._advanced.wait()
        self._record_passed(mark)

    def send(self, message: Message, served: Iterable[str]) -> Mark:
        """Forward a message to the other pools, and return its mark. `served`: the shared subscriptions for
        which this pool has already delivered the message.
        """
        self._sent = Mark(self._sent.place, self._sent.number + 1)
        publish = Publish(
            message.topic, message.payload, message.qos, message.retain, properties=message.properties
        )
        headers = [
            *headers_of(publish, message.sender, message.after),
            self.own,
            (MARK, self._sent.to_bytes()),
        ]
        if had := "\0".join(served):
            headers.append((SERVED, had.encode()))
        try:
            self._topic.send_nowait(
                message.payload, key=message.topic.encode(), headers=headers, partition=self._partition
            )
        except MillpondError as error:
            if not self.lost:
                _log.warning("messages with QoS 0 do not reach other gateways: %s", error)
            self.lost += 1
        return self._sent
