"""Companion topics: the priority topic `emails.low` and the dead-letter topic `emails.dlq` belong to their
*owner* `emails`, and are deleted with it (rule Q8).

A companion's id shows which topic it belongs to: see `companion_id` in `millpond.wire.companions`.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import replace
from typing import Final

from millpond.wire.companions import DEAD_LETTERS, PRIORITIES, companion_id, no_priorities_if_compacted
from millpond.wire.errors import InvalidConfig, InvalidRequest
from millpond.wire.origins import EARLIER_NOTE, ORIGIN_NOTE
from millpond_broker.core.cluster.admin_requests import new_topic
from millpond_broker.core.metadata.commands import CreateTopic, SetTopicConfig
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.metadata.topic_config import TopicConfig

SUFFIXES: Final = (*(f".{priority}" for priority in PRIORITIES if priority != "normal"), DEAD_LETTERS)
"""The suffixes that companions add to their topic's name."""
OWN_SETTINGS: Final = ("flush", "has_grown", "restoring")
"""The settings that a companion does not inherit when its topic is changed."""
OWN_SETTINGS_OF_LETTERS: Final = (
    *OWN_SETTINGS,
    *("cleanup_policy", "compaction_lag_ms_min", "compaction_lag_ms_max", "key_index", "record_bytes_max"),
    *("retention_bytes", "retention_ms", "schema"),
)
"""The settings that a dead-letter topic does not inherit: it has its own retention and accepts any record."""


def new_companion(
    image: MetadataImage,
    owner: TopicImage,
    name: str,
    random_id: bytes,
    partitions: int = 0,
    *,
    flush: str = "",
) -> CreateTopic:
    """Return the command for a companion with the partitions, replicas and settings of its owner.

    `partitions` and `flush` count only for a dead-letter topic, and replace the owner's if they are given.

    Raises the errors of `new_topic`, and InvalidRequest if it is not the name of a companion.
    """
    if name not in {owner.name + suffix for suffix in SUFFIXES}:
        raise InvalidRequest(reason=f"{name!r} is not a companion of topic {owner.name!r}")
    left_out = {"has_grown"}
    own_settings = {}
    partition_count = len(owner.partitions)
    if name.endswith(DEAD_LETTERS):
        # Dead letters are never compacted, and need no schema.
        left_out |= {"cleanup_policy", "compaction_lag_ms_max", "key_index", "schema"}
        partition_count = partitions or partition_count
        if flush and flush != owner.config.flush:
            own_settings["flush"] = flush
    elif owner.config.cleanup_policy != "delete" and not owner.config.restoring:
        raise InvalidRequest(reason=no_priorities_if_compacted(owner.name))
    inherited = {key: value for key, value in owner.config_set if _is_inherited(key, left_out)}
    command = new_topic(
        image,
        topic_id=companion_id(random_id, owner.topic_id),
        name=name,
        partitions=partition_count,
        replicas=owner.replicas,
        min_insync=owner.min_insync,
        config=inherited | own_settings,
    )
    return replace(command, owner_id=owner.topic_id)  # so that it fails if its owner is deleted first


def check_no_priorities(image: MetadataImage, topic: TopicImage, config: TopicConfig) -> None:
    """Raise InvalidConfig if `config` begins to compact a topic with priorities, which tables would miss."""
    if topic.config.cleanup_policy == "delete" != config.cleanup_policy and not topic.config.restoring:
        for companion in companions_of(image, topic):
            if not companion.name.endswith(DEAD_LETTERS):
                reason = f"a compacted topic has no priorities; first delete {companion.name!r}"
                raise InvalidConfig(key="cleanup_policy", reason=reason)


def _is_inherited(key: str, own_settings: Container[str]) -> bool:
    """Whether a companion takes this setting from its owner. Each has its own past (rules M6 and 81)."""
    return key not in own_settings and not key.startswith((ORIGIN_NOTE, EARLIER_NOTE))


def passed_on(companion: TopicImage, change: SetTopicConfig) -> SetTopicConfig:
    """Return the change that a companion inherits from a change of its topic (rule Q8)."""
    own = OWN_SETTINGS_OF_LETTERS if companion.name.endswith(DEAD_LETTERS) else OWN_SETTINGS
    min_insync = change.min_insync
    if min_insync is not None:
        min_insync = min(min_insync, change.replicas or companion.replicas)
    return replace(
        change,
        topic_id=companion.topic_id,
        set=tuple((key, text) for key, text in change.set if _is_inherited(key, own)),
        unset=tuple(key for key in change.unset if _is_inherited(key, own)),
        min_insync=min_insync,
    )


def owner_of(image: MetadataImage, topic: TopicImage) -> TopicImage:
    """Return the topic that a companion belongs to, or the topic itself if it is not a companion. For the
    companion of a companion, it is the topmost owner.
    """
    for suffix in SUFFIXES:
        if not topic.name.endswith(suffix):
            continue
        owner_id = image.topic_ids.get(topic.name.removesuffix(suffix))
        if owner_id is not None and companion_id(topic.topic_id, owner_id) == topic.topic_id:
            return owner_of(image, image.topics[owner_id])
    return topic


def companions_of(image: MetadataImage, owner: TopicImage) -> Iterator[TopicImage]:
    """Yield the companions of a topic recursively, each after its own companions."""
    for suffix in SUFFIXES:
        topic_id = image.topic_ids.get(owner.name + suffix)
        if topic_id is not None and companion_id(topic_id, owner.topic_id) == topic_id:
            companion = image.topics[topic_id]
            yield from companions_of(image, companion)
            yield companion
