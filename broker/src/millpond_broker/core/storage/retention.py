"""Decides which segments retention deletes (rule 35): only whole ones below the high watermark, the oldest
first.

A segment that is dated far ahead takes its age from the next one with a plausible time. It cannot go at once,
because a clock that is behind makes correct timestamps look like future ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

FAR_AHEAD_MS: Final = 86_400_000
"""Only a wrong clock gives a record a time that is so far in the future."""

SPAN_MS_MIN: Final = 10_000
"""The least time between two segments that are started for retention. Each costs files and syncs."""
SEGMENTS_MAX: Final = 256
"""A log with this many segments gets none for retention: a queue's backlog may hold them all for weeks."""

IsNeeded = Callable[[int, bool], bool]
"""Whether a record before this offset has yet to be processed (rule Q12). If the second argument is True, the
record is deleted regardless, and the queue that needs it records the loss.
"""


def nothing_needed(_next_offset: int, _is_cut: bool) -> bool:
    """An `IsNeeded` for logs without queues."""
    return False


def is_far_ahead(time_ms: int | None, now_ms: int) -> bool:
    """Whether the time of a segment is so far in the future that it says nothing about the segment's age."""
    return time_ms is not None and time_ms > now_ms + FAR_AHEAD_MS


def segment_span_ms(retention_ms: int) -> int:
    """Return how long a segment takes records. Its first record outlives the retention by that much."""
    return max(retention_ms // 4, SPAN_MS_MIN)


class RetentionSegment(NamedTuple):
    """The properties of a segment that matter for retention. `next_offset` is exclusive. `newest_ms` is the
    latest timestamp of a record or the time of the last write, whichever is later; None if the segment is
    empty.
    """

    next_offset: int
    size_bytes: int
    newest_ms: int | None


def log_start_after_retention(
    sealed: Iterable[RetentionSegment],
    log_start: int,
    *,
    size_bytes: int,
    now_ms: int,
    retention_ms: int | None,
    retention_bytes: int | None,
    below: int,
    is_needed: IsNeeded = nothing_needed,
) -> int:
    """Return the log start after deleting all sealed segments that exceed a limit; `log_start` if there are
    none.

    `sealed` yields the segments oldest first, and is read only up to the first that stays. `size_bytes` is
    the size of the whole log. A limit of None means unlimited. A segment exceeds `retention_ms` if its newest
    record is older, and `retention_bytes` if the remaining segments still hold that much. An old segment with
    records that are needed stays; `is_needed` is asked only about segments that would go.
    """
    surplus = None
    if retention_bytes is not None:
        surplus = size_bytes - retention_bytes
    for segment in sealed:
        if segment.next_offset > below or segment.newest_ms is None:
            break
        too_old = retention_ms is not None and now_ms - segment.newest_ms > retention_ms
        too_much = surplus is not None and surplus - segment.size_bytes >= 0
        if not too_old and not too_much:
            break
        # Also asked if the segment goes regardless, so that a queue learns of its loss.
        has_needed_records = is_needed(segment.next_offset, too_much)
        if has_needed_records and not too_much:
            break
        if surplus is not None:
            surplus -= segment.size_bytes
        log_start = segment.next_offset
    return log_start
