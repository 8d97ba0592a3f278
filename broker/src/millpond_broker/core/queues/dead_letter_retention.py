"""The dead-letter topics of priorities, such as `emails.low.dlq`, take the retention of `emails.dlq`
(rule Q8). They get it when they are created, and whenever it is set.
"""

from __future__ import annotations

from typing import Final

from millpond.wire.companions import DEAD_LETTERS
from millpond_broker.core.access.rules import is_tenant
from millpond_broker.core.cluster.companions import companions_of, owner_of
from millpond_broker.core.metadata.commands import SetTopicConfig
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.queues.pending_dead_letters import RETENTION_MS

SETTINGS: Final = ("retention_ms", "retention_bytes", "segment_ms", "segment_bytes")
"""Retention deletes whole segments, so their limits are part of it."""


def initial_retention(image: MetadataImage, source_id: bytes) -> dict[str, str]:
    """Return the settings of a new dead-letter topic for the messages of this topic."""
    source = image.topics.get(source_id)
    main = None if source is None else _main_dead_letters(image, source)
    if main is None:
        return {"retention_ms": str(RETENTION_MS)}
    return {key: text for key, text in main.config_set if key in SETTINGS}


def retention_changes(image: MetadataImage, change: SetTopicConfig) -> list[SetTopicConfig]:
    """Return the changes that the priorities' dead-letter topics inherit from a change of `TOPIC.dlq`."""
    changed = image.topics.get(change.topic_id)
    if changed is None or not changed.name.endswith(DEAD_LETTERS):
        return []
    owner_id = image.topic_ids.get(changed.name.removesuffix(DEAD_LETTERS))
    values = tuple((key, text) for key, text in change.set if key in SETTINGS)
    unset = tuple(key for key in change.unset if key in SETTINGS)
    if owner_id is None or not (values or unset):
        return []
    return [
        SetTopicConfig(topic.topic_id, values, unset)
        for topic in companions_of(image, image.topics[owner_id])
        if topic.name.endswith(DEAD_LETTERS) and _main_dead_letters(image, topic) is changed
    ]


def retention_extension(image: MetadataImage, topic_id: bytes) -> SetTopicConfig | None:
    """Return the change for a dead-letter topic that still has the default retention although `TOPIC.dlq`
    has a longer one: an older broker created it, or `TOPIC.dlq` was created later. It never shortens one.
    """
    topic = image.topics.get(topic_id)
    if topic is None or not topic.name.endswith(DEAD_LETTERS) or topic.config.retention_ms != RETENTION_MS:
        return None
    main = _main_dead_letters(image, topic)
    if main is None:
        return None
    if main.config.retention_bytes is not None and topic.config.retention_bytes is None:
        return None  # copying the size limit could delete letters, and omitting it could fill the disk
    retention_ms = main.config.retention_ms
    if retention_ms is not None and retention_ms <= RETENTION_MS:
        return None
    return SetTopicConfig(topic_id, (("retention_ms", str(retention_ms or -1)),), ())


def _main_dead_letters(image: MetadataImage, topic: TopicImage) -> TopicImage | None:
    """Return `TOPIC.dlq` for a priority topic of TOPIC or for its dead-letter topic, if brokers use it."""
    owner = owner_of(image, topic)
    main = image.topics.get(image.topic_ids.get(owner.name + DEAD_LETTERS, b""))
    if main is None or topic.name.startswith(main.name) or main.config.cleanup_policy != "delete":
        return None
    belongs_to_tenant = owner_of(image, main) is main and is_tenant(image.access.rights, owner.name)
    return None if belongs_to_tenant else main
