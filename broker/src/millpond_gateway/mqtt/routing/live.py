"""Forwards messages with QoS 0 between hubs, in the topic `mqtt.live`, without acknowledgements."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable
from typing import Any, Final

import millpond
from millpond.errors import MillpondError
from millpond_gateway.mqtt.messages import SERVED, Message, headers_of
from millpond_gateway.mqtt.packets import Publish
from millpond_gateway.mqtt.routing.log import Batch

LIVE: Final = "mqtt.live"
PARTITIONS: Final = 2
FROM: Final = "mqtt-hub"
"""The header that names the sending hub, whose own clients already have the message."""

_log: Final = logging.getLogger("millpond")


class LiveForwarder:
    """Forwards this hub's messages with QoS 0 to the other hubs, and reads theirs."""

    def __init__(self, client: millpond.Client, own: str, dispatch: Callable[[Batch], None]) -> None:
        self._client = client
        self.own: Final = (FROM, own.encode())
        """The header on this hub's messages."""
        self._dispatch = dispatch
        self.lost = 0
        """How many messages could not be sent."""

    async def open(self) -> None:
        """Start reading at the end of the topic."""
        self._consumer = await self._client.consumer(LIVE, start="end", trouble_timeout=math.inf)
        producer: Any = await self._client.producer(acks="none", buffer_bytes=8 << 20, delivery_timeout=5.0)
        self._topic = producer.topic(LIVE)

    async def follow(self) -> None:
        """Dispatch each new batch, until the consumer is closed."""
        async for batch in self._consumer.batches():
            self._dispatch(batch)

    def send(self, message: Message, served: Iterable[str]) -> None:
        """Forward a message to the other hubs. `served`: the shared subscriptions that already have it."""
        publish = Publish(
            message.topic, message.payload, message.qos, message.retain, properties=message.properties
        )
        headers = [*headers_of(publish, message.sender), self.own]
        if had := "\0".join(served):
            headers.append((SERVED, had.encode()))
        try:
            self._topic.send_nowait(message.payload, key=message.topic.encode(), headers=headers)
        except MillpondError as error:
            if not self.lost:
                _log.warning("messages with QoS 0 do not reach other gateways: %s", error)
            self.lost += 1
