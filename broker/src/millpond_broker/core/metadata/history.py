"""Attaches to each image what the latest commands changed about brokers and partitions.

A subscriber may get one image for several commands. The history lets it tell their changes apart.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from millpond_broker.core.metadata.commands import Command, Undecodable
from millpond_broker.core.metadata.image import Change, History, MetadataImage, differing
from millpond_broker.core.metadata.topic_changes import changed_topics

CHANGES_KEPT: Final = 64
PARTITIONS_KEPT: Final = 30_000
"""The bounds of the history. A subscriber that skips more than this has a gap."""


def with_history(
    before: MetadataImage, after: MetadataImage, command: Command | Undecodable, *, is_event: bool
) -> MetadataImage:
    """Return `after` with the history of `before`, extended by the command that led from one to the other.

    `is_event`: the command is kept even if it has changed nothing.
    """
    history = before.history or History(before.version, ())
    partitions = tuple(
        (new, number, old.partitions[number], new.partitions[number])
        for topic_id in changed_topics(before, after)
        if (old := before.topics.get(topic_id)) and (new := after.topics.get(topic_id))
        for number in differing(new.partitions, old.partitions)
        if number < len(old.partitions)
    )
    has_new_members = before.brokers is not after.brokers or before.voters is not after.voters
    has_new_erasures = before.erasures is not after.erasures
    has_new_controller = before.controller_epoch != after.controller_epoch
    if is_event or partitions or has_new_members or has_new_erasures or has_new_controller:
        changes = (*history.changes, Change(command, _members(before), _members(after), partitions))
        history = History(history.after_index, changes)
        while len(history.changes) > 1 and _is_too_long(history.changes):
            history = History(history.changes[0].after.version, history.changes[1:])
    return replace(after, history=history)


def _is_too_long(changes: tuple[Change, ...]) -> bool:
    return len(changes) > CHANGES_KEPT or sum(len(each.partitions) for each in changes) > PARTITIONS_KEPT


def _members(image: MetadataImage) -> MetadataImage:
    """Return only the brokers, voters, controller and erasures of an image, so that the rest can be freed."""
    return MetadataImage(
        version=image.version,
        voters=image.voters,
        controller_id=image.controller_id,
        controller_epoch=image.controller_epoch,
        brokers=image.brokers,
        erasures=image.erasures,
    )
