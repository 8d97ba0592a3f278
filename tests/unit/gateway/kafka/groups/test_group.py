"""Kafka's members in front, one member of a millpond group behind: what they read and give up."""

import asyncio
import struct

import pytest

from millpond import TopicPartition
from millpond.errors import Forbidden, InvalidGroupName, InvalidRequest
from millpond.gateways import GroupOffset
from millpond_gateway.kafka.groups import group as g
from millpond_gateway.kafka.groups import machine
from millpond_gateway.kafka.groups.members import Code, Join, Protocol, State, Sync
from millpond_gateway.kafka.groups.protocol import decode_assignment, encode_assignment
from tests.support.waiting import until

PARTITIONS = frozenset(TopicPartition("orders", number) for number in range(4))
ONE, TWO, THREE, FOUR = sorted(PARTITIONS)


def metadata(owned=()):
    """A subscription to `orders`."""
    return struct.pack(">hih", 1, 1, 6) + b"orders" + struct.pack(">i", -1) + encode_assignment(owned)[2:-4]


class Delegate:
    """In place of the member that brokers know."""

    def __init__(self, on_change, held):
        self.on_change = on_change
        self.held = frozenset(held)
        self.revoked = frozenset()
        self.released = []
        self.is_fenced = self.is_closed = False
        self.is_in_touch = True
        self.failure = None
        self.reset_id = 0
        self.topics = frozenset()
        self.offsets = {}

    def is_whole(self, topics):
        return not topics or self.held == PARTITIONS

    def subscribe(self, topics):
        self.topics = topics

    def release(self, partitions):
        self.released += sorted(set(partitions) & self.revoked)
        self.revoked -= set(partitions)

    async def close(self, timeout=None):
        self.is_closed = True

    async def committed(self, partitions, *, timeout=None):
        return {key: at for key, at in self.offsets.items() if key in partitions}

    async def commit(self, offsets, *, timeout=None):
        self.offsets |= {key: at for key, at in offsets.items() if key in self.held | self.revoked}
        return frozenset(offsets.keys() - self.held - self.revoked)

    def revoke(self, *partitions):
        self.held -= set(partitions)
        self.revoked |= set(partitions)
        self.on_change()

    def assign(self, *partitions):
        self.held |= set(partitions)
        self.on_change()


class Member:
    """A client that joins whenever it has to."""

    def __init__(self, group, name, *, is_cooperative=False):
        self.group = group
        self.id = ""
        self.name = name
        self.is_cooperative = is_cooperative
        self.reads = frozenset()
        self.generation = -1

    async def join(self):
        """Join, assign everything in turn if it leads, and return what it reads then."""
        while True:
            if not self.is_cooperative:
                self.reads = frozenset()
            protocols = (Protocol("range", metadata(self.reads)),)
            joined = await self.group.join(
                Join(self.id, None, self.name, "here", 10, 60, "consumer", protocols, knows_ids=False)
            )
            if joined.code is not Code.NONE:
                return joined.code
            self.id, self.generation = joined.member_id, joined.generation
            rows = joined.members
            plan = {
                row.member_id: encode_assignment(sorted(PARTITIONS)[number :: len(rows)])
                for number, row in enumerate(rows)
            }
            synced = await self.group.sync(Sync(self.id, None, self.generation, plan))
            if synced.code is Code.REBALANCE_IN_PROGRESS:
                continue
            before, self.reads = self.reads, decode_assignment(synced.assignment)
            if not (self.is_cooperative and before - self.reads):
                return synced.code

    def heartbeat(self):
        return self.group.heartbeat(self.id, None, self.generation)


class Setting:
    """One group, and its delegate once there is one."""

    def __init__(self):
        self.held = PARTITIONS
        self.error = None
        self.delegates = []
        self.ended = []
        self.logged = []
        self.group = g.Group(
            "billing", self.open, self.ended.append, self.logged.append, self.store, load_reset_id=self.load
        )
        self.stored_reset_id = 0
        self.stored = []
        self.can_store = True

    async def store(self, generation, member_ids, reset_id):
        self.stored_reset_id = reset_id
        self.stored += [(generation, set(member_ids))] * self.can_store
        return self.can_store

    async def load(self):
        return self.stored_reset_id

    async def open(self, on_change):
        if self.error is not None:
            raise self.error
        self.delegates.append(Delegate(on_change, self.held))
        return self.delegates[-1]

    @property
    def delegate(self):
        return self.delegates[-1]


@pytest.fixture
async def setting(monkeypatch):
    monkeypatch.setattr(machine, "GATHER_SECONDS", 0.0)
    monkeypatch.setattr(g, "HOLD_SECONDS", 0.05)
    made = Setting()
    yield made
    await made.group.close()


async def test_members_read_what_their_leader_has_assigned(setting):
    one, two = Member(setting.group, "a"), Member(setting.group, "b")
    await one.join()
    assert one.reads == PARTITIONS
    assert setting.delegate.topics == {"orders"}
    joining = asyncio.create_task(two.join())
    while one.heartbeat() is not Code.REBALANCE_IN_PROGRESS:
        await asyncio.sleep(0)
    await one.join()
    await joining
    assert one.reads | two.reads == PARTITIONS
    assert not one.reads & two.reads


