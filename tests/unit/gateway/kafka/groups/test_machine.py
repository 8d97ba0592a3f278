"""Kafka's classic group protocol, event by event."""

from itertools import count

import pytest

from millpond_gateway.kafka.groups import machine as m
from millpond_gateway.kafka.groups.members import Code, Join, JoinResult, Protocol, State, Sync, SyncResult

RANGE = (Protocol("range", b"topics"),)


class Group:
    """A machine with a clock, whose members are called by letters."""

    def __init__(self):
        numbers = count(1)
        self.machine = m.GroupMachine(lambda: f"#{next(numbers)}")
        self.now = 100.0
        self.ids = {}
        self.answers = {}

    def _answered(self):
        for waiter, reply in self.machine.take_answers():
            self.answers[waiter] = reply
            if isinstance(reply, JoinResult) and reply.member_id:
                self.ids[waiter.split()[0]] = reply.member_id

    def answer(self, waiter):
        return self.answers.pop(waiter, None)

    def join(self, name, **changes):
        request = Join(
            self.ids.get(name, ""),
            changes.pop("instance", None),
            f"client-{name}",
            "/127.0.0.1",
            changes.pop("session", 10.0),
            changes.pop("rebalance", 60.0),
            "consumer",
            RANGE,
            knows_ids=False,
        )._replace(**changes)
        self.machine.join(f"{name} joins", request, self.now)
        self._answered()
        return self.answer(f"{name} joins")

    def sync(self, name, assignments=None, generation=None, instance=None):
        at = self.machine.generation if generation is None else generation
        request = Sync(self.ids[name], instance, at, assignments or {})
        self.machine.sync(f"{name} syncs", request, self.now)
        self._answered()
        return self.answer(f"{name} syncs")

    def heartbeat(self, name, generation=None):
        at = self.machine.generation if generation is None else generation
        return self.machine.heartbeat(self.ids[name], None, at, self.now)

    def commit(self, name, generation=None):
        at = self.machine.generation if generation is None else generation
        return self.machine.check_commit(self.ids[name], None, at, self.now)

    def leave(self, name):
        code = self.machine.leave(self.ids[name], None, self.now)
        self._answered()
        return code

    def wait(self, seconds):
        """Let time pass, with a tick whenever one is due."""
        end = self.now + seconds
        while (due := self.machine.next_tick_at()) <= end:
            self.now = max(self.now, due)
            self.machine.tick(self.now)
            self._answered()
            assert self.machine.next_tick_at() > self.now, "a tick leaves nothing to do at the same time"
        self.now = end

    def formed(self, *names):
        """These members are a stable group, each with an assignment that has its name."""
        for name in names:
            assert self.join(name) is None
        self.wait(m.GATHER_SECONDS)
        joined = {name: self.answer(f"{name} joins") for name in names}
        assert all(reply.code is Code.NONE for reply in joined.values())
        leader = next(name for name in names if joined[name].members)
        for name in names:
            if name != leader:
                assert self.sync(name) is None
        reply = self.sync(leader, {self.ids[name]: name.encode() for name in names})
        assert reply == SyncResult(Code.NONE, "consumer", "range", leader.encode())
        for name in names:
            if name != leader:
                assert self.answer(f"{name} syncs").assignment == name.encode()
        assert self.machine.state is State.STABLE
        return leader


@pytest.fixture
def group():
    return Group()


def test_members_that_start_together_are_assigned_together(group):
    assert group.formed("a", "b", "c") == "a"
    assert group.machine.generation == 1


def test_only_the_leader_learns_of_the_others(group):
    group.join("a")
    group.join("b")
    group.wait(m.GATHER_SECONDS)
    first, second = group.answer("a joins"), group.answer("b joins")
    assert [row.member_id for row in first.members] == [first.member_id, second.member_id]
    assert second.members == ()
    assert second.leader == first.member_id


