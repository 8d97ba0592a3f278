"""Chooses the replica that `fetcher` reads from, for a consumer with `read_from="nearest"`."""

from __future__ import annotations

from typing import Final

from millpond._core.cluster_view import ClusterView
from millpond.wire.records.record import TopicPartition

AGAIN_SECONDS: Final = 30.0
"""How long to read from the leader after a follower did not serve a partition."""


def nearest(view: ClusterView, key: TopicPartition, rack: str) -> int | None:
    """Return the leader if it is in this rack, or else an in-sync replica in the rack, or None. If the rack
    has several in-sync replicas, partitions are spread over them.
    """
    partition = view.topics[key.topic].partitions[key.partition]
    in_rack = [
        broker.id
        for broker in map(view.brokers.get, sorted(partition.isr))
        if broker is not None and broker.rack == rack and broker.state == "running"
    ]
    if not in_rack:
        return None
    if partition.leader in in_rack:
        return partition.leader
    return in_rack[key.partition % len(in_rack)]
