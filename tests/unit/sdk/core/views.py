"""Builds what a client knows of a cluster."""

from __future__ import annotations

from millpond._core.cluster_view import (
    BrokerView,
    ClusterUpdate,
    PartitionView,
    TopicView,
)

CLUSTER = b"c" * 16


def broker(number: int) -> BrokerView:
    return BrokerView(number, f"b{number}:7070", "", "running", 1, "1")


def topic(name: str, *leaders: int | None, generation: int = 0) -> TopicView:
    partitions = tuple(
        PartitionView(number, leader, 0, 0, (1, 2, 3), (1, 2, 3), ()) for number, leader in enumerate(leaders)
    )
    return TopicView(name, f"{name}{generation}".encode().ljust(16, b"."), partitions, 3, 2, {})


def update(
    version: int,
    *topics: TopicView,
    whole: bool = False,
    removed: tuple[bytes, ...] = (),
    cluster: bytes = CLUSTER,
) -> ClusterUpdate:
    brokers = (broker(1), broker(2), broker(3))
    return ClusterUpdate(whole, cluster, version, 1, brokers, topics, removed, 1 << 20)
