"""A log that has lost records which a consumer has read."""

from __future__ import annotations

from millpond._core.consumer.fetch_buffer import FetchedDivergence
from millpond.wire.records.record import TopicPartition
from tests.support.fakes.leader import Leader, Log, cluster
from tests.unit.sdk.core.consumer.fetching import exchange, fetcher, opened, values


def test_records_that_replaced_lost_ones_are_read_from_where_the_log_diverged() -> None:
    """Even if the log has grown beyond the position again, so that no offset is out of range."""
    made, log = fetcher(), Log()
    for value in (b"a", b"b", b"c"):
        log.append(value)
    session, leader = opened(made), Leader({0: log})
    exchange(made, session, leader)
    assert values(made) == [b"a", b"b", b"c"]
    log.lose(1)
    for value in (b"x", b"y", b"z"):
        log.append(value)
    made.lost(session, None, 1.0)
    session, leader = opened(made, now=9.0), Leader({0: log})
    exchange(made, session, leader, 9.0)
    assert made.replan
    made.plan(cluster(1), 9.0)
    exchange(made, session, leader, 9.0)
    item = made.pop(9.0)
    assert isinstance(item, FetchedDivergence)
    assert (item.offset, item.resumed_at) == (3, 1)
    assert values(made) == [b"x", b"y", b"z"]


def test_a_position_that_was_chosen_is_not_compared_with_the_log() -> None:
    made, log = fetcher(), Log()
    log.append(b"a")
    session, leader = opened(made), Leader({0: log})
    exchange(made, session, leader)
    made.seek(TopicPartition("t", 0), 7)
    made.plan(cluster(1), 0.0)
    assert [start.leader_epoch for start in session.starts] == [None]
    made.seek(TopicPartition("t", 0), 0)
    made.plan(cluster(1), 0.0)
    exchange(made, session, leader)
    made.seek(TopicPartition("t", 0), 1)
    made.plan(cluster(1), 0.0)
    assert [start.leader_epoch for start in session.starts] == [0], "it was read"
