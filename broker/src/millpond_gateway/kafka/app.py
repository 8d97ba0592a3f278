"""Builds, starts and stops the Kafka gateway."""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from typing import Final, Self

from millpond_gateway.kafka.framing import KafkaLink, check_links
from millpond_gateway.kafka.gateway import Gateway, Options
from millpond_gateway.kafka.heartbeats import Heartbeats
from millpond_gateway.kafka.peers import Peers, peer_at
from millpond_gateway.shared.budget import Budget
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.jwts import Jwts
from millpond_gateway.shared.listener import Listener
from millpond_gateway.shared.pool import Pool

LEAVE_SECONDS: Final = 3.0
"""How long a stopping gateway may take to tell the others that it leaves."""


class KafkaGateway:
    """The Kafka gateway. Enter it with `async with`, then call `run_on`.

    Raises InvalidConfig for a certificate that cannot be used.
    """

    def __init__(
        self,
        bootstrap: str | None,
        options: Options,
        address: tuple[str, int],
        budget: Budget,
        *,
        is_advertised: bool = True,
        certificate: str | None = None,
        key: str | None = None,
    ) -> None:
        """`address`: where clients reach this gateway. See `Peers` for `is_advertised`."""
        self._options = options
        self._clusters: Final = Pool(partial(Cluster, bootstrap, options.delivery_s), options.credentials_max)
        self._peers: Final = Peers(peer_at(*address, options.rack), is_advertised=is_advertised)
        self.gateway: Final = Gateway(options, self._clusters, self._peers, Jwts(bootstrap), budget)
        self._listener: Final = Listener(
            partial(KafkaLink, self.gateway), certificate, key, "--kafka-certificate"
        )
        self._stopping = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._clusters.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.stop()
        await self._clusters.__aexit__(None, None, None)
        self.gateway.large.close()

    async def run_on(self, port: socket.socket) -> None:
        """Serve until `stop`."""
        heartbeats = Heartbeats(self._clusters, self._peers)
        if not self._options.is_on_demand:
            self.gateway.visited.set()
        async with asyncio.TaskGroup() as tasks:
            following = tasks.create_task(heartbeats.run(self.gateway.visited), name="kafka-gateways")
            checking = tasks.create_task(check_links(self.gateway, self._listener.links), name="kafka-links")
            try:
                async with self._listener.accepting(port):
                    await self._stopping.wait()
            finally:
                checking.cancel()
                self._listener.abort_all()
            heartbeats.stop()
            # If no client ever came, `heartbeats.run` still waits for this event.
            self.gateway.visited.set()
            await asyncio.wait((following,), timeout=LEAVE_SECONDS)
            following.cancel()  # if it has not ended by now, the cluster is unreachable

    def stop(self) -> None:
        """Stop accepting clients, and disconnect those that are connected."""
        self._stopping.set()
