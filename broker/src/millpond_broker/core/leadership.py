"""The leader epochs of a partition, and in which of them its log may have lost records (rule H9).

A coordinator's log can lose its end like any other log. A number that has left the coordinator, such as a
producer id or a schema id, must not be given out again after that. So the machines of transactions and
schemas store these epochs, and notice a possible loss by them. `transactions/coordinator.py` and
`schemas/registry.py` read the epochs from the metadata with this module.
"""

from __future__ import annotations

from typing import NamedTuple

from millpond_broker.core.metadata.image import MetadataImage


class Leadership(NamedTuple):
    """Leader epochs of a partition. They come from the metadata, which never use an epoch twice."""

    epoch: int = 0
    """The epoch in which the partition's leader leads."""
    loss_epoch: int = 0
    """The latest epoch whose leader may have lacked committed records, or 0."""
    recovering_epoch: int = 0
    """Like `loss_epoch`, but only elections in doubt count, and a mere power loss does not (rule 50)."""


def leadership_of(image: MetadataImage, topic_id: bytes, number: int, leader_epoch: int) -> Leadership:
    """Describe the leadership of a coordinator's partition, as its leader in `leader_epoch` sees it."""
    partition = image.topics[topic_id].partitions[number]
    # The metadata may already describe the next leader, whose losses are not this leader's.
    return Leadership(
        epoch=leader_epoch,
        loss_epoch=min(partition.loss_epoch, leader_epoch),
        recovering_epoch=min(partition.recovering_epoch or 0, leader_epoch),
    )


def latest_leadership(image: MetadataImage, topic_id: bytes, number: int) -> Leadership | None:
    """Describe the latest leadership of any partition; None if the partition does not exist.

    While the partition has no leader, `loss_epoch` may be the epoch that has not begun yet.
    """
    topic = image.topics.get(topic_id)
    if topic is None or number >= len(topic.partitions):
        return None
    partition = topic.partitions[number]
    return Leadership(partition.leader_epoch, partition.loss_epoch, partition.recovering_epoch or 0)
