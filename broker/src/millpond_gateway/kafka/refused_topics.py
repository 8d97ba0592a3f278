"""Remembers the topics whose creation was refused, so that they are not created automatically on first use.

MirrorMaker and other tools only log that they could not create a topic, and then write to it anyway. A topic
that this write created would have the default settings, and so might delete records that were meant to stay.

`handlers.topics` records the refusals, and `handlers.metadata` asks before it creates a topic.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import millpond
from millpond.errors import Forbidden, MillpondError, Unauthenticated, UnknownTopic
from millpond.gateways import find_topic
from millpond_gateway.kafka.gateway import Gateway
from millpond_gateway.shared.credential import own_credential

TOPIC: Final = "kafka.refusals"
CONFIG: Final = {
    "cleanup_policy": "both",
    "segment_bytes": 1 << 20,
    "retention_bytes": 8 << 20,
    "retention_ms": -1,
}
ASK_SECONDS: Final = 5.0
TRUST_SECONDS: Final = 5.0
"""How long a refusal that was read from the topic is trusted without reading it again. Producers ask for a
missing topic ten times a second.
"""
KNOWN_MAX: Final = 10_000

_log: Final = logging.getLogger("millpond")


class RefusedTopics:
    """Shares refusals with other gateways through a topic. If that topic cannot be written, they are kept
    only in this gateway's memory. Each name is a topic's full name in the cluster, with its tenant.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._known: dict[str, float] = {}
        """For each refused topic, until when the refusal is trusted, by the event loop's clock.
        Oldest first.
        """
        self._reading = asyncio.Lock()

    async def remember(self, name: str, reason: str) -> None:
        """Record that a topic was refused."""
        self._keep(name, reason, math.inf)
        with suppress(MillpondError):  # on an error, only this gateway knows of the refusal
            async with self._client() as client, client.producer(need="control") as producer:
                await client.admin.create_topic(
                    TOPIC, partitions=1, config=CONFIG, exist_ok="unchecked", timeout=ASK_SECONDS
                )
                await producer.send(TOPIC, reason.encode(), key=name.encode(), timeout=ASK_SECONDS)
            self._keep(name, reason, TRUST_SECONDS)

    async def forget(self, name: str) -> None:
        """Record that a refused topic was created after all. If it is deleted later, it may again be created
        on first use.
        """
        self._known.pop(name, None)
        # An error means that nothing was ever refused, or else that the refusal stays. The topic would then
        # have to be created explicitly again.
        with suppress(MillpondError):
            async with self._client() as client:
                await find_topic(client, TOPIC, ASK_SECONDS)
                async with client.producer() as producer:
                    await producer.send(TOPIC, None, key=name.encode(), timeout=ASK_SECONDS)

    async def is_refused(self, name: str) -> bool:
        """Whether a topic was refused. Raises MillpondError if that cannot be found out now."""
        async with self._reading:
            if asyncio.get_running_loop().time() < self._known.get(name, -math.inf):
                return True
            with suppress(UnknownTopic, Forbidden, Unauthenticated):
                async with self._client() as client, client.table(TOPIC) as table:
                    if (reason := table.get(name.encode())) is not None:
                        self._keep(name, reason.decode(errors="replace"), TRUST_SECONDS)
                        return True
            return False

    def _keep(self, name: str, reason: str, seconds: float) -> None:
        if name not in self._known:
            _log.warning("topic %s is not created by use, since its creation was refused: %s", name, reason)
        self._known[name] = asyncio.get_running_loop().time() + seconds
        if len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[millpond.Client]:
        with self._gateway.clusters.use(own_credential()) as cluster:
            yield await cluster.client()
