"""Members that are served with their assignment, and what brokers assign to their delegates."""

import asyncio
from itertools import count

import pytest

from millpond import TopicPartition
from millpond.errors import Forbidden, InvalidRequest, UnknownMember
from millpond.gateways import GroupOffset
from millpond_gateway.kafka.groups import served as s
from millpond_gateway.kafka.groups import served_groups
from millpond_gateway.kafka.groups.members import Code, State

ONE, TWO, THREE, FOUR = (TopicPartition("orders", number) for number in range(4))
ORDERS = frozenset({"orders"})
NOTHING = frozenset()


class Delegate:
    """In place of a member that brokers know."""

    epochs = count(5)

    def __init__(self, member_id, on_change, held):
        self.member_id = member_id
        self.is_starting = False
        self.on_change = on_change
        self.held = frozenset(held)
        self.revoked = frozenset()
        self.is_fenced = False
        self.is_in_touch = True
        self.failure = None
        self.topics = None
        self.epoch = next(self.epochs)

    def subscribe(self, topics):
        self.topics = topics

    def release(self, partitions):
        self.revoked -= set(partitions)

    def revoke(self, *partitions):
        self.epoch = next(self.epochs)
        self.held -= set(partitions)
        self.revoked |= set(partitions)
        self.on_change()

    def assign(self, *partitions):
        self.epoch = next(self.epochs)
        self.held |= set(partitions)
        self.on_change()


class Setting:
    """One group, and what it asks for."""

    def __init__(self):
        self.held = [ONE, TWO]
        self.may_open = asyncio.Event()
        self.may_open.set()
        self.is_starting = False
        self.errors = []
        self.opened = []
        self.delegates = []
        self.ended = []
        self.is_taking_over = False
        self.topics = ORDERS
        self.group = s.ServedGroup(self)

    async def open(self, opening):
        self.opened.append(opening)
        await self.may_open.wait()
        if self.errors and (error := self.errors.pop(0)) is not None:
            raise error
        self.delegates.append(Delegate(opening.member_id, opening.on_change, self.held))
        self.delegates[-1].is_starting = self.is_starting
        return self.delegates[-1]

    def end(self, member_id, delegate, *, returns):
        self.ended.append((member_id, returns))

    def matching_topics(self, pattern):
        return frozenset(name for name in self.topics if name.startswith(pattern))

    async def join(self, member_id="me", **more):
        said = {"topics": ORDERS, "owned": NOTHING} | more
        return await self.group.handle_heartbeat(s.Heartbeat(member_id, 0, **said))

    async def beat(self, epoch, member_id="me", **more):
        return await self.group.handle_heartbeat(s.Heartbeat(member_id, epoch, **more))


@pytest.fixture
async def setting():
    return Setting()


@pytest.fixture
async def clock(monkeypatch, setting):
    """Time that passes when it is told to."""
    now = [1000.0]
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now[0])
    setting.group.expire_members()

    def passes(seconds):
        for _ in range(int(seconds / 0.5)):
            now[0] += 0.5
            setting.group.expire_members()

    return passes


async def test_a_partition_is_given_up_once_its_reader_says_so(setting):
    joined = await setting.join()
    assert joined.code is Code.NONE
    assert joined.partitions == {ONE, TWO}
    (delegate,) = setting.delegates
    same = await setting.beat(joined.epoch, owned={ONE, TWO})
    assert (same.epoch, same.partitions) == (joined.epoch, None)
    delegate.revoke(TWO)
    told = await setting.beat(joined.epoch)
    assert told.epoch > joined.epoch
    assert told.partitions == {ONE}
    assert told.beat_s < s.BEAT_SECONDS, "more may follow"
    assert setting.group.state is State.RECONCILING
    await setting.beat(told.epoch, owned={ONE, TWO}, topics=ORDERS)
    assert delegate.revoked == {TWO}, "it reads it still"
    await setting.beat(told.epoch, owned={ONE})
    assert not delegate.revoked
    assert setting.group.state is State.STABLE


