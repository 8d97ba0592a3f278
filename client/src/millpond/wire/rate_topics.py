"""The names of *rate topics*, which hold the jobs of one task with a `rate` (rule J18).

`tasks.shop.queue-default.task-mail` belongs to the queue whose main topic is `tasks.shop.queue-default`. Each
of the two has a group with its own name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

_INFIX: Final = ".task-"
_RATE_TOPIC: Final = re.compile(r"((?:.+\.)?tasks\..+\.queue-[\w-]+)\.task-[\w-]+")


def main_topic_of(name: str) -> str | None:
    """Return the main topic of a rate topic's queue, or None for any other name."""
    found = _RATE_TOPIC.fullmatch(name) if _INFIX in name else None
    return None if found is None else found[1]


def rate_topics_of(topic: str, names: Iterable[str]) -> list[str]:
    """Return those of `names` that are rate topics of the queue with this main topic."""
    return sorted(name for name in names if main_topic_of(name) == topic)


def group_in(topic: str, group: str) -> str:
    """Return the name that a queue's group has in one of the queue's topics. It differs only in a rate topic,
    and in the priority and dead-letter topics of that.
    """
    found = _RATE_TOPIC.match(topic) if _INFIX in topic else None
    return found[0] if found is not None and found[1] == group else group
