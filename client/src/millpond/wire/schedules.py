"""Where scheduled messages are kept, and the ids by which they are cancelled (rule S1)."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from millpond.wire.companions import DUE, EXPIRES, LAST_RUN
from millpond.wire.partitioner import partition_for

SCHEDULED_TOPIC: Final = "__scheduled"
PARTITIONS: Final = 16
ID_BYTES_MAX: Final = 200
"""The longest id that a sender may choose."""
CANCELLED_MAX: Final = 1000
"""The most messages that one request cancels."""
YEAR_MS: Final = 366 * 24 * 3600 * 1000
AHEAD_MS_MAX: Final = 10 * YEAR_MS
"""A later time is a mistake, such as one in microseconds."""

_MADE: Final = re.compile(r"([0-9]{1,2})-([0-9]{1,19})-([0-9]{12,14})")
"""Matches a generated id (`MadeId`). No message is due before 1973, so its time has at least 12 digits, and a
user's id such as the date 26-12-2026 does not match.
"""
_EVERY: Final = re.compile(r"@every ([0-9]{1,12})(?:\.([0-9]{1,3}))?s")


class MadeId(NamedTuple):
    """The generated id of a scheduled message that was given no id: the partition of `__scheduled` and the
    offset at which it was first written, and its due time in ms since 1970.
    """

    partition: int
    number: int
    due_ms: int

    def __str__(self) -> str:
        return "-".join(map(str, self))


def made_id(text: str) -> MadeId | None:
    """Parse a generated message id. Returns None for other ids, which users have chosen."""
    found = _MADE.fullmatch(text)
    return None if found is None else MadeId(*map(int, found.groups()))


def every(interval_ms: int) -> str:
    """Format an interval as an expression such as `@every 1.5s`, used in place of a cron expression."""
    return f"@every {interval_ms // 1000}.{interval_ms % 1000:03}".rstrip("0").rstrip(".") + "s"


def interval_ms_of(expression: str) -> int | None:
    """Return the interval of an `@every` expression in ms, or None for any other expression."""
    found = _EVERY.fullmatch(expression)
    return None if found is None else 1000 * int(found[1]) + int((found[2] or "").ljust(3, "0"))


def partition_of(topic: str, message_id: str) -> int:
    """The partition of `__scheduled` that has the message."""
    made = made_id(message_id)
    return partition_for(f"{topic}/{message_id}".encode(), PARTITIONS) if made is None else made.partition


def version_of(
    value: bytes | None,
    key: bytes | None,
    headers: Iterable[tuple[str, bytes]],
    *,
    priority: str,
    when: int | tuple[str, str],
) -> str:
    """Return a digest of a scheduled message (rule S1). `when` is its due time in ms, or else its cron and
    time zone. The headers that differ between runs are then left out.
    """
    varying = () if isinstance(when, int) else (DUE, EXPIRES, LAST_RUN)
    head = (value is None, key, [header for header in headers if header[0] not in varying], priority, when)
    return hashlib.blake2b(repr(head).encode() + (value or b""), digest_size=8).hexdigest()