async def test_members_get_nothing_that_the_delegate_does_not_hold(setting):
    setting.held = frozenset((ONE, THREE))
    member = Member(setting.group, "a")
    await member.join()
    assert member.reads == {ONE, THREE}
    setting.delegate.assign(TWO)
    assert member.heartbeat() is Code.REBALANCE_IN_PROGRESS, "there is something to read for somebody"
    await member.join()
    assert member.reads == {ONE, TWO, THREE}


async def test_who_wants_another_topic_is_answered_when_its_partitions_are_there(setting, monkeypatch):
    monkeypatch.setattr(g, "HOLD_SECONDS", 30.0)
    member = Member(setting.group, "a")
    await member.join()
    setting.delegate.held = frozenset((ONE,))  # as if `orders` were new
    setting.group._topics = frozenset()
    joining = asyncio.create_task(member.join())
    while setting.group.machine.state is not State.PREPARING:
        await asyncio.sleep(0)
    setting.delegate.assign(TWO, THREE, FOUR)
    await joining
    assert (member.reads, member.generation) == (PARTITIONS, 2)


@pytest.mark.parametrize("is_cooperative", [False, True])
async def test_a_partition_is_given_up_once_no_member_reads_it(setting, is_cooperative):
    member = Member(setting.group, "a", is_cooperative=is_cooperative)
    await member.join()
    setting.delegate.revoke(ONE, TWO)
    assert not setting.delegate.released
    assert member.heartbeat() is Code.REBALANCE_IN_PROGRESS
    await member.join()
    assert setting.delegate.released == [ONE, TWO]
    assert member.reads == {THREE, FOUR}
    assert member.heartbeat() is Code.NONE


async def test_what_nobody_reads_is_given_up_at_once(setting):
    member = Member(setting.group, "a")
    await member.join()
    setting.delegate.revoke(ONE)
    await member.join()
    setting.delegate.assign(ONE)
    setting.delegate.revoke(ONE)
    assert setting.delegate.released == [ONE, ONE]


async def test_members_of_a_fenced_gateway_start_over(setting):
    member = Member(setting.group, "a")
    await member.join()
    setting.delegate.is_fenced = True
    setting.delegate.on_change()
    assert member.heartbeat() is Code.UNKNOWN_MEMBER_ID
    assert setting.group.check_commit(member.id, None, member.generation) is Code.UNKNOWN_MEMBER_ID


async def test_members_look_for_another_gateway_if_this_one_is_out_of_touch(setting):
    member = Member(setting.group, "a")
    await member.join()
    setting.delegate.is_in_touch = False
    assert member.heartbeat() is Code.COORDINATOR_NOT_AVAILABLE


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Forbidden(principal="ann", operation="read", resource="group"), Code.GROUP_AUTHORIZATION_FAILED),
        (InvalidGroupName(group="a b", reason="a space"), Code.INVALID_GROUP_ID),
        (InvalidRequest(reason="it belongs to workers"), Code.INCONSISTENT_GROUP_PROTOCOL),
    ],
)
async def test_who_cannot_join_learns_why(setting, error, code):
    setting.error = error
    assert await Member(setting.group, "a").join() is code
    assert setting.ended == [setting.group]


async def test_an_id_is_kept_for_who_comes_with_it_while_the_group_cannot_be_joined_yet(setting, monkeypatch):
    monkeypatch.setattr(machine, "SESSION_SECONDS_MIN", 0.0)
    opened = asyncio.Event()

    async def waiting(on_change):
        await opened.wait()
        return await setting.open(on_change)

    monkeypatch.setattr(setting.group, "_open_delegate", waiting)
    request = Join("", None, "a", "here", 10, 60, "consumer", (Protocol("range", metadata()),))
    told = await setting.group.join(request)
    joining = asyncio.create_task(setting.group.join(request._replace(member_id=told.member_id)))
    await asyncio.sleep(0)
    setting.group.machine.tick(asyncio.get_running_loop().time())
    opened.set()
    joined = await joining
    assert (joined.code, joined.member_id) == (Code.NONE, told.member_id)


async def test_a_group_ends_with_its_last_member(setting):
    member = Member(setting.group, "a")
    await member.join()
    assert not setting.ended
    assert setting.group.leave(member.id, None) is Code.NONE
    assert setting.ended == [setting.group]
    await setting.group.close()
    assert setting.delegate.is_closed


async def test_a_connection_that_ends_leaves_nobody_waiting(setting):
    one, two = Member(setting.group, "a"), Member(setting.group, "b")
    await one.join()
    joining = asyncio.create_task(two.join())
    while one.heartbeat() is not Code.REBALANCE_IN_PROGRESS:
        await asyncio.sleep(0)
    joining.cancel()
    await asyncio.wait((joining,))
    (ghost,) = (each for each in setting.group.machine.members.values() if each.id != one.id)
    assert not ghost.is_waiting, "its session ends, unless it comes again"


