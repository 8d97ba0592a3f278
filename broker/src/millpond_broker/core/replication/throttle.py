"""Decides how fast a replica that is not in sync may copy a partition (rule 79).

A throttle applies only to the backlog. The bytes that producers write meanwhile are copied on top of it, so
the replica gains ground at the throttle's rate, whatever the write rate:

    bytes pushed <= bytes written since the copy started + rate * time + two pushes

`replication/catch_up.py` applies this to the partitions of a stream. Times are from a monotonic clock.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

CATCH_UP_BYTES_PER_SECOND: Final = 64 << 20
"""The default throttle for all copies that one broker serves."""
PUSH_BYTES_MIN: Final = 256 << 10
"""The size of a throttled push that is on time. The pushes of other partitions wait behind it."""
URGENT_DEBT_MS: Final = 1000
"""A partition that rejects writes is copied without a throttle, but its bytes are charged to the throttle of
the other copies. That stops at a wait of this long, so they resume soon after it, however large it was.
"""
TREND_MS: Final = 5000
"""The interval at which a copy's backlog is compared with the previous one."""
LOSING_INTERVALS: Final = 3
"""A replica is losing ground if its backlog has grown in this many intervals in a row. Fewer can be a burst
of writes, or a wait for the throttle."""


@dataclass(slots=True)
class Throttle:
    """Limits an average rate. When `wait_ms` returns 0, one transfer of any size is allowed. The next
    transfer then waits for as long as that one takes at the rate.
    """

    bytes_per_second: int
    # When the next transfer may begin.
    _free_at_ms: float = field(default=0.0)

    def __post_init__(self) -> None:
        assert self.bytes_per_second > 0, "a rate of nothing would wait for ever"

    def set_rate(self, bytes_per_second: int, now_ms: float) -> None:
        """Change the rate, also for the bytes that the current wait is paying for."""
        self._free_at_ms = now_ms + self.wait_ms(now_ms) * self.bytes_per_second / bytes_per_second
        self.bytes_per_second = bytes_per_second

    def wait_ms(self, now_ms: float) -> float:
        """Return how long the next transfer must wait."""
        return max(0.0, self._free_at_ms - now_ms)

    def unused_bytes(self, now_ms: float) -> int:
        """Return how many bytes the rate would have allowed since the last wait has ended."""
        return int(max(0.0, now_ms - self._free_at_ms) * self.bytes_per_second / 1000)

    def took(self, size_bytes: int, now_ms: float) -> None:
        """Charge transferred bytes to the rate, which delays the next transfer."""
        self._free_at_ms = max(self._free_at_ms, now_ms) + size_bytes * 1000 / self.bytes_per_second


class Copy:
    """The throttles and the progress of one replica that is catching up."""

    def __init__(self, broker_throttle: Throttle, written_bytes: int, now_ms: float) -> None:
        """`written_bytes` is the partition's running total, as for `note_written`."""
        self._broker_throttle = broker_throttle
        # The copy's share of the throttle of its move, or its topic's hard limit.
        self._own_throttle: Throttle | None = None
        self._is_hard_limit = False
        self._written_bytes = written_bytes
        # The new writes that no push has used yet. Negative by less than one batch, since none is split.
        self._exempt_bytes = 0
        # How much the backlog has grown since `_trend_at_ms`, and in how many intervals in a row before that.
        self._growth_bytes = 0
        self._trend_at_ms = now_ms
        self._growing_intervals = 0

    def set_rate(self, bytes_per_second: int | None, now_ms: float, *, is_hard_limit: bool) -> None:
        """Set the copy's own rate. With None, only the broker's throttle applies. A hard limit includes new
        writes.
        """
        self._is_hard_limit = is_hard_limit
        if bytes_per_second is None:
            self._own_throttle = None
        elif self._own_throttle is None:
            self._own_throttle = Throttle(bytes_per_second)
        elif self._own_throttle.bytes_per_second != bytes_per_second:
            self._own_throttle.set_rate(bytes_per_second, now_ms)

    def note_written(self, written_bytes: int) -> None:
        """Note the total that producers have written to the partition so far."""
        new_bytes = written_bytes - self._written_bytes
        assert new_bytes >= 0, "the total never decreases"
        self._written_bytes = written_bytes
        self._exempt_bytes += new_bytes
        self._growth_bytes += new_bytes

    def wait_ms(self, now_ms: float) -> float:
        """Return how long the next push must wait, unless there are new writes before then."""
        if self._exempt_bytes <= 0:
            return self._throttle_wait_ms(now_ms)
        if self._own_throttle is not None and self._is_hard_limit:
            return self._own_throttle.wait_ms(now_ms)
        return 0.0

    def push_bytes(self, now_ms: float) -> int:
        """Return the size for a push that need not wait. It grows if pushes are late, as on a busy broker,
        where small ones could not reach the rate.
        """
        backlog_bytes = 0
        if not self._throttle_wait_ms(now_ms):
            backlog_bytes = PUSH_BYTES_MIN + 3 * self._broker_throttle.unused_bytes(now_ms)
        exempt_bytes = max(0, self._exempt_bytes)
        if self._own_throttle is None:
            return exempt_bytes + backlog_bytes
        # At most a second's worth, or a small partition would pass in one push.
        own_bytes = self._own_throttle.bytes_per_second
        if self._is_hard_limit:
            return min(exempt_bytes + backlog_bytes, own_bytes)
        return exempt_bytes + min(backlog_bytes, own_bytes)

    def pushed(self, size_bytes: int, now_ms: float) -> None:
        """Charge a push first to the new writes, and the rest to the throttles. While those are waiting, all
        of it counts as new writes, so that a large batch cannot overdraw them repeatedly.
        """
        backlog_bytes = 0
        if not self._throttle_wait_ms(now_ms):
            backlog_bytes = max(0, size_bytes - max(0, self._exempt_bytes))
        self._exempt_bytes -= size_bytes - backlog_bytes
        self._growth_bytes -= size_bytes
        if backlog_bytes:
            self._broker_throttle.took(backlog_bytes, now_ms)
        if self._own_throttle is not None:
            self._own_throttle.took(size_bytes if self._is_hard_limit else backlog_bytes, now_ms)

    def pushed_urgently(self, size_bytes: int, now_ms: float) -> None:
        """Charge a push of a partition that rejects writes, so that other copies make room for it."""
        self._growth_bytes -= size_bytes
        if self._broker_throttle.wait_ms(now_ms) < URGENT_DEBT_MS:
            self._broker_throttle.took(size_bytes, now_ms)

    def check_trend(self, now_ms: float) -> bool:
        """Return whether the replica is losing ground. Call this at least every `TREND_MS`."""
        if now_ms - self._trend_at_ms >= TREND_MS:
            self._growing_intervals = self._growing_intervals + 1 if self._growth_bytes > 0 else 0
            self._growth_bytes = 0
            self._trend_at_ms = now_ms
        return self._growing_intervals >= LOSING_INTERVALS

    def _throttle_wait_ms(self, now_ms: float) -> float:
        own_wait_ms = 0.0 if self._own_throttle is None else self._own_throttle.wait_ms(now_ms)
        return max(own_wait_ms, self._broker_throttle.wait_ms(now_ms))
