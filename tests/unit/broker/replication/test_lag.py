"""The lag of a reader, as the leader of a partition tells it (rule G8)."""

from __future__ import annotations

import pytest

from millpond.wire.errors import NotLeader
from millpond.wire.records.batch import encode_batch
from millpond_broker.core.groups.lag import Lag, ReadPosition
from millpond_broker.core.replication.leader import Acks
from millpond_broker.replication import deletion
from millpond_broker.replication.lag import LagReader, lag_at
from tests.support.fakes.brokers import TOPIC, Brokers, brokers

pytestmark = pytest.mark.virtual_time

SENT_AT = [[1000, 1700, 1300], [5000, 5000], [9000]]
"""Timestamps of the records of each batch."""
TIMES = [time for batch in SENT_AT for time in batch]


async def filled(cluster: Brokers) -> None:
    await cluster.create()
    leader = cluster.leader().partition()
    for times in SENT_AT:
        leader.produce(bytes(encode_batch([b"x"] * len(times), times).data), Acks.ALL, None)
    await cluster.settled()


async def test_the_lag_counts_from_the_position_to_the_high_watermark() -> None:
    """Its time is that of the first uncommitted record, also in the middle of a batch."""
    async with brokers() as cluster:
        await filled(cluster)
        leader = cluster.leader().partition()
        for offset, timestamp in enumerate(TIMES):
            assert lag_at(leader, offset) == Lag(len(TIMES) - offset, timestamp)
        assert lag_at(leader, len(TIMES)) == lag_at(leader, 1_000_000) == Lag(0, None)
        deletion.trim(leader, 4)
        assert lag_at(leader, 0) == lag_at(leader, 4) == Lag(2, 5000)


async def test_replicas_that_do_not_lead_tell_no_lag() -> None:
    async with brokers() as cluster:
        await filled(cluster)
        leader = cluster.leader()
        other = next(node for node in cluster.nodes.values() if node is not leader)
        with pytest.raises(NotLeader):
            lag_at(other.partition(), 0)
        positions = [ReadPosition(TOPIC, 0, 5), ReadPosition(TOPIC, 7, 0), ReadPosition(b"?" * 16, 0, 0)]
        assert await LagReader(other.partitions).lags_at(positions) == [None, None, None]
        assert await LagReader(leader.partitions).lags_at(positions) == [Lag(1, 9000), None, None]


async def test_the_lag_is_the_same_however_often_it_is_asked() -> None:
    """What the reader remembers of one position is right for the next ones."""
    async with brokers() as cluster:
        await filled(cluster)
        leader = cluster.leader()
        reader = LagReader(leader.partitions)
        for offset in (0, 1, 2, 3, 4, 5, 4, 3, 0):
            found = await reader.lags_at([ReadPosition(TOPIC, 0, offset)])
            assert found == [Lag(len(TIMES) - offset, TIMES[offset])]


def test_a_record_with_a_time_in_the_future_does_not_wait() -> None:
    assert Lag(1, 5000).seconds(7500) == 2.5
    assert Lag(1, 5000).seconds(4000) == Lag(0, None).seconds(4000) == 0
