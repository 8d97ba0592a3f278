"""Which settings a queue of tasks copies to its rate topics (rule J18). `queues/registry.py` stores them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from millpond.wire.rate_topics import main_topic_of
from millpond_broker.core.metadata.commands import SetQueue
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.settings import QueueSettings, changed, new_settings, to_pairs

WEBHOOK_KEYS: Final = frozenset(("webhook", "webhook_secret"))
_NOT_COPIED: Final = frozenset(("seen", "since", "abandoned", "order"))  # an order would break a `limit`


def main_settings(image: MetadataImage, topic: TopicImage, group: str) -> QueueSettings | None:
    """Return the settings of the queue that this group belongs to, if it is the group of a rate topic."""
    main = main_topic_of(group) if group == topic.name else None
    if main is None or main not in image.topic_ids:
        return None
    return image.topics[image.topic_ids[main]].queues.get(main)


def copy_command(image: MetadataImage, topic: TopicImage, group: str, keys: Iterable[str]) -> SetQueue:
    """Return the command that gives a rate topic its queue's values for these keys. It may be empty."""
    source = main_settings(image, topic, group)
    # A restore and a promotion bring each topic's own settings.
    if source is None or topic.config.restoring or not image.role.is_primary:
        return SetQueue(topic.topic_id, group)
    copied = set(keys) - _NOT_COPIED
    if copied & WEBHOOK_KEYS:
        copied |= WEBHOOK_KEYS
    if topic.queues.get(group, new_settings(image.queue_defaults, topic.name)).order != "none":
        copied.discard("fair")  # the two exclude each other
    put = tuple((key, text) for key, text in to_pairs(source) if key in copied)
    return SetQueue(topic.topic_id, group, put, tuple(sorted(copied - dict(put).keys())))


def initial_settings(image: MetadataImage, topic: TopicImage, group: str) -> QueueSettings:
    """Return the settings of a new queue. A rate topic starts from its queue's, except for the queue defaults
    of a pattern that singles it out.
    """
    defaults = new_settings(image.queue_defaults, topic.name)
    source = main_settings(image, topic, group)
    if source is None:
        return defaults
    keys = differing_keys(defaults, source)
    if defaults is not new_settings(image.queue_defaults, main_topic_of(group) or ""):
        keys -= dict(to_pairs(defaults)).keys()
    command = copy_command(image, replace(topic, queues={}), group, keys)
    return changed(defaults, command.set, command.unset)


def differing_keys(first: QueueSettings, second: QueueSettings) -> set[str]:
    """Return the keys whose values differ."""
    return {key for key, _ in set(to_pairs(first)) ^ set(to_pairs(second))}
