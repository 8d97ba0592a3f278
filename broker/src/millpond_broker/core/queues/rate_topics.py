"""Which settings a queue of tasks copies to its rate topics (rule J18). `queues/registry.py` stores those of
the queue, and `serving/admin_topics.py` those of its topic.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.rate_topics import main_topic_of, rate_topics_of
from millpond_broker.core.cluster.companions import companions_of
from millpond_broker.core.metadata.commands import SetQueue, SetTopicConfig
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.dead_letter_retention import SETTINGS as RETENTION_KEYS
from millpond_broker.core.queues.settings import QueueSettings, changed, new_settings, to_pairs

WEBHOOK_KEYS: Final = frozenset(("webhook", "webhook_secret"))
_NOT_COPIED: Final = frozenset(("seen", "since", "abandoned", "order", "on_dead", "depth_per_key"))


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


def inherited_retention(image: MetadataImage, name: str) -> dict[str, str]:
    """Return the retention settings that a new topic with this name takes from its queue's main topic."""
    main = image.topics.get(image.topic_ids.get(main_topic_of(name) or "", b""))
    if main is None or main.config.restoring or not image.role.is_primary:
        return {}
    return {key: text for key, text in main.config_set if key in RETENTION_KEYS}


def forwarded_retention(
    image: MetadataImage, main: TopicImage, change: SetTopicConfig
) -> list[SetTopicConfig]:
    """Return the changes that a queue's rate topics and their priority topics take from its main topic."""
    values = tuple((key, text) for key, text in change.set if key in RETENTION_KEYS)
    unset = tuple(key for key in change.unset if key in RETENTION_KEYS)
    if not (values or unset) or main.config.restoring or not image.role.is_primary:
        return []
    rated = [image.topics[image.topic_ids[name]] for name in rate_topics_of(main.name, image.topic_ids)]
    return [
        SetTopicConfig(topic.topic_id, values, unset)
        for root in rated
        for topic in (root, *companions_of(image, root))
        if not (topic.name.endswith(DEAD_LETTERS) or topic.config.restoring)
    ]


def differing_keys(first: QueueSettings, second: QueueSettings) -> set[str]:
    """Return the keys whose values differ."""
    return {key for key, _ in set(to_pairs(first)) ^ set(to_pairs(second))}
