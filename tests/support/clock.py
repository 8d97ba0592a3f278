"""A clock that goes on when a test says so."""

from __future__ import annotations


class StoppedClock:
    """In seconds, for every purpose."""

    def __init__(self, now: float = 1000.0) -> None:
        self.now = now

    def now_ms(self) -> int:
        return round(1000 * self.now)

    def monotonic(self) -> float:
        return self.now

    def boottime(self) -> float:
        return self.now
