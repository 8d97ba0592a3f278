"""How old the records of a log are at least, by a clock that never jumps (rule K5).

A record's expiry is a time of day on the clock that wrote it. Another broker's clock, or the same one after a
jump, may reach that time too soon. But a record was written before this broker had it.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from millpond_broker.core.cluster.clocks import SKEW_MS_MAX

DOUBT_MS: Final = 2 * SKEW_MS_MAX
"""How far apart the times of two brokers can be (rule 45). So long after its expiry, a key has expired."""
JUMP_MS: Final = 5
"""A wall clock that gains more than this on the steady one has jumped. Less may come from rounding."""
MARKS_MAX: Final = 512
"""The most marks of a log. They reach back for hours, beyond which `DOUBT_MS` is the closer bound."""
_PRECISION: Final = 64
"""A mark is dropped if the next is closer than this part of its age. Records seem up to 5 % younger."""


class Arrivals:
    """When a replica had which records. All times are of the steady clock."""

    def __init__(self) -> None:
        # An end of the log, and a time at which it was committed. Both increase.
        self._marks: list[tuple[int, int]] = []

    def note(self, end: int, now_ms: int) -> None:
        """Note the high watermark. If it has gone back, other records may get the offsets from there on."""
        marks = self._marks
        while marks and marks[-1][0] > end:
            marks.pop()
        if not marks or marks[-1][0] < end:
            marks.append((end, now_ms))
        if len(marks) > MARKS_MAX:
            kept = [marks[-1]]
            for mark in reversed(marks[:-1]):
                if (kept[-1][1] - mark[1]) * _PRECISION > now_ms - mark[1]:
                    kept.append(mark)
            self._marks = kept[: MARKS_MAX * 7 // 8][::-1]

    def had_at(self, version: int, latest_ms: int) -> int:
        """Return the earliest known time at which this version existed, which it did at `latest_ms`."""
        at = bisect_left(self._marks, (version,))
        return min(latest_ms, self._marks[at][1]) if at < len(self._marks) else latest_ms


class Ages:
    """Decides for one leadership whether keys whose time of day has come have also lived their time."""

    def __init__(self, arrivals: Arrivals, foreign_end: int, steady_ms: int) -> None:
        """`foreign_end`: the records before this offset may be stamped by other clocks."""
        self._arrivals = arrivals
        self._foreign_end = foreign_end
        self._since_ms = steady_ms
        # The least that the wall clock has been ahead of the steady one since then.
        self._lead_ms: int | None = None

    def read_clocks(self, before_ms: int, now_ms: int, after_ms: int, log_end: int) -> None:
        """Take the time of day between two steady times, so that a pause is not taken for a jump. After a
        jump ahead, it is another clock than the one that has stamped the log.
        """
        if self._lead_ms is not None and now_ms - after_ms > self._lead_ms + JUMP_MS:
            self._foreign_end = log_end
            self._since_ms = after_ms
            self._lead_ms = None
        if self._lead_ms is None or now_ms - before_ms < self._lead_ms:
            self._lead_ms = now_ms - before_ms

    def note_foreign(self, end: int, steady_ms: int) -> None:
        """Note that other clocks have stamped the records before this offset, which existed at this time."""
        if end > self._foreign_end:
            self._foreign_end = end
            self._since_ms = steady_ms

    def is_in_doubt(self, version: int, expires_ms: int, now_ms: int) -> bool:
        """Whether the time of day alone does not show that this version has expired."""
        return version <= self._foreign_end and now_ms < expires_ms + DOUBT_MS

    def left_ms(self, version: int, written_ms: int, expires_ms: int, now_ms: int, steady_ms: int) -> int:
        """Return how much longer a version in doubt has to stay, given the two times in its record."""
        age_ms = steady_ms - self._arrivals.had_at(version, self._since_ms)
        return min(expires_ms - written_ms - age_ms, expires_ms + DOUBT_MS - now_ms)
