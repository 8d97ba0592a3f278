"""Where scheduled messages are kept, and the ids by which they are cancelled (rule S1)."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from millpond.wire.partitioner import partition_for

SCHEDULED_TOPIC: Final = "__scheduled"
PARTITIONS: Final = 16
YEAR_MS: Final = 366 * 24 * 3600 * 1000
AHEAD_MS_MAX: Final = 10 * YEAR_MS
"""A later time is a mistake, such as one in microseconds."""

_MADE: Final = re.compile(r"([0-9]{1,2})-([0-9]{1,19})-([0-9]{1,14})")


class MadeId(NamedTuple):
    """The id of a message for which none was chosen: the partition of `__scheduled` and the offset at which
    it was first written, and when it is due, in ms since 1970.
    """

    partition: int
    number: int
    due_ms: int

    def __str__(self) -> str:
        return "-".join(map(str, self))


def made_id(text: str) -> MadeId | None:
    """The parts of such an id; None: this one was chosen."""
    found = _MADE.fullmatch(text)
    return None if found is None else MadeId(*map(int, found.groups()))


def partition_of(topic: str, message_id: str) -> int:
    """The partition of `__scheduled` that has the message."""
    made = made_id(message_id)
    return partition_for(f"{topic}/{message_id}".encode(), PARTITIONS) if made is None else made.partition
