"""The MQTT gateway as one thing that is started and stopped."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Collection
from functools import partial
from typing import Final, Self

from millpond_gateway.mqtt.hubs import Hubs, Options
from millpond_gateway.mqtt.queues import WorkQueues
from millpond_gateway.mqtt.server import Server
from millpond_gateway.shared.cluster import Cluster


class MqttGateway:
    """Enter it with `async with`, and let it serve with `run_on`.

    Raises InvalidConfig for a certificate that cannot be used.
    """

    def __init__(
        self,
        bootstrap: str | None,
        delivery_s: float,
        options: Options,
        *,
        certificate: str | None = None,
        key: str | None = None,
        origins: Collection[str] | None = None,
    ) -> None:
        self._hubs: Final = Hubs(
            partial(Cluster, bootstrap, delivery_s),
            partial(WorkQueues, creates=options.creates_queues),
            options,
        )
        self._server: Final = Server(self._hubs, certificate, key, origins)
        self._stopping = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._hubs.__aenter__()
        if not self._hubs.options.is_on_demand:
            await self._hubs.warm_up()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stop()
        await self._hubs.__aexit__(None, None, None)
        self._server.end()

    async def run_on(self, listener: socket.socket) -> None:
        """Serve until `stop`."""
        await self._server.run_on(listener, self._stopping)

    def stop(self) -> None:
        """Take no more clients, and hand the others over to other gateways."""
        self._stopping.set()
        self._hubs.close()