async def test_what_was_never_told_is_given_up_at_once(setting):
    joined = await setting.join()
    (delegate,) = setting.delegates
    delegate.assign(THREE)
    delegate.revoke(THREE)
    assert not delegate.revoked
    delegate.assign(FOUR)
    told = await setting.beat(joined.epoch)
    delegate.revoke(FOUR)
    await setting.beat(told.epoch, owned={ONE, TWO}, topics=ORDERS)
    assert delegate.revoked == {FOUR}, "it may be about to begin"


async def test_an_answer_that_was_lost_is_repeated_and_other_epochs_are_fenced(setting):
    joined = await setting.join()
    (delegate,) = setting.delegates
    delegate.assign(THREE)
    lost = await setting.beat(joined.epoch)
    again = await setting.beat(joined.epoch, topics=ORDERS, owned={ONE, TWO})
    assert again == lost
    assert (await setting.beat(lost.epoch)).code is Code.NONE
    for epoch in (joined.epoch, lost.epoch + 1):
        assert (await setting.beat(epoch)).code is Code.FENCED_MEMBER_EPOCH
    assert (await setting.beat(lost.epoch, "other")).code is Code.UNKNOWN_MEMBER_ID
    member = setting.group.members["me"]
    assert member.check_commit(lost.epoch) is member.check_commit(joined.epoch) is Code.NONE
    assert member.check_commit(joined.epoch - 1) is Code.STALE_MEMBER_EPOCH


async def test_a_member_that_joins_again_reads_nothing(setting):
    await setting.join()
    (delegate,) = setting.delegates
    delegate.revoke(TWO)
    again = await setting.join()
    assert again.partitions == {ONE}
    assert not delegate.revoked
    assert len(setting.delegates) == 1


async def test_members_leave_and_are_gone(setting):
    joined = await setting.join()
    assert (await setting.beat(-1)).code is Code.NONE
    assert setting.ended == [("me", False)]
    assert not setting.group.members
    assert (await setting.beat(joined.epoch)).code is Code.UNKNOWN_MEMBER_ID
    assert (await setting.beat(-1)).code is Code.UNKNOWN_MEMBER_ID


async def test_a_static_member_keeps_its_partitions_over_a_restart(setting):
    joined = await setting.join("first", instance_id="desk")
    assert (await setting.join("second", instance_id="desk")).code is Code.UNRELEASED_INSTANCE_ID
    assert (await setting.beat(-2, "first", instance_id="desk")).epoch == -2
    (delegate,) = setting.delegates
    delegate.revoke(TWO)
    assert not delegate.revoked, "nobody reads it now"
    again = await setting.join("second", instance_id="desk")
    assert again.partitions == {ONE}
    assert not setting.ended
    fenced = await setting.beat(joined.epoch, "first", instance_id="desk")
    assert fenced.code is Code.FENCED_INSTANCE_ID
    setting.group.hand_over()
    assert setting.ended == [("second", False)], "brokers know it by its first id"


async def test_who_is_silent_is_gone(setting, clock):
    joined = await setting.join()
    clock(s.SESSION_SECONDS - 1)
    await setting.beat(joined.epoch)
    clock(s.SESSION_SECONDS - 1)
    assert setting.group.members
    clock(2)
    assert setting.ended == [("me", False)]


async def test_who_has_lost_its_connection_is_gone_sooner(setting, clock):
    joined = await setting.join()
    member = setting.group.members["me"]
    setting.group.on_connection_lost(member)
    clock(s.LOST_SECONDS - 1)
    await setting.beat(joined.epoch)
    clock(s.LOST_SECONDS + 1)
    assert setting.group.members, "it has come back"
    setting.group.on_connection_lost(member)
    clock(s.LOST_SECONDS + 1)
    assert not setting.group.members


async def test_who_reads_on_what_others_wait_for_is_sent_away(setting, clock):
    joined = await setting.join(rebalance_s=10)
    setting.delegates[0].revoke(TWO)
    for _ in range(4):
        assert (await setting.beat(joined.epoch)).code is Code.NONE
        clock(3)
    assert setting.ended == [("me", False)]


