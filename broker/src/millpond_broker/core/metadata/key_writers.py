"""Remembers whether the SDK or a Kafka client places the keys of a topic, and decides who may (rule 84)."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from millpond_broker.core.cluster.health_problems import first_names
from millpond_broker.core.metadata.commands import RecordKeyWriter
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.topic_changes import with_topics

SDK: Final = "sdk"
"""Places keys by the topic's `key_hash`."""
KAFKA: Final = "kafka"
"""Places keys in some other way."""
UNKNOWN: Final = "unknown"
"""Has written before brokers kept track, and may have been of both kinds."""


def is_admitted(topic: TopicImage, writer: str) -> bool:
    """Whether the topic takes the keys of this kind of writer, with nothing to be recorded first."""
    return writer in topic.key_writers or len(topic.partitions) == 1 or topic.config.split_keys == "allow"


def may_join(topic: TopicImage) -> bool:
    """Whether the topic would record a further kind of writer."""
    return not topic.key_writers or UNKNOWN in topic.key_writers


def record_key_writer(
    image: MetadataImage, _index: int, command: RecordKeyWriter
) -> tuple[MetadataImage, Applied]:
    """Record a kind of writer, unless the other kind came first or the topic has changed."""
    topic = image.topics.get(command.topic_id)
    if topic is not None and topic.config.key_hash == command.key_hash and may_join(topic):
        image = with_topics(image, [replace(topic, key_writers=topic.key_writers | {command.writer})])
    return image, Applied()


def with_unknown_writers(image: MetadataImage) -> MetadataImage:
    """Mark the topics that may have split keys already, when the cluster begins to keep track."""
    topics = [topic for topic in image.topics.values() if len(topic.partitions) > 1]
    return with_topics(image, [replace(topic, key_writers=frozenset({UNKNOWN})) for topic in topics])


def split_topics(image: MetadataImage) -> str:
    """Name the topics that both kinds write to, although no operator has allowed it."""
    return first_names(
        [
            repr(topic.name)
            for topic in image.topics.values()
            if {SDK, KAFKA} <= topic.key_writers and topic.config.split_keys == "reject"
        ]
    )
