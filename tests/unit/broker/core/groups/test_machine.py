"""Consumer groups by rule: members, assignment, commits, administration, and what a load restores."""

from __future__ import annotations

import gc

import pytest

from millpond.wire.errors import (
    BrokerNotReady,
    GroupNotEmpty,
    InvalidGroupName,
    InvalidRequest,
    UnknownGroup,
    UnknownMember,
    UnknownPartition,
    UnknownTopic,
)
from millpond_broker.core.groups import machine as limits
from millpond_broker.core.groups.events import CODEC, Assigned, Released, Revoked
from millpond_broker.core.groups.requests import (
    Assignment,
    ClaimName,
    Commit,
    Confirm,
    DeleteGroup,
    DescribeGroup,
    ExpireGroups,
    FetchPositions,
    Join,
    Leave,
    ListGroups,
    Rebalance,
    ReleaseName,
    ResetPositions,
)
from millpond_broker.core.groups.state import Position
from tests.support.fakes.group_host import Host, remade, topics

DAY_MS = 24 * 3600 * 1000


def stable(*members, partitions=4, **options):
    """A group whose members hold all partitions of `t`."""
    host, metadata = Host(), topics(t=partitions)
    host.join(*members, **options)
    host.settle(metadata)
    return host, metadata


# --- members and names -------------------------------------------------------------------------------


def test_the_first_member_gets_everything_at_once():
    """Rule G4."""
    host, metadata = Host(), topics(t=3)
    host.join("a")
    assert host.machine.unbalanced() == ["g"]
    assert host.rebalance(metadata) == [Assigned("g", "a", 2, "t-id", (0, 1, 2))]
    assert not host.machine.unbalanced()


@pytest.mark.parametrize(("first", "second"), [("consumers", "workers"), ("workers", "consumers")])
def test_a_name_belongs_to_consumers_or_to_workers(first, second):
    """Rule G2."""
    host = Host()
    host.ask(ClaimName("g", first))
    host.ask(ClaimName("g", first))
    with pytest.raises(InvalidRequest, match=f"belongs to {first}"):
        host.ask(ClaimName("g", second))


def test_a_name_is_free_again_once_its_workers_have_given_it_up() -> None:
    host = Host()
    host.ask(ClaimName("g", "workers"))
    host.ask(ReleaseName("g"))
    host.ask(ClaimName("g", "consumers"))
    host.ask(ReleaseName("g"))
    with pytest.raises(InvalidRequest):
        host.ask(ClaimName("g", "workers"))


def test_a_consumer_cannot_join_a_group_of_workers():
    """Rule G2."""
    host = Host()
    host.ask(ClaimName("g", "workers"))
    with pytest.raises(InvalidRequest, match="belongs to workers"):
        host.join("a")
    assert not host.groups["g"].members


@pytest.mark.parametrize(
    "wrong",
    [
        {"member": ""},
        {"member": "m" * 2000},
        {"topics": ()},
        {"topics": tuple(map(str, range(limits.TOPICS_MAX + 1)))},
        {"pattern": "x" * 2000},
        {"client_id": "x" * 2000},
        {"assignor": "sticky"},
        {"session_ms": 0},
        {"session_ms": 1 << 40},
    ],
)
def test_a_member_that_cannot_be_served_is_refused_and_leaves_no_trace(wrong):
    host = Host()
    with pytest.raises(InvalidRequest):
        host.ask(Join("g", "a", ("t",))._replace(**wrong))
    assert not host.records


def test_the_name_of_a_group_is_checked():
    with pytest.raises(InvalidGroupName):
        Host().join("a", group="")
    with pytest.raises(InvalidGroupName):
        Host().ask(ClaimName("no/slash", "workers"))


def test_a_group_has_a_limited_number_of_members(monkeypatch):
    monkeypatch.setattr(limits, "MEMBERS_MAX", 2)
    host, _ = stable("a", "b")
    with pytest.raises(InvalidRequest, match="2 members"):
        host.join("c")
    host.join("a")