async def test_a_pause_of_the_gateway_ends_no_session(setting, monkeypatch):
    await setting.join()
    now = asyncio.get_running_loop().time()
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now + s.SESSION_SECONDS + 10)
    setting.group.expire_members()
    assert setting.group.members


async def test_a_member_that_brokers_have_dropped_joins_anew(setting):
    joined = await setting.join()
    setting.delegates[0].failure = UnknownMember(group="billing", member="me")
    setting.delegates[0].on_change()
    assert (await setting.beat(joined.epoch)).code is Code.UNKNOWN_MEMBER_ID
    assert (await setting.join()).code is Code.NONE


async def test_a_member_of_another_gateway_goes_on(setting):
    setting.is_taking_over = True
    assert (await setting.beat(57)).code is Code.COORDINATOR_NOT_AVAILABLE
    told = await setting.beat(57, topics=ORDERS, owned={ONE, TWO})
    assert (told.code, told.partitions) == (Code.NONE, {ONE, TWO})
    assert told.epoch >= 57
    assert setting.opened[0].is_returning
    setting.group.hand_over()
    assert setting.ended == [("me", True)]


async def test_a_member_of_another_gateway_hears_nothing_before_its_partitions_are_known(setting):
    setting.held, setting.is_starting = [], True
    returning = asyncio.create_task(setting.beat(57, topics=ORDERS, owned={ONE}))
    while not setting.delegates:
        await asyncio.sleep(0)
    (delegate,) = setting.delegates
    delegate.on_change()
    delegate.is_starting = False
    delegate.assign(ONE)
    assert (await returning).partitions == {ONE}


async def test_a_member_of_another_gateway_keeps_what_it_has_until_that_is_known(setting, monkeypatch):
    monkeypatch.setattr(s, "START_SECONDS", 0)
    setting.held, setting.is_starting = [], True
    full = {"topics": ORDERS, "owned": {ONE}}
    for _ in range(2):
        assert (await setting.beat(57, **full)).code is Code.COORDINATOR_LOAD_IN_PROGRESS
    setting.delegates[0].is_starting = False
    setting.delegates[0].assign(ONE)
    assert (await setting.beat(57, **full)).partitions == {ONE}


async def test_a_member_of_another_gateway_that_is_gone_joins_anew(setting):
    setting.errors = [UnknownMember(group="billing", member="me")]
    assert (await setting.beat(57, topics=ORDERS, owned={ONE})).code is Code.UNKNOWN_MEMBER_ID
    assert not setting.group.members


async def test_brokers_may_have_a_new_member_already(setting):
    setting.errors = [InvalidRequest(reason="its id is in use")]
    assert (await setting.join()).code is Code.NONE
    assert [opening.is_returning for opening in setting.opened] == [False, True]
    setting.errors = [InvalidRequest(reason="workers"), UnknownMember(group="billing", member="you")]
    assert (await setting.join("you")).code is Code.INVALID_REQUEST


async def test_what_is_refused(setting):
    setting.errors = [Forbidden(principal="me", operation="read", resource="group:billing")]
    assert (await setting.join()).code is Code.GROUP_AUTHORIZATION_FAILED
    assert (await setting.join(assignor="mine")).code is Code.UNSUPPORTED_ASSIGNOR
    assert (await setting.join(topics=None)).code is Code.INVALID_REQUEST
    assert (await setting.join(owned={ONE})).code is Code.INVALID_REQUEST
    assert (await setting.join(pattern="(a")).code is Code.INVALID_REGULAR_EXPRESSION
    assert not setting.group.members
    await setting.join()
    setting.delegates[0].is_in_touch = False
    epoch = setting.group.members["me"].epoch
    assert (await setting.beat(epoch)).code is Code.COORDINATOR_NOT_AVAILABLE


