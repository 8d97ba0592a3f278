"""The `client.admin` methods for cluster events: failovers, elections, ISR changes and replica moves."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from millpond._transport.admin.events import Query, list_events
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import is_transient
from millpond.wire.cluster_events import ClusterEvent, PartitionChange
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidRequest, MillpondError

__all__ = ["ClusterEvent", "EventAdmin", "PartitionChange"]

_POLL_SECONDS: Final = 0.5
_COUNT_MAX: Final = 2**32 - 1


class EventAdmin:
    """The `client.admin` methods that report what has happened to brokers and partitions."""

    _connection: Connection

    async def events(
        self,
        *,
        topic: str | None = None,
        limit: int = 100,
        partitions_max: int = 100,
        timeout: Duration | None = None,
    ) -> list[ClusterEvent]:
        """Return the latest cluster events, oldest first.

        Each broker keeps up to 1,000 events in memory, and this call merges them. If no reachable broker has
        the events of some period, for example after all brokers have restarted, an event of the kind `"gap"`
        marks that period. The result includes only topics and groups that the caller may see.

        Args:
            topic: Include only this topic's partitions. None means all topics. Events about brokers are
                always included.
            limit: The maximum number of events.
            partitions_max: The maximum number of partitions listed in one event.
            timeout: Seconds to wait if no broker responds. None uses the client's timeout.

        Raises:
            ClusterUnavailable: No broker responded in time.
            InvalidRequest: `limit` or `partitions_max` is not a non-negative integer.
        """
        _check_counts(limit=limit, partitions_max=partitions_max)
        query = Query(0, max(limit, 1), partitions_max, topic)
        events, _ = await list_events(self._connection, query, self._connection.deadline(timeout))
        return events[max(0, len(events) - limit) :]

    async def follow_events(
        self, *, topic: str | None = None, limit: int = 0, partitions_max: int = 100
    ) -> AsyncIterator[ClusterEvent]:
        """Iterate over cluster events as they happen.

        Events arrive within about a second. Once it has started, the iterator keeps waiting through an
        outage.

        Args:
            topic: Include only this topic's partitions. None means all topics. Events about brokers are
                always included.
            limit: The number of earlier events to yield first.
            partitions_max: The maximum number of partitions listed in one event.

        Yields:
            Each `ClusterEvent`, oldest first.

        Raises:
            ClusterUnavailable: No broker responded to the first request in time.
            InvalidRequest: `limit` or `partitions_max` is not a non-negative integer.
        """
        _check_counts(limit=limit, partitions_max=partitions_max)
        query = Query(0, max(limit, 1), partitions_max, topic)
        cluster_id = self._connection.view.cluster_id
        events, index = await list_events(self._connection, query, self._connection.deadline(None))
        events = events[max(0, len(events) - limit) :]
        while True:
            for event in events:
                yield event
            await asyncio.sleep(_POLL_SECONDS)
            if self._connection.view.cluster_id != cluster_id:  # a replacement has its own indexes
                yield ClusterEvent(index=index, time=None, kind="gap")
                cluster_id, index = self._connection.view.cluster_id, 0
            try:
                query = query._replace(after_index=index, limit=0)
                events, index = await list_events(self._connection, query, self._connection.deadline(None))
            except MillpondError as error:
                self._connection.check()
                if not is_transient(error):
                    raise
                events = []


def _check_counts(**counts: object) -> None:
    for name, count in counts.items():
        if type(count) is not int or not 0 <= count <= _COUNT_MAX:
            raise InvalidRequest(reason=f"{name} must be a whole number of 0 or more, not {count!r}")
