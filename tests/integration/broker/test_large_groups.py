"""As many groups, members and partitions as a coordinator has to bear."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from millpond.v1 import groups_pb2
from millpond.wire.errors import BrokerNotReady, CoordinatorLoading
from millpond_broker.core.groups.requests import Commit, FetchPositions, Join
from millpond_broker.core.groups.state import Position
from tests.integration.broker.members import Member, partitions
from tests.sim.disk import SimFiles
from tests.support.raw_client import RawClient
from tests.support.served_broker import OPTIONS, serving
from tests.support.waiting import until

pytestmark = pytest.mark.proofs


GROUPS = 1000
MEMBERS = 200
PARTITIONS = 1000
LARGE = replace(OPTIONS, partitions_max=PARTITIONS + 100, maintenance_seconds=10.0)


async def follow(member: Member) -> None:
    """Give up what the group asks for, as an idle consumer does."""
    while True:
        await member.read(seconds=None)
        while member.revoked:  # more may come meanwhile
            await member.confirm()


async def test_two_hundred_members_share_a_thousand_partitions_of_one_subscription() -> None:
    async with (
        serving(Path("/data"), files=SimFiles(Random(1)), options=LARGE) as served,
        RawClient(served.address) as client,
        asyncio.timeout(240),
    ):
        topic_id = await client.create_topic("t", partitions=PARTITIONS)
        await asked(served, "g", FetchPositions("g", ()))
        members = [Member(client.channel, "g", f"member-{number}") for number in range(MEMBERS)]
        async with asyncio.TaskGroup() as tasks:
            for member in members:
                await member.join("t", session_ms=300_000)
            following = [tasks.create_task(follow(member)) for member in members]
            await until(lambda: not any(len(member.held) != PARTITIONS // MEMBERS for member in members))
            for task in following:
                task.cancel()
        held = [partition for member in members for partition in member.held]
        assert sorted(held) == [(topic_id, number) for number in range(PARTITIONS)]
        found = await client.call("GroupService", "DescribeGroup", groups_pb2.DescribeGroupRequest(group="g"))
        assert {each.member_id: partitions(each.assigned) for each in found.members} == {
            member.member_id: member.held for member in members
        }


async def test_a_thousand_groups_are_served_and_loaded_again() -> None:
    files = SimFiles(Random(2))
    names = [f"group-{number}" for number in range(GROUPS)]
    async with (
        serving(Path("/data"), files=files, options=LARGE) as served,
        RawClient(served.address) as client,
        asyncio.timeout(240),
    ):
        topic = (await client.create_topic("t")).hex(), 0
        groups = served.broker.groups()
        for name in names:
            await asked(served, name, Join(name, "member", ("t",), session_ms=600_000))
        for number, name in enumerate(names):
            while (await groups.ask(name, Commit(name, "member", 1 << 40, {topic: Position(number)}))) != ():
                await asyncio.sleep(0.01)  # the partition is not assigned yet
    async with serving(Path("/data"), files=files, options=LARGE) as served, asyncio.timeout(240):
        for number, name in enumerate(names):
            found = await asked(served, name, FetchPositions(name, [topic]))
            assert found.positions == {topic: Position(number)}
        assert {group.group for group in await served.broker.groups().list()} == set(names)


async def asked(served, group, request):
    """The reply of a coordinator, once it is there."""
    while True:
        try:
            return await served.broker.groups()._coordinators.of(group).ask(request)
        except (BrokerNotReady, CoordinatorLoading):  # its partition is being opened, or read
            await asyncio.sleep(0.01)
