"""The handlers of commands about the queue groups of topics, and the checks that keep compaction away from
queues (rule 34).

The checks are also used before a command is proposed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from millpond.wire.companions import PRIORITIES
from millpond.wire.errors import InvalidConfig, InvalidRequest, UnknownGroup, UnknownTopic
from millpond.wire.names import check_group_name
from millpond_broker.core.metadata.commands import ChangePausedKeys, DeleteQueue, SetQueue, SetQueueDefaults
from millpond_broker.core.metadata.image import MetadataImage, TopicImage, frozen
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.stored_levels import COMPACTION_GUARDS_LEVEL
from millpond_broker.core.metadata.topic_changes import with_topics
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.queues.paused_keys import PausedKeys
from millpond_broker.core.queues.settings import (
    DEFAULTS,
    PATTERN_CHARACTERS_MAX,
    QueueSettings,
    changed,
    check_key_settings,
    new_settings,
    queue_topic,
)

QUEUES_MAX: Final = 1000
"""The most queue groups of one topic, and the most patterns. Every image holds all of them."""


def set_queue(image: MetadataImage, index: int, command: SetQueue) -> tuple[MetadataImage, Applied]:
    """Register a queue group if it is new, and change its settings, all or none."""
    topic = _topic(image, command.topic_id)
    before = topic.queues.get(command.group)
    if before is None:
        check_group_name(command.group)
        if image.feature_level >= COMPACTION_GUARDS_LEVEL:
            check_not_compacted(image, topic, command.group)
        if len(topic.queues) >= QUEUES_MAX:
            raise InvalidRequest(reason=f"{topic.name!r} has {QUEUES_MAX} queue groups, the most allowed")
    base = before or replace(new_settings(image.queue_defaults, topic.name), since=index)
    after = changed(base, command.set, command.unset, image.feature_level)
    if after == before:
        return image, Applied()
    return _with_queues(image, topic, {**topic.queues, command.group: after}), Applied()


def change_paused_keys(
    image: MetadataImage, _index: int, command: ChangePausedKeys
) -> tuple[MetadataImage, Applied]:
    """Pause and resume keys of a queue, all or none."""
    topic = _topic(image, command.topic_id)
    before = topic.queues.get(command.group)
    if before is None:
        raise UnknownGroup(group=command.group)
    keys = PausedKeys.of(before.paused_keys).changed(command.pause, command.resume)
    if keys == before.paused_keys:
        return image, Applied()
    after = replace(before, paused_keys=keys)
    check_key_settings(after)
    return _with_queues(image, topic, {**topic.queues, command.group: after}), Applied()


def check_not_compacted(image: MetadataImage, topic: TopicImage, group: str) -> None:
    """Raise InvalidRequest if a new queue would read a compacted topic, which may drop unhandled messages."""
    priority_topics = []
    for priority in PRIORITIES:
        topic_id = image.topic_ids.get(f"{topic.name}.{priority}")
        if topic_id and queue_topic(image, topic_id, group) is topic:
            priority_topics.append(image.topics[topic_id])
    for read_topic in (topic, *priority_topics):
        if read_topic.config.cleanup_policy != "delete":
            raise InvalidRequest(
                reason=f"{read_topic.name} is compacted: a later message with the same key would remove one"
                " that nobody has handled"
            )


def check_no_queue(image: MetadataImage, topic: TopicImage, config: TopicConfig) -> None:
    """Raise InvalidConfig if `config` would begin to compact a topic that a queue reads (rule 34)."""
    if topic.config.cleanup_policy != "delete" or config.cleanup_policy == "delete":
        return
    owner = queue_topic(image, topic.topic_id, "")  # a priority topic is read by the queues of its owner
    assert owner is not None, "the topic exists"
    if owner.queues:
        raise InvalidConfig(
            key="cleanup_policy",
            reason=f"{owner.name!r} has the work queue {next(iter(owner.queues))!r}, and a later message with"
            " the same key would remove one that nobody has handled; delete the queue first",
        )


def delete_queue(image: MetadataImage, _index: int, command: DeleteQueue) -> tuple[MetadataImage, Applied]:
    """Remove a queue group. It is registered again when a worker connects."""
    topic = _topic(image, command.topic_id)
    if command.group not in topic.queues:
        raise UnknownGroup(group=command.group)
    remaining = {group: settings for group, settings in topic.queues.items() if group != command.group}
    return _with_queues(image, topic, remaining), Applied()


def set_queue_defaults(
    image: MetadataImage, _index: int, command: SetQueueDefaults
) -> tuple[MetadataImage, Applied]:
    """Set the initial settings of new queues. Queues that are already registered do not change."""
    pattern = command.pattern
    if not 1 <= len(pattern) <= PATTERN_CHARACTERS_MAX:
        raise InvalidConfig(key="pattern", reason=f"has 1 to {PATTERN_CHARACTERS_MAX} characters")
    defaults = {key: settings for key, settings in image.queue_defaults.items() if key != pattern}
    if command.set:
        defaults[pattern] = changed(DEFAULTS, command.set, (), image.feature_level)
    if len(defaults) > QUEUES_MAX:
        raise InvalidRequest(reason=f"{QUEUES_MAX} patterns have defaults for queues, the most allowed")
    return replace(image, queue_defaults=_sorted_by_name(defaults)), Applied()


def _topic(image: MetadataImage, topic_id: bytes) -> TopicImage:
    topic = image.topics.get(topic_id)
    if topic is None:
        raise UnknownTopic(topic=topic_id.hex())
    return topic


def _with_queues(
    image: MetadataImage, topic: TopicImage, queues: Mapping[str, QueueSettings]
) -> MetadataImage:
    return with_topics(image, [replace(topic, queues=_sorted_by_name(queues))])


def _sorted_by_name(queues: Mapping[str, QueueSettings]) -> Mapping[str, QueueSettings]:
    return frozen({name: queues[name] for name in sorted(queues)})
