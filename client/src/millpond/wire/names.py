"""Validates the names of topics and groups, and has the limit of brokers' ids."""

from __future__ import annotations

import re
from typing import Final

from millpond.wire.errors import InvalidGroupName, InvalidTopicName

NAME_CHARACTERS_MAX: Final = 249
"""The longest name of a topic or work queue. It is Kafka's limit, which tools and users expect."""
CONSUMER_GROUP_BYTES_MAX: Final = 32_767
"""The longest name of a consumer group in UTF-8, which is the longest string of Kafka's protocol."""
BROKER_ID_MAX: Final = (1 << 31) - 1
"""The highest broker id. Ids start at 1, because 0 means "none" in messages."""
RESERVED_PREFIX: Final = "__"
"""What the names of internal topics begin with."""
DEBEZIUM_HEARTBEATS: Final = "__debezium-heartbeat."
"""What Debezium's topics of heartbeats begin with. They are ordinary topics, despite their prefix."""

_LEGAL: Final = re.compile(r"[a-zA-Z0-9._-]+", re.ASCII)


def _why_illegal(name: str) -> str | None:
    if not name:
        return "is empty"
    if len(name) > NAME_CHARACTERS_MAX:
        return f"is {len(name)} characters long; {NAME_CHARACTERS_MAX} are allowed"
    if name in (".", ".."):
        return "is a directory of its own"
    if not _LEGAL.fullmatch(name):
        return "has characters other than a-z A-Z 0-9 . _ -"
    return None


def is_reserved_name(topic: str) -> bool:
    """Whether a name is kept for internal topics, which belong to no tenant and are left out of lists."""
    return topic.startswith(RESERVED_PREFIX) and not topic.startswith(DEBEZIUM_HEARTBEATS)


def check_topic_name(topic: str, *, allows_heartbeats: bool = True) -> None:
    """Raise InvalidTopicName unless a user may create a topic of this name. Without `allows_heartbeats`,
    the names of Debezium's heartbeats are reserved too, as they are in older metadata.
    """
    reason = _why_illegal(topic)
    is_reserved = is_reserved_name(topic) if allows_heartbeats else topic.startswith(RESERVED_PREFIX)
    if reason is None and is_reserved:
        reason = "starts with __, which is kept for internal topics"
    if reason is not None:
        raise InvalidTopicName(topic=topic, reason=reason)


def is_plain_name(name: str) -> bool:
    """Whether `name` has only what a topic's name may have, and so is safe in paths and in ASCII."""
    return _why_illegal(name) is None


def check_group_name(group: str) -> None:
    """Raise InvalidGroupName unless `group` can name a work queue, or a group of an embedded queue."""
    if reason := _why_illegal(group):
        raise InvalidGroupName(group=group, reason=reason)


def check_consumer_group_name(group: str) -> None:
    """Raise InvalidGroupName unless `group` can name a consumer group of a cluster: any text, as in Kafka."""
    try:
        size = len(group.encode())
    except UnicodeEncodeError:
        raise InvalidGroupName(group=group, reason="is not valid Unicode") from None
    if not size:
        raise InvalidGroupName(group=group, reason="is empty")
    if size > CONSUMER_GROUP_BYTES_MAX:
        reason = f"is {size} bytes long; {CONSUMER_GROUP_BYTES_MAX} are allowed"
        raise InvalidGroupName(group=group[:NAME_CHARACTERS_MAX], reason=reason)
