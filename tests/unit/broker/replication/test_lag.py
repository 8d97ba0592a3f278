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

SENT_AT = [[100, 170, 130], [500, 500], [900]]
"""Timestamps of the records of each batch, in ms from their arrival. Within a second, they are believed."""
TIMES = [time for batch in SENT_AT for time in batch]


async def filled(cluster: Brokers) -> int:
    """Produce the batches, and return the time of that."""
    await cluster.create()
    leader = cluster.leader().partition()
    now_ms = leader._clock.now_ms()
    for batch in SENT_AT:
        times = [now_ms + time for time in batch]
        leader.produce(bytes(encode_batch([b"x"] * len(times), times).data), Acks.ALL, None)
    await cluster.settled()
    return now_ms


async def test_the_lag_counts_from_the_position_to_the_high_watermark() -> None:
    """Its time is that of the first uncommitted record, also in the middle of a batch."""
    async with brokers() as cluster:
        now_ms = await filled(cluster)
        leader = cluster.leader().partition()
        for offset, timestamp in enumerate(TIMES):
            assert lag_at(leader, offset) == Lag(len(TIMES) - offset, now_ms + timestamp)
        assert lag_at(leader, len(TIMES)) == lag_at(leader, 1_000_000) == Lag(0, None)
        deletion.trim(leader, 4)
        assert lag_at(leader, 0) == lag_at(leader, 4) == Lag(2, now_ms + 500)


async def test_replicas_that_do_not_lead_tell_no_lag() -> None:
    async with brokers() as cluster:
        now_ms = await filled(cluster)
        leader = cluster.leader()
        other = next(node for node in cluster.nodes.values() if node is not leader)
        with pytest.raises(NotLeader):
            lag_at(other.partition(), 0)
        positions = [ReadPosition(TOPIC, 0, 5), ReadPosition(TOPIC, 7, 0), ReadPosition(b"?" * 16, 0, 0)]
        assert await LagReader(other.partitions).lags_at(positions) == [None, None, None]
        assert await LagReader(leader.partitions).lags_at(positions) == [Lag(1, now_ms + 900), None, None]


async def test_the_lag_is_the_same_however_often_it_is_asked() -> None:
    """What the reader remembers of one position is right for the next ones."""
    async with brokers() as cluster:
        now_ms = await filled(cluster)
        leader = cluster.leader()
        reader = LagReader(leader.partitions)
        for offset in (0, 1, 2, 3, 4, 5, 4, 3, 0):
            found = await reader.lags_at([ReadPosition(TOPIC, 0, offset)])
            assert found == [Lag(len(TIMES) - offset, now_ms + TIMES[offset])]


def test_a_record_with_a_time_in_the_future_does_not_wait() -> None:
    assert Lag(1, 5000).seconds(7500) == 2.5
    assert Lag(1, 5000).seconds(4000) == Lag(0, None).seconds(4000) == 0
