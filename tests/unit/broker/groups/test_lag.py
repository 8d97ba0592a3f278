"""In which partitions a consumer group can be behind."""

from __future__ import annotations

from millpond.wire.companions import companion_id
from millpond_broker.core.groups.lag import Lag
from millpond_broker.core.groups.requests import Topic, Topics
from millpond_broker.core.groups.state import CONSUMERS, Group, Member, Position
from millpond_broker.groups.lag import _GroupMeasurement, _read_positions

TOPICS = Topics(1, {"orders": Topic("a", 2), "returns": Topic("b", 1)})


def group(*topics: str) -> Group:
    """It has committed offsets of both topics. Its member reads these, if there is one."""
    made = Group(CONSUMERS, None, positions={"a": {0: Position(5)}, "b": {0: Position(7)}})
    if topics:
        made.members["m"] = Member(1, topics, "", "balanced", 10_000, "", "")
    return made


def next_offsets(of, topics):
    return {
        partition: Position(*position).next_offset
        for partition, position in _read_positions(of, topics).items()
    }


def test_a_group_is_not_behind_in_topics_that_its_members_have_left() -> None:
    """themoah/klag#92: the lag of a topic that nobody read any more grew for days."""
    assert next_offsets(group("orders"), TOPICS) == {("a", 0): 5, ("a", 1): 0}


def test_a_topic_has_the_records_of_all_its_partitions_and_the_earliest_time() -> None:
    lags = {("a", 0): (2, 900), ("b", 0): (0, None), ("a", 1): (0, None), ("a", 2): (3, 700)}
    measurement = _GroupMeasurement(None, "g", group(), {}, lags, 0.0)
    assert dict(measurement.lags_by_topic()) == {"a": Lag(5, 700), "b": Lag(0, None)}


def test_a_group_without_members_is_behind_in_all_that_it_has_read() -> None:
    """seglo/kafka-lag-exporter#36: the lag vanished with the last member, just when it mattered."""
    assert next_offsets(group(), TOPICS) == {("a", 0): 5, ("a", 1): 0, ("b", 0): 7}


def test_a_stopped_group_is_behind_in_a_new_priority_but_not_in_a_namesake() -> None:
    main, namesake = bytes(16).hex(), bytes(range(16)).hex()
    low = companion_id(b"x" * 16, bytes(16)).hex()
    topics = Topics(1, {"a": Topic(main, 1), "a.low": Topic(low, 1), "a.high": Topic(namesake, 1)})
    stopped = Group(CONSUMERS, 0, positions={main: {0: Position(5)}})
    assert next_offsets(stopped, topics) == {(main, 0): 5, (low, 0): 0}
