"""Where a group begins in partitions that are younger than it (rule G10)."""

from millpond_broker.core.groups.events import Counted
from millpond_broker.core.groups.requests import Commit, FetchPositions, Leave, Rebalance
from millpond_broker.core.groups.state import BEGUN_PATTERNS_MAX, DELETED_NAMES_MAX, Position
from tests.support.fakes.group_host import Host, remade, topics

ALL = [("t-id", number) for number in range(4)]


def begun_in_the_first_of_two():
    host = Host()
    host.join("a")
    host.ask(Rebalance("g", topics(1, t=2)))
    host.ask(Commit("g", "a", host.groups["g"].epoch, {ALL[0]: Position(7)}))
    host.ask(Leave("g", ["a"]))
    return host


def test_only_added_partitions_begin_at_0_also_without_members():
    host = begun_in_the_first_of_two()
    assert host.from_snapshot().state.groups["g"].counted == {"t-id": 2}
    host.ask(Rebalance("g", topics(2, t=4)))
    assert host.ask(FetchPositions("g", ALL)).positions == {
        ALL[0]: Position(7),
        ALL[2]: Position(0),
        ALL[3]: Position(0),
    }


def test_the_number_of_partitions_is_forgotten_with_the_topic():
    host = begun_in_the_first_of_two()
    host.ask(Rebalance("g", topics(2)))
    assert host.groups["g"].counted == host.groups["g"].positions == {}


def test_a_topic_that_was_made_anew_without_members_begins_at_0():
    host = begun_in_the_first_of_two()
    host.ask(Rebalance("g", topics(2)))
    assert host.from_snapshot().state.groups["g"].named == {"t": "t-id"}
    anew = remade(topics(2), "t", 2)
    host.ask(Rebalance("g", anew))
    assert host.groups["g"].positions == {}, "nobody has asked for it"
    host.join("b")
    host.ask(Rebalance("g", anew))
    assert host.groups["g"].positions == {"t-again": {0: Position(0), 1: Position(0)}}


def test_only_so_many_names_of_deleted_topics_are_remembered():
    host = begun_in_the_first_of_two()
    for number in range(DELETED_NAMES_MAX + 5):
        host.machine.state.apply(Counted("g", f"id-{number}", 0, f"gone-{number}"))
    assert len(host.groups["g"].named) == DELETED_NAMES_MAX + 1
    assert host.groups["g"].named["t"] == "t-id"


def visit(host, pattern, known, *matches):
    host.join("a", to=matches, pattern=pattern, metadata_version=known.version)
    host.ask(Rebalance("g", known))
    host.ask(Leave("g", ["a"]))


def test_a_topic_that_came_to_match_without_members_begins_at_0_and_that_of_a_new_pattern_does_not():
    host = Host()
    visit(host, "t.*", topics(1, t=1, u=1), "t")
    assert host.from_snapshot().state.groups["g"].begun == ("t.*",)
    visit(host, "t.*", topics(2, t=1, u=1, t2=2), "t", "t2")
    visit(host, ".*", topics(2, t=1, u=1, t2=2), "t", "t2", "u")
    assert host.groups["g"].positions == {"t2-id": {0: Position(0), 1: Position(0)}}


def test_only_so_many_patterns_are_remembered():
    host, patterns = Host(), tuple(f"t|{number}" for number in range(BEGUN_PATTERNS_MAX + 2))
    for pattern in patterns:
        visit(host, pattern, topics(1, t=1), "t")
    assert host.groups["g"].begun == patterns[2:]
