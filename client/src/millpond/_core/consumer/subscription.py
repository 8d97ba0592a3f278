"""Finds the partitions that match a consumer's subscription to topics or a pattern.

A consumer without a group reads what `assign` returns. A member of a group sends `subscribed` to its
coordinator, which assigns the partitions.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final, Literal, NamedTuple

from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.consumer.member import Subscribed
from millpond._core.queue_topics import with_priorities
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import InvalidConfig, UnknownPartition, UnknownTopic
from millpond.wire.feature_levels import GROUP_REPAIRS_LEVEL
from millpond.wire.names import is_reserved_name
from millpond.wire.records.record import TopicPartition

Offsets = Mapping[TopicPartition, int]
"""An offset for each partition, as `list_offsets` returns them."""
Start = int | datetime | Offsets | Literal["beginning", "end"]
"""Where a consumer starts in each partition: an offset, a time, the beginning or the end."""
Stop = int | datetime | Literal["end"]
"""Where a consumer stops in each partition: an offset, a time or the end."""
FLAGS: Final = {"a": re.ASCII, "i": re.IGNORECASE, "m": re.MULTILINE, "s": re.DOTALL, "x": re.VERBOSE}
"""The regex flags that change what a pattern matches, by their inline letters."""
_OTHER_SUFFIX: Final = ".qzx"
"""Any suffix with the shape of `DEAD_LETTERS`. A pattern that matches it has a wildcard there."""


class Subscription(NamedTuple):
    """Topics and partitions to read. A topic includes its priority topics, unless there are `partitions`."""

    topics: tuple[str, ...] = ()
    pattern: re.Pattern[str] | None = None
    partitions: tuple[int, ...] | None = None
    has_priorities: bool = True

    def names(self, known: Mapping[str, TopicView]) -> list[str]:
        """Return the topics to read, including named ones that do not exist."""
        names = list(self.topics)
        if self.pattern is not None:
            names += (name for name in known if _matches(self.pattern, name))
        if self.has_priorities and self.partitions is None:
            names = [each for name in names for each in with_priorities(name, known)]
        return list(dict.fromkeys(names))


def _matches(pattern: re.Pattern[str], topic: str) -> bool:
    """Whether a pattern selects a topic. A wildcard does not stand for the suffix of dead letters."""
    if is_reserved_name(topic) or not pattern.fullmatch(topic):
        return False
    stem = topic.removesuffix(DEAD_LETTERS)
    return stem == topic or not pattern.fullmatch(stem + _OTHER_SUFFIX)


class Assignment(NamedTuple):
    """The `wanted` partitions with their topic ids, and the `missing` topics, which were named but do not
    exist.
    """

    wanted: dict[TopicPartition, bytes]
    missing: tuple[str, ...]


def assign(view: ClusterView, subscription: Subscription) -> Assignment:
    """Apply a subscription to a view. Raises UnknownPartition if a topic lacks one of its partitions."""
    matching = [view.topics[name] for name in subscription.names(view.topics) if name in view.topics]
    wanted = {
        TopicPartition(topic.name, partition): topic.topic_id
        for topic in matching
        for partition in _partition_numbers(topic, subscription.partitions)
    }
    return Assignment(wanted, tuple(name for name in subscription.topics if name not in view.topics))


def check_offsets(view: ClusterView, subscription: Subscription, name: str, position: object) -> None:
    """If the option `name` has offsets by partition, raise unless they exist in the topics to read."""
    if not isinstance(position, Mapping):
        return
    # `list_offsets` includes priorities, whose offsets a consumer of chosen partitions ignores.
    names = {each for name in subscription.names(view.topics) for each in with_priorities(name, view.topics)}
    for topic, partition in position:
        if topic not in view.topics:
            raise UnknownTopic(topic=topic)
        if topic not in names:
            raise ValueError(f"{name} has offsets of topic {topic!r}, which this consumer does not read")
        _partition_numbers(view.topics[topic], [partition])


def check_no_priority_omitted(view: ClusterView, subscription: Subscription, stop: Offsets) -> None:
    """Raise InvalidConfig if `stop` has all partitions of a topic, but none of one of its priority topics."""
    counts = Counter(topic for topic, _ in stop)
    for topic, count in counts.items():
        if subscription.partitions is None and count == len(view.topics[topic].partitions):
            for name in with_priorities(topic, view.topics):
                if name not in counts:
                    reason = (
                        f"has no offsets for {name!r}, which holds a priority of {topic!r}; add those of"
                        f" list_offsets({name!r}), or pass partitions= to read only normal priority"
                    )
                    raise InvalidConfig(key="stop", reason=reason)


def check_one_log(view: ClusterView, subscription: Subscription, start: Start) -> None:
    """Raise InvalidConfig if one offset would also skip the records of a priority, which has its own."""
    if isinstance(start, int) and start > 0 and subscription.partitions is None:
        for topic in subscription.topics:
            if len(with_priorities(topic, view.topics)) > 1:
                reason = (
                    f"is one offset, but each priority of {topic!r} has its own; pass offsets by partition,"
                    " or choose partitions to read only normal priority"
                )
                raise InvalidConfig(key="start", reason=reason)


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

    The member finds the topics itself. The pattern's text only tells the coordinator which members have the
    same subscription (rule G2). Named topics get one too, so that a priority topic that appears later is read
    from its beginning (rule G10).
    """
    topics, pattern = subscription.topics, subscription.pattern
    if pattern is None:
        text = hashlib.sha256(" ".join(sorted(topics)).encode()).hexdigest()  # the names may be too long
    else:
        flags = "".join(letter for letter, flag in FLAGS.items() if pattern.flags & flag)
        text = "|".join(
            (f"(?{flags}){pattern.pattern}" if flags else pattern.pattern, *map(re.escape, topics))
        )
    names = tuple(sorted(subscription.names(view.topics)))
    return Subscribed(names, text, max(0, view.version), view.feature_level >= GROUP_REPAIRS_LEVEL)
