"""Finds the partitions that match a consumer's subscription to topics or a pattern.

A consumer without a group reads what `assign` returns. A member of a group sends `subscribed` to its
coordinator, which assigns the partitions.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final, Literal, NamedTuple

from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.consumer.member import Subscribed
from millpond.wire.errors import UnknownPartition, UnknownTopic
from millpond.wire.names import is_reserved_name
from millpond.wire.record import TopicPartition

Offsets = Mapping[TopicPartition, int]
"""An offset for each partition, as `list_offsets` returns them."""
Start = int | datetime | Offsets | Literal["beginning", "end"]
"""Where a consumer starts in each partition: an offset, a time, the beginning or the end."""
Stop = int | datetime | Literal["end"]
"""Where a consumer stops in each partition: an offset, a time or the end."""
FLAGS: Final = {"a": re.ASCII, "i": re.IGNORECASE, "m": re.MULTILINE, "s": re.DOTALL, "x": re.VERBOSE}
"""The regex flags that change what a pattern matches, by their inline letters."""


class Subscription(NamedTuple):
    """Topics and partitions to read. `pattern` matches whole topic names, but never internal topics."""

    topics: tuple[str, ...] = ()
    pattern: re.Pattern[str] | None = None
    partitions: tuple[int, ...] | None = None

    def matches(self, topic: str) -> bool:
        """Whether the subscription includes a topic."""
        if topic in self.topics:
            return True
        if is_reserved_name(topic) or self.pattern is None:
            return False
        return self.pattern.fullmatch(topic) is not None


class Assignment(NamedTuple):
    """The `wanted` partitions with their topic ids, and the `missing` topics, which were named but do not
    exist.
    """

    wanted: dict[TopicPartition, bytes]
    missing: tuple[str, ...]


def assign(view: ClusterView, subscription: Subscription) -> Assignment:
    """Apply a subscription to a view. Raises UnknownPartition if a topic lacks one of its partitions."""
    matching = [topic for name, topic in view.topics.items() if subscription.matches(name)]
    wanted = {
        TopicPartition(topic.name, partition): topic.topic_id
        for topic in matching
        for partition in _partition_numbers(topic, subscription.partitions)
    }
    return Assignment(wanted, tuple(name for name in subscription.topics if name not in view.topics))


def check_partitions_exist(view: ClusterView, position: object) -> None:
    """If `position` has offsets by partition, raise UnknownTopic or UnknownPartition for a missing one."""
    for topic, partition in position if isinstance(position, Mapping) else ():
        if topic not in view.topics:
            raise UnknownTopic(topic=topic)
        _partition_numbers(view.topics[topic], [partition])


def start_in(key: TopicPartition, start: Start) -> Start:
    """Return where to start in one partition. One that a mapping omits is read from its beginning."""
    return start.get(key, "beginning") if isinstance(start, Mapping) else start


def _partition_numbers(topic: TopicView, wanted: Sequence[int] | None) -> Sequence[int]:
    count = len(topic.partitions)
    if wanted is None:
        return range(count)
    for partition in wanted:
        if not 0 <= partition < count:
            raise UnknownPartition(topic=topic.name, partition=partition, partitions=count)
    return wanted


def subscribed(view: ClusterView, subscription: Subscription) -> Subscribed:
    """Return the subscription in the form that is sent to the coordinator.

    The member evaluates a pattern itself, and sends the matching topics. The pattern's text only tells the
    coordinator which members have the same subscription (rule G2), so it includes the flags and the named
    topics.
    """
    if subscription.pattern is None:
        return Subscribed(subscription.topics)
    matched = tuple(sorted(name for name in view.topics if subscription.matches(name)))
    flags = "".join(letter for letter, flag in FLAGS.items() if subscription.pattern.flags & flag)
    text = subscription.pattern.pattern
    if flags:
        text = f"(?{flags}){text}"
    pattern = "|".join((text, *map(re.escape, subscription.topics)))
    return Subscribed(matched, pattern, max(0, view.version))
