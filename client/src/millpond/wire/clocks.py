"""Recognizes stored times that a wrong clock has written, so that they hold nothing up (rules S3 and S5)."""

from __future__ import annotations

from typing import Final

AHEAD_MS: Final = 600_000
"""How far the clocks of two machines may differ before one of them counts as wrong."""


def is_ahead(past_ms: int, now_ms: int) -> bool:
    """Whether the time of something that has already happened lies far in the future."""
    return past_ms > now_ms + AHEAD_MS


class ClockAhead:
    """Goes on from the latest stored time, for as long as that is ahead of the clock (rule S5).

    Nobody can tell whether the clock was wrong then or is wrong now. Either way, a wait that began by the
    earlier clock has lasted its time when this one reaches its end. If the clock was ahead several times,
    this one goes on from the last error that it has seen corrected.
    """

    def __init__(self) -> None:
        self._lead_ms: int | None = None
        self._is_lead_seen = False
        """Whether the lead is that of a clock which was set back between two reads."""
        self._clock_ms = self._monotonic_ms = 0
        """The two times at the last read."""

    def read(self, latest_ms: int, now_ms: int, monotonic_s: float) -> int | None:
        """Return the time by the earlier clock, or None if the latest stored time is not ahead. It also
        returns None once after each correction, so that its caller begins anew.
        """
        monotonic_ms = round(1000 * monotonic_s)
        last_lead_ms = self._clock_ms - self._monotonic_ms
        was_set_back = is_ahead(self._clock_ms, now_ms)
        self._clock_ms, self._monotonic_ms = now_ms, monotonic_ms
        if not is_ahead(latest_ms, now_ms):
            self._lead_ms, self._is_lead_seen = None, False
            return None
        if was_set_back:
            self._lead_ms, self._is_lead_seen = last_lead_ms, True
            return None
        is_behind_log = not self._is_lead_seen and monotonic_ms + (self._lead_ms or 0) < latest_ms
        if self._lead_ms is None or is_behind_log:
            self._lead_ms = latest_ms - monotonic_ms
        return monotonic_ms + self._lead_ms
