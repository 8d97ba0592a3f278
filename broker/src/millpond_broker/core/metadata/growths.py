"""The handlers of the two commands with which a topic grows in order (rule 85).

A finished growth is a word `cuts-PARTITIONS:CUT,CUT,…` in the note EARLIER_NOTE, so that it travels with
backups and standbys.
"""

from __future__ import annotations

import re
from dataclasses import replace
from functools import lru_cache
from typing import Final

from millpond.wire.errors import UnknownTopic
from millpond.wire.growths import Growth
from millpond.wire.origins import EARLIER_NOTE
from millpond_broker.core.metadata.commands import AddPartitions, BeginGrowth, EndGrowth
from millpond_broker.core.metadata.earlier_values import CUTS
from millpond_broker.core.metadata.image import Growing, MetadataImage, TopicImage
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.topic_changes import with_topics
from millpond_broker.core.metadata.topics import add_partitions

_WORD: Final = re.compile(rf"{CUTS}(\d{{1,5}}):(\d{{1,18}}(?:,\d{{1,18}})*)", re.ASCII)


def growths_of(topic: TopicImage) -> tuple[Growth, ...]:
    """Return the topic's finished growths in order, the oldest first."""
    for key, text in topic.config_set:
        if key == EARLIER_NOTE:
            return _growths_in(text, len(topic.partitions))
    return ()


@lru_cache(maxsize=1024)
def _growths_in(note: str, partitions: int) -> tuple[Growth, ...]:
    words = filter(None, map(_WORD.fullmatch, note.split()))
    growths = (Growth(int(word[1]), tuple(map(int, word[2].split(",")))) for word in words)
    return tuple(sorted(growth for growth in growths if growth.partitions <= partitions))


def begin_growth(image: MetadataImage, index: int, command: BeginGrowth) -> tuple[MetadataImage, Applied]:
    """Make the topic's leaders hold its producers back. Nothing changes if a growth has begun already."""
    add_partitions(
        image, index, AddPartitions(command.topic_id, command.first_partition, command.assignments)
    )
    topic = image.topics[command.topic_id]
    if topic.growing is not None:
        return image, Applied()
    return with_topics(image, [replace(topic, growing=Growing(index, command.assignments))]), Applied()


def end_growth(image: MetadataImage, index: int, command: EndGrowth) -> tuple[MetadataImage, Applied]:
    """Add the partitions together with their cuts, or cancel the growth."""
    topic = image.topics.get(command.topic_id)
    if topic is None:
        raise UnknownTopic(topic=command.topic_id.hex())
    if topic.growing is None or topic.growing.number != command.number:
        return image, Applied()
    if len(command.cuts) != len(topic.partitions):
        return with_topics(image, [replace(topic, growing=None)]), Applied()
    added = AddPartitions(topic.topic_id, len(topic.partitions), topic.growing.assignments)
    image, _ = add_partitions(image, index, added)
    topic = image.topics[topic.topic_id]
    settings = dict(topic.config_set)
    word = f"{CUTS}{len(topic.partitions)}:{','.join(map(str, command.cuts))}"
    settings[EARLIER_NOTE] = " ".join([*settings.get(EARLIER_NOTE, "").split(), word])
    return with_topics(image, [replace(topic, config_set=tuple(sorted(settings.items())))]), Applied()