def test_a_member_without_an_id_is_given_one_and_comes_again_with_it(group):
    told = group.join("a", knows_ids=True)
    assert told.code is Code.MEMBER_ID_REQUIRED
    assert told.member_id.startswith("client-a-")
    assert group.join("a", knows_ids=True) is None
    group.wait(m.GATHER_SECONDS)
    assert group.answer("a joins").member_id == told.member_id


def test_nobody_waits_for_long_for_a_member_that_does_not_come_again(group):
    group.join("ghost", knows_ids=True, session=60.0)
    assert group.commit("ghost") is Code.UNKNOWN_MEMBER_ID
    group.join("a")
    group.wait(m.SESSION_SECONDS_MIN - 0.1)
    assert group.answer("a joins") is None
    group.wait(0.2)
    assert group.answer("a joins").code is Code.NONE


def test_a_new_member_makes_the_others_join_again(group):
    group.formed("a")
    assert group.join("b") is None
    assert group.heartbeat("a") is Code.REBALANCE_IN_PROGRESS
    assert group.commit("a") is Code.NONE, "it commits what it gives up"
    joined = group.join("a")
    assert joined.generation == 2
    assert len(joined.members) == 2
    assert group.commit("a", generation=1) is Code.ILLEGAL_GENERATION


def test_a_member_that_does_not_join_again_is_dropped_after_its_rebalance_timeout(group):
    group.formed("a", "b")
    group.join("c")
    group.join("b")
    for _ in range(12):
        group.wait(5)
        group.heartbeat("a")
    assert group.answer("b joins").code is Code.NONE
    assert len(group.machine.members) == 2
    assert group.heartbeat("a") is Code.UNKNOWN_MEMBER_ID


def test_a_dead_member_is_dropped_after_its_session(group):
    group.formed("a", "b")
    group.wait(6)
    assert group.heartbeat("a") is Code.NONE
    group.wait(6)
    assert group.heartbeat("a") is Code.REBALANCE_IN_PROGRESS
    assert group.heartbeat("b") is Code.UNKNOWN_MEMBER_ID


def test_a_member_that_dies_during_a_rebalance_does_not_hold_it_up(group):
    group.formed("a", "b")
    group.join("c")
    group.join("a")
    group.wait(9.9)
    assert group.answer("c joins") is None
    group.wait(0.2)
    assert group.answer("c joins").code is Code.NONE


def test_a_leader_that_dies_before_it_assigns_is_replaced(group):
    group.join("a")
    group.join("b")
    group.wait(m.GATHER_SECONDS)
    group.answer("b joins")
    assert group.sync("b") is None
    group.wait(10)
    assert group.answer("b syncs").code is Code.REBALANCE_IN_PROGRESS
    joined = group.join("b")
    assert joined.leader == joined.member_id
    assert len(joined.members) == 1


def test_members_that_live_but_never_ask_for_their_assignment_are_dropped(group):
    group.join("a", rebalance=20.0)
    group.join("b", rebalance=20.0)
    group.wait(m.GATHER_SECONDS)
    assert group.sync("b") is None
    for _ in range(5):
        group.wait(4)
        group.heartbeat("a")
    assert group.answer("b syncs").code is Code.REBALANCE_IN_PROGRESS
    assert group.heartbeat("a") is Code.UNKNOWN_MEMBER_ID


def test_the_last_member_that_leaves_empties_the_group(group):
    group.formed("a")
    assert group.leave("a") is Code.NONE
    assert group.machine.state is State.EMPTY
    assert group.leave("a") is Code.UNKNOWN_MEMBER_ID
    group.ids.clear()
    group.formed("a")
    assert group.machine.generation > 1, "a commit of before does not count now"


def test_a_connection_that_is_gone_ends_the_wait_of_its_member(group):
    group.formed("a")
    group.join("b")
    group.machine.forget_waiter("b joins", group.now)
    group.join("a")
    group.wait(10.1)
    assert group.answer("a joins").code is Code.NONE
    assert len(group.machine.members) == 1


