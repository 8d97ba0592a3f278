"""The state that HTTP operations work with. Each token has its own."""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager
from typing import Final

from millpond.errors import BrokerNotReady
from millpond_gateway.http.errors import Refusal
from millpond_gateway.http.members import Members
from millpond_gateway.http.readers import Readers
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.credential import Credential
from millpond_gateway.shared.pool import Admit, Pool


class Gateway:
    """One token's connection to the cluster, and the consumers that are kept between its requests."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster: Final = cluster
        self.readers: Final = Readers(cluster)
        self.members: Final = Members(cluster)

    @property
    def is_busy(self) -> bool:
        """Whether any client is reading or is a member of a group."""
        return bool(self.readers.open or self.members.count)

    async def run(self, admit: Admit) -> None:
        """Stay connected and expire silent members, until `stop` or a refusal."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.members.expire_silent(), name="gateway-members")
            await self.cluster.run(admit)

    def stop(self) -> None:
        """Close the connection."""
        self.cluster.stop()


class Gateways(Pool[Gateway]):
    """The pool of an HTTP port: one `Gateway` for each token."""

    def of(self, token: str | None) -> AbstractContextManager[Gateway]:
        """Return a token's gateway, to be entered for one request. Raises Refusal and the errors of
        `Pool.use`.
        """
        try:
            return self.use(Credential(token))
        except BrokerNotReady:
            raise Refusal(503, "TOO_BUSY", "too many new tokens arrived at the same time") from None

    def drain(self) -> None:
        """End long polls and streams. Connections stay open, so that other requests can finish."""
        for gateway in self:
            gateway.cluster.stopping.set()
