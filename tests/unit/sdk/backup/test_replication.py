"""How many replicas a restored or mirrored topic gets."""

from __future__ import annotations

import pytest

from millpond._core.cluster_view import BrokerView, ClusterView, PartitionView, TopicView
from millpond.backup._installing import replication_for


def view_with(*, holds=False, **third):
    """Two running voters, and a third broker that is down."""
    brokers = {number: BrokerView(number, "", "", "running", 0, "", voter=True) for number in (1, 2)}
    brokers[3] = BrokerView(3, "", "", "fenced", 0, "", **third)
    replicas = (1, 3) if holds else (1, 2)
    topic = TopicView("t", b"", (PartitionView(0, 1, 0, 0, replicas, (1,), ()),), 2, 1, {})
    return ClusterView(brokers=brokers, topics={"t": topic})


@pytest.mark.parametrize(
    ("third", "replicas"),
    [({"voter": True}, 3), ({"holds": True}, 3), ({}, 2), ({"voter": True, "leaving": True}, 2)],
)
def test_a_broker_that_is_down_counts_unless_it_has_left(third, replicas):
    assert replication_for(view_with(**third), {"replicas": 3, "min_insync": 2}) == (replicas, 2)


def test_a_topic_needs_no_more_than_a_majority_while_too_few_brokers_run():
    assert replication_for(view_with(voter=True), {"replicas": 3, "min_insync": 3}) == (3, 2)
