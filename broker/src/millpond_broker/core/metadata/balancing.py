"""The command that changes the settings of automatic balancing, and the throttle of its moves (rule 55)."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Any, Final

from millpond.wire.errors import InvalidConfig
from millpond_broker.core.metadata.commands import SetBalancing
from millpond_broker.core.metadata.image import MOVES_AT_ONCE, MetadataImage
from millpond_broker.core.metadata.results import Applied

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


def rate_of_each_move(image: MetadataImage) -> int:
    """Return the bytes a second that each throttled move may copy.

    The moves share the cluster's rate equally, so a single move gets all of it. The rate is divided by at
    most `MOVES_AT_ONCE`: further moves, which an administrator has started, do not lower the share. Moves of
    partitions that refuse writes are not throttled, and take no share.
    """
    copies = 0
    for topic in image.topics.values():
        for partition in topic.partitions:
            if partition.adding and not topic.refuses_writes(partition):
                copies += len(set(partition.adding).difference(partition.isr))
    return image.balancing.rate // min(max(copies, 1), MOVES_AT_ONCE)
