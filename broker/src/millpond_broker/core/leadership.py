"""What a coordinator knows about elections, so that it relies on no log that may have lost its end (H9)."""

from __future__ import annotations

from typing import NamedTuple

from millpond_broker.core.metadata.commands import LEADERSHIP_LEVEL
from millpond_broker.core.metadata.image import MetadataImage


class Leadership(NamedTuple):
    """Leader epochs of a partition. They come from the metadata, which never repeat one."""

    epoch: int = 0
    """The epoch in which its leader leads."""
    loss_epoch: int = 0
    """The latest epoch whose leader may have lacked committed records, or 0."""
    recovering_epoch: int = 0
    """The latest of those that began with an election in doubt, and not just after a power loss (rule 50)."""


def leadership_of(image: MetadataImage, topic_id: bytes, number: int, leader_epoch: int) -> Leadership:
    """Describe the leadership of a coordinator's partition in this epoch.

    All epochs are 0 while older brokers may lead next, which could not load events that have them.
    """
    if image.feature_level < LEADERSHIP_LEVEL:
        return Leadership()
    partition = image.topics[topic_id].partitions[number]
    # The metadata may already describe a successor.
    return Leadership(
        epoch=leader_epoch,
        loss_epoch=min(partition.loss_epoch, leader_epoch),
        recovering_epoch=min(partition.recovering_epoch or 0, leader_epoch),
    )


def latest_leadership(image: MetadataImage, topic_id: bytes, number: int) -> Leadership | None:
    """Describe the latest leadership of any partition; None if the partition does not exist.

    Without a leader, `loss_epoch` may be the next epoch.
    """
    topic = image.topics.get(topic_id)
    if topic is None or number >= len(topic.partitions):
        return None
    partition = topic.partitions[number]
    return Leadership(partition.leader_epoch, partition.loss_epoch, partition.recovering_epoch or 0)
