"""Listing the groups of a cluster whose brokers restart one after another."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, PartitionView, TopicView
from millpond._transport.admin.groups import list_groups
from millpond.v1 import groups_pb2
from millpond.wire.errors import BrokerNotReady


class Restarting:
    """A connection to two brokers, of which each coordinates a group. The second stops while it is asked; its
    group has no coordinator for a moment, and then the first, which had said before what it has.
    """

    def __init__(self) -> None:
        self.coordinators: dict[str, int | None] = {"first": 1, "second": 2}

    @property
    def view(self) -> Any:
        partitions = tuple(
            PartitionView(number, leader, leader or 3, 0, (1, 2), (1, 2), ())
            for number, leader in enumerate(self.coordinators.values())
        )
        running = {*self.coordinators.values()} - {None}
        return ClusterView(
            brokers={each: SimpleNamespace(id=each, state="running") for each in running},
            topics={"__groups": TopicView("__groups", b"t" * 16, partitions, 2, 1, {})},
        )

    def left_s(self, deadline: Deadline) -> float:
        return deadline.left_s(0.0)

    async def pause(self, _failures: int, _deadline: Deadline, _what: str) -> None:
        """The metadata change meanwhile."""
        self.coordinators["second"] = None if self.coordinators["second"] == 2 else 1

    def link(self, broker: int) -> Any:
        async def call(*_: object) -> groups_pb2.ListGroupsResponse:
            if broker == 2:
                raise BrokerNotReady(reason="it stops")
            its = [group for group, coordinator in self.coordinators.items() if coordinator == broker]
            return groups_pb2.ListGroupsResponse(
                groups=[groups_pb2.GroupListing(group=group) for group in its]
            )

        return SimpleNamespace(call=call)


async def test_a_backup_has_the_groups_whose_coordinator_stops_meanwhile() -> None:
    """It would else lack what they have committed. Somebody who looks sees those that can be seen."""
    deadline = Deadline.after(0.0, 10.0)
    found = await list_groups(Restarting(), deadline, whole=True)
    assert [listing.group for listing in found] == ["first", "second"]
    found = await list_groups(Restarting(), deadline)
    assert [listing.group for listing in found] == ["first"]
