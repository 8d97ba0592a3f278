"""Finds the priority and dead-letter topics that a reader misses, or includes without naming them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from millpond._core.cluster_view import TopicView
from millpond._core.consumer.subscription import Subscription
from millpond._core.queue_topics import dead_letters, related_topics, tiers
from millpond.wire.companions import DEAD_LETTERS

REMEMBERED_MAX: Final = 10_000
"""A gateway's client has any number of readers. After this many warnings, each may be given again."""

_MISSES_PRIORITIES: Final = (
    "a reader of {topic} does not receive the messages with a priority, which are in {others};"
    " read those topics too, or use a worker"
)
_MISSES_DEAD_LETTERS: Final = (
    "a reader of {topic} does not receive the dead letters of other priorities, which are in {others};"
    " read those topics too, or use a worker of the main topic with dead_letters=True"
)
_INCLUDES_PRIORITIES: Final = (
    "the pattern also matches {others}, with the priority messages of {topic}; if that is intended, name the"
    " priorities in the pattern, and otherwise write [^.]* instead of .*"
)
_INCLUDES_DEAD_LETTERS: Final = (
    "the pattern also matches {others}, so a failed message of {topic} is read again as a dead letter;"
    r" to exclude dead letters, end the pattern with (?<!\.dlq)"
)


class HiddenTopicWarnings:
    """Gives each kind of warning once per group and topic, however many readers a client opens."""

    def __init__(self) -> None:
        self._given: set[tuple[str, str, str]] = set()

    def take(self, group: str, subscription: Subscription, known: Mapping[str, TopicView]) -> list[str]:
        """Return the warnings about a reader that have not been given yet."""
        if len(self._given) > REMEMBERED_MAX:
            self._given.clear()
        warnings = []
        for topic in subscription.topics if subscription.pattern is None else known:
            if not subscription.matches(topic):
                continue
            for text, others in _surprises(topic, subscription, known):
                if others and (group, topic, text) not in self._given:
                    self._given.add((group, topic, text))
                    warnings.append(text.format(topic=topic, others=", ".join(others)))
        return warnings


def _surprises(
    topic: str, subscription: Subscription, known: Mapping[str, TopicView]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each possible warning about a topic that is read, with the topics that it applies to."""
    if topic.endswith(DEAD_LETTERS):
        yield (
            _MISSES_DEAD_LETTERS,
            [it for it in related_topics(topic, known) if not subscription.matches(it)],
        )
        return
    owner = topic.rpartition(".")[0]
    if subscription.matches(owner) and topic in tiers(owner, known):
        return  # the warnings about its main topic cover it
    priorities = [name for name in tiers(topic, known) if name != topic]
    yield _MISSES_PRIORITIES, [name for name in priorities if not subscription.matches(name)]
    yield _INCLUDES_PRIORITIES, [name for name in priorities if _is_implicit(name, subscription)]
    yield _INCLUDES_DEAD_LETTERS, [it for it in dead_letters(topic, known) if _is_implicit(it, subscription)]


def _is_implicit(name: str, subscription: Subscription) -> bool:
    """Whether a topic is read only through a pattern that does not mention its suffix."""
    if subscription.pattern is None or name in subscription.topics or not subscription.matches(name):
        return False
    return name.rpartition(".")[2] not in re.findall(r"\w+", subscription.pattern.pattern)
