"""Limits the write or read rate of a principal or tenant, by delaying those who exceed it.

`access.quotas` keeps a bucket for each rate in a quota.
"""

from __future__ import annotations

from typing import Final

BURST_SECONDS: Final = 1.0
"""Up to this many seconds of unused rate can be spent at once."""
DEBT_SECONDS_MAX: Final = 10.0
"""The longest delay. Clients assume that a broker that is silent for 20 s hangs."""

RECENT_SECONDS: Final = 1.0
"""The shortest time over which `per_second` measures the rate."""


class TokenBucket:
    """A token bucket of bytes that can go into debt. Times are seconds of a monotonic clock."""

    def __init__(self, rate: int, now: float) -> None:
        """`rate` is in bytes per second."""
        self.rate = rate
        self.used = 0
        """The total bytes so far."""
        self.delayed_seconds = 0.0
        """The total time by which responses were delayed."""
        self._left = rate * BURST_SECONDS
        """The bytes that may still be used without a delay. Negative while the bucket is in debt."""
        self._filled_at = now
        self._recent = 0
        """The value of `used` at `_recent_at`, when `per_second` last measured."""
        self._per_second = 0.0
        self._recent_at = now

    def take(self, size_bytes: int, now: float) -> None:
        """Charge written or read bytes to the bucket, which may put it into debt."""
        self.used += size_bytes
        self._refill(now)
        before = max(0.0, -self._left)
        self._left = max(self._left - size_bytes, -self.rate * DEBT_SECONDS_MAX)
        self.delayed_seconds += max(0.0, -self._left - before) / self.rate

    def wait_seconds(self, now: float) -> float:
        """Return how long to wait until the debt is paid, or 0 if there is none."""
        self._refill(now)
        return max(0.0, -self._left / self.rate)

    def per_second(self, now: float) -> float:
        """Return the recent rate, in bytes per second."""
        if (seconds := now - self._recent_at) >= RECENT_SECONDS:
            self._per_second = (self.used - self._recent) / seconds
            self._recent = self.used
            self._recent_at = now
        return self._per_second

    def _refill(self, now: float) -> None:
        added = self.rate * max(0.0, now - self._filled_at)
        self._left = min(self._left + added, self.rate * BURST_SECONDS)
        self._filled_at = now
