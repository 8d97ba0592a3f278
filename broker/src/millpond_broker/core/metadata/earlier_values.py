"""Remembers the values that a topic's settings have had (rule 81).

The earlier values are words `KEY=VALUE` in the note EARLIER_NOTE, oldest first. As a part of the topic's
explicit settings, they travel with snapshots, backups and standbys.
"""

from __future__ import annotations

import zlib
from collections import Counter
from dataclasses import replace
from typing import Final

from millpond.wire.origins import EARLIER_NOTE, ORIGIN_NOTE
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.metadata.stored_levels import DECLARATIONS_LEVEL
from millpond_broker.core.metadata.topic_config import NOTE, texts_of

EARLIER_LENGTH_MAX: Final = 1000
"""The characters of a topic's earlier values: about 40 values. Every image and snapshot has them."""
CUTS: Final = "cuts-"
"""The prefix of the words that `growths` keeps in the note. They do not count towards its limit."""
STATES: Final = ("has_grown", "restoring", EARLIER_NOTE, ORIGIN_NOTE)
"""The prefixes of the keys that describe a topic's past, and not what a program wants of it."""


def with_earlier_values(before: TopicImage, after: TopicImage) -> TopicImage:
    """Return a changed topic that remembers the values which the change has replaced."""
    current = values_of(after)
    replaced = [word_of(key, text) for key, text in values_of(before).items() if current.get(key) != text]
    if not replaced:
        return after
    settings = dict(after.config_set)
    known = dict.fromkeys([*settings.get(EARLIER_NOTE, "").split(), *replaced])
    cuts = [word for word in known if word.startswith(CUTS)]
    words = [word for word in known if not word.startswith(CUTS)]
    while len(" ".join(words)) > EARLIER_LENGTH_MAX:
        # The setting that changes most often forgets. It keeps its first value, which a program has declared.
        keys = [word.partition("=")[0] for word in words]
        ((busiest, _),) = Counter(keys).most_common(1)
        positions = [position for position, key in enumerate(keys) if key == busiest]
        del words[positions[:2][-1]]
    settings[EARLIER_NOTE] = " ".join([*words, *cuts])
    return replace(after, config_set=tuple(sorted(settings.items())))


def values_of(topic: TopicImage) -> dict[str, str]:
    """Return the effective settings, the notes and the replication of a topic."""
    values = texts_of(topic.config, DECLARATIONS_LEVEL)
    values |= {key: text for key, text in topic.config_set if key.startswith(NOTE)}
    values |= {"replicas": str(topic.replicas), "min_insync": str(topic.min_insync)}
    return {key: text for key, text in values.items() if not key.startswith(STATES)}


def word_of(key: str, text: str) -> str:
    """Return how a value is remembered. A note is long and may have spaces, so a checksum stands for it."""
    if key.startswith(NOTE):
        return f"note={zlib.crc32(f'{key}={text}'.encode()):08x}"
    return f"{key}={text}"