def test_a_follower_that_asks_again_changes_nothing(group):
    group.formed("a", "b")
    assert group.join("b").generation == 1
    assert group.machine.state is State.STABLE


def test_a_leader_that_joins_again_wants_another_assignment(group):
    group.formed("a", "b")
    assert group.join("a") is None
    assert group.heartbeat("b") is Code.REBALANCE_IN_PROGRESS


def test_a_member_with_another_subscription_makes_all_join_again(group):
    group.formed("a", "b")
    assert group.join("b", protocols=(Protocol("range", b"other topics"),)) is None
    assert group.heartbeat("a") is Code.REBALANCE_IN_PROGRESS


def test_members_agree_on_the_protocol_that_most_like_best(group):
    one, two = Protocol("range", b""), Protocol("sticky", b"")
    group.join("a", protocols=(one, two))
    group.join("b", protocols=(two, one))
    group.join("c", protocols=(two, one, Protocol("own", b"")))
    group.wait(m.GATHER_SECONDS)
    assert group.answer("a joins").protocol == "sticky"
    assert group.join("d", protocols=(Protocol("own", b""),)).code is Code.INCONSISTENT_GROUP_PROTOCOL
    assert group.join("d", protocol_type="connect").code is Code.INCONSISTENT_GROUP_PROTOCOL


def test_nobody_can_demand_that_others_do_not_wait(group):
    """Nor let the gateway look again and again whether it has waited for long enough."""
    static(group, "a", "one", rebalance=0.0)
    group.wait(m.GATHER_SECONDS)
    group.join("b", rebalance=-1.0)
    group.wait(m.HURRY_SECONDS - 0.1)
    assert group.answer("b joins") is None
    group.wait(m.HURRY_SECONDS)
    assert group.answer("b joins").code is Code.NONE


# --- members of another gateway -----------------------------------------------------------------------


def test_members_of_another_gateway_come_back_together(group):
    for name, member_id in (("a", "first"), ("b", "second")):
        group.ids[name] = member_id
        assert group.machine.expect_member(member_id, 57, group.now)
        assert group.heartbeat(name, generation=57) is Code.REBALANCE_IN_PROGRESS
    assert group.join("a") is None
    assert group.join("b") is None
    group.wait(m.RETURN_SECONDS)
    joined = group.answer("a joins")
    assert (joined.member_id, joined.generation, len(joined.members)) == ("first", 58, 2)


def test_who_was_away_for_too_long_does_not_come_back(group):
    group.formed("a")
    assert not group.machine.expect_member("somebody", 57, group.now)


def test_a_member_that_does_not_come_back_is_not_waited_for(group):
    group.machine.expect_member("lost", 57, group.now)
    assert group.join("a") is None
    group.wait(m.SESSION_SECONDS_MIN - 0.1)
    assert group.machine.expect_member("lost", 57, group.now), "it is there, and has yet to commit"
    group.wait(m.SESSION_SECONDS_MIN - 0.1)
    assert group.answer("a joins") is None
    group.wait(0.2)
    assert len(group.answer("a joins").members) == 1


# --- static members -----------------------------------------------------------------------------------


def static(group, name, instance, **changes):
    group.ids.pop(name, None)
    return group.join(name, instance=instance, **changes)


@pytest.fixture
def fixed(group):
    """A stable group of two static members."""
    static(group, "a", "one")
    static(group, "b", "two")
    group.wait(m.GATHER_SECONDS)
    group.answers.clear()
    group.sync("a", {group.ids["a"]: b"A", group.ids["b"]: b"B"}, instance="one")
    assert group.sync("b", instance="two").assignment == b"B"
    return group


