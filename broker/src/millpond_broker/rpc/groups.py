"""The gRPC handlers of GroupService: consumer groups and their offsets.

This module converts the messages. A member's stream is served by `groups/member_stream.py`, and all other
calls by `groups/coordinator.py`. `rpc/server.py` registers the service.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

import grpc

from millpond._streams.message_writer import Messages
from millpond.v1 import groups_pb2 as pb
from millpond.wire.errors import InvalidRequest, MillpondError, UnknownGroup
from millpond.wire.feature_levels import GROUP_REPAIRS_LEVEL, ONCE_UPGRADED
from millpond_broker.access.context import current
from millpond_broker.broker import Broker
from millpond_broker.core.access.disclosure import Content
from millpond_broker.core.access.rules import CLUSTER, Operation
from millpond_broker.core.groups import requests as r
from millpond_broker.core.groups.assignors import DEFAULT, Partition
from millpond_broker.core.groups.state import Failure, Position
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.groups.member_stream import Change, Committed, MemberStream, Response
from millpond_broker.rpc.calls import Context, bidi, unary
from millpond_broker.rpc.convert import error_detail
from millpond_broker.rpc.gate import PATTERN_END, gate, meter, sees, sees_group, sees_topic, stored_pattern
from millpond_broker.rpc.streams import Stream

SESSION_MS: Final = 10_000
"""The session timeout of a member that specifies none."""


class GroupService:
    """Serves the members and the administrators of consumer groups."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "Join": bidi(self._join),
            "CommitInTransaction": unary(pb.CommitInTransactionRequest, self._commit_in_transaction),
            "CommitUnsubscribed": unary(pb.CommitUnsubscribedRequest, self._commit_unsubscribed),
            "ListGroups": unary(pb.ListGroupsRequest, self._list),
            "DescribeGroup": unary(pb.DescribeGroupRequest, self._describe),
            "ResetOffsets": unary(pb.ResetOffsetsRequest, self._reset),
            "PauseGroup": unary(pb.PauseGroupRequest, self._pause),
            "SkipRecord": unary(pb.SkipRecordRequest, self._skip),
            "DeleteGroup": unary(pb.DeleteGroupRequest, self._delete),
        }

    # --- members --------------------------------------------------------------------------------------

    async def _join(self, context: Context) -> None:
        client_id = current().client_id
        address = current().address
        async with self._broker.member_stream() as stream:

            def take(request: pb.MemberRequest) -> None:
                if request.WhichOneof("request") == "join":
                    quota = meter()
                    if quota is not None:
                        quota.check_group(request.join.group)
                    stream.join(request.request_id, _join_request(request.join, client_id, address))
                    stream.unordered_topics = () if request.join.follows_cuts else {*request.join.topics}
                else:
                    _dispatch_request(stream, request)

            await Stream(context, stream, pb.MemberRequest, take, _responses(stream), direct=None).serve()

    async def _commit_in_transaction(self, request: pb.CommitInTransactionRequest) -> pb.CommitOffsetsResult:
        commit = request.commit
        transaction = Transaction(request.producer_id, request.producer_epoch)
        staged = r.Stage(
            request.group, request.member_id, commit.epoch, _positions(commit.offsets), transaction
        )
        refused = await self._broker.groups().ask(request.group, staged)
        return pb.CommitOffsetsResult(fenced=_topic_partitions(refused))

    async def _commit_unsubscribed(self, request: pb.CommitUnsubscribedRequest) -> pb.CommitOffsetsResult:
        groups = self._broker.groups()
        transaction = None
        if request.HasField("producer_id"):
            transaction = Transaction(request.producer_id, request.producer_epoch)
        commit = r.CommitUnsubscribed(
            request.group, request.member_id, _positions(request.offsets), groups.topics(), transaction
        )
        return pb.CommitOffsetsResult(fenced=_topic_partitions(await groups.ask(request.group, commit)))

    # --- administrators -------------------------------------------------------------------------------

    async def _list(self, request: pb.ListGroupsRequest) -> pb.ListGroupsResponse:
        summaries = await self._broker.groups().list(request.partitions)
        groups = [summary for summary in summaries if sees_group(summary.group)]
        return pb.ListGroupsResponse(groups=map(_group_listing, groups))

    async def _describe(self, request: pb.DescribeGroupRequest) -> pb.DescribeGroupResponse:
        if request.with_beginnings:
            _require_administrator()
        description: r.GroupDescription = await self._broker.groups().ask(
            request.group, r.DescribeGroup(request.group, request.with_beginnings)
        )
        stuck = self._broker.groups().lag.stuck(request.group)
        held: dict[str, list[Partition]] = {member: [] for member in description.members}
        for partition, member in description.holders.items():
            held[member].append(partition)
        return pb.DescribeGroupResponse(
            group=_group_listing(description.summary),
            epoch=description.epoch,
            members=[
                pb.GroupMember(
                    member_id=member_id,
                    client_id=member.client_id,
                    address=member.address,
                    host=member.host,
                    pid=member.pid,
                    topics=filter(sees_topic, member.topics),
                    pattern=member.pattern.partition(PATTERN_END)[0],
                    assignor=member.assignor,
                    session_ms=member.session_ms,
                    assigned=_topic_partitions(held[member_id]),
                    is_stuck=member_id in stuck,
                    revoked_epoch=description.revoked_epochs.get(member_id, 0),
                )
                for member_id, member in description.members.items()
            ],
            offsets=_offsets(description.positions),
            beginnings=description.beginnings and _beginnings_message(description.beginnings),
            skips=_skipped_records(description.skips),
            failures=[self._failure(request.group, *each) for each in description.failures.items()],
        )

    def _failure(self, group: str, partition: Partition, failure: Failure) -> pb.RecordFailure:
        groups = self._broker.groups()
        topic_id, number = partition
        topic, _ = groups.topics().by_id.get(topic_id, (None, 0))
        is_shown = sees(Content.FAILURE_TEXTS, topic, group)
        return pb.RecordFailure(
            topic_id=bytes.fromhex(topic_id),
            partition=number,
            message=groups.failure_message(group, partition) if is_shown else "",
            **failure._asdict(),
        )

    async def _reset(self, request: pb.ResetOffsetsRequest) -> pb.GroupChanged:
        groups = self._broker.groups()
        if request.reset_id:
            self._check_level("a running group can be reset")
        beginnings = None
        if request.HasField("beginnings"):
            _require_administrator()
            beginnings = _beginnings(request.beginnings)
        if request.may_create:
            await groups.name(r.ClaimName(request.group))
        positions = _positions(request.offsets)
        reset = r.ResetPositions(request.group, positions, groups.topics(), beginnings, request.reset_id)
        return pb.GroupChanged(epoch=await groups.act(reset, _principal()))

    async def _pause(self, request: pb.PauseGroupRequest) -> pb.GroupChanged:
        self._check_level("a group can be paused")
        pause = r.Pause(request.group, request.pause)
        return pb.GroupChanged(epoch=await self._broker.groups().act(pause, _principal()))

    async def _skip(self, request: pb.SkipRecordRequest) -> pb.GroupChanged:
        self._check_level("a record can be skipped")
        groups, record = self._broker.groups(), request.record
        partition = (record.topic_id.hex(), record.partition)
        timestamp = None if request.undo else record.timestamp
        skip = r.Skip(
            request.group, partition, record.offset, timestamp, groups.topics(), request.is_restored
        )
        return pb.GroupChanged(epoch=await groups.act(skip, _principal()))

    def _check_level(self, feature: str) -> None:
        if self._broker.metadata().feature_level < GROUP_REPAIRS_LEVEL:
            raise InvalidRequest(reason=f"{feature} {ONCE_UPGRADED}")

    async def _delete(self, request: pb.DeleteGroupRequest) -> pb.DeleteGroupResponse:
        groups = self._broker.groups()
        if not self._broker.metadata().role.is_standby:
            await groups.ask(request.group, r.DeleteGroup(request.group))
            return pb.DeleteGroupResponse()
        # A promotion frees a name, whichever kind of group has had it (rule M4).
        await groups.name(r.ReleaseName(request.group))
        with suppress(UnknownGroup):
            await groups.ask(request.group, r.DeleteGroup(request.group))
        return pb.DeleteGroupResponse()


