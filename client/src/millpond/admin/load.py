"""The `client.admin` method that shows how busy the brokers are, and which clients cause the load."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from millpond._transport.admin.load import measure_load
from millpond._transport.connection.connection import Connection
from millpond.wire.as_dict import AsDict
from millpond.wire.durations import Duration

__all__ = ["BrokerLoad", "ClientLoad", "ClusterLoad", "LoadAdmin"]


@dataclass(frozen=True, kw_only=True)
class ClientLoad(AsDict):
    """The traffic between one broker and all clients with the same client ID."""

    client_id: str
    """The ID that the client chose, so escape it before display. `"(others)"` is the sum of all IDs beyond
    the 100 busiest.
    """
    requests_per_second: float
    batches_per_second: float
    """Batches produced, including table writes and job commands."""
    bytes_in_per_second: float
    """The size of the requests."""
    bytes_out_per_second: float
    """The size of the records and values that were read."""
    deliveries_per_second: float = 0.0
    """Responses with records, to consumers and workers. A batch that 100 consumers read counts 100 times."""


@dataclass(frozen=True, kw_only=True)
class BrokerLoad(AsDict):
    """The load of one broker over the last five seconds."""

    id: int
    cpu: float
    """CPU usage as a fraction of one core. Disk and network threads can raise it above 1."""
    loop_lag_seconds: float
    """The median delay of the broker's event loop, which adds to the latency of every request."""
    overloaded: bool
    """Whether requests have waited for the broker, or its event loop has lagged, for ten seconds or more."""
    clients: tuple[ClientLoad, ...] | None
    """The active clients, busiest first. None if the caller has no permission to view the cluster."""


@dataclass(frozen=True, kw_only=True)
class ClusterLoad(AsDict):
    """The load of a cluster's brokers."""

    brokers: tuple[BrokerLoad, ...]
    """The brokers that responded, sorted by ID."""
    silent: Mapping[int, str]
    """The other brokers by ID, with the reason: they are down, slow or not ready."""


class LoadAdmin:
    """The `client.admin` method that measures broker load."""

    _connection: Connection

    async def load(self, *, timeout: Duration = 0.5) -> ClusterLoad:
        """Return each broker's CPU usage, event loop lag and busiest clients.

        The call is cheap enough to poll.

        Args:
            timeout: Seconds to wait for the brokers, which are queried concurrently. Those that do not
                respond in time are listed in `ClusterLoad.silent`. An overloaded broker can take several
                seconds.
        """
        measured, silent = await measure_load(self._connection, self._connection.deadline(timeout))
        brokers = []
        for broker_id, (fields, rows) in measured.items():
            clients = None if rows is None else tuple(ClientLoad(**row) for row in rows)
            brokers.append(BrokerLoad(id=broker_id, clients=clients, **fields))
        return ClusterLoad(brokers=tuple(brokers), silent=silent)
