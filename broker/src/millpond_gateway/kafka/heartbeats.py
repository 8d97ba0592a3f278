"""Kafka gateways find each other by heartbeats with their addresses, in the topic `kafka.gateways`.

`app` runs `Heartbeats`, which does the I/O for `peers`.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Any, Final

import millpond
from millpond.errors import Forbidden, MillpondError, Unauthenticated
from millpond_gateway.kafka.peers import BEAT_SECONDS, Peers
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import ANONYMOUS, own_credential
from millpond_gateway.shared.pool import Pool

GATEWAYS: Final = "kafka.gateways"
CONFIG: Final = {"cleanup_policy": "compact", "segment_bytes": 1 << 20}
RETRY_SECONDS: Final = 2.0
"""The pause after the exchange of heartbeats failed."""
WRITE_SECONDS: Final = 5.0
SETTLE_SECONDS: Final = 5.0
"""How long a starting gateway waits for heartbeats of the other gateways that it finds in the topic."""
LEAVE_SECONDS: Final = 2.0
"""How long a stopping gateway may take to delete its heartbeat, and then again to close the table."""

_log: Final = logging.getLogger("millpond")


class Heartbeats:
    """Writes this gateway's heartbeats, with the gateway's own credential. It passes every heartbeat that it
    reads to `Peers`.
    """

    def __init__(self, clusters: Pool[Cluster], peers: Peers) -> None:
        self._credential = own_credential()
        self._clusters = clusters
        self._peers = peers
        self._key = str(peers.own.id).encode()
        self._loop = asyncio.get_running_loop()
        self._has_warned = False
        self._is_stopping = False
        self._wake = asyncio.Event()

    def stop(self) -> None:
        """Make `run` delete this gateway's value and return."""
        self._is_stopping = True
        self._wake.set()

    async def run(self, begun: asyncio.Event) -> None:
        """Exchange heartbeats from when `begun` is set until `stop`. Retries after errors."""
        await begun.wait()
        while not self._is_stopping:
            try:
                with self._clusters.use(self._credential) as cluster:
                    await self._exchange_heartbeats(await cluster.client())
            except MillpondError as error:
                # In a secured cluster, a single gateway is meant to run without a credential.
                is_meant = self._credential == ANONYMOUS and isinstance(error, Unauthenticated | Forbidden)
                if not (is_meant or self._has_warned or self._is_stopping):
                    self._has_warned = True
                    _log.warning("Kafka gateways do not know of each other for now: %s", error)
                await self._sleep_unless_woken(RETRY_SECONDS)

    async def _sleep_unless_woken(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        if not self._is_stopping:
            self._wake.clear()

    async def _exchange_heartbeats(self, client: millpond.Client) -> None:
        await client.admin.create_topic(GATEWAYS, partitions=1, config=CONFIG, exist_ok="unchecked")
        table: Any = client.table(GATEWAYS, on_change=self._on_heartbeat, need="control")
        try:
            await table
            for key in table:
                self._peers.record_existing(key)
            self._has_warned = False
            self._loop.call_later(SETTLE_SECONDS, self._peers.stop_discovering)
            while not self._is_stopping:
                await table.set(self._key, self._peers.own.to_heartbeat(), timeout=WRITE_SECONDS)
                for key in self._peers.forget_long_dead():
                    await table.delete(key, timeout=WRITE_SECONDS)
                await self._sleep_unless_woken(BEAT_SECONDS)
            with suppress(MillpondError):  # the others will notice the silence
                await table.delete(self._key, timeout=LEAVE_SECONDS)
        finally:
            with suppress(MillpondError):
                await table.close(LEAVE_SECONDS)

    def _on_heartbeat(self, key: bytes, value: bytes | None) -> None:
        before = self._peers.all
        self._peers.record_heartbeat(key, value, self._loop.time())
        if set(self._peers.all) - set(before):
            self._wake.set()  # answer a new gateway at once
        if self._peers.all != before:
            addresses = ", ".join(f"{peer.host}:{peer.port}" for peer in self._peers.all)
            _log.info("gateways for clients of Kafka: %s", addresses)
