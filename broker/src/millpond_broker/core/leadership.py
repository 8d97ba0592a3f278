"""What a coordinator knows about its own election, so that it repeats no number of a lost log (rule H9)."""

from __future__ import annotations

from typing import NamedTuple

from millpond_broker.core.metadata.commands import LEADERSHIP_LEVEL
from millpond_broker.core.metadata.image import MetadataImage


class Leadership(NamedTuple):
    """Two leader epochs of a coordinator's partition. They come from the metadata, which never repeat one."""

    epoch: int = 0
    """The epoch in which this coordinator leads."""
    recovering_epoch: int = 0
    """The latest epoch whose leader may have lacked committed events, or 0. At most `epoch`."""


def leadership_of(image: MetadataImage, topic_id: bytes, number: int, leader_epoch: int) -> Leadership:
    """Describe the leadership of a partition in this epoch.

    Both epochs are 0 while older brokers may lead next, which could not load events that have them.
    """
    if image.feature_level < LEADERSHIP_LEVEL:
        return Leadership()
    recovering_epoch = image.topics[topic_id].partitions[number].recovering_epoch or 0
    # The metadata may already describe a successor.
    return Leadership(leader_epoch, min(recovering_epoch, leader_epoch))
