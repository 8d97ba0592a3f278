"""Refuses changes that would make the metadata too large to send.

The whole metadata travel in one message: of up to 60 MiB to a voter, 56 MiB to another broker, and 32 MiB to
a client. Most parts are bounded by their number, but each topic can have many notes and queues.

`proposer` makes this check before a proposal. `apply` could not make it, since a command must have the same
effect in every version.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from millpond.wire.companions import DEAD_LETTERS, companion_id
from millpond.wire.errors import InvalidRequest
from millpond.wire.names import is_reserved_name
from millpond_broker.core.cluster.early_warnings import Use
from millpond_broker.core.metadata.apply import MetadataImage, TopicImage
from millpond_broker.core.metadata.commands import (
    AddPartitions,
    BeginGrowth,
    ChangePausedKeys,
    Command,
    CreateTopic,
    SetQueue,
    SetTopicConfig,
)
from millpond_broker.core.metadata.snapshot import topic_bytes
from millpond_broker.core.metadata.topic_config import NOTE
from millpond_broker.core.queues.paused_keys import PausedKeys

TOPICS_BYTES_MAX: Final = 24 << 20
"""What all topics may take in a snapshot. The rest of a message is left for rights, and for what other
brokers add at the same time.
"""
LETTERS_BYTES: Final = 4 << 20
"""Further room that only new dead-letter topics get, since failed jobs wait for them."""
SETTING_CHARACTERS: Final = 32
"""Settings of a queue up to this length, such as its numbers, can always be changed."""
PAUSED_KEY_BYTES: Final = 24
"""What a paused key counts besides its base64. This also bounds the memory of very short keys."""


class MetadataRoom:
    """Measures the topics, and the changes that this broker is proposing."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, tuple[TopicImage, int]] = {}
        """Each topic as it was last measured, so that only changed ones are measured again."""
        self._proposed_bytes = 0
        """The estimated size of this broker's proposals in progress."""

    @contextmanager
    def held_for(self, command: Command, image: MetadataImage) -> Iterator[None]:
        """Count a command for the length of the block. Raises InvalidRequest if there is no room for it."""
        size = 0
        if _is_growth(command, image):
            size = _added_bytes(command)
        bytes_max = TOPICS_BYTES_MAX
        if _creates_dead_letters(command, image):
            bytes_max += LETTERS_BYTES
        if size and self._measure(image) + self._proposed_bytes + size > bytes_max:
            raise InvalidRequest(
                reason=f"all topics with their notes, queues and paused keys may take"
                f" {TOPICS_BYTES_MAX >> 20} MiB of metadata; delete some that are not used"
            )
        self._proposed_bytes += size
        try:
            yield
        finally:
            self._proposed_bytes -= size

    def use(self, image: MetadataImage) -> Use:
        """Return how much of their room the topics take."""
        return Use("bytes of metadata", self._measure(image), TOPICS_BYTES_MAX)

    def _measure(self, image: MetadataImage) -> int:
        before = self._sizes
        self._sizes = {}
        for topic_id, topic in image.topics.items():
            measured_topic, size = before.get(topic_id, (None, 0))
            if measured_topic is not topic:
                paused = [PausedKeys.of(it.paused_keys) for it in topic.queues.values() if it.paused_keys]
                size = topic_bytes(topic) + sum(_paused_bytes(len(keys), keys.size_bytes) for keys in paused)
            self._sizes[topic_id] = topic, size
        return sum(size for _, size in self._sizes.values())


def _added_bytes(command: Command) -> int:
    """Estimate what a command adds."""
    if isinstance(command, ChangePausedKeys):
        return _paused_bytes(len(command.pause), sum(map(len, command.pause)))
    return len(ascii(command))


def _paused_bytes(count: int, key_bytes: int) -> int:
    return count * PAUSED_KEY_BYTES + key_bytes * 4 // 3


def _creates_dead_letters(command: Command, image: MetadataImage) -> bool:
    if not isinstance(command, CreateTopic) or not command.name.endswith(DEAD_LETTERS):
        return False
    owner_id = image.topic_ids.get(command.name.removesuffix(DEAD_LETTERS))
    return owner_id is not None and companion_id(command.topic_id, owner_id) == command.topic_id


def _is_growth(command: Command, image: MetadataImage) -> bool:
    """Whether a command adds to the metadata, and may be refused for that.

    The commands that the cluster and running programs depend on are never refused, such as the creation of a
    topic with a reserved name.
    """
    match command:
        case CreateTopic():
            return not is_reserved_name(command.name) and command.name not in image.topic_ids
        case AddPartitions() | BeginGrowth() | ChangePausedKeys(pause=(_, *_)):
            return True
        case SetTopicConfig() if command.topic_id in image.topics:
            current = dict(image.topics[command.topic_id].config_set)
            return any(_is_note_growing(key, text, current) for key, text in command.set)
        case SetQueue() if command.topic_id in image.topics:
            is_new_queue = command.group not in image.topics[command.topic_id].queues
            return is_new_queue or any(len(text) > SETTING_CHARACTERS for _, text in command.set)
        case _:
            return False


def _is_note_growing(key: str, text: str, current: dict[str, str]) -> bool:
    """Whether a setting is a note that is new, or longer than its current text."""
    if not key.startswith(NOTE):
        return False
    return key not in current or len(ascii(text)) > len(ascii(current[key]))
