"""A lower bound on the age of a log's records, by a clock that never jumps (rule K5).

A record's expiry is a wall-clock time, taken from the clock that wrote the record. Another broker's clock, or
the same clock after a jump, may reach that time too soon. But a record is at least as old as the time for
which this broker has had it, and that time can be measured on the *steady* clock, which never jumps.

`keys.service` notes the `Arrivals`, and `keys.leader` asks `Ages` before it lets a key expire.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from millpond_broker.core.cluster.clocks import SKEW_MS_MAX

DOUBT_MS: Final = 2 * SKEW_MS_MAX
"""How far apart the times of two brokers can be (rule 45). This long after its expiry time, a key has expired
by every broker's clock.
"""
JUMP_MS: Final = 5
"""A wall clock that gains more than this on the steady clock has jumped. A smaller gain may come from
rounding.
"""
MARKS_MAX: Final = 512
"""The most marks in one `Arrivals`. They reach back for hours. For older records, `DOUBT_MS` is the closer
bound.
"""
_PRECISION: Final = 64
"""When the marks are thinned out, a mark is dropped if the next one follows within 1/64 of its age. Records
then seem up to 5 % younger than they are.
"""


class Arrivals:
    """Remembers since when a replica has had each record. All times are of the steady clock."""

    def __init__(self) -> None:
        # Each mark is a high watermark, and the time at which it was first noted. Both increase.
        self._marks: list[tuple[int, int]] = []

    def note(self, end: int, now_ms: int) -> None:
        """Note the current high watermark.

        If it has gone back, the marks beyond it are dropped: other records may get those offsets.
        """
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
        """Return the earliest time at which this version is known to have existed. The caller knows that it
        existed at `latest_ms`.
        """
        at = bisect_left(self._marks, (version,))
        return min(latest_ms, self._marks[at][1]) if at < len(self._marks) else latest_ms


class Ages:
    """Decides whether a key whose expiry time has come has also lived for its time to live. One for each
    leadership.

    Only *foreign* records need that check: those that may have been stamped by another clock than this
    leader's present one.
    """

    def __init__(self, arrivals: Arrivals, foreign_end: int, steady_ms: int) -> None:
        """`foreign_end`: the records before this offset are foreign. `steady_ms`: the present time."""
        self._arrivals = arrivals
        self._foreign_end = foreign_end
        self._since_ms = steady_ms
        """A steady time at which all foreign records existed."""
        # The least that the wall clock has been ahead of the steady clock since the last jump.
        self._lead_ms: int | None = None

    def read_clocks(self, before_ms: int, now_ms: int, after_ms: int, log_end: int) -> None:
        """Notice a jump of the wall clock. `now_ms` was read from it between the steady times `before_ms` and
        `after_ms`, so that a pause of the process is not taken for a jump.

        After a jump ahead, all records up to `log_end` are foreign: the clock is no longer the one that has
        stamped them.
        """
        if self._lead_ms is not None and now_ms - after_ms > self._lead_ms + JUMP_MS:
            self._foreign_end = log_end
            self._since_ms = after_ms
            self._lead_ms = None
        if self._lead_ms is None or now_ms - before_ms < self._lead_ms:
            self._lead_ms = now_ms - before_ms

    def note_foreign(self, end: int, steady_ms: int) -> None:
        """Note that the records before `end` are foreign, and existed at `steady_ms`."""
        if end > self._foreign_end:
            self._foreign_end = end
            self._since_ms = steady_ms

    def is_in_doubt(self, version: int, expires_ms: int, now_ms: int) -> bool:
        """Whether this version may not have expired although its time has come: it is foreign, and its expiry
        is less than DOUBT_MS ago.
        """
        return version <= self._foreign_end and now_ms < expires_ms + DOUBT_MS

    def left_ms(self, version: int, written_ms: int, expires_ms: int, now_ms: int, steady_ms: int) -> int:
        """Return how much longer a version that `is_in_doubt` has to stay; 0 or less if it has expired.

        `written_ms` and `expires_ms` are from its record. Their difference is the time to live.
        """
        age_ms = steady_ms - self._arrivals.had_at(version, self._since_ms)
        return min(expires_ms - written_ms - age_ms, expires_ms + DOUBT_MS - now_ms)
