"""Kafka's admin requests that list, describe and delete groups. They cover the SDK's groups too."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from types import MappingProxyType
from typing import Any, Final

from kio.schema.errors import ErrorCode

from millpond import TopicPartition
from millpond.errors import MillpondError, UnknownGroup
from millpond.gateways import committed_offsets, set_offsets, view_of
from millpond_gateway.kafka.calls import DeferredAnswer, KafkaCall
from millpond_gateway.kafka.groups.all_groups import groups_of
from millpond_gateway.kafka.groups.group import Group
from millpond_gateway.kafka.groups.members import Code, State
from millpond_gateway.kafka.groups.offsets import commits_hiding_offsets
from millpond_gateway.kafka.groups.protocol import CONSUMER, encode_assignment
from millpond_gateway.kafka.large import each_of
from millpond_gateway.kafka.operations import FOR_GROUPS, NOT_ASKED, authorized, learn_rights
from millpond_gateway.kafka.protocol.errors import NONE, code_of
from millpond_gateway.kafka.protocol.messages import NO_TIME

ASK_SECONDS: Final = 10.0
DEAD: Final = "Dead"
"""Kafka's state for a group that does not exist."""
CLASSIC: Final = "classic"
"""The type of groups with the older protocol. Those with the newer one have the type `consumer`."""

_STATES: Final[Mapping[str, State]] = MappingProxyType(
    {"empty": State.EMPTY, "rebalancing": State.PREPARING, "stable": State.STABLE}
)
"""Kafka's names for the states of the SDK's groups."""


async def list_groups(call: KafkaCall) -> Any:
    """ListGroups: the groups that this gateway coordinates, with or without members."""
    return DeferredAnswer(_list_groups(call))


async def _list_groups(call: KafkaCall) -> Any:
    request = call.request
    types = call.types
    groups = groups_of(call)
    client = await call.caller.cluster.client()
    listed = {
        each.group: (CONSUMER, _STATES.get(each.state, State.STABLE))
        for each in await client.admin.list_groups(timeout=ASK_SECONDS)
        if groups.check_coordinator(each.group) is Code.NONE
    }
    for name, group in groups.active.items():
        listed[name] = group.machine.protocol_type or CONSUMER, group.machine.state
    served = groups.served.active
    listed |= {name: (CONSUMER, group.state) for name, group in served.items()}
    states = {state.lower() for state in getattr(request, "states_filter", ())}
    kinds = {kind.lower() for kind in getattr(request, "types_filter", ())}
    return types.ListGroupsResponse(
        throttle_time=NO_TIME,
        error_code=NONE,
        groups=tuple(
            types.ListedGroup(group_id=name, protocol_type=protocol_type, group_state=state, group_type=kind)
            for name, (protocol_type, state) in sorted(listed.items())
            for kind in (CONSUMER if name in served else CLASSIC,)
            if (not states or state.lower() in states) and (not kinds or kind in kinds)
        ),
    )


async def describe_groups(call: KafkaCall) -> Any:
    """DescribeGroups: the members of groups, and their assignments."""
    return DeferredAnswer(_describe_groups(call))


async def _describe_groups(call: KafkaCall) -> Any:
    await learn_rights(call, FOR_GROUPS)
    found = await each_of(partial(_describe_group, call), call.request.groups)
    return call.types.DescribeGroupsResponse(throttle_time=NO_TIME, groups=tuple(found))


async def _describe_group(call: KafkaCall, name: str) -> Any:
    groups = groups_of(call)
    if (refusal := groups.check_coordinator(name)) is not Code.NONE:
        return _group_description(call, name, "", code=ErrorCode(refusal))
    group = groups.find(name)
    if group is not None and group.machine.members:
        return _group_description(
            call,
            name,
            group.machine.state,
            group.machine.protocol_type or "",
            protocol=group.machine.protocol or "",
            members=_describe_members(call, group),
        )
    try:
        client = await call.caller.cluster.client()
        ours = await client.admin.describe_group(name, partial=True, timeout=ASK_SECONDS)
    except UnknownGroup:
        code = ErrorCode.group_id_not_found if call.version >= 6 else NONE
        return _group_description(call, name, DEAD, code=code)
    except MillpondError as error:
        return _group_description(call, name, "", code=code_of(error))
    members = tuple(
        call.types.DescribedGroupMember(
            member_id=member.id,
            group_instance_id=None,
            client_id=member.client_id,
            client_host=f"/{member.address.rpartition(':')[0]}",
            member_metadata=b"",
            member_assignment=encode_assignment(member.partitions),
        )
        for member in ours.members
    )
    return _group_description(call, name, _STATES.get(ours.state, State.STABLE), CONSUMER, members=members)


