"""Builds, starts and stops the MQTT gateway."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Collection
from functools import partial
from typing import Final, Self

from millpond.gateways import family, sample
from millpond_gateway.mqtt.framing import MqttLink
from millpond_gateway.mqtt.queues import WorkQueues
from millpond_gateway.mqtt.session_pools import Options, SessionPools
from millpond_gateway.shared.budget import Budget
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.listener import Listener


class MqttGateway:
    """The MQTT gateway. Enter it with `async with`, then call `run_on`.

    Raises InvalidConfig for a certificate that cannot be used.
    """

    def __init__(
        self,
        bootstrap: str | None,
        delivery_s: float,
        options: Options,
        budget: Budget,
        *,
        certificate: str | None = None,
        key: str | None = None,
        origins: Collection[str] | None = None,
    ) -> None:
        self._pools: Final = SessionPools(
            partial(Cluster, bootstrap, delivery_s),
            partial(WorkQueues, creates=options.creates_queues),
            options,
        )
        self._listener: Final = Listener(
            partial(MqttLink, self._pools, budget, origins), certificate, key, "--mqtt-certificate"
        )
        self._stopping = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._pools.__aenter__()
        if not self._pools.options.is_on_demand:
            await self._pools.warm_up()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stop()
        await self._pools.__aexit__(None, None, None)
        self._listener.abort_all()  # clients that have sent no CONNECT, or have not closed their side

    async def run_on(self, port: socket.socket) -> None:
        """Serve until `stop`."""
        async with self._listener.accepting(port):
            await self._stopping.wait()

    def prometheus(self) -> str:
        """Return the gateway's metrics in Prometheus' text format."""
        name = "mqtt_delivery_lag_seconds"
        about = "How long stored messages wait until the slowest MQTT gateway offers them to subscribers."
        lag_s = max((runner.lag_s for runner in self._pools), default=0.0)
        return family(name, "gauge", about) + sample(name, round(lag_s, 1))

    def stop(self) -> None:
        """Stop accepting clients, and disconnect those that are connected. Their sessions are stored, so that
        other gateways can resume them.
        """
        self._stopping.set()
        self._pools.close()
