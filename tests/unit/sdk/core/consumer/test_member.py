"""A member of a consumer group, decided against the coordinator's own state machine."""

from __future__ import annotations

from millpond._core.consumer.member import Commit, Fenced, Join, PartitionsLost, Revoke, StartReading
from millpond.wire.errors import BrokerNotReady, CommitFenced, InvalidRequest, UnknownMember
from millpond_broker.core.groups.requests import Leave
from millpond_broker.core.groups.state import Position
from tests.unit.sdk.core.consumer.coordinated import Coordinated


def t(*numbers):
    return [(b"t-id", number) for number in numbers]


def committed(world):
    return {
        number: Position(*position).next_offset
        for number, position in world.host.groups["g"].positions.get("t-id", {}).items()
    }


def joined(*names, partitions=4):
    world = Coordinated(t=partitions)
    for name in names:
        world.member(name)
    world.run()
    return world


def test_a_member_begins_at_the_offsets_that_the_group_has_committed():
    world = joined("a")
    assert world.take_events("a") == [StartReading(dict.fromkeys(t(0, 1, 2, 3)))]
    a = world.members["a"]
    a.commit({(b"t-id", 1): 7})
    world.run()
    a.leave()
    world.run()
    assert a.has_left
    assert not world.host.groups["g"].members
    world.member("b")
    world.run()
    assert world.take_events("b") == [
        StartReading({(b"t-id", 0): None, (b"t-id", 1): 7, **dict.fromkeys(t(2, 3))})
    ]


def test_a_partition_is_confirmed_only_after_its_last_commit():
    """Rule G4."""
    world = joined("a")
    a = world.members["a"]
    world.take_events("a")
    world.member("b")
    world.run()
    assert world.take_events("a") == [Revoke(t(2, 3))]
    assert world.take_events("b") == []
    a.commit({(b"t-id", 2): 5})
    a.release(t(2, 3))
    world.run()
    assert world.take_events("b") == [StartReading({(b"t-id", 2): 5, (b"t-id", 3): None})]
    assert not a.holds((b"t-id", 2))


def test_offsets_that_come_while_a_commit_is_on_its_way_follow_it():
    """Two at once could overtake each other, and the group would go back."""
    world = joined("a")
    a = world.members["a"]
    a.commit({(b"t-id", 0): 1})
    ((first, request),) = a.take(world.now)
    assert isinstance(request, Commit)
    a.commit({(b"t-id", 0): 2})
    a.commit({(b"t-id", 0): 3, (b"t-id", 1): 1})
    assert a.take(world.now) == []
    a.answered(first, BrokerNotReady(reason="busy"), world.now)
    assert a.needs_stream
    world.pass_time(1)
    assert committed(world) == {0: 3, 1: 1}
    assert a.is_committed


def test_a_caller_hears_of_its_commit_once_it_is_stored():
    world = joined("a")
    a, told = world.members["a"], []
    a.commit({(b"t-id", 0): 1}, told.append)
    assert told == []
    world.run()
    assert told == [None]
    a.commit({(b"t-id", 9): 1}, told.append)
    assert isinstance(told[1], CommitFenced)


def test_a_member_that_commits_often_needs_no_heartbeats():
    """The answer to a commit keeps the session open, too."""
    world = joined("a")
    a = world.members["a"]
    world.pass_time(3)
    before = world.heartbeats
    for number in range(30):
        a.commit({(b"t-id", 0): number}, may_wait=True)
        world.pass_time(1)
        assert a.alive_until > world.now + 6
    assert (a.id, world.heartbeats) == ("a1", before)
    world.pass_time(4)
    assert world.heartbeats > before


def test_a_member_without_a_coordinator_stops_before_others_may_read():
    """Rules G3 and G7."""
    world = joined("a", "b")
    a = world.members["a"]
    world.pass_time(5)
    assert a.alive_until > world.now
    world.is_reachable = False
    while a.alive_until > world.now:
        assert a.id in world.host.groups["g"].members
        world.pass_time(0.5)
    world.pass_time(4)
    assert not world.host.groups["g"].members
    world.take_events("a")
    world.is_reachable = True
    world.run()
    lost, *begun = world.take_events("a")
    assert isinstance(lost, PartitionsLost)
    assert lost.is_fenced
    assert a.id == "a2"
    assert begun
    assert a.alive_until > world.now