def _describe_members(call: KafkaCall, group: Group) -> tuple[Any, ...]:
    is_stable = group.machine.state is State.STABLE  # Kafka shows no assignments during a rebalance
    return tuple(
        call.types.DescribedGroupMember(
            member_id=member.id,
            group_instance_id=member.instance_id,
            client_id=member.client_id,
            client_host=member.host,
            member_metadata=member.metadata(group.machine.protocol) if is_stable else b"",
            member_assignment=member.assignment if is_stable else b"",
        )
        for member in group.machine.members.values()
    )


def _group_description(
    call: KafkaCall,
    name: str,
    state: str,
    protocol_type: str = "",
    *,
    protocol: str = "",
    members: tuple[Any, ...] = (),
    code: ErrorCode = NONE,
) -> Any:
    return call.types.DescribedGroup(
        error_code=code,
        error_message=None,
        group_id=name,
        group_state=state,
        protocol_type=protocol_type,
        protocol_data=protocol,
        members=members,
        authorized_operations=authorized(call, FOR_GROUPS, f"group:{name}") if code is NONE else NOT_ASKED,
    )


# --- deleting -------------------------------------------------------------------------------------------


async def delete_groups(call: KafkaCall) -> Any:
    """DeleteGroups: delete groups without members, and their offsets."""
    return DeferredAnswer(_delete_groups(call))


async def _delete_groups(call: KafkaCall) -> Any:
    names = call.request.groups_names
    codes = await each_of(partial(_delete_group, call), names)
    return call.types.DeleteGroupsResponse(
        throttle_time=NO_TIME,
        results=tuple(
            call.types.DeletableGroupResult(group_id=name, error_code=code)
            for name, code in zip(names, codes, strict=True)
        ),
    )


async def _delete_group(call: KafkaCall, name: str) -> ErrorCode:
    if (refusal := groups_of(call).check_coordinator(name)) is not Code.NONE:
        return ErrorCode(refusal)
    try:
        client = await call.caller.cluster.client()
        await groups_of(call).wait_for_leaving_delegates(name)
        await client.admin.delete_group(name, timeout=ASK_SECONDS)
    except MillpondError as error:
        return code_of(error)
    return NONE


async def offset_delete(call: KafkaCall) -> Any:
    """OffsetDelete: delete some of a group's offsets. Brokers can only delete all offsets of a group
    together, so single offsets are hidden from Kafka clients instead.
    """
    return DeferredAnswer(_delete_offsets(call))


async def _delete_offsets(call: KafkaCall) -> Any:
    request = call.request
    types = call.types
    wanted = {
        TopicPartition(topic.name, each.partition_index)
        for topic in request.topics
        for each in topic.partitions
    }
    subscribed = _subscribed_topics(call, request.group_id)
    code = await _hide_offsets(call, request.group_id, {key for key in wanted if key.topic not in subscribed})
    known = view_of(await call.caller.cluster.client()).topics if code is NONE else {}

    def partition_response(topic: str, number: int) -> Any:
        exists = topic in known and 0 <= number < len(known[topic].partitions)
        code = ErrorCode.group_subscribed_to_topic if topic in subscribed else NONE
        return types.OffsetDeleteResponsePartition(
            partition_index=number, error_code=code if exists else ErrorCode.unknown_topic_or_partition
        )

    return types.OffsetDeleteResponse(
        error_code=code,
        throttle_time=NO_TIME,
        topics=()
        if code is not NONE
        else tuple(
            types.OffsetDeleteResponseTopic(
                name=topic.name,
                partitions=tuple(
                    partition_response(topic.name, each.partition_index) for each in topic.partitions
                ),
            )
            for topic in request.topics
        ),
    )


def _subscribed_topics(call: KafkaCall, name: str) -> set[str]:
    """Return the topics that a group's members at this gateway subscribe to."""
    groups = groups_of(call)
    classic = groups.find(name)
    served = groups.served.active.get(name)
    topics = set(() if classic is None else classic.topics)
    return topics.union(*(member.topics for member in (served.members.values() if served else ())))


async def _hide_offsets(call: KafkaCall, name: str, partitions: Iterable[TopicPartition]) -> ErrorCode:
    """Hide a group's offsets in these partitions from Kafka clients. If the group has no other offsets, the
    whole group is deleted instead.
    """
    if (refusal := groups_of(call).check_coordinator(name)) is not Code.NONE:
        return ErrorCode(refusal)
    try:
        client = await call.caller.cluster.client()
        offsets = await committed_offsets(client, name, timeout=ASK_SECONDS)
        if offsets is None:
            return ErrorCode.group_id_not_found
        if offsets.keys().isdisjoint(partitions):
            return NONE
        if not offsets.keys() - set(partitions):
            return await _delete_group(call, name)
        await set_offsets(
            client, name, await commits_hiding_offsets(client, name, partitions), timeout=ASK_SECONDS
        )
    except MillpondError as error:
        return code_of(error)
    return NONE
