"""Routes for consumer groups: joining, polling, committing and leaving, and their administration."""

from __future__ import annotations

from datetime import datetime
from functools import partial
from typing import Annotated, Any, Literal
from urllib.parse import quote

import msgspec

from millpond.errors import InvalidRequest
from millpond.gateways import count_from
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.members import SILENCE_SECONDS, Member, done_token_of, report_skipped
from millpond_gateway.http.operations import (
    Count,
    HttpCall,
    Offset,
    Operation,
    Partition,
    Time,
    TopicName,
    Wait,
    datetime_of,
)
from millpond_gateway.http.pages import Next, Page, page_of
from millpond_gateway.http.values import Message, messages_of

GroupName = Annotated[str, msgspec.Meta(max_length=32_767, examples=["billing"])]
Silence = Annotated[
    float,
    msgspec.Meta(ge=1, le=1800, description="The member leaves after this many seconds without a request."),
]
Done = Annotated[
    str, msgspec.Meta(description="The text that came with messages, once all of them are processed.")
]


class Assigned(msgspec.Struct, kw_only=True):
    """A partition that a member reads."""

    topic: str
    partition: int


class Subscribe(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Topics to read together with the other members of a group."""

    group: GroupName
    topics: Annotated[list[TopicName], msgspec.Meta(min_length=1, max_length=20)]
    start: Annotated[
        Literal["beginning", "end"],
        msgspec.Meta(description="Where the group begins if it has committed nothing."),
    ] = "beginning"
    timeout: Silence = SILENCE_SECONDS


class Membership(msgspec.Struct, kw_only=True):
    """A member, the partitions that it reads now, and the address from which it gets messages.

    There may be no partition left for it. They come and go as members join and leave.
    """

    group: str
    member: str
    assigned_partitions: list[Assigned]
    poll: str


class Poll(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """What is done, and how much to return."""

    done: Done = ""
    limit: Count = 100
    wait: Wait = 1.0


class Polled(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Messages, and the text that says that they are done."""

    messages: list[Message]
    done: str
    skipped: Annotated[
        int, msgspec.Meta(description="How many unread messages were trimmed or lost since the last `done`.")
    ] = 0


class Commit(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """What is done."""

    done: Done


class Reset(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Where a group goes on in a topic: an offset, an end, a time, or `shift` records from where it is.
    `dry_run` only says where that is.
    """

    topic: TopicName
    to: Annotated[
        Offset | Literal["beginning", "end"] | None, msgspec.Meta(description="By default the beginning.")
    ] = None
    timestamp: Time | None = None
    shift: int | None = None
    partitions: Annotated[list[Partition], msgspec.Meta(min_length=1)] | None = None
    dry_run: bool = False


class OffsetChange(msgspec.Struct, kw_only=True):
    """How a partition's offset moves. `before` is null if the group has committed nothing there. The lags are
    the records up to the end of the log.
    """

    topic: str
    partition: int
    before: int | None
    after: int
    lag_before: int
    lag_after: int


class Offsets(msgspec.Struct, kw_only=True):
    """The next offset of each partition."""

    offsets: dict[int, int]
    changes: list[OffsetChange]


class Skip(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A record that a group leaves out."""

    topic: TopicName
    partition: Partition
    offset: Offset


class Group(msgspec.Struct, kw_only=True):
    """A group. `state` is paused, empty, rebalancing while partitions move, or stable."""

    group: str
    state: str
    members: int


class Groups(msgspec.Struct, kw_only=True):
    """Consumer groups by name."""

    groups: list[Group]
    next: Next = None


class Describe(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """With `partial`, partitions without a leader are listed in `offline`, instead of causing an error."""

    partial: bool = False


class OfMember(msgspec.Struct, kw_only=True):
    """The path of a member."""

    group: str
    member: str


def _membership_response(member: Member, group: str) -> Membership:
    return Membership(
        group=group,
        member=member.id,
        assigned_partitions=[
            Assigned(topic=topic, partition=number) for topic, number in member.consumer.assignment
        ],
        poll=f"/v1/groups/{quote(group, safe='')}/members/{member.id}/poll",
    )


async def subscribe(gateway: Gateway, call: HttpCall) -> Membership:
    """Join a consumer group. Each partition is read by one of its members."""
    wanted: Subscribe = call.body
    member = await gateway.members.join(wanted.group, wanted.topics, wanted.start, wanted.timeout)
    return _membership_response(member, wanted.group)


async def poll(gateway: Gateway, call: HttpCall) -> Polled:
    """Return the next messages of a member. It returns the last ones again until they are `done`."""
    wanted: Poll = call.body
    async with gateway.members.use_member(call.path.group, call.path.member) as member:
        polled = await gateway.members.poll(
            member,
            wanted.done,
            limit=wanted.limit,
            wait=wanted.wait,
            is_gone=call.request.is_disconnected,
        )
        messages = await messages_of(gateway, [each.record for each in polled])
        done = done_token_of(member, polled)
        return Polled(messages=messages, done=done, skipped=report_skipped(member, done))


async def commit(gateway: Gateway, call: HttpCall) -> Membership:
    """Commit what is done, without asking for more."""
    async with gateway.members.use_member(call.path.group, call.path.member) as member:
        await gateway.members.commit(member, call.body.done)
        return _membership_response(member, call.path.group)


async def heartbeat(gateway: Gateway, call: HttpCall) -> Membership:
    """Stay a member while messages take long to process. Every other request of a member does the same."""
    async with gateway.members.use_member(call.path.group, call.path.member) as member:
        return _membership_response(member, call.path.group)


async def leave(gateway: Gateway, call: HttpCall) -> None:
    """Leave the group. Messages that are not done go to other members."""
    await gateway.members.leave(call.path.group, call.path.member)


async def list_groups(gateway: Gateway, call: HttpCall) -> Groups:
    """List consumer groups."""
    found = await (await gateway.cluster.client()).admin.list_groups()
    groups, after = page_of(found, call.query, lambda each: each.group, str)
    return Groups(groups=[Group(**group.as_dict()) for group in groups], next=after)


async def describe_group(gateway: Gateway, call: HttpCall) -> dict[str, Any]:
    """Describe a group: its members, and how far it is in each partition.

    A partition has `failure` if a member fails on one of its records, and `skipped` if the group skips any.
    After a growth, it waits until the group has committed the partition `waits_for` up to `waits_until`.
    """
    admin = await gateway.admin()
    return (await admin.describe_group(call.path.group, partial=call.query.partial)).as_dict()


async def reset_offsets(gateway: Gateway, call: HttpCall) -> Offsets:
    """Move a group within a topic. Running members first finish their current messages."""
    wanted: Reset = call.body
    given = [name for name in ("to", "timestamp", "shift") if getattr(wanted, name) is not None]
    if len(given) > 1:
        raise InvalidRequest(reason=f"{given[0]!r} and {given[1]!r} exclude each other")
    to: int | datetime | Literal["beginning", "end"] | None = wanted.to if given else "beginning"
    if wanted.timestamp is not None:
        to = datetime_of(wanted.timestamp, "timestamp")
    client = await gateway.cluster.client()
    group = call.path.group
    topic = wanted.topic
    reset = partial(
        client.admin.reset_offsets, group, topic, to=to, shift=wanted.shift, partitions=wanted.partitions
    )
    # Everything is read before the reset, so that a request that has changed offsets cannot fail later.
    found = await reset(dry_run=True)
    described = await client.admin.describe_group(group, partial=True)
    before = {(each.topic, each.partition): each.committed for each in described.offsets}
    lags_before = await count_from(client, {key: before.get(key) or 0 for key in found})
    lags_after = await count_from(client, found)
    if not wanted.dry_run:
        found = await reset()
    changes = [
        OffsetChange(
            topic=key.topic,
            partition=key.partition,
            before=before.get(key),
            after=offset,
            lag_before=lags_before.get(key, 0),
            lag_after=lags_after.get(key, 0),
        )
        for key, offset in found.items()
    ]
    offsets = {each.partition: each.after for each in changes if each.topic == topic}
    return Offsets(offsets=offsets, changes=changes)


async def pause_group(gateway: Gateway, call: HttpCall) -> None:
    """Stop delivering messages to a group's members. The response waits until they have finished theirs."""
    await (await gateway.admin()).pause_group(call.path.group)


async def resume_group(gateway: Gateway, call: HttpCall) -> None:
    """Resume a paused group."""
    await (await gateway.admin()).resume_group(call.path.group)


async def skip_record(gateway: Gateway, call: HttpCall) -> None:
    """Have a group leave out one record, now and after any reset. Its members keep running."""
    await (await gateway.admin()).skip_record(call.path.group, **msgspec.structs.asdict(call.body))


async def unskip_record(gateway: Gateway, call: HttpCall) -> None:
    """Remove a skip. A group that has passed the record gets it only after a reset."""
    await (await gateway.admin()).unskip_record(call.path.group, **msgspec.structs.asdict(call.query))


async def delete_group(gateway: Gateway, call: HttpCall) -> None:
    """Delete a group without members, and its offsets."""
    await (await gateway.cluster.client()).admin.delete_group(call.path.group)


_MEMBER = "/v1/groups/{group}/members/{member}"
OPERATIONS = (
    Operation(method="POST", path="/subscribe", run=subscribe, body=Subscribe, answer=Membership),
    Operation(
        method="POST",
        path=f"{_MEMBER}/poll",
        run=poll,
        body=Poll,
        is_body_optional=True,
        answer=Polled,
        path_types=OfMember,
    ),
    Operation(
        method="POST",
        path=f"{_MEMBER}/commit",
        run=commit,
        body=Commit,
        answer=Membership,
        path_types=OfMember,
    ),
    Operation(
        method="POST", path=f"{_MEMBER}/heartbeat", run=heartbeat, answer=Membership, path_types=OfMember
    ),
    Operation(method="DELETE", path=_MEMBER, run=leave, status=204, path_types=OfMember),
    Operation(method="GET", path="/v1/groups", run=list_groups, query=Page, answer=Groups),
    Operation(
        method="GET", path="/v1/groups/{group}", run=describe_group, query=Describe, answer=dict[str, Any]
    ),
    Operation(
        method="POST", path="/v1/groups/{group}/offsets", run=reset_offsets, body=Reset, answer=Offsets
    ),
    Operation(method="POST", path="/v1/groups/{group}/pause", run=pause_group, status=204),
    Operation(method="POST", path="/v1/groups/{group}/resume", run=resume_group, status=204),
    Operation(method="POST", path="/v1/groups/{group}/skips", run=skip_record, body=Skip, status=204),
    Operation(method="DELETE", path="/v1/groups/{group}/skips", run=unskip_record, query=Skip, status=204),
    Operation(method="DELETE", path="/v1/groups/{group}", run=delete_group, status=204),
)