async def test_a_member_of_another_gateway_commits_what_it_has_read_and_nothing_goes_back(setting):
    assert setting.group.expect_member("somebody", 7)
    assert not await setting.group.commit_returning({ONE: GroupOffset(5), TWO: GroupOffset(5)})
    assert not await setting.group.commit_returning({ONE: GroupOffset(4), TWO: GroupOffset(6)})
    assert setting.delegate.offsets == {ONE: GroupOffset(5), TWO: GroupOffset(6)}


async def test_a_generation_is_stored_once_before_its_members_hear_of_it(setting):
    one, two = Member(setting.group, "a"), Member(setting.group, "b")
    await one.join()
    joining = asyncio.create_task(two.join())
    while one.heartbeat() is not Code.REBALANCE_IN_PROGRESS:
        await asyncio.sleep(0)
    await asyncio.gather(one.join(), joining)
    assert setting.stored == [(1, {one.id}), (2, {one.id, two.id})]
    setting.can_store = False
    setting.group.leave(two.id, None)
    assert await one.join() is Code.COORDINATOR_NOT_AVAILABLE
    setting.can_store = True
    assert await one.join() is Code.NONE
    assert setting.stored[2:] == [(one.generation, {one.id})]


async def test_a_returning_members_transaction_is_refused_if_others_share_its_topic(setting):
    setting.held = {ONE, TWO}
    assert setting.group.expect_member("somebody", 7)
    offsets = {ONE: GroupOffset(5)}
    assert set(await setting.group.commit_returning_in_transaction("somebody", 7, offsets, (1, 0))) == {ONE}


async def test_a_commit_waits_until_the_gateway_before_has_left(setting):
    setting.held = frozenset()
    committing = asyncio.create_task(setting.group.commit_returning({ONE: GroupOffset(5)}))
    while not setting.delegates:
        await asyncio.sleep(0)
    setting.delegate.assign(ONE)
    assert not await committing


async def test_what_is_withheld_is_logged(setting):
    setting.held = {ONE, TWO, THREE}
    member = Member(setting.group, "a")
    await member.join()
    assert member.reads == setting.held
    (line,) = setting.logged
    assert "'billing' does not get 1 of the partitions that its leader assigned" in line
    assert line.endswith(": orders-3")


@pytest.mark.parametrize("assignor", ["stream", "faust"])
async def test_a_stream_processor_joins_again_until_it_can_get_its_whole_assignment(setting, assignor):
    async def join_and_sync(member_id):
        protocols = (Protocol(assignor, metadata()),)
        joined = await setting.group.join(
            Join(member_id, None, "a", "here", 10, 60, "consumer", protocols, knows_ids=False)
        )
        plan = {joined.member_id: encode_assignment(sorted(PARTITIONS))}
        return joined.member_id, await setting.group.sync(
            Sync(joined.member_id, None, joined.generation, plan)
        )

    setting.held = {ONE, TWO, THREE}
    member_id, synced = await join_and_sync("")
    assert synced.code is Code.REBALANCE_IN_PROGRESS
    setting.delegate.assign(*PARTITIONS)
    _, synced = await join_and_sync(member_id)
    assert decode_assignment(synced.assignment) == PARTITIONS


# --- resets (rule G13) -----------------------------------------------------------------------------------


async def test_a_commit_has_no_effect_between_a_partitions_return_and_its_assignment(setting):
    member = Member(setting.group, "a")
    await member.join()
    setting.delegate.revoke(ONE)
    await member.join()
    setting.delegate.reset_id = 7
    setting.delegate.assign(ONE)
    assert not await setting.group.commit({ONE: GroupOffset(9), TWO: GroupOffset(9)})
    assert setting.delegate.offsets.keys() == {TWO}
    assert await setting.group.commit_in_transaction({ONE: GroupOffset(9)}, (1, 0))
    await member.join()
    assert not await setting.group.commit({ONE: GroupOffset(3)})
    assert (setting.delegate.offsets[ONE].offset, setting.stored_reset_id) == (3, 7)


async def test_members_that_take_no_partial_assignment_lose_a_revoked_partition(setting, monkeypatch):
    monkeypatch.setattr(g, "ALL_OR_NOTHING", {"range"})
    member = Member(setting.group, "a", is_cooperative=True)
    await member.join()
    setting.delegate.revoke(ONE)
    assert await member.join() is Code.UNKNOWN_MEMBER_ID
    assert setting.delegate.released == [ONE]


async def test_each_member_is_sent_an_assignment_without_a_partition_that_comes_back(setting):
    one, two = Member(setting.group, "a"), Member(setting.group, "b")
    await one.join()
    await asyncio.gather(two.join(), one.join())
    setting.delegate.revoke(*PARTITIONS)
    rejoining = asyncio.gather(one.join(), two.join())
    await until(lambda: setting.delegate.released)
    setting.delegate.assign(*PARTITIONS)
    await rejoining
    assert (one.reads | two.reads, one.heartbeat()) == (set(), Code.REBALANCE_IN_PROGRESS)
    await asyncio.gather(one.join(), two.join())
    assert (one.reads | two.reads, one.heartbeat()) == (PARTITIONS, Code.NONE)
