"""A move has its throttle until it ends. The upgrade takes throttles out of `catch_up_rate` (rule 79)."""

import pytest

from millpond_broker.core.metadata.apply import from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import (
    BrokerStart,
    RaiseFeatureLevel,
    Reassignment,
    ReassignPartitions,
    SetTopicConfig,
)
from millpond_broker.core.metadata.stored_levels import MOVE_THROTTLE_LEVEL
from tests.support.builders.metadata import cluster, id_of, topic
from tests.support.builders.replicas import ORDERS, replicated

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


def test_a_move_keeps_its_throttle_through_changes_of_the_isr_and_the_leader():
    c = replicated(1, 2, 3, 4, 5, level=MOVE_THROTTLE_LEVEL)
    c.must(topic("orders", (1, 2, 3)))
    c.must(
        ReassignPartitions((Reassignment(ORDERS, 0, (1, 4, 5), c.partition("orders").partition_epoch, 1000),))
    )
    assert c.in_sync(1, 2, 3, 4) is None
    for broker_id in (1, 2, 3, 4):
        c.fence(broker_id)
        assert c.partition("orders").throttle == 1000
    c.unfence(4)
    assert (c.partition("orders").leader, c.partition("orders").throttle) == (4, 1000)
