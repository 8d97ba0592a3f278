"""Where a group begins in partitions that are younger than it (rule G10)."""

from millpond_broker.core.groups.requests import Commit, FetchPositions, Leave, Rebalance
from millpond_broker.core.groups.state import Position
from tests.unit.core.groups.hosting import Host, topics

ALL = [("t-id", number) for number in range(4)]


def begun_in_the_first_of_two():
    host = Host()
    host.join("a")
    host.ask(Rebalance("g", topics(1, t=2), counts_partitions=True))
    host.ask(Commit("g", "a", host.groups["g"].epoch, {ALL[0]: Position(7)}))
    host.ask(Leave("g", ["a"]))
    return host


def test_only_added_partitions_begin_at_0_also_without_members():
    host = begun_in_the_first_of_two()
    assert host.from_snapshot().state.groups["g"].counted == {"t-id": 2}
    host.ask(Rebalance("g", topics(2, t=4), counts_partitions=True))
    assert host.ask(FetchPositions("g", ALL)) == {
        ALL[0]: Position(7),
        ALL[2]: Position(0),
        ALL[3]: Position(0),
    }


def test_the_number_of_partitions_is_forgotten_with_the_topic():
    host = begun_in_the_first_of_two()
    host.ask(Rebalance("g", topics(2), counts_partitions=True))
    assert host.groups["g"].counted == host.groups["g"].positions == {}