def _principal() -> str:
    call_gate = gate()
    return "" if call_gate is None else call_gate.caller.name


def _require_administrator() -> None:
    """Raise Forbidden unless the caller administers the cluster. A group's beginnings name principals, and
    topics that others may not see.
    """
    call_gate = gate()
    if call_gate is not None:
        call_gate.caller.check(Operation.ADMINISTER, CLUSTER)


# --- from messages -----------------------------------------------------------------------------------


def _join_request(join: pb.JoinGroup, client_id: str, address: str) -> r.Join:
    return r.Join(
        join.group,
        join.member_id,
        tuple(join.topics),
        stored_pattern(join.pattern),
        join.metadata_version,
        join.is_returning,
        join.previous_member_id,
        join.assignor or DEFAULT,
        join.session_ms if join.HasField("session_ms") else SESSION_MS,
        client_id,
        address,
        join.host,
        join.pid,
        join.follows_skips,
    )


def _dispatch_request(stream: MemberStream, request: pb.MemberRequest) -> None:
    """Pass any request other than `join` to the stream. Raises InvalidRequest."""
    request_id = request.request_id
    group, member = stream.name
    match request.WhichOneof("request"):
        case "heartbeat":
            stream.heartbeat(request_id)
        case "commit":
            positions = _positions(request.commit.offsets)
            commit = r.Commit(group, member, request.commit.epoch, positions)
            stream.commit(request_id, commit, may_wait=request.commit.may_wait)
        case "confirm":
            partitions = _partitions(request.confirm.partitions)
            stream.ask(request_id, r.Confirm(group, member, request.confirm.epoch, partitions))
        case "fetch_offsets":
            stream.ask(request_id, r.FetchPositions(group, _partitions(request.fetch_offsets.partitions)))
        case "failure":
            it = request.failure.failure
            place = (it.topic_id.hex(), it.partition), it.offset
            report = r.ReportFailure(group, member, request.failure.epoch, *place, it.error_type, it.message)
            stream.ask(request_id, report)
        case "leave":
            stream.ask(request_id, r.Leave(group, (member,)))
        case _:
            raise InvalidRequest(reason="a member's request of a kind that this broker does not support")


