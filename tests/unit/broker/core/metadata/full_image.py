"""An image in which every field has something."""

from __future__ import annotations

from millpond_broker.core.metadata.apply import (
    MetadataImage,
)
from millpond_broker.core.metadata.commands import (
    AllocateProducerIds,
    ChangePartitions,
    ClaimController,
    Command,
    DeleteTopic,
    InitCluster,
    SetTopicConfig,
    Voter,
)
from tests.support.builders.metadata import (
    CLUSTER,
    Cluster,
    change,
    disk_of,
    id_of,
    registration,
    topic,
)


def lived() -> MetadataImage:
    """An image in which every field has something."""
    c = Cluster()
    commands: list[Command] = [
        InitCluster(CLUSTER, (Voter(2, disk_of(2)), Voter(1, disk_of(1)))),
        registration(2),
        registration(1),
        registration(3),
        ClaimController(1, 3),
        topic("orders", (1, 2, 3), (2, 3, 1), min_insync=3, config={"segment_ms": "7", "flush": "interval"}),
        topic("billing", (1,), config={"retention_ms": "-1"}),
        topic("billing", (1,)),
        SetTopicConfig(id_of("orders"), (("retention_bytes", "9"),), ()),
        AllocateProducerIds(1, 3, 1000),
        DeleteTopic(id_of("gone")),
        registration(2, start=2),
    ]
    for command in commands:
        c.do(command)
    old = c.partition("orders")
    c.do(ChangePartitions((change("orders", old, leader=None), change("gone", old))))
    return c.image
