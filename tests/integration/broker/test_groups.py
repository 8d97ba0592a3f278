"""GroupService by its messages: a member's stream, commits, and administration."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import grpc
import pytest
import pytest_asyncio

from millpond.v1 import admin_pb2, groups_pb2, metadata_pb2
from tests.integration.broker.group_calls import admin, joined
from tests.integration.broker.members import Member, partitions
from tests.sim.disk import SimFiles
from tests.support.raw_client import RawClient, batch, code_of, detail_of
from tests.support.served_broker import OPTIONS, serving

_numbers = count()


async def failure(member):
    """How its stream ended."""
    try:
        while await member.call.read() is not grpc.aio.EOF:
            pass
    except grpc.aio.AioRpcError as error:
        return error
    raise AssertionError("the stream ended without an error")


@pytest.fixture
def group():
    return f"group-{next(_numbers)}"


@pytest_asyncio.fixture(loop_scope="session")
async def name_and_id(raw, new_topic):
    """A name and an id, with four partitions."""
    topic_id = await new_topic(4)
    found = await raw.call("MetadataService", "Describe", metadata_pb2.DescribeRequest())
    return next((topic.name, topic_id) for topic in found.topics if topic.topic_id == topic_id)


async def test_a_member_gets_all_partitions_and_a_second_one_half_of_them(raw, group, name_and_id):
    name, topic_id = name_and_id
    first = await joined(raw, group, "a", name)
    await first.until(lambda: len(first.held) == 4)
    assert await first.commit(topic_id, 3, 17) == set()
    second = await joined(raw, group, "b", name)
    await first.until(lambda: first.revoked)
    assert second.held == set()
    moving = first.revoked.copy()
    assert len(moving) == 2
    await first.confirm()
    await second.until(lambda: second.held)
    assert second.held == moving
    assert first.held | second.held == {(topic_id, number) for number in range(4)}
    assert await second.offsets(topic_id, 3, 0) == {3: 17}
    given_away = next(iter(moving))
    assert await first.commit(*given_away, 20) == {given_away}


async def test_a_heartbeat_is_answered_and_leaving_ends_the_stream(raw, group, name_and_id):
    member = await joined(raw, group, "a", name_and_id[0])
    answer = await member.ask(heartbeat=groups_pb2.MemberHeartbeat())
    assert answer.WhichOneof("response") is None
    assert not answer.HasField("error")
    await member.ask(leave=groups_pb2.LeaveGroup())
    assert await member.call.read() is grpc.aio.EOF
    described = await admin(raw, "DescribeGroup", group=group)
    assert described.group.state == "empty"


async def test_a_newer_stream_of_a_member_ends_the_older_one(raw, group, name_and_id):
    member = await joined(raw, group, "a", name_and_id[0])
    await member.until(lambda: len(member.held) == 4)
    again = await joined(raw, group, "a", name_and_id[0], is_returning=True)
    assert again.held == member.held
    assert "newer stream" in (await failure(member)).details()


async def test_a_member_that_is_silent_for_a_session_loses_its_partitions(raw, group, name_and_id):
    await joined(raw, group, "silent", name_and_id[0], session_ms=1000)
    other = await joined(raw, group, "other", name_and_id[0], session_ms=30_000)
    await other.until(lambda: len(other.held) == 4)
    described = await admin(raw, "DescribeGroup", group=group)
    assert [member.member_id for member in described.members] == ["other"]


async def test_members_are_told_of_a_topic_that_is_made_and_of_one_that_is_gone(raw, group, name_and_id):
    later = f"later-{group}"
    member = await joined(raw, group, "a", name_and_id[0], later)
    await member.until(lambda: len(member.held) == 4)
    made = await raw.create_topic(later, 1)
    await member.until(lambda: (made, 0) in member.held)
    await raw.delete_topic(later)
    await member.until(lambda: (made, 0) not in member.held)


async def test_an_administrator_lists_resets_and_deletes_a_group_without_members(raw, group, name_and_id):
    name, topic_id = name_and_id
    member = await joined(raw, group, "a", name, session_ms=30_000)
    await member.until(lambda: len(member.held) == 4)
    offsets = [groups_pb2.GroupOffset(topic_id=topic_id, partition=1, next_offset=5, note="from here")]
    assert await admin(raw, "ResetOffsets", group=group, offsets=offsets) == "GROUP_NOT_EMPTY"
    assert await admin(raw, "DeleteGroup", group=group) == "GROUP_NOT_EMPTY"
    described = await admin(raw, "DescribeGroup", group=group)
    assert partitions(described.members[0].assigned) == member.held
    assert described.members[0].address.startswith("127.0.0.1:")
    await member.ask(leave=groups_pb2.LeaveGroup())
    await admin(raw, "ResetOffsets", group=group, offsets=offsets)
    described = await admin(raw, "DescribeGroup", group=group)
    assert list(described.offsets) == offsets
    listed = await admin(raw, "ListGroups")
    assert group in [found.group for found in listed.groups]
    await admin(raw, "DeleteGroup", group=group)
    assert await admin(raw, "DescribeGroup", group=group) == "UNKNOWN_GROUP"


async def test_a_stream_that_does_not_begin_with_join_is_refused(raw, group):
    member = Member(raw.channel, group, "a")
    await member.send(heartbeat=groups_pb2.MemberHeartbeat())
    assert code_of(detail_of(await failure(member))) == "INVALID_REQUEST"


async def test_clients_see_the_internal_topic_and_cannot_change_it(raw, group, name_and_id):
    """Rule H1."""
    await joined(raw, group, "a", name_and_id[0])
    found = await raw.call("MetadataService", "Describe", metadata_pb2.DescribeRequest(topics=["__groups"]))
    (internal,) = found.topics
    assert (internal.name, len(internal.partitions)) == ("__groups", 16)
    (result,) = (await raw.send(internal.topic_id, batch([b"x"])))[:1]
    assert code_of(result.error) == "INVALID_REQUEST"
    trim = admin_pb2.TrimTopicRequest(
        topic_id=internal.topic_id, partitions=[admin_pb2.TrimPartition(partition=0, before_offset=1)]
    )
    for method, request in (
        ("DeleteTopic", admin_pb2.DeleteTopicRequest(name="__groups")),
        ("AlterTopic", admin_pb2.AlterTopicRequest(name="__groups", partitions=20)),
        ("TrimTopic", trim),
    ):
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await raw.call("AdminService", method, request)
        assert code_of(detail_of(refused.value)) == "INVALID_REQUEST"


async def test_the_answer_to_a_commit_says_that_the_session_is_renewed(raw, group, name_and_id):
    name, topic_id = name_and_id
    member = await joined(raw, group, "a", name)
    await member.until(lambda: member.held)
    offset = groups_pb2.GroupOffset(topic_id=topic_id, partition=0, next_offset=1)
    answer = await member.ask(commit=groups_pb2.CommitOffsets(epoch=member.epoch, offsets=[offset]))
    assert answer.commit.is_renewed


async def test_a_group_without_members_is_deleted_after_the_time_that_is_set():
    """Rule G9."""
    options = replace(OPTIONS, group_retention_ms=200)
    async with (
        serving(Path("/data"), files=SimFiles(Random(1)), options=options) as served,
        RawClient(served.address) as client,
    ):
        topic_id = await client.create_topic("t")
        member = await joined(client, "g", "a", "t")
        await member.until(lambda: member.held)
        await member.commit(topic_id, 0, 5)
        await asyncio.sleep(0.5)
        assert [group.group for group in (await admin(client, "ListGroups")).groups] == ["g"]
        await member.ask(leave=groups_pb2.LeaveGroup())
        async with asyncio.timeout(20):
            while (await admin(client, "ListGroups")).groups:
                await asyncio.sleep(0.02)
        assert await admin(client, "DescribeGroup", group="g") == "UNKNOWN_GROUP"