def test_a_member_that_returns_on_another_stream_keeps_everything_and_costs_no_write():
    """Rule G3."""
    host, _ = stable("a", "b")
    written = len(host.records)
    assignment = host.ask(Join("g", "a", ("t",), is_returning=True))
    assert assignment == Assignment(host.groups["g"].epoch, (("t-id", 0), ("t-id", 2)), ())
    assert len(host.records) == written
    assert not host.machine.unbalanced()


def test_an_id_that_is_in_use_cannot_join():
    """Rule G2: two processes would read the same partitions."""
    host, _ = stable("a")
    with pytest.raises(InvalidRequest, match="'a' is in use"):
        host.ask(Join("g", "a", ("t",)))


def test_a_member_that_was_lost_starts_over_under_another_id():
    """Rule G2."""
    host, metadata = stable("a", "b")
    host.ask(Leave("g", ["a"]))
    with pytest.raises(UnknownMember):
        host.ask(Join("g", "a", ("t",), is_returning=True))
    host.join("a2", previous="a")
    host.settle(metadata)
    host.join("b2", previous="b", pattern="t", metadata_version=1)
    host.join("b3", previous="b2", pattern="t", metadata_version=1)
    host.settle(metadata)
    assert {member: len(held) for member, held in host.held().items()} == {"a2": 2, "b3": 2}


def test_members_with_one_pattern_subscribe_to_what_the_newest_metadata_have():
    """Rule G2: a new topic moves partitions once, whichever member notices it first."""
    host, metadata = Host(), topics(5, t1=2, t2=2)
    host.join("a", "b", to=("t1",), pattern="t.", metadata_version=3)
    host.join("b", to=("t1", "t2"), pattern="t.", metadata_version=5)
    host.join("a", to=("t1",), pattern="t.", metadata_version=4)
    host.settle(metadata)
    assert {member: len(held) for member, held in host.held().items()} == {"a": 2, "b": 2}
    description = host.ask(DescribeGroup("g"))
    assert {member.topics for member in description.members.values()} == {("t1", "t2")}
    host.ask(Leave("g", ["a", "b"]))
    assert not host.groups["g"].patterns


# --- reassignment ------------------------------------------------------------------------------------


def test_a_partition_leaves_a_member_only_when_the_member_confirms():
    """Rules G3 and G4."""
    host, metadata = stable("a")
    host.join("b")
    (revoked,) = host.rebalance(metadata)
    assert isinstance(revoked, Revoked)
    assert (revoked.member, revoked.partitions, revoked.receiver) == ("a", (2, 3), "b")
    assert host.held() == {"a": ["t:0", "t:1", "t:2", "t:3"], "b": []}
    host.ask(Confirm("g", "a", 99, [("t-id", 3)]))
    assert [(told.member, told.partitions) for told in host.told] == [("b", (3,))]
    assert host.held() == {"a": ["t:0", "t:1", "t:2"], "b": ["t:3"]}


def test_unaffected_members_receive_no_change():
    """Rule G4."""
    host, metadata = stable("a", "b", "c", partitions=7)
    assert list(map(len, host.held().values())) == [3, 2, 2]
    host.join("d")
    told = host.rebalance(metadata)
    assert {event.member for event in told} == {"a"}


def test_a_confirmation_counts_once_and_only_for_what_was_asked():
    """Rule G3."""
    host, metadata = stable("a")
    host.join("b")
    host.rebalance(metadata)
    host.ask(Confirm("g", "a", 99, [("t-id", 0), ("t-id", 3), ("t-id", 3), ("other", 1)]))
    host.ask(Confirm("g", "a", 99, [("t-id", 3)]))
    host.ask(Confirm("g", "b", 99, [("t-id", 2)]))
    assert host.held() == {"a": ["t:0", "t:1", "t:2"], "b": ["t:3"]}


def test_a_late_confirmation_does_not_give_away_what_the_member_got_back():
    """Rule G3."""
    host, metadata = stable("a")
    host.join("b")
    host.rebalance(metadata)
    late = Confirm("g", "a", host.groups["g"].epoch, [("t-id", 3)])
    host.ask(late)
    host.ask(Leave("g", ["b"]))
    host.settle(metadata)
    host.join("c")
    host.rebalance(metadata)
    assert ("t-id", 3) in host.groups["g"].revoked["a"]
    host.ask(late)
    assert host.held()["c"] == []


