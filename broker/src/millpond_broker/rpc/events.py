"""The gRPC handler of EventService: this broker's cluster events, as far as the caller may see them."""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import grpc

from millpond.v1 import events_pb2 as pb
from millpond_broker.broker import Broker
from millpond_broker.rpc.calls import unary
from millpond_broker.rpc.gate import sees_group, sees_topic

LISTED_MAX: Final = 10_000
"""How many partitions one response lists in all. Older events then have only their count."""
GROUP_CHARACTERS_MAX: Final = 500
"""How much of a group's name an event shows, so that a full buffer fits into one response."""


class EventService:
    """Lists the events in this broker's buffer."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {"ListEvents": unary(pb.ListEventsRequest, self._list_events)}

    async def _list_events(self, request: pb.ListEventsRequest) -> pb.ListEventsResponse:
        buffer = self._broker.events()
        is_shown = cache(lambda topic: request.topic in ("", topic) and sees_topic(topic))
        after_index = request.after_index
        room = LISTED_MAX
        found: list[pb.ClusterEvent] = []
        for event in reversed(buffer.events):
            is_full = 0 < request.limit <= len(found) and event.index < found[-1].index
            if is_full or event.index <= after_index:
                after_index = max(after_index, event.index)
                break
            shown = [change for change in event.partitions if is_shown(change.topic)]
            if (event.partitions and not shown) or (event.erased and not is_shown(event.erased.topic)):
                continue
            if action := event.action:
                has_shown_topic = is_shown(action.topic) if action.topic else not request.topic
                if not (has_shown_topic and sees_group(action.group)):
                    continue
            listed = shown[: min(request.partitions_max, room)]
            room -= len(listed)
            partitions = [pb.PartitionChange(**change._asdict()) for change in listed]
            fields: dict[str, Any] = event._asdict() | {"partitions": partitions}
            fields["erased"] = event.erased and pb.Erased(**event.erased._asdict())
            if action:
                fields["action"] = action._asdict() | {"group": action.group[:GROUP_CHARACTERS_MAX]}
            found.append(pb.ClusterEvent(**fields, partition_count=len(shown)))
        covered = [pb.IndexRange(after=a, through=b) for a, b in buffer.covered_after(after_index)]
        return pb.ListEventsResponse(events=reversed(found), covered=covered)
