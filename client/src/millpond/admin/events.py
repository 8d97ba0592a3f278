"""The methods of `client.admin` for cluster events: failovers, elections, ISR changes and moves."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from millpond._transport.admin.events import gaps, list_events
from millpond._transport.connection import Connection
from millpond._transport.retry import is_transient
from millpond.v1 import events_pb2 as pb
from millpond.wire.as_dict import dict_of
from millpond.wire.cluster_events import PartitionChange, describe
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidRequest, MillpondError

__all__ = ["ClusterEvent", "EventAdmin", "PartitionChange"]

_POLL_SECONDS: Final = 0.5
_COUNT_MAX: Final = 2**32 - 1


@dataclass(frozen=True, kw_only=True)
class ClusterEvent:
    """A change of one broker, or of several partitions for the same reason."""

    index: int
    """The position in the metadata log, which orders the events. Several events can share one."""
    time: datetime | None
    """When the first broker applied the change. None for a gap."""
    kind: str
    """Such as `broker_fenced`, `leader_elected` or `isr_shrunk`. A `gap` marks missing events."""
    reason: str = ""
    broker: int | None = None
    """The broker that the event is about, such as the replica that left the ISR."""
    partitions: tuple[PartitionChange, ...] = ()
    partition_count: int = 0
    """How many partitions changed, including those beyond `partitions_max`."""

    @property
    def message(self) -> str:
        """A one-line description."""
        return describe(self.kind, self.reason, self.broker, self.partitions, self.partition_count)

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self) | {"message": self.message}


class EventAdmin:
    """Lists what happened to brokers and partitions."""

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

        Each broker keeps up to 1,000 events in memory, and this call merges them. Where no reachable broker
        has the events, as after a restart of all brokers, the list has an event of the kind `gap`. It
        includes only the topics that the caller may see.

        Args:
            topic: Leave out the partitions of other topics. Events about brokers are always included.
            limit: The maximum number of events.
            partitions_max: The maximum number of partitions listed in one event.
            timeout: Seconds to wait if no broker responds.

        Raises:
            ClusterUnavailable: No broker responded in time.
            UnsupportedFormat: The brokers are too old to keep events.
        """
        request = _request(topic, limit, partitions_max)
        events, _ = await self._events_after(0, request, timeout)
        return events[max(0, len(events) - limit) :]

    async def follow_events(
        self, *, topic: str | None = None, limit: int = 0, partitions_max: int = 100
    ) -> AsyncIterator[ClusterEvent]:
        """Yield cluster events as they happen, within about a second. It keeps waiting during an outage.

        Args:
            topic: Leave out the partitions of other topics.
            limit: How many earlier events to yield first.
            partitions_max: The maximum number of partitions listed in one event.
        """
        request = _request(topic, limit, partitions_max)
        events, index = await self._events_after(0, request, None)
        events = events[max(0, len(events) - limit) :]
        request.limit = 0
        while True:
            for event in events:
                yield event
            await asyncio.sleep(_POLL_SECONDS)
            try:
                events, index = await self._events_after(index, request, None)
            except MillpondError as error:
                self._connection.check()
                if not is_transient(error):
                    raise
                events = []

    async def _events_after(
        self, index: int, request: pb.ListEventsRequest, timeout: Duration | None
    ) -> tuple[list[ClusterEvent], int]:
        """Return the merged events after an index, and the last index that they cover."""
        request.after_index = index
        responses = await list_events(self._connection, request, self._connection.deadline(timeout))
        chosen: dict[int, list[pb.ClusterEvent]] = {}
        times: dict[int, int] = {}
        for response in responses:
            own: dict[int, list[pb.ClusterEvent]] = {}
            for event in response.events:
                own.setdefault(event.index, []).append(event)
                times[event.index] = min(event.time_ms, times.get(event.index, event.time_ms))
            chosen |= {key: found for key, found in own.items() if key not in chosen or found[0].decided_here}
        events = [_event(each, times[key]) for key, found in chosen.items() for each in found]
        events += [ClusterEvent(index=last, time=None, kind="gap") for last in gaps(responses, index)]
        last_index = max((it.through for each in responses for it in each.covered), default=index)
        return sorted(events, key=lambda event: event.index), max(index, last_index)


def _request(topic: str | None, limit: int, partitions_max: int) -> pb.ListEventsRequest:
    for name, count in ("limit", limit), ("partitions_max", partitions_max):
        if type(count) is not int or not 0 <= count <= _COUNT_MAX:
            raise InvalidRequest(reason=f"{name} must be a whole number of 0 or more, not {count!r}")
    return pb.ListEventsRequest(topic=topic, limit=max(limit, 1), partitions_max=partitions_max)


def _event(event: pb.ClusterEvent, time_ms: int) -> ClusterEvent:
    return ClusterEvent(
        index=event.index,
        time=datetime.fromtimestamp(time_ms / 1000, UTC),
        kind=event.kind,
        reason=event.reason,
        broker=event.broker or None,
        partitions=tuple(map(_partition_change, event.partitions)),
        partition_count=event.partition_count,
    )


def _partition_change(change: pb.PartitionChange) -> PartitionChange:
    lists = change.old_isr, change.new_isr, change.old_replicas, change.new_replicas
    leaders = change.old_leader or None, change.new_leader or None
    return PartitionChange(change.topic, change.partition, *leaders, *map(tuple, lists))