def test_partitions_of_a_member_are_free_when_it_leaves():
    """Rule G3."""
    host, metadata = stable("a", "b")
    host.ask(Leave("g", ["b", "b", "unknown"]))
    assert host.held() == {"a": ["t:0", "t:2"]}
    assert [told.partitions for told in host.rebalance(metadata)] == [(1, 3)]


def test_a_revoked_partition_goes_elsewhere_if_its_receiver_leaves_first():
    """Rule G4: it is not given back to a holder that may have stopped, until that has confirmed."""
    host, metadata = stable("a")
    host.join("b")
    host.rebalance(metadata)
    host.ask(Leave("g", ["b"]))
    assert host.rebalance(metadata) == []
    assert host.ask(Join("g", "a", ("t",), is_returning=True)).revoked == (("t-id", 2), ("t-id", 3))
    host.ask(Confirm("g", "a", 99, [("t-id", 2), ("t-id", 3)]))
    assert [(told.member, told.partitions) for told in host.told] == [("a", (2, 3))]


def test_a_receiver_that_left_before_the_rebalance_gets_nothing():
    host, metadata = stable("a")
    host.join("b")
    host.rebalance(metadata)
    host.ask(Leave("g", ["b"]))
    host.ask(Confirm("g", "a", 99, [("t-id", 2)]))
    assert host.told == []
    assert [(told.member, told.partitions) for told in host.rebalance(metadata)] == [("a", (2,))]


def test_a_topic_without_subscribers_is_taken_from_its_member():
    host, metadata = Host(), topics(t=2, u=2)
    host.join("a", to=("t", "u"))
    host.settle(metadata)
    host.join("a", to=("t",))
    (revoked,) = host.rebalance(metadata)
    assert (revoked.topic_id, revoked.partitions, revoked.receiver) == ("u-id", (0, 1), "")
    host.ask(Confirm("g", "a", 99, [("u-id", 0), ("u-id", 1)]))
    assert host.held() == {"a": ["t:0", "t:1"]}


def test_new_partitions_and_new_topics_are_assigned():
    host = Host()
    host.join("a", "b", to=("t", "later"))
    host.settle(topics(1, t=2))
    told = host.rebalance(topics(2, t=4, later=2))
    assert all(isinstance(event, Assigned) for event in told)
    assert list(map(len, host.held().values())) == [3, 3]


def test_a_rebalance_that_changes_nothing_writes_nothing():
    host, metadata = stable("a", "b")
    written = len(host.records)
    host.rebalance(topics(9, t=4, other=7))
    host.rebalance(metadata)
    host.rebalance(metadata, group="unknown")
    assert len(host.records) == written


def test_the_assignor_that_most_members_name_is_used():
    """Rule G5."""
    host, metadata = Host(), topics(t=4)
    host.join("a", "b", assignor="round-robin")
    host.join("c", to=("other",))
    host.settle(metadata)
    assert host.held() == {"a": ["t:0", "t:2"], "b": ["t:1", "t:3"], "c": []}


# --- commits -----------------------------------------------------------------------------------------


def commit(host, member, epoch, partition, next_offset=7):
    return host.ask(Commit("g", member, epoch, {("t-id", partition): Position(next_offset, 3, "note")}))


def test_a_commit_stores_the_offset_its_leader_epoch_and_a_note():
    """Rule G6."""
    host, _ = stable("a")
    assert commit(host, "a", host.groups["g"].epoch, 1) == ()
    found = host.ask(FetchPositions("g", [("t-id", 0), ("t-id", 1), ("other", 1)])).positions
    assert found == {("t-id", 1): Position(7, 3, "note")}
    gc.collect(0)
    assert not gc.is_tracked(host.groups["g"].positions["t-id"][1]), "many would make collections long"
    assert host.ask(FetchPositions("unknown", [("t-id", 1)])).positions == {}


