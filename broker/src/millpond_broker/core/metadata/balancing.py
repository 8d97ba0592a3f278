"""The command that configures automatic balancing, and the throttles of moves (rules 55, 79)."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, replace
from typing import Any, Final

from millpond.wire.errors import InvalidConfig
from millpond.wire.rebalance_throttle import decode_throttle
from millpond_broker.core.metadata.commands import SetBalancing
from millpond_broker.core.metadata.image import MetadataImage, PartitionImage, TopicImage
from millpond_broker.core.metadata.replicas import running
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.topic_changes import with_topics

REPLACE_AFTER_MS_MIN: Final = 10_000
"""The shortest `replace_after_ms`. A broker that only restarts must not lose its replicas."""
RATE_MIN: Final = 64 << 10
"""The lowest throttle, in bytes a second."""
STATUS_CHARACTERS_MAX: Final = 500
FINISHING: Final = "off, and finishing the moves that have begun"
"""The status after balancing was turned off during moves. It keeps `Balancing.guards_moves` true."""


def set_balancing(image: MetadataImage, _index: int, command: SetBalancing) -> tuple[MetadataImage, Applied]:
    """Change the settings that are not None in the command. A command without a status clears the status."""
    given: dict[str, Any] = {"status": ""}
    given |= {name: value for name, value in asdict(command).items() if value is not None}
    changed = replace(image.balancing, **given)
    if changed.replace_after_ms < REPLACE_AFTER_MS_MIN:
        raise InvalidConfig(key="replace_after", reason=f"must be at least {REPLACE_AFTER_MS_MIN // 1000} s")
    if changed.rate < RATE_MIN:
        raise InvalidConfig(key="throttle", reason=f"must be at least {RATE_MIN} bytes a second")
    if changed.is_on:
        status = changed.status[:STATUS_CHARACTERS_MAX]
    elif image.balancing.guards_moves and has_moves(image):
        status = FINISHING
    else:
        status = ""
    return replace(image, balancing=replace(changed, status=status)), Applied()


def has_moves(image: MetadataImage) -> bool:
    """Whether any partition is getting a new replica."""
    return any(partition.adding for topic in image.topics.values() for partition in topic.partitions)


def throttle_of_move(image: MetadataImage, topic: TopicImage, partition: PartitionImage) -> int | None:
    """Return the throttle that a move shares with others: its own, or else that of balancing. Return None if
    there is neither, or if the topic has a hard limit.
    """
    if topic.config.catch_up_rate is not None:
        return None
    return partition.throttle or (image.balancing.rate if image.balancing.guards_moves else None)


def with_throttles_on_moves(image: MetadataImage) -> MetadataImage:
    """Migrate to MOVE_THROTTLE_LEVEL. Below it, every odd `catch_up_rate` is the throttle of a rebalance."""
    topics = []
    for topic in image.topics.values():
        if (rate := topic.config.catch_up_rate or 0) % 2:
            throttle = decode_throttle(rate) or rate
            topics.append(
                replace(
                    topic,
                    config=replace(topic.config, catch_up_rate=None),
                    config_set=tuple(pair for pair in topic.config_set if pair[0] != "catch_up_rate"),
                    partitions=tuple(
                        replace(it, throttle=throttle) if it.adding else it for it in topic.partitions
                    ),
                )
            )
    return with_topics(image, topics)


def running_copies(image: MetadataImage) -> Counter[int]:
    """Return how many new replicas share each throttle.

    A copy that lacks a leader or a running target takes no share. Nor does that of a partition that rejects
    writes, since it is not throttled.
    """
    alive = running(image)
    copies: Counter[int] = Counter()
    for topic in image.topics.values():
        for partition in topic.partitions:
            is_copying = (
                partition.adding and partition.leader is not None and not topic.refuses_writes(partition)
            )
            if is_copying and (throttle := throttle_of_move(image, topic, partition)):
                copies[throttle] += len(alive.intersection(partition.adding).difference(partition.isr))
    return copies