async def test_a_member_that_is_heard_stays_while_the_cluster_is_out_of_reach(setting, clock):
    joined = await setting.join()
    setting.delegates[0].is_in_touch = False
    setting.group.on_connection_lost(
        setting.group.members["me"]
    )  # clients connect anew after what they are told then
    for _ in range(3):
        assert (await setting.beat(joined.epoch)).code is Code.COORDINATOR_NOT_AVAILABLE
        clock(s.LOST_SECONDS - 1)
    setting.delegates[0].is_in_touch = True
    assert (await setting.beat(joined.epoch)).code is Code.NONE


async def test_partitions_of_a_topic_that_was_made_anew_are_told_again(setting):
    joined = await setting.join()
    setting.delegates[0].assign(ONE, TWO)
    told = await setting.beat(joined.epoch)
    assert told.partitions == {ONE, TWO}
    assert (await setting.beat(told.epoch)).partitions is None


async def test_a_pattern_finds_topics_that_come_later(setting):
    setting.topics = frozenset({"orders", "bills"})
    joined = await setting.join(topics=None, pattern="order")
    assert setting.opened[0].topics == ORDERS
    setting.topics |= {"orders-2"}
    setting.group.expire_members()
    assert setting.delegates[0].topics == {"orders", "orders-2"}
    await setting.beat(joined.epoch, pattern="", topics=frozenset({"bills"}))
    assert setting.delegates[0].topics == {"bills"}


async def test_a_topic_that_comes_while_a_member_joins_is_not_missed(setting):
    setting.may_open.clear()
    joining = asyncio.create_task(setting.join(topics=None, pattern="order"))
    while not setting.opened:
        await asyncio.sleep(0)
    setting.topics |= {"orders-2"}
    setting.group.expire_members()
    setting.may_open.set()
    await joining
    assert setting.delegates[0].topics == {"orders", "orders-2"}


def test_ids_tell_which_protocol_a_member_speaks():
    assert s.is_kip848_member_id("Zk3QfL-wSzK2aB_cD4eF5g")
    assert s.is_kip848_member_id("Zk3QfL+wSzK2aB/cD4eF5g"), "librdkafka"
    assert s.is_kip848_member_id("Zk3QfL-wSzK2aB_cD4eF5g=="), "franz-go"
    assert s.is_kip848_member_id("0d1b7b0a-94a5-4a3b-9f5e-2b1d1c2a3f4e")
    assert not s.is_kip848_member_id("rdkafka-0d1b7b0a94a54a3b9f5e2b1d1c2a3f4e")
    assert not s.is_kip848_member_id("")


async def test_a_gateway_that_is_full_takes_no_members_into_groups_that_it_has(monkeypatch):
    monkeypatch.setattr(served_groups, "MEMBERS_MAX", 1)
    groups = served_groups.ServedGroups(None, None, lambda: False)
    group = groups.get_or_create("billing", "me", None)
    group.members["me"] = s.ServedMember(s.Heartbeat("me", 0))
    assert groups.get_or_create("billing", "you", None) is None
    assert groups.get_or_create("billing", "me", None) is group


async def test_a_commit_from_before_a_partition_came_back_has_no_effect(setting):
    """Rule G13."""
    joined = await setting.join()
    (delegate,), member, committed = setting.delegates, setting.group.members["me"], []

    async def commit(offsets, *, timeout):
        committed.append({*offsets})
        return ()

    delegate.commit, offsets = commit, dict.fromkeys((ONE, TWO), GroupOffset(9))
    delegate.revoke(TWO)
    without = await setting.beat(joined.epoch)
    await setting.beat(without.epoch, owned={ONE})
    delegate.assign(TWO)
    await member.commit(offsets, without.epoch)
    again = await setting.beat(without.epoch)
    await member.commit(offsets, joined.epoch)
    assert await member.commit_in_transaction(offsets, joined.epoch, (1, 0))
    await member.commit(offsets, again.epoch)
    assert committed == [{ONE}, {ONE}, {ONE, TWO}]