def test_a_member_that_was_dropped_hears_where_nobody_has_committed_since():
    world = joined("a")
    a = world.members["a"]
    a.commit({t(0)[0]: 4, t(1)[0]: 5})
    world.run()
    world.take_events("a")
    world.host.ask(Leave("g", [a.id]))
    world.host.groups["g"].positions["t-id"][1] = Position(6)
    world.pass_time(4)
    lost, begin = world.take_events("a")
    assert lost.is_fenced
    assert begin == StartReading({t(0)[0]: 4, t(1)[0]: 6, **dict.fromkeys(t(2, 3))}, frozenset(t(0, 2, 3)))


def test_a_member_that_was_away_for_a_moment_goes_on_where_it_was():
    world = joined("a", "b")
    a = world.members["a"]
    world.take_events("a")
    epoch = world.host.groups["g"].epoch
    world.is_reachable = False
    world.run()
    a.commit({t(0)[0]: 4})
    world.pass_time(3)
    world.is_reachable = True
    world.run()
    assert world.take_events("a") == []
    assert (a.id, world.host.groups["g"].epoch) == ("a1", epoch)
    assert committed(world) == {0: 4}


def test_a_member_whose_joining_was_not_answered_tries_again_as_another():
    """Rule G2: the first attempt may have arrived, and an id that is in use cannot join."""
    world = Coordinated(t=2)
    a = world.member("a")
    a.connected()
    ((_, request),) = a.take(world.now)
    world._answer(a, request)
    a.disconnected()
    world.run()
    assert a.is_joined
    assert set(world.host.groups["g"].members) == {"a2"}


def test_a_member_keeps_its_id_where_the_broker_has_not_heard_it():
    a = Coordinated(t=2).member("a")
    a.connected()
    a.take(0.0)
    a.disconnected(is_unheard=True)
    assert a.id == "a1"


def test_a_lost_confirmation_is_repeated():
    """Rule G3."""
    world = joined("a")
    a = world.members["a"]
    world.member("b")
    world.run()
    a.release(t(2, 3))
    assert len(a.take(world.now)) == 1
    a.disconnected()
    world.run()
    assert world.take_events("b") == [StartReading(dict.fromkeys(t(2, 3)))]


def test_a_partition_that_comes_back_begins_at_what_is_committed_by_then():
    """Its confirmation arrived, the answer did not, and others read on meanwhile."""
    world = joined("a")
    a = world.members["a"]
    b = world.member("b")
    world.run()
    a.release(t(2, 3))
    ((_, request),) = a.take(world.now)
    world._answer(a, request)
    world._tell(world.host.told)
    a.disconnected()
    a.connected()
    world.members = {"b": b}
    world.run()
    b.commit({(b"t-id", 3): 9})
    b.leave()
    world.run()
    world.members = {"a": a}
    world.take_events("a")
    a.disconnected()
    world.run()
    assert world.take_events("a") == [StartReading({(b"t-id", 2): None, (b"t-id", 3): 9})]


def test_a_refused_subscription_is_reported():
    world = Coordinated(t=1)
    a = world.member("a")
    a.connected()
    ((number, request),) = a.take(0.0)
    assert isinstance(request, Join)
    a.answered(number, InvalidRequest(reason="it belongs to workers"), 0.0)
    assert isinstance(a.failure, InvalidRequest)


def test_a_coordinator_that_does_not_answer_is_left():
    world = joined("a")
    a = world.members["a"]
    a.take(world.now + 3)
    assert not a.is_stalled(world.now + 7.9)
    assert a.wake_at(world.now + 7) <= world.now + 8
    assert a.is_stalled(world.now + 8)


def test_partitions_of_a_deleted_topic_are_lost_without_fencing():
    world = joined("a")
    world.take_events("a")
    world.metadata = type(world.metadata)(world.metadata.version + 1, {})
    world._tell(world.host.rebalance(world.metadata))
    world.run()
    assert world.take_events("a") == [PartitionsLost(t(0, 1, 2, 3), is_fenced=False)]


def test_a_member_that_leaves_does_not_join_again():
    """Its heartbeat is answered at once, the request to leave once it is stored."""
    world = joined("a")
    a = world.members["a"]
    a.leave()
    ((leaving, _),) = a.take(world.now)
    ((beating, _),) = a.take(world.now + 3)
    a.answered(beating, UnknownMember(group="g", member=a.id), world.now + 3)
    a.answered(leaving, None, world.now + 3)
    assert a.has_left
    assert not [event for event in a.events if isinstance(event, PartitionsLost)]


