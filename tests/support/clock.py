"""The fake clock. A test whose code also sleeps or sets timers runs on `tests/sim/loop.py` instead."""

from __future__ import annotations


class FakeClock:
    """All clocks of a broker, standing at `now` seconds until the test moves it."""

    def __init__(self, now: float = 1000.0) -> None:
        self.now = now

    def now_ms(self) -> int:
        return round(1000 * self.now)

    def monotonic(self) -> float:
        return self.now

    def boottime(self) -> float:
        return self.now
