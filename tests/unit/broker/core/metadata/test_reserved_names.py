"""Names with two underscores are reserved, but for Debezium's heartbeats from their level on (rule H1)."""

from __future__ import annotations

from dataclasses import replace

from millpond_broker.core.metadata.apply import from_snapshot, to_snapshot
from millpond_broker.core.metadata.stored_levels import DEBEZIUM_LEVEL
from tests.support.builders.metadata import topic
from tests.unit.broker.core.metadata.levels import at_level

HEARTBEATS = replace(topic("heartbeats", (1,)), name="__debezium-heartbeat.shop")


def test_below_their_level_heartbeats_are_refused_as_by_older_brokers() -> None:
    refused = at_level(DEBEZIUM_LEVEL - 1).refused(HEARTBEATS)
    assert "starts with __, which is kept for internal topics" in str(refused.error)


def test_from_their_level_on_only_other_names_are_refused() -> None:
    cluster = at_level(DEBEZIUM_LEVEL)
    assert "internal" in str(cluster.refused(replace(HEARTBEATS, name="__groups")).error)
    cluster.must(HEARTBEATS)
    assert HEARTBEATS.name in from_snapshot(to_snapshot(cluster.image)).topic_ids
