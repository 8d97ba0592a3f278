"""Remembers whether the SDK or a Kafka client places the keys of a topic, and decides who may (rule 84).

The kinds of writers are words in the note EARLIER_NOTE, so that they travel with backups and standbys.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import lru_cache
from typing import Final

from millpond.wire.origins import EARLIER_NOTE
from millpond_broker.core.cluster.health_problems import first_names
from millpond_broker.core.metadata.commands import Pairs, RecordKeyWriter
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.topic_changes import with_topics

SDK: Final = "placed-by-sdk"
"""Places keys by the topic's `key_hash`."""
KAFKA: Final = "placed-by-kafka"
"""Places keys in some other way."""
UNKNOWN: Final = "placed-by-unknown"
"""Has written before brokers kept track, and may have been of both kinds."""
_KINDS: Final = frozenset({SDK, KAFKA, UNKNOWN})


@lru_cache(maxsize=1024)
def _writers_in(settings: Pairs) -> frozenset[str]:
    return _KINDS.intersection(dict(settings).get(EARLIER_NOTE, "").split())


def with_writers(topic: TopicImage, writers: Iterable[str]) -> TopicImage:
    """Return a topic that has recorded exactly these kinds of writers."""
    settings = dict(topic.config_set)
    others = [word for word in settings.pop(EARLIER_NOTE, "").split() if word not in _KINDS]
    if words := [*others, *sorted(writers)]:
        settings[EARLIER_NOTE] = " ".join(words)
    return replace(topic, config_set=tuple(sorted(settings.items())))


def is_admitted(topic: TopicImage, writer: str) -> bool:
    """Whether the topic takes the keys of this kind of writer, with nothing to be recorded first."""
    is_exempt = len(topic.partitions) == 1 or topic.config.split_keys == "allow"
    return is_exempt or writer in _writers_in(topic.config_set)


def may_join(topic: TopicImage) -> bool:
    """Whether the topic would record a further kind of writer."""
    writers = _writers_in(topic.config_set)
    return not writers or UNKNOWN in writers


def record_key_writer(
    image: MetadataImage, _index: int, command: RecordKeyWriter
) -> tuple[MetadataImage, Applied]:
    """Record a kind of writer, unless the other kind came first or the topic has changed."""
    topic = image.topics.get(command.topic_id)
    if topic is not None and topic.config.key_hash == command.key_hash and may_join(topic):
        image = with_topics(image, [with_writers(topic, _writers_in(topic.config_set) | {command.writer})])
    return image, Applied()


def with_unknown_writers(image: MetadataImage) -> MetadataImage:
    """Mark the topics that may have split keys already, when the cluster begins to keep track."""
    topics = [topic for topic in image.topics.values() if len(topic.partitions) > 1]
    return with_topics(image, [with_writers(topic, [UNKNOWN]) for topic in topics])


def split_topics(image: MetadataImage) -> str:
    """Name the topics that both kinds write to, although no operator has allowed it."""
    return first_names(
        [
            repr(topic.name)
            for topic in image.topics.values()
            if {SDK, KAFKA} <= _writers_in(topic.config_set) and topic.config.split_keys == "reject"
        ]
    )