def test_a_commit_is_refused_for_partitions_that_the_member_does_not_hold():
    """Rule G6: those that it holds are stored all the same."""
    host, _ = stable("a", "b")
    positions = {("t-id", number): Position(5) for number in range(4)}
    refused = host.ask(Commit("g", "a", host.groups["g"].epoch, positions))
    assert refused == (("t-id", 1), ("t-id", 3))
    assert set(host.groups["g"].positions["t-id"]) == {0, 2}


def test_a_late_commit_is_refused_after_the_partition_went_away_and_came_back():
    """Rule G6: this is what the epoch is for."""
    host, metadata = stable("a")
    before = host.groups["g"].epoch
    host.join("b")
    host.settle(metadata)
    assert commit(host, "a", host.groups["g"].epoch, 3) == (("t-id", 3),)
    host.ask(Leave("g", ["b"]))
    host.settle(metadata)
    assert commit(host, "a", before, 3) == (("t-id", 3),)
    assert commit(host, "a", before, 0) == ()
    assert commit(host, "a", host.groups["g"].epoch, 3) == ()


def test_a_member_commits_until_it_has_confirmed():
    """Rules G3 and G6: it finishes the record in hand."""
    host, metadata = stable("a")
    host.join("b")
    host.rebalance(metadata)
    assert commit(host, "a", host.groups["g"].epoch, 3) == ()


def test_a_member_that_is_gone_commits_nothing_also_under_a_new_group_of_the_name():
    """Rule G6."""
    host, metadata = stable("a")
    old = host.groups["g"].epoch + 1
    host.ask(Leave("g", ["a"]))
    with pytest.raises(UnknownMember):
        commit(host, "a", old, 0)
    host.ask(DeleteGroup("g"))
    with pytest.raises(UnknownMember):
        commit(host, "a", old, 0)
    host.join("a")
    host.settle(metadata)
    assert commit(host, "a", old, 0) == (("t-id", 0),)


@pytest.mark.parametrize("position", [Position(-1), Position(0, 0, "x" * 5000)])
def test_a_position_that_cannot_be_stored_is_refused(position):
    host, _ = stable("a")
    with pytest.raises(InvalidRequest):
        host.ask(Commit("g", "a", 99, {("t-id", 0): position}))


# --- what goes ---------------------------------------------------------------------------------------


def test_positions_go_with_their_topic_and_a_topic_made_again_begins_anew():
    """Rule G9."""
    host, metadata = stable("a")
    commit(host, "a", 99, 0)
    told = host.rebalance(remade(metadata, "t", 2))
    assert [type(event) for event in told] == [Released, Assigned]
    assert host.groups["g"].positions == {"t-again": {0: (0, -1, ""), 1: (0, -1, "")}}
    assert [holding.since_epoch for holding in host.groups["g"].held.values()] == [host.groups["g"].epoch] * 2
    assert commit(host, "a", 99, 0) == (("t-id", 0),)


def test_older_metadata_remove_nothing():
    """Rule G9: "unknown topic" is not "deleted"."""
    host = Host()
    host.join("a")
    host.settle(topics(5, t=4))
    commit(host, "a", 99, 0)
    assert host.ask(Rebalance("g", topics(4))) is False
    assert host.held() == {"a": ["t:0", "t:1", "t:2", "t:3"]}
    assert host.groups["g"].positions


def test_positions_that_an_administrator_set_are_as_new_as_the_metadata_they_were_set_in():
    """Rule G9."""
    host, _ = stable("a")
    host.ask(Leave("g", ["a"]))
    host.ask(ResetPositions("g", {("new-id", 0): Position(3)}, topics(8, t=4, new=1)))
    assert host.ask(Rebalance("g", topics(7, t=4))) is False
    assert host.ask(FetchPositions("g", [("new-id", 0)])).positions == {("new-id", 0): Position(3)}
    with pytest.raises(BrokerNotReady):
        host.ask(ResetPositions("g", {("t-id", 0): Position(3)}, topics(7, t=4)))


