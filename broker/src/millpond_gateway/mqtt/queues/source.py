"""A worker of the cluster that clients of one gateway share.

With one worker for each client, every client would have its own connections, and a queue with order by key
would keep no more clients busy than it has partitions. So the gateway is one worker of the group, and any of
its clients gets the next message that may begin.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

import millpond
from millpond.errors import MillpondError
from millpond.worker import Message
from millpond_gateway.mqtt.queues.making import Order
from millpond_gateway.shared.cluster import Cluster

WAIT_SECONDS: Final = 3600.0
"""How long one poll for messages waits."""
CLOSE_SECONDS: Final = 10.0
ASK_SECONDS: Final = 1.0
LEASE_KNOWN_SECONDS: Final = 5.0


class SourceKey(NamedTuple):
    """Identifies a source of messages: a topic and a group."""

    topic: str
    group: str
    is_dead: bool = False
    """Whether the messages are the topic's dead letters."""


class Source:
    """The worker that a hub's subscribers of one queue and group share. It opens on first use."""

    def __init__(
        self, cluster: Cluster, place: SourceKey, prepare: Callable[[SourceKey], Awaitable[Order]]
    ) -> None:
        """`prepare` creates the queue if necessary, and returns its order."""
        self.place: Final = place
        self._cluster = cluster
        self._prepare = prepare
        self._worker: millpond.Worker[bytes, bytes] | None = None
        self._opening = asyncio.Lock()
        self.users = 0
        """The number of subscriptions. The worker closes when the last one ends."""
        self.lease_s = math.inf
        """The queue's lease, as `read_lease` has last found it. Infinite if unknown, or for dead letters."""
        self._lease_read_at = -math.inf

    async def open(self) -> None:
        """Start the worker, unless it has started already. Raises MillpondError."""
        async with self._opening:
            if self._worker is None:
                order = await self._prepare(self.place)
                client = await self._cluster.client()
                self._worker = await client.worker(
                    self.place.topic,
                    group=self.place.group,
                    order=order,
                    keyless_order=False,
                    dead_letters=self.place.is_dead,
                )

    async def read_lease(self, now: float) -> None:
        """Look up the queue's lease, unless that was done a moment ago. Any tool may have changed it."""
        if now < self._lease_read_at + LEASE_KNOWN_SECONDS or self.place.is_dead:
            return
        self._lease_read_at = now
        with suppress(MillpondError):  # the last one stays
            admin = (await self._cluster.client()).admin
            for found in await admin.list_queues(self.place.topic, timeout=ASK_SECONDS):
                if found.group == self.place.group:
                    self.lease_s = found.settings.lease

    async def take(self, messages_max: int) -> list[Message[Any, Any]]:
        """Wait for messages, and take up to this many. Only what clients ask for is leased."""
        assert self._worker is not None, "it is open"
        while True:
            if found := await self._worker.poll(messages_max, WAIT_SECONDS):
                return found

    async def close(self) -> None:
        """Close the worker: release its unsettled messages, and wait until all outcomes are durable."""
        if self._worker is not None:
            assert not self.users, "nobody takes messages from it"
            await self._worker.close(CLOSE_SECONDS)
