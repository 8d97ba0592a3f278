"""Metadata at a feature level."""

from __future__ import annotations

from millpond_broker.core.metadata.commands import (
    BrokerStart,
    RaiseFeatureLevel,
)
from tests.support.builders.metadata import Cluster, cluster, topic


def at_level(level: int) -> Cluster:
    made = cluster(1)
    for each in range(2, level + 1):
        made.must(RaiseFeatureLevel(each, (BrokerStart(1, made.image.brokers[1].epoch),)))
    made.must(topic("emails", (1,)))
    return made
