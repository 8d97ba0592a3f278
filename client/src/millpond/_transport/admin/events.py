"""Asks all brokers for their cluster events, and merges the responses by index."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from operator import attrgetter
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import BrokerView
from millpond._transport.connection.connection import Connection
from millpond.v1 import events_pb2 as pb
from millpond.wire.cluster_events import ClusterEvent, Erased, GroupAction, PartitionChange
from millpond.wire.errors import MillpondError

EVENTS: Final = pb.DESCRIPTOR.services_by_name["EventService"]
BROKER_SECONDS: Final = 2.0
"""How long to wait for a broker that may have events which the others lack."""
GRACE_SECONDS: Final = 0.3
"""How long to wait for the other brokers once the responses have no gap."""


class Query(NamedTuple):
    """The fields of a ListEventsRequest."""

    after_index: int
    limit: int
    partitions_max: int
    topic: str | None


async def list_events(
    connection: Connection, query: Query, deadline: Deadline
) -> tuple[list[ClusterEvent], int]:
    """Return the merged events, and the last index that they cover."""
    index = query.after_index
    responses = await _ask_all(connection, pb.ListEventsRequest(**query._asdict()), deadline)
    chosen: dict[int, list[pb.ClusterEvent]] = {}
    times: dict[int, int] = {}
    for response in responses:
        own: dict[int, list[pb.ClusterEvent]] = {}
        for event in response.events:
            own.setdefault(event.index, []).append(event)
            times[event.index] = min(event.time_ms, times.get(event.index, event.time_ms))
        chosen |= {key: found for key, found in own.items() if key not in chosen or found[0].decided_here}
    events = [_event(each, times[key]) for key, found in chosen.items() for each in found]
    events += [ClusterEvent(index=last, time=None, kind="gap") for last in _gaps(responses, index)]
    last_index = max((it.through for each in responses for it in each.covered), default=index)
    return sorted(events, key=lambda event: event.index), max(index, last_index)


async def _ask_all(
    connection: Connection, request: pb.ListEventsRequest, deadline: Deadline
) -> list[pb.ListEventsResponse]:
    """Return the brokers' responses. Without any, ask one broker with retries, and raise its error."""
    seconds = min(BROKER_SECONDS, connection.left_s(deadline))
    responses: list[pb.ListEventsResponse] = []

    async def ask(broker: BrokerView) -> None:
        link = connection.link_to(broker.id, broker.address)
        with suppress(MillpondError):
            responses.append(await connection.detours.ask(link, EVENTS, "ListEvents", request, seconds))
            first = min((it.after for each in responses for it in each.covered), default=0)
            if not _gaps(responses, request.after_index or first) and not grace.expired():
                grace.reschedule(asyncio.get_running_loop().time() + GRACE_SECONDS)

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as grace, asyncio.TaskGroup() as tasks:
            for broker in connection.view.brokers.values():
                if broker.state != "fenced":
                    tasks.create_task(ask(broker))
    return responses or [
        await connection.call_any(EVENTS, "ListEvents", request, deadline, attempt_s=BROKER_SECONDS)
    ]


def _gaps(responses: Iterable[pb.ListEventsResponse], after_index: int) -> list[int]:
    """Return the last index of each range after `after_index` that no response covers."""
    found = []
    for after, through in sorted((it.after, it.through) for each in responses for it in each.covered):
        if after > after_index:
            found.append(after)
        after_index = max(after_index, through)
    return found


def _event(event: pb.ClusterEvent, time_ms: int) -> ClusterEvent:
    return ClusterEvent(
        index=event.index,
        time=datetime.fromtimestamp(time_ms / 1000, UTC),
        kind=event.kind,
        reason=event.reason,
        broker=event.broker or None,
        partitions=tuple(map(_partition_change, event.partitions)),
        partition_count=event.partition_count,
        addresses=tuple(event.addresses),
        erased=Erased(*attrgetter(*Erased._fields)(event.erased)) if event.HasField("erased") else None,
        action=_action(event.action) if event.HasField("action") else None,
    )


def _action(action: pb.GroupAction) -> GroupAction:
    place = (action.partition, action.offset) if action.HasField("partition") else (None, None)
    return GroupAction(action.group, action.principal, action.topic, *place)


def _partition_change(change: pb.PartitionChange) -> PartitionChange:
    lists = change.old_isr, change.new_isr, change.old_replicas, change.new_replicas
    leaders = change.old_leader or None, change.new_leader or None
    return PartitionChange(change.topic, change.partition, *leaders, *map(tuple, lists))
