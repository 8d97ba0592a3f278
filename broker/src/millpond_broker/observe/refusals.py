"""Counts the writes that this broker refuses, by topic and cause.

The counts are part of `BrokerMetrics`, and are shown in the metrics and by `serving.activity`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from millpond.wire.errors import ErrorCode

CAUSES: Final = frozenset(
    (
        ErrorCode.QUEUE_FULL,
        ErrorCode.STORAGE_FULL,
        ErrorCode.STORAGE_FAILED,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        ErrorCode.QUOTA_EXCEEDED,
        ErrorCode.TOO_MANY_KEYS,
        ErrorCode.FORBIDDEN,
        ErrorCode.INVALID_RECORD,
        ErrorCode.RECORD_TOO_LARGE,
        ErrorCode.CORRUPT_BATCH,
        ErrorCode.CLUSTER_READ_ONLY,
    )
)
"""The errors that are counted: those that a person has to act on. Clients deal with the others by themselves,
for example with a new leader.
"""
QUIET_SECONDS: Final = 60.0
"""A topic counts as refusing until it has refused nothing for this long."""
STORAGE_FULL_QUIET_SECONDS: Final = 5.0
"""The same for STORAGE_FULL. Producers retry it every second, so a short pause shows that writes work again,
here or on a new leader. A disk that stays full is a health problem of its own.
"""
COUNTS_MAX: Final = 2000
"""The most pairs of topic and cause that are counted, since callers can name any topic id. Beyond that, the
pair whose last refusal is the oldest is forgotten.
"""


@dataclass(slots=True)
class _Count:
    total: int = 0
    recent: int = 0
    """The refusals since the topic was last quiet."""
    last_at: float = 0.0

    def is_recent(self, code: ErrorCode, now: float) -> bool:
        quiet_seconds = STORAGE_FULL_QUIET_SECONDS if code is ErrorCode.STORAGE_FULL else QUIET_SECONDS
        return now - self.last_at < quiet_seconds


class Refusals:
    """The refusals since the broker's start. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._counts: dict[tuple[bytes, ErrorCode], _Count] = {}
        """By topic id and cause, in the order of their last refusals."""

    def add(self, topic_id: bytes, code: ErrorCode, now: float) -> None:
        """Count a refusal, if its code is one of CAUSES."""
        if code not in CAUSES:
            return
        # The caller may have sent an id of any length.
        key = topic_id[:32], code
        count = self._counts.pop(key, None) or _Count()
        if len(self._counts) >= COUNTS_MAX:
            del self._counts[next(iter(self._counts))]
        count.recent = 1 + (count.recent if count.is_recent(code, now) else 0)
        count.total = count.total + 1
        count.last_at = now
        self._counts[key] = count

    def totals(self) -> Iterator[tuple[bytes, ErrorCode, int]]:
        """Yield topic id, cause and count."""
        return ((*key, count.total) for key, count in self._counts.items())

    def recent(self, now: float) -> Mapping[bytes, Mapping[str, int]]:
        """Return the counts of the causes for which a topic still refuses writes, by topic id and cause.

        Each count begins after the topic was last quiet.
        """
        found: dict[bytes, dict[str, int]] = {}
        for (topic_id, code), count in self._counts.items():
            if count.is_recent(code, now):
                found.setdefault(topic_id, {})[code.value] = count.recent
        return found
