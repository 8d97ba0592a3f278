"""Which broker coordinates a group."""

from __future__ import annotations

from millpond._core.cluster_view import BrokerView, ClusterView, PartitionView, TopicView
from millpond._transport.consumer.membership import coordinator_of
from millpond.wire.partitioner import partition_for

BROKERS = {number: BrokerView(number, f"b{number}:7070", "", "running", 1, "1") for number in (1, 2, 3)}


def cluster(leaders):
    partitions = tuple(
        PartitionView(number, leader, 1, 1, (1, 2, 3), (1, 2, 3), ()) for number, leader in enumerate(leaders)
    )
    return ClusterView(
        brokers=BROKERS, topics={"__groups": TopicView("__groups", b"g", partitions, 3, 2, {})}
    )


def test_the_coordinator_leads_the_partition_of_the_group():
    """Rule G1."""
    leaders = [1 + number % 3 for number in range(16)]
    for group in ("billing", "g", "überall"):
        assert coordinator_of(cluster(leaders), group) == leaders[partition_for(group.encode(), 16)]
    assert coordinator_of(cluster([None] * 16), "billing") is None


def test_any_broker_that_runs_is_asked_first_in_a_new_cluster():
    brokers = BROKERS | {1: BROKERS[1]._replace(state="fenced"), 3: BROKERS[3]._replace(state="stopping")}
    assert coordinator_of(ClusterView(brokers=brokers), "billing") == 2
    assert coordinator_of(ClusterView(), "billing") is None