def test_positions_are_set_only_in_partitions_that_exist():
    host, metadata = stable("a")
    host.ask(Leave("g", ["a"]))
    with pytest.raises(UnknownPartition):
        host.ask(ResetPositions("g", {("t-id", 0): Position(3), ("t-id", 4): Position(3)}, metadata))
    with pytest.raises(UnknownTopic):
        host.ask(ResetPositions("g", {("u-id", 0): Position(3)}, metadata))
    assert not host.groups["g"].positions


def test_a_group_goes_when_it_was_empty_for_the_retention_time():
    """Rule G9."""
    host, _ = stable("a")
    host.join("b", group="active")
    host.ask(ClaimName("jobs", "workers"))
    host.now_ms += 100 * DAY_MS
    host.ask(Leave("g", ["a"]))
    host.now_ms += 90 * DAY_MS - 1
    assert host.ask(ExpireGroups(90 * DAY_MS)) == ()
    host.now_ms += 1
    assert host.ask(ExpireGroups(90 * DAY_MS)) == ("g",)
    assert set(host.groups) == {"active", "jobs"}


# --- administrators ----------------------------------------------------------------------------------


def test_a_group_with_members_is_neither_reset_nor_deleted_and_they_are_named():
    host, metadata = stable("a", client_id="billing", address="127.0.0.1")
    for request in (DeleteGroup("g"), ResetPositions("g", {("t-id", 0): Position(0)}, metadata)):
        with pytest.raises(GroupNotEmpty, match=r"billing at 127\.0\.0\.1"):
            host.ask(request)
    host.ask(Leave("g", ["a"]))
    host.ask(ResetPositions("g", {("t-id", 0): Position(42)}, metadata))
    assert host.ask(DescribeGroup("g")).positions == {("t-id", 0): Position(42)}
    host.ask(DeleteGroup("g"))
    assert not host.groups


def test_an_unknown_group_is_reported_by_name():
    for request in (DeleteGroup("g"), ResetPositions("g", {}, topics()), DescribeGroup("g")):
        with pytest.raises(UnknownGroup, match="'g' does not exist"):
            Host().ask(request)


def test_the_state_of_a_group_says_whether_partitions_are_on_their_way():
    host, metadata = stable("a")
    assert [tuple(group) for group in host.ask(ListGroups())] == [("g", "consumers", "stable", 1)]
    host.join("b")
    assert host.ask(DescribeGroup("g")).summary.state == "rebalancing"
    host.rebalance(metadata)
    assert host.ask(DescribeGroup("g")).summary.state == "rebalancing"
    host.settle(metadata)
    assert host.ask(DescribeGroup("g")).summary.state == "stable"
    host.ask(Leave("g", ["a", "b"]))
    assert host.ask(DescribeGroup("g")).summary.state == "empty"


# --- loading -----------------------------------------------------------------------------------------


def test_a_load_from_log_or_snapshot_makes_the_same_state():
    """Rules H2 and H7."""
    host, metadata = stable("a", "b")
    host.join("p", "q", group="patterns", to=("t",), pattern="t.*", metadata_version=1)
    host.join("gone", group="deleted")
    host.ask(Leave("deleted", ["gone"]))
    host.ask(DeleteGroup("deleted"))
    host.ask(ClaimName("jobs", "workers"))
    commit(host, "a", 99, 0)
    host.join("c")
    host.rebalance(metadata)
    host.join("d")
    assert host.groups["g"].revoked
    for loaded in (host.reloaded(), host.from_snapshot()):
        assert loaded.state.groups == host.machine.state.groups
        assert loaded.state.epoch == host.machine.state.epoch
        assert set(loaded.unbalanced()) == {"g", "patterns"}


def test_long_notes_wait_for_their_feature_level_and_are_split_so_that_each_event_fits_in_a_record():
    host, _ = stable("a", partitions=100)

    def events(note):
        positions = {("t-id", number): Position(1, note=note) for number in range(100)}
        return host.machine.decide(Commit("g", "a", host.machine.state.epoch, positions), 0).events

    widest = events("\N{DUCK}" * limits.NOTE_CHARACTERS_MAX)
    assert [number for each in widest for number in each.partitions] == list(range(100))
    assert max(len(CODEC.encode(each)) for each in widest) < 750_000
