"""Where gateways meet: the topic `kafka.gateways`, in which each says where clients reach it."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Any, Final

import millpond
from millpond.errors import MillpondError
from millpond_gateway.kafka.peers import BEAT_SECONDS, Peers
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import ANONYMOUS
from millpond_gateway.shared.pool import Pool

GATEWAYS: Final = "kafka.gateways"
CONFIG: Final = {"cleanup_policy": "compact", "segment_bytes": 1 << 20}
AGAIN_SECONDS: Final = 2.0
WRITE_SECONDS: Final = 5.0
SETTLE_SECONDS: Final = 5.0
"""Gateways that have not been heard from after this long are considered gone."""
END_SECONDS: Final = 2.0
"""How long saying good-bye may take."""

_log: Final = logging.getLogger("millpond")


class Meeting:
    """Run it as a task, with the rights of the gateway."""

    def __init__(self, clusters: Pool[Cluster], peers: Peers) -> None:
        self._clusters = clusters
        self._peers = peers
        self._key = str(peers.own.id).encode()
        self._loop = asyncio.get_running_loop()
        self._is_told = False
        self._is_stopping = False
        self._wake = asyncio.Event()

    def stop(self) -> None:
        """Say good-bye, and end."""
        self._is_stopping = True
        self._wake.set()

    async def run(self, begun: asyncio.Event) -> None:
        """From `begun` on, follow the others and say that this one is here, until `stop`."""
        await begun.wait()
        while not self._is_stopping:
            try:
                with self._clusters.use(ANONYMOUS) as cluster:
                    await self._meet(await cluster.client())
            except MillpondError as error:
                if not self._is_told and not self._is_stopping:
                    self._is_told = True
                    _log.warning("Kafka gateways do not know of each other for now: %s", error)
                await self._pause(AGAIN_SECONDS)

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        if not self._is_stopping:
            self._wake.clear()

    async def _meet(self, client: millpond.Client) -> None:
        await client.admin.create_topic(GATEWAYS, partitions=1, config=CONFIG, exist_ok=True)
        table: Any = client.table(GATEWAYS, on_change=self._changed)
        try:
            await table
            for key in table:
                self._peers.read(key)
            self._is_told = False
            self._loop.call_later(SETTLE_SECONDS, self._peers.settle)
            while not self._is_stopping:
                await table.set(self._key, self._peers.own.value(), timeout=WRITE_SECONDS)
                for key in self._peers.forgotten():
                    await table.delete(key, timeout=WRITE_SECONDS)
                await self._pause(BEAT_SECONDS)
            with suppress(MillpondError):  # the others notice by themselves
                await table.delete(self._key, timeout=END_SECONDS)
        finally:
            with suppress(MillpondError):
                await table.close(END_SECONDS)

    def _changed(self, key: bytes, value: bytes | None) -> None:
        before = self._peers.all
        self._peers.changed(key, value, self._loop.time())
        if set(self._peers.all) - set(before):
            self._wake.set()  # a new one knows of this one soon
        if self._peers.all != before:
            addresses = ", ".join(f"{peer.host}:{peer.port}" for peer in self._peers.all)
            _log.info("gateways for clients of Kafka: %s", addresses)
