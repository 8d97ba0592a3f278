"""Calls to group coordinators that read and change consumer groups."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.consumer.member import Position
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, coordinated_by
from millpond._transport.consumer.membership import GROUPS, GROUPS_TOPIC, coordinator_of
from millpond.v1 import groups_pb2
from millpond.wire.errors import BrokerNotReady, MillpondError

Partition = tuple[bytes, int]
"""A topic's id and a partition's number."""
NO_COORDINATOR: Final = "consumer groups have no coordinator now"


async def ask_coordinator(
    connection: Connection, method: str, group: str, request: Any, deadline: Deadline
) -> Any:
    """Return the answer of a group's coordinator, waiting for its failover until the deadline."""
    return await Retry(connection, deadline).call_routed(
        partial(_require_coordinator, group), GROUPS, method, request
    )


async def reset_offsets(
    connection: Connection,
    group: str,
    topics: Sequence[TopicView],
    offsets: Mapping[Partition, Position],
    deadline: Deadline,
) -> None:
    """Set a group's offsets. The call is repeated while the coordinator has not yet heard of the topics."""
    retry = Retry(connection, deadline, topics=topics)
    await retry.call_routed(
        partial(_require_coordinator, group), GROUPS, "ResetOffsets", reset_request(group, offsets)
    )


def _require_coordinator(group: str, view: ClusterView) -> int:
    if (broker := coordinator_of(view, group)) is None:
        raise BrokerNotReady(reason=NO_COORDINATOR)
    return broker


async def list_groups(
    connection: Connection, deadline: Deadline, *, whole: bool = False
) -> list[groups_pb2.GroupListing]:
    """List the groups of all coordinators, including those that take over during the call. Raises
    ClusterUnavailable for a broker that does not answer in time. Groups that have no coordinator now are left
    out; with `whole`, they are waited for, and BrokerNotReady is raised at the deadline.
    """
    found: dict[str, groups_pb2.GroupListing] = {}
    asked: set[int] = set()
    heard: set[Leadership] = set()
    retry = Retry(connection, deadline)
    while True:
        running = {broker.id for broker in connection.view.brokers.values() if broker.state == "running"}
        led = _leaderships(connection.view)
        # Ask the brokers that have not answered yet, and ask again those that have gained a partition of
        # `__groups` since they answered.
        waiting = (running - asked) | {leadership.broker for leadership in led - heard} & running
        if not waiting:
            if not whole or _have_running_coordinators(connection.view, running):
                return [found[name] for name in sorted(found)]
            await retry.pause(BrokerNotReady(reason=NO_COORDINATOR))
            continue
        requests = {
            broker: groups_pb2.ListGroupsRequest(
                partitions=coordinated_by(connection.view, GROUPS_TOPIC, broker)
            )
            for broker in waiting
        }
        answers = await asyncio.gather(
            *(retry.call(broker, GROUPS, "ListGroups", requests[broker]) for broker in waiting),
            return_exceptions=True,
        )
        error: MillpondError | None = None
        for broker, answer in zip(waiting, answers, strict=True):
            if isinstance(answer, MillpondError):
                error = answer
            elif isinstance(answer, BaseException):
                raise answer
            else:
                asked.add(broker)
                heard |= {leadership for leadership in led if leadership.broker == broker}
                found |= {listing.group: listing for listing in answer.groups}
        if error is not None:
            await retry.pause(error)


class Leadership(NamedTuple):
    """The broker that leads a partition of `__groups`, and its leader epoch."""

    partition: int
    epoch: int
    broker: int


def _have_running_coordinators(view: ClusterView, running: set[int]) -> bool:
    """Whether every group has a running coordinator."""
    topic = view.topics.get(GROUPS_TOPIC)
    return topic is None or all(each.leader in running for each in topic.partitions)


def _leaderships(view: ClusterView) -> set[Leadership]:
    topic = view.topics.get(GROUPS_TOPIC)
    return {
        Leadership(each.partition, each.leader_epoch, each.leader)
        for each in (() if topic is None else topic.partitions)
        if each.leader is not None
    }


def partitions_of(topics: Any) -> list[Partition]:
    """Flatten TopicPartitions messages into pairs of topic id and partition."""
    return [(topic.topic_id, number) for topic in topics for number in topic.partitions]


def reset_request(group: str, offsets: Mapping[Partition, Position]) -> groups_pb2.ResetOffsetsRequest:
    """Build a request that resets the group to these offsets."""
    return groups_pb2.ResetOffsetsRequest(
        group=group,
        offsets=[
            groups_pb2.GroupOffset(
                topic_id=topic_id,
                partition=partition,
                next_offset=position.next_offset,
                leader_epoch=position.leader_epoch,
            )
            for (topic_id, partition), position in offsets.items()
        ],
    )


def position_of(offset: groups_pb2.GroupOffset) -> Position:
    """Return a group's stored offset with its leader epoch."""
    return Position(offset.next_offset, offset.leader_epoch if offset.HasField("leader_epoch") else None)


def group_request(kind: str, group: str) -> Any:
    """Build a request that only names a group. `kind` is "Describe" or "Delete"."""
    if kind == "Describe":
        return groups_pb2.DescribeGroupRequest(group=group)
    return groups_pb2.DeleteGroupRequest(group=group)
