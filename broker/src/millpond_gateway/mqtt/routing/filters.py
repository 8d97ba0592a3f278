"""Topic names and topic filters (section 4.7): which are valid, and which match."""

from __future__ import annotations

from typing import Final

BYTES_MAX: Final = 65_535
"""The longest topic name or filter, in bytes ([MQTT-4.7.3-3])."""
LEVELS_MAX: Final = 200
"""How many levels topics and filters may have."""
SHARE: Final = "$share/"


def is_topic(name: str) -> bool:
    """Whether messages can be published to this name.

    [MQTT-4.7.0-1] and [MQTT-3.3.2-2] no wildcards, [MQTT-4.7.3-1] at least one character, [MQTT-4.7.3-2] no
    NUL. How long it may be is checked where it is decoded.
    """
    if not name or "+" in name or "#" in name or "\0" in name:
        return False
    return name.count("/") < LEVELS_MAX


def is_filter(name: str) -> bool:
    """Whether this is a valid topic filter. For a shared subscription, call `parse_shared_filter` first.

    [MQTT-4.7.1-1] `#` is the last level, alone; [MQTT-4.7.1-2] `+` has a whole level.
    """
    if not name or "\0" in name or name.count("/") >= LEVELS_MAX:
        return False
    levels = name.split("/")
    return not any(
        ("#" in level and (level != "#" or at != len(levels) - 1)) or ("+" in level and level != "+")
        for at, level in enumerate(levels)
    )


def matches(topic_filter: str, topic: str) -> bool:
    """Whether a valid filter matches a valid topic.

    [MQTT-4.7.2-1] Wildcards at the beginning match no topic that begins with `$`.
    """
    if topic[0] == "$" and topic_filter[0] in "+#":
        return False
    wanted = topic_filter.split("/")
    levels = topic.split("/")
    if wanted[-1] == "#":
        wanted.pop()  # it also matches the level above: `a/#` matches `a`
        if len(levels) < len(wanted):
            return False
    elif len(levels) != len(wanted):
        return False
    return all(want in ("+", level) for want, level in zip(wanted, levels, strict=False))


def parse_shared_filter(topic_filter: str) -> tuple[str, str] | None:
    """Split `$share/NAME/FILTER` into the name and the filter. Returns None for any other filter.

    Raises ValueError for one that is not valid: [MQTT-4.8.2-1] the name has at least one character, and
    [MQTT-4.8.2-2] no wildcard; a filter follows.
    """
    if not topic_filter.startswith(SHARE):
        return None
    name, slash, inner = topic_filter.removeprefix(SHARE).partition("/")
    if not (name and slash and inner) or "+" in name or "#" in name:
        raise ValueError(f"{topic_filter!r} is not $share/NAME/FILTER")
    return name, inner
