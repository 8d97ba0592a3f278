"""The topics whose creation was refused. They are not created by use.

MirrorMaker and other tools only log that they could not create a topic, and then write to it. A topic made by
that write would have the default settings, and so might delete records that were meant to stay.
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
from millpond_gateway.shared.credential import ANONYMOUS

TOPIC: Final = "kafka.refusals"
CONFIG: Final = {
    "cleanup_policy": "both",
    "segment_bytes": 1 << 20,
    "retention_bytes": 8 << 20,
    "retention_ms": -1,
}
ASK_SECONDS: Final = 5.0
TRUST_SECONDS: Final = 5.0
"""How long a refusal that was read from the topic is not read again. Producers ask ten times a second."""
KNOWN_MAX: Final = 10_000

_log: Final = logging.getLogger("millpond")


class RefusedTopics:
    """Shares refusals with other gateways through a topic, or keeps them in memory if that cannot be written.
    Names are those of the cluster, with their tenant.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._known: dict[str, float] = {}
        """The loop's time until which each refusal is trusted. Oldest first."""
        self._reading = asyncio.Lock()

    async def remember(self, name: str, reason: str) -> None:
        """Record that a topic was refused."""
        self._keep(name, reason, math.inf)
        with suppress(MillpondError):  # then only this gateway knows
            async with self._client() as client, client.producer() as producer:
                await client.admin.create_topic(
                    TOPIC, partitions=1, config=CONFIG, exist_ok=True, timeout=ASK_SECONDS
                )
                await producer.send(TOPIC, reason.encode(), key=name.encode(), timeout=ASK_SECONDS)
            self._keep(name, reason, TRUST_SECONDS)

    async def forget(self, name: str) -> None:
        """Record that a topic was created after all, so that use creates it again once it is deleted."""
        self._known.pop(name, None)
        with suppress(
            MillpondError
        ):  # nothing was ever refused, or the topic has to be created by hand again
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
        with self._gateway.clusters.use(ANONYMOUS) as cluster:
            yield await cluster.client()
