"""Calls to group coordinators that read and change consumer groups."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.consumer.member import Position
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import Retry, coordinated_by
from millpond._transport.consumer.membership import GROUPS, GROUPS_TOPIC, coordinator_of
from millpond.v1 import groups_pb2
from millpond.wire.durations import Duration
from millpond.wire.errors import BrokerNotReady, MillpondError, OperationTimeout
from millpond.wire.names import check_consumer_group_name

Partition = tuple[bytes, int]
"""A topic's id and a partition's number."""
PauseGroupRequest: TypeAlias = groups_pb2.PauseGroupRequest
SkippedRecord: TypeAlias = groups_pb2.SkippedRecord
SkipRecordRequest: TypeAlias = groups_pb2.SkipRecordRequest
NO_COORDINATOR: Final = "consumer groups have no coordinator now"
FOLLOW_SECONDS: Final = 90.0
"""How long a change waits for the members by default. A group removes one that hangs after about 70."""
QUIET_SECONDS: Final = 0.2
"""Members that follow a change within this time are not reported as awaited."""


async def ask_coordinator(
    connection: Connection, method: str, group: str, request: Any, deadline: Deadline
) -> Any:
    """Return the answer of a group's coordinator, waiting for its failover until the deadline."""
    return await Retry(connection, deadline).call_routed(
        partial(_require_coordinator, group), GROUPS, method, request
    )


async def send_change(
    connection: Connection,
    method: str,
    request: Any,
    timeout: Duration | None,
    topics: Sequence[TopicView] = (),
) -> int:
    """Have a group's coordinator store a change, and return its epoch. The call is repeated while the
    coordinator has not yet heard of the topics.
    """
    check_consumer_group_name(request.group)
    retry = Retry(connection, connection.deadline(timeout), topics=topics)
    changed = await retry.call_routed(partial(_require_coordinator, request.group), GROUPS, method, request)
    return int(changed.epoch)


async def change_group(
    connection: Connection,
    method: str,
    request: Any,
    timeout: Duration | None,
    progress: Callable[[list[str]], object] | None,
    *,
    topics: Sequence[TopicView] = (),
) -> None:
    """Store a change, and wait until the members have given up the partitions that it concerns (rule G12)."""
    deadline = connection.deadline(FOLLOW_SECONDS if timeout is None else timeout)
    epoch = await send_change(connection, method, request, timeout, topics)
    describe = group_request("Describe", request.group)
    awaited: list[str] = []
    began = connection.loop.time()
    while epoch:
        found = await ask_coordinator(
            connection, "DescribeGroup", request.group, describe, connection.deadline(None)
        )
        members = [_member_name(each) for each in found.members if 0 < each.revoked_epoch <= epoch]
        waited_s = connection.loop.time() - began
        if not members:
            return
        if deadline.expired(connection.loop.time()):
            reason = (
                f"the change is stored, and takes effect once these finish their calls: {', '.join(members)}"
            )
            raise OperationTimeout(
                what=f"changing group {request.group!r}", timeout=deadline.timeout, reason=reason
            )
        if progress is not None and members != awaited and waited_s >= QUIET_SECONDS:
            awaited = members
            progress(members)
        await asyncio.sleep(min(max(0.02, waited_s / 10), 0.25))


def _member_name(member: groups_pb2.GroupMember) -> str:
    process = f" (process {member.pid} on {member.host})" if member.pid else ""
    return f"{member.client_id or member.member_id[:8]} at {member.address}{process}"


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
