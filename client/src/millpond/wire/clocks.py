"""Recognizes stored times that a wrong clock has written, so that they hold nothing up (rules S3 and S5)."""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter
from typing import Final

AHEAD_MS: Final = 600_000
"""How far the clocks of two machines may differ before one of them counts as wrong."""


def is_ahead(past_ms: int, now_ms: int) -> bool:
    """Whether the time of something that has already happened lies far in the future."""
    return past_ms > now_ms + AHEAD_MS


def shortest_by_start(timers: Iterable[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    """Of the pairs (start, length) whose starts lie close together, keep only the shortest."""
    shortest: dict[int, tuple[int, int]] = {}
    for start_ms, length_ms in sorted(timers, key=itemgetter(1)):
        shortest.setdefault(start_ms // AHEAD_MS, (start_ms, length_ms))
    return tuple(shortest.values())


class LastCorrection:
    """Measures the time since the clock was last set back, while a stored time is ahead of it (rule S5).

    A wait whose stored start is ahead began before that correction. So it has lasted at least this time,
    whichever clock was wrong, and however often. A new process counts from its first read.
    """

    def __init__(self) -> None:
        self._since_s: float | None = None
        """The monotonic time from which this counts."""
        self._last_read_ms = 0

    def waited_ms(self, latest_ms: int, now_ms: int, monotonic_s: float) -> int | None:
        """Return that time, or None if the latest stored time is not ahead. It also returns None once after
        each correction, so that its caller begins anew.
        """
        was_set_back = is_ahead(self._last_read_ms, now_ms)
        self._last_read_ms = now_ms
        if was_set_back or not is_ahead(latest_ms, now_ms):
            self._since_s = None
            return None
        if self._since_s is None:
            self._since_s = monotonic_s
        return round(1000 * (monotonic_s - self._since_s))
