"""Remembers whether the SDK or a Kafka client places the keys of a topic, and decides who may (rule 84).

The kinds of writers, and recent numbers of partitions, are words in the note EARLIER_NOTE,
so that they travel with backups and standbys.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from functools import lru_cache
from typing import Final

from millpond.wire.origins import EARLIER_NOTE
from millpond_broker.core.cluster.clocks import FLOOR_STEP_MS
from millpond_broker.core.metadata.commands import Pairs, RecordKeyWriter
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.topic_changes import with_topics

SDK: Final = "placed-by-sdk"
"""Places keys by the topic's `key_hash`."""
KAFKA: Final = "placed-by-kafka"
"""Places keys in some other way."""
KAFKA_ALIKE: Final = "kafka-alike"
"""Is a Kafka client that agrees with `key_hash`. This is not recorded."""
UNKNOWN: Final = "placed-by-unknown"
"""Has written before brokers kept track, and may have been of both kinds."""
_KINDS: Final = frozenset({SDK, KAFKA, UNKNOWN})
_GROWTH: Final = re.compile(r"grown-from-(\d+)-at-(\d+)")
GROWTH_MS: Final = 2 * FLOOR_STEP_MS
"""How long an earlier number of partitions counts, by the agreed time. That advances in steps, so it is at
least ten minutes. Kafka clients refresh their metadata every five."""


@lru_cache(maxsize=1024)
def _writers_in(settings: Pairs) -> frozenset[str]:
    return _KINDS.intersection(dict(settings).get(EARLIER_NOTE, "").split())


def _words_of(topic: TopicImage) -> list[str]:
    return dict(topic.config_set).get(EARLIER_NOTE, "").split()


def _with_words(topic: TopicImage, words: list[str]) -> TopicImage:
    settings = {key: text for key, text in topic.config_set if key != EARLIER_NOTE}
    if words:
        settings[EARLIER_NOTE] = " ".join(words)
    return replace(topic, config_set=tuple(sorted(settings.items())))


def with_writers(topic: TopicImage, writers: Iterable[str]) -> TopicImage:
    """Return a topic that has recorded exactly these kinds of writers."""
    return _with_words(topic, [*(word for word in _words_of(topic) if word not in _KINDS), *sorted(writers)])


def _recent_growths(image: MetadataImage, topic: TopicImage) -> list[re.Match[str]]:
    growths = filter(None, map(_GROWTH.fullmatch, _words_of(topic)))
    return [growth for growth in growths if image.agreed_at_ms - int(growth[2]) < GROWTH_MS]


def with_growth(image: MetadataImage, topic: TopicImage) -> TopicImage:
    """Return a topic that is about to grow, and remembers its number of partitions for a while."""
    others = [word for word in _words_of(topic) if not _GROWTH.fullmatch(word)]
    recent = [growth[0] for growth in _recent_growths(image, topic)[-2:]]
    return _with_words(
        topic, [*others, *recent, f"grown-from-{len(topic.partitions)}-at-{image.agreed_at_ms}"]
    )


def partition_counts(image: MetadataImage, topic: TopicImage) -> list[int]:
    """Return the numbers of partitions that a Kafka client may believe the topic to have."""
    return [len(topic.partitions), *(int(growth[1]) for growth in _recent_growths(image, topic))]


def is_admitted(topic: TopicImage, writer: str) -> bool:
    """Whether the topic takes the keys of this kind of writer, with nothing to be recorded first."""
    is_exempt = len(topic.partitions) == 1 or topic.config.split_keys == "allow"
    return is_exempt or writer == KAFKA_ALIKE or writer in _writers_in(topic.config_set)


def may_have_hashed_keys(topic: TopicImage) -> bool:
    """Whether `key_hash` may have placed keys. It has not if only Kafka clients have written them."""
    return _writers_in(topic.config_set) != {KAFKA} or topic.config.split_keys == "allow"


def has_kafka_writers(topic: TopicImage) -> bool:
    """Whether Kafka clients are known to have placed keys."""
    return KAFKA in _writers_in(topic.config_set)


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


def split_topics(image: MetadataImage) -> list[str]:
    """Name the topics that both kinds write to, although no operator has allowed it."""
    return [
        topic.name
        for topic in image.topics.values()
        if {SDK, KAFKA} <= _writers_in(topic.config_set) and topic.config.split_keys == "reject"
    ]
