"""The upgrade to level 27 takes the throttles of rebalances out of `catch_up_rate` (rule 79)."""

import pytest

from millpond.wire.feature_levels import MOVE_THROTTLE_LEVEL
from millpond_broker.core.metadata.apply import from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import (
    BrokerStart,
    RaiseFeatureLevel,
    Reassignment,
    ReassignPartitions,
    SetTopicConfig,
)
from tests.support.builders.metadata import cluster, id_of, topic

T = id_of("t")


def raise_to(c, level):
    starts = tuple(BrokerStart(key, broker.epoch) for key, broker in c.image.brokers.items())
    for each in range(c.image.feature_level + 1, level + 1):
        c.must(RaiseFeatureLevel(each, starts))


@pytest.mark.parametrize(
    ("stored", "limit", "throttle"), [(10**18 + 5001, None, 5001), (101, None, 101), (5000, 5000, 0)]
)
def test_a_throttle_goes_to_the_running_moves_and_a_limit_stays(stored, limit, throttle):
    c = cluster(1, 2)
    raise_to(c, MOVE_THROTTLE_LEVEL - 1)
    c.must(topic("t", (1,), (1,)))
    c.must(SetTopicConfig(T, (("catch_up_rate", str(stored)),), ()))
    c.must(ReassignPartitions((Reassignment(T, 0, (1, 2), c.image.topics[T].partitions[0].partition_epoch),)))
    raise_to(c, MOVE_THROTTLE_LEVEL)
    assert from_snapshot(to_snapshot(c.image)) == c.image
    after = c.image.topics[T]
    assert (after.config.catch_up_rate, [each.throttle for each in after.partitions]) == (
        limit,
        [throttle, 0],
    )