def test_a_static_member_that_starts_again_keeps_its_assignment(fixed):
    before = fixed.ids["b"]
    joined = static(fixed, "b", "two")
    assert joined.code is Code.NONE
    assert joined.generation == 1
    assert joined.member_id != before
    assert fixed.sync("b", instance="two").assignment == b"B"
    assert fixed.machine.heartbeat(before, "two", 1, fixed.now) is Code.FENCED_INSTANCE_ID
    assert fixed.machine.state is State.STABLE


def test_a_static_leader_that_starts_again_does_not_assign(fixed):
    before = fixed.ids["a"]
    joined = static(fixed, "a", "one")
    assert joined.leader == before
    assert not joined.members
    joined = static(fixed, "a", "one", can_skip=True)
    assert joined.leader == joined.member_id
    assert joined.skips_assignment
    assert len(joined.members) == 2


def test_a_static_member_with_another_subscription_makes_all_join_again(fixed):
    assert static(fixed, "b", "two", protocols=(Protocol("range", b"other"),)) is None
    assert fixed.machine.heartbeat(fixed.ids["a"], "one", 1, fixed.now) is Code.REBALANCE_IN_PROGRESS


def test_an_administrator_can_send_a_static_member_away(fixed):
    assert fixed.machine.leave("", "two", fixed.now) is Code.NONE
    assert fixed.machine.leave("", "two", fixed.now) is Code.UNKNOWN_MEMBER_ID
    assert len(fixed.machine.members) == 1


# --- bounds -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("session", [0.0, 5.9, 1801.0, -1.0])
def test_sessions_have_bounds(group, session):
    assert group.join("a", session=session).code is Code.INVALID_SESSION_TIMEOUT


def test_a_group_has_a_largest_size(group, monkeypatch):
    monkeypatch.setattr(m, "MEMBERS_MAX", 3)
    group.join("a")
    group.join("b", knows_ids=True)
    group.join("c")
    assert group.join("d").code is Code.GROUP_MAX_SIZE_REACHED
    assert group.join("b") is None, "it was promised a place"
    group.wait(m.GATHER_SECONDS)
    assert len(group.machine.members) == 3


def test_what_members_tell_their_leader_has_a_largest_size(group, monkeypatch):
    monkeypatch.setattr(m, "METADATA_BYTES_MAX", 100)
    group.join("a", protocols=(Protocol("range", bytes(50)),))
    assert group.join("b", protocols=(Protocol("range", bytes(50)),)).code is Code.GROUP_MAX_SIZE_REACHED


@pytest.mark.parametrize("protocols", [(), (Protocol("range", b""),)])
def test_a_member_needs_a_type_and_a_protocol(group, protocols):
    joined = group.join("a", protocols=protocols, protocol_type="consumer" if not protocols else "")
    assert joined.code is Code.INCONSISTENT_GROUP_PROTOCOL


def test_unknown_members_are_told_so(group):
    group.ids["x"] = "somebody"
    assert group.join("x").code is Code.UNKNOWN_MEMBER_ID
    assert group.sync("x").code is Code.UNKNOWN_MEMBER_ID
    assert group.heartbeat("x") is Code.UNKNOWN_MEMBER_ID
    assert group.commit("x") is Code.UNKNOWN_MEMBER_ID


def test_a_wrong_generation_is_refused(group):
    group.formed("a")
    assert group.heartbeat("a", generation=7) is Code.ILLEGAL_GENERATION
    assert group.sync("a", generation=0).code is Code.ILLEGAL_GENERATION


def test_a_held_group_answers_when_the_hold_ends(group):
    group.machine.delay_joins_until(group.now + 5)
    group.join("a")
    group.wait(4.9)
    assert group.answer("a joins") is None
    group.wait(0.2)
    assert group.answer("a joins").code is Code.NONE


def test_a_thousand_members_find_their_assignments(group):
    names = [f"m{number}" for number in range(m.MEMBERS_MAX)]
    group.formed(*names)
    assert group.join("another").code is Code.GROUP_MAX_SIZE_REACHED
