"""FindCoordinator, and the classic group protocol's JoinGroup, SyncGroup, Heartbeat and LeaveGroup.

They convert between Kafka's messages and the values in `members`, and leave the rest to `group.Group`.
"""

from __future__ import annotations

from typing import Any, Final

from kio.schema.errors import ErrorCode

from millpond_gateway.kafka.calls import DeferredAnswer, KafkaCall
from millpond_gateway.kafka.groups.all_groups import AllGroups, groups_of
from millpond_gateway.kafka.groups.members import Code, Join, JoinResult, Protocol, Sync, SyncResult
from millpond_gateway.kafka.handlers.metadata import address_of
from millpond_gateway.kafka.peers import Peer
from millpond_gateway.kafka.protocol.errors import NONE
from millpond_gateway.kafka.protocol.messages import NO_TIME

GROUP = 0
TRANSACTION = 1
"""The key types of FindCoordinator."""
MANY: Final = 4
"""The first version of FindCoordinator that asks for several keys at once."""


async def find_coordinator(call: KafkaCall) -> Any:
    """FindCoordinator: name the gateway for a group or a transactional id."""
    request = call.request
    types = call.types
    kind = getattr(request, "key_type", 0)
    keys = request.coordinator_keys if call.version >= MANY else (request.key,)
    code = NONE if kind in (GROUP, TRANSACTION) else ErrorCode.invalid_request
    # The owners may still change, so the client has to ask again.
    if code is NONE and call.gateway.peers.is_discovering:
        code = ErrorCode.coordinator_not_available
    found: list[dict[str, Any]] = []
    for key in keys:
        if code is not NONE:
            found.append({"key": key, "node_id": -1, "host": "", "port": -1})
        else:
            peer = _coordinator_of(call, kind, key)
            found.append({"key": key, "node_id": peer.id} | address_of(call, peer))
        found[-1] |= {"error_code": code, "error_message": None}
    if call.version >= MANY:
        coordinators = tuple(types.Coordinator(**each) for each in found)
        return types.FindCoordinatorResponse(throttle_time=NO_TIME, coordinators=coordinators)
    return types.FindCoordinatorResponse(throttle_time=NO_TIME, **found[0])


def _coordinator_of(call: KafkaCall, kind: int, key: str) -> Peer:
    """Return the coordinator for a group or a transactional id. Any gateway can serve a transaction, so for
    those the choice only spreads the load.
    """
    if kind == TRANSACTION:
        return call.gateway.peers.owner_of("transaction", key)
    return call.gateway.peers.owner_of("group", key)


async def join_group(call: KafkaCall) -> Any:
    """JoinGroup: it is answered once all members have joined."""
    request = call.request
    session_s = request.session_timeout.total_seconds()
    join = Join(
        request.member_id,
        getattr(request, "group_instance_id", None),
        call.caller.client_id,
        f"/{call.caller.host}",
        session_s,
        getattr(request, "rebalance_timeout", request.session_timeout).total_seconds(),
        request.protocol_type,
        tuple(Protocol(each.name, each.metadata) for each in request.protocols),
        knows_ids=call.version >= 4,
        can_skip=call.version >= 9,
    )
    return DeferredAnswer(_join(call, join))


async def _join(call: KafkaCall, join: Join) -> Any:
    name = call.request.group_id
    groups = groups_of(call)
    code = groups.check_coordinator(name)
    if code is not Code.NONE:
        return _join_response(call, JoinResult(code, join.member_id))
    groups.expect_returning_member(name, join.member_id, 0)
    group = groups.get_or_create(name)
    if group is None:
        return _join_response(call, JoinResult(Code.COORDINATOR_NOT_AVAILABLE, join.member_id))
    return _join_response(call, await group.join(join))


def _join_response(call: KafkaCall, joined: JoinResult) -> Any:
    types = call.types
    return types.JoinGroupResponse(
        throttle_time=NO_TIME,
        error_code=ErrorCode(joined.code),
        generation_id=joined.generation,
        protocol_type=joined.protocol_type,
        protocol_name=joined.protocol if joined.protocol is not None or call.version >= 7 else "",
        leader=joined.leader,
        skip_assignment=joined.skips_assignment,
        member_id=joined.member_id,
        members=tuple(
            types.JoinGroupResponseMember(
                member_id=row.member_id, group_instance_id=row.instance_id, metadata=row.metadata
            )
            for row in joined.members
        ),
    )


async def sync_group(call: KafkaCall) -> Any:
    """SyncGroup: it is answered once the leader has sent the assignment."""
    return DeferredAnswer(_sync(call))


async def _sync(call: KafkaCall) -> Any:
    request = call.request
    groups = groups_of(call)
    code = groups.check_coordinator(request.group_id)
    group = groups.find(request.group_id)
    if code is not Code.NONE or group is None:
        synced = SyncResult(Code.UNKNOWN_MEMBER_ID if code is Code.NONE else code)
    else:
        synced = await group.sync(
            Sync(
                request.member_id,
                getattr(request, "group_instance_id", None),
                request.generation_id,
                {each.member_id: each.assignment for each in request.assignments},
                getattr(request, "protocol_type", None),
                getattr(request, "protocol_name", None),
            )
        )
    return call.types.SyncGroupResponse(
        throttle_time=NO_TIME,
        error_code=ErrorCode(synced.code),
        protocol_type=synced.protocol_type,
        protocol_name=synced.protocol,
        assignment=synced.assignment,
    )


async def heartbeat(call: KafkaCall) -> Any:
    """Heartbeat: renew a member's session, and tell it whether to join again."""
    request = call.request
    groups = groups_of(call)
    code = groups.check_coordinator(request.group_id)
    if code is Code.NONE:
        code = Code.UNKNOWN_MEMBER_ID
        groups.expect_returning_member(request.group_id, request.member_id, request.generation_id)
        if (group := groups.find(request.group_id)) is not None:
            instance_id = getattr(request, "group_instance_id", None)
            code = group.heartbeat(request.member_id, instance_id, request.generation_id)
    return call.types.HeartbeatResponse(throttle_time=NO_TIME, error_code=ErrorCode(code))


async def leave_group(call: KafkaCall) -> Any:
    """LeaveGroup: members leave, or an administrator removes them."""
    request = call.request
    types = call.types
    groups = groups_of(call)
    code = groups.check_coordinator(request.group_id)
    if code is not Code.NONE:
        return types.LeaveGroupResponse(throttle_time=NO_TIME, error_code=ErrorCode(code), members=())
    if not hasattr(request, "members"):
        code = _leave(groups, request.group_id, request.member_id, None)
        return types.LeaveGroupResponse(throttle_time=NO_TIME, error_code=ErrorCode(code))
    return types.LeaveGroupResponse(
        throttle_time=NO_TIME,
        error_code=NONE,
        members=tuple(
            types.MemberResponse(
                member_id=each.member_id,
                group_instance_id=each.group_instance_id,
                error_code=ErrorCode(
                    _leave(groups, request.group_id, each.member_id, each.group_instance_id)
                ),
            )
            for each in request.members
        ),
    )


def _leave(groups: AllGroups, name: str, member_id: str, instance_id: str | None) -> Code:
    group = groups.find(name)  # looked up for each member, since a group ends with its last one
    return Code.UNKNOWN_MEMBER_ID if group is None else group.leave(member_id, instance_id)
