"""What brokers and gateways share about the rights of MQTT clients: topic filters in rules, and the topics of
the cluster that hold MQTT's data.
"""

from __future__ import annotations

import re
from typing import Final

MESSAGES: Final = "mqtt.messages"
"""A right for this topic applies to all ordinary MQTT topics, since its holder could use it directly."""
SESSIONS: Final = "mqtt.sessions"
"""Whoever may write to this topic is trusted as a gateway."""
WEBHOOKS: Final = "mqtt.webhooks"
"""This topic holds secrets, so it takes `administer` to see its records."""
RETAINED: Final = "mqtt.retained"
TOPICS: Final = (MESSAGES, SESSIONS, "mqtt.live", RETAINED)
NAME: Final = "{name}"
"""In a rule's filter, the name of the principal."""
FILTER_CHARACTERS_MAX: Final = 1000

_FILTER: Final = re.compile(r"(?:(?:\+|[^/+#\0]*)/)*(?:\+|#|[^/+#\0]*)")


def why_invalid_filter(topic_filter: str) -> str | None:
    """Return why a rule cannot have this topic filter, or None if it can."""
    if not 0 < len(topic_filter) <= FILTER_CHARACTERS_MAX:
        return f"an MQTT topic filter has 1 to {FILTER_CHARACTERS_MAX} characters"
    if not _FILTER.fullmatch(topic_filter) or topic_filter.endswith("*"):
        return (
            f"{topic_filter!r} is not an MQTT topic filter: + stands for one level, and a last # for the rest"
        )
    if {"{", "}", "%"} & set(topic_filter.replace(NAME, "")):
        return f"{topic_filter!r} has {{, }} or %, but the only placeholder is {NAME}"
    if topic_filter.startswith("$share/"):
        return "a shared subscription needs the right for its filter: leave out $share/NAME/"
    return None


def filter_for(topic_filter: str, name: str) -> str | None:
    """Return a rule's filter with a principal's name filled in. Returns None if the name is empty or has
    characters with a meaning in filters, which could make the rule match other topics.
    """
    if NAME not in topic_filter:
        return topic_filter
    return None if not name or {"/", "+", "#", "$"} & set(name) else topic_filter.replace(NAME, name)


def covers(allowed: str, asked: str) -> bool:
    """Whether the filter `allowed` matches the topic `asked`, or all topics that the filter `asked` does."""
    if asked.startswith("$") and allowed[0] in "+#":
        return False
    levels = allowed.split("/")
    wanted = asked.split("/")
    for at, level in enumerate(levels):
        if level == "#":
            return True
        if at == len(wanted) or wanted[at] == "#" or level not in ("+", wanted[at]):
            return False
    return len(levels) == len(wanted)


def is_ordinary(topic: str) -> bool:
    """Whether a topic or filter is outside of the work queues and their administration."""
    return not topic.startswith(("$queue/", "$admin/"))