def test_only_automatic_commits_may_wait():
    """The coordinator gathers them."""
    world = joined("a")
    a = world.members["a"]
    for commits, may_wait in (((True,), True), ((True, False, True), False)):
        for number, each in enumerate(commits):
            a.commit({(b"t-id", 0): number}, may_wait=each)
        ((number, request),) = a.take(world.now)
        assert request.may_wait is may_wait
        a.answered(number, Fenced(), world.now)


def test_automatic_commits_ask_for_an_answer_only_now_and_then():
    """An answer costs the coordinator as much as a commit."""
    world = joined("a")
    a, told = world.members["a"], []
    for number in range(1, 10):
        a.commit({(b"t-id", 0): number}, told.append, may_wait=True)
        world.pass_time(1)
        assert committed(world) == {0: number}
    assert 0 < world.answered_commits <= 4
    a.commit({}, told.append)
    world.run()
    assert told == [None] * 10, "every caller hears of its commit"
    assert a.is_committed


def test_a_commit_without_an_answer_is_repeated_although_none_follows():
    """It may have been refused."""
    world = joined("a")
    a = world.members["a"]
    a.commit({(b"t-id", 0): 5}, may_wait=True)
    a.take(world.now)
    assert committed(world) == {}, "it was lost"
    world.pass_time(4)
    assert committed(world) == {0: 5}
    assert a.is_committed


def test_what_had_no_answer_is_committed_again_before_a_partition_is_given_up():
    """Rule G4: the next member begins there."""
    world = joined("a")
    a = world.members["a"]
    a.commit({(b"t-id", 3): 5}, may_wait=True)
    ((request_id, _),) = a.take(world.now)
    assert request_id == 0
    world.member("b")
    world.run()
    assert committed(world) == {}, "it was lost"
    world.take_events("b")
    a.release(t(2, 3))
    world.run()
    assert world.take_events("b") == [StartReading({(b"t-id", 2): None, (b"t-id", 3): 5})]


def test_no_commit_is_left_to_repeat_once_a_partition_is_given_up():
    """Rule G13: the partition may come back after a reset, which the repeated commit would undo."""
    world = joined("a")
    a = world.members["a"]
    world.member("b")
    world.run()
    a.commit({(b"t-id", 3): 5}, may_wait=True)
    a.release(t(2, 3))
    world.run()
    assert committed(world) == {3: 5}
    assert a.is_committed


def test_what_had_no_answer_is_committed_again_on_the_next_stream():
    world = joined("a")
    a = world.members["a"]
    a.commit({(b"t-id", 0): 5}, may_wait=True)
    a.take(world.now)
    a.disconnected()
    world.run()
    assert committed(world) == {0: 5}


def test_a_member_leaves_once_it_knows_that_everything_is_committed():
    world = joined("a")
    a = world.members["a"]
    a.commit({(b"t-id", 0): 5}, may_wait=True)
    a.take(world.now)
    a.leave()
    ((_, request),) = a.take(world.now)
    assert request == Commit(a.epoch, {(b"t-id", 0): 5}, may_wait=False)


def test_another_process_goes_on_as_a_member_by_its_id():
    world = Coordinated(t=4)
    world.member("first", member_id="id", is_returning=False)
    world.run()
    world.member("b")
    world.run()
    assert world.take_events("first")[-1] == Revoke(t(2, 3))
    del world.members["first"]
    second = world.member("second", member_id="id", is_returning=True)
    world.run()
    assert world.take_events("second") == [Revoke(t(2, 3)), StartReading(dict.fromkeys(t(0, 1)))]
    assert world.take_events("b") == [], "whoever reads them has not said that he stops"
    second.release(t(2, 3))
    world.run()
    assert world.take_events("b") == [StartReading(dict.fromkeys(t(2, 3)))]


def test_a_member_that_others_know_by_its_id_does_not_start_over():
    world = Coordinated(t=4)
    late = world.member("late", member_id="id", is_returning=True)
    world.run()
    assert isinstance(late.failure, UnknownMember)
    assert not world.host.groups
    member = world.member("a", member_id="a", is_returning=False)
    world.run()
    world.take_events("a")
    world.host.ask(Leave("g", ["a"]))
    world.pass_time(5)
    assert isinstance(member.failure, UnknownMember)
    assert world.take_events("a") == [PartitionsLost(t(0, 1, 2, 3), is_fenced=True)]
    assert not world.host.groups["g"].members