def _partitions(topics: Iterable[pb.TopicPartitions]) -> list[Partition]:
    return [(topic.topic_id.hex(), number) for topic in topics for number in topic.partitions]


def _positions(offsets: Iterable[pb.GroupOffset]) -> dict[Partition, Position]:
    positions = {}
    for offset in offsets:
        partition = (offset.topic_id.hex(), offset.partition)
        leader_epoch = offset.leader_epoch if offset.HasField("leader_epoch") else -1
        positions[partition] = Position(offset.next_offset, leader_epoch, offset.note)
    return positions


def _beginnings(message: pb.GroupBeginnings) -> r.Beginnings:
    topics = {topic.name: r.Topic(topic.topic_id.hex(), topic.partitions) for topic in message.topics}
    return r.Beginnings(topics, tuple(message.patterns))


# --- to messages -------------------------------------------------------------------------------------


def _responses(stream: MemberStream) -> Messages:
    while (responses := stream.take()) is not None:
        if not responses:
            yield None
        for response in responses:
            yield _response(response).SerializeToString()


def _response(response: Response) -> pb.MemberResponse:
    request_id, reply = response
    match reply:
        case MillpondError():
            return pb.MemberResponse(request_id=request_id, error=error_detail(reply))
        case r.Assignment(epoch, partitions, revoked):
            assignment = pb.GroupAssignment(
                epoch=epoch, assigned=_topic_partitions(partitions), revoked=_topic_partitions(revoked)
            )
            return pb.MemberResponse(request_id=request_id, assignment=assignment)
        case Change(epoch, assigned, revoked, removed):
            change = pb.AssignmentChange(
                epoch=epoch,
                assigned=_topic_partitions(assigned),
                revoked=_topic_partitions(revoked),
                removed=_topic_partitions(removed),
            )
            return pb.MemberResponse(request_id=request_id, change=change)
        case Committed(fenced, is_renewed):
            result = pb.CommitOffsetsResult(fenced=_topic_partitions(fenced), is_renewed=is_renewed)
            return pb.MemberResponse(request_id=request_id, commit=result)
        case r.Resumption(positions, skips, reset_id):
            offsets = pb.GroupOffsets(
                offsets=_offsets(positions), skips=_skipped_records(skips), reset_id=reset_id
            )
            return pb.MemberResponse(request_id=request_id, offsets=offsets)
    return pb.MemberResponse(request_id=request_id)


def _topic_partitions(partitions: Iterable[Partition]) -> list[pb.TopicPartitions]:
    by_topic: dict[str, list[int]] = {}
    for topic_id, number in partitions:
        by_topic.setdefault(topic_id, []).append(number)
    return [
        pb.TopicPartitions(topic_id=bytes.fromhex(topic_id), partitions=sorted(numbers))
        for topic_id, numbers in by_topic.items()
    ]


def _offsets(positions: Mapping[Partition, Position]) -> list[pb.GroupOffset]:
    return [
        pb.GroupOffset(
            topic_id=bytes.fromhex(topic_id),
            partition=number,
            next_offset=position.next_offset,
            leader_epoch=None if position.leader_epoch < 0 else position.leader_epoch,
            note=position.note,
        )
        for (topic_id, number), position in positions.items()
    ]


def _skipped_records(skips: Mapping[Partition, Mapping[int, int]]) -> list[pb.SkippedRecord]:
    return [
        pb.SkippedRecord(
            topic_id=bytes.fromhex(topic_id), partition=number, offset=offset, timestamp=timestamp
        )
        for (topic_id, number), timestamps in skips.items()
        for offset, timestamp in timestamps.items()
    ]


def _group_listing(group: r.GroupSummary) -> pb.GroupListing:
    return pb.GroupListing(group=group.group, kind=group.kind, state=group.state, members=group.members)


def _beginnings_message(beginnings: r.Beginnings) -> pb.GroupBeginnings:
    topics = [
        pb.KnownTopic(name=name, topic_id=bytes.fromhex(topic.topic_id), partitions=topic.partitions)
        for name, topic in beginnings.topics.items()
    ]
    return pb.GroupBeginnings(topics=topics, patterns=beginnings.patterns)
