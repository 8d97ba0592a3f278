"""Backoff between attempts, and deadlines of calls."""

from __future__ import annotations

from typing import Final, NamedTuple

GROWTH_MAX: Final = 4
"""The largest factor of `grown_timeout_s`."""


def grown_timeout_s(first_s: float, timeouts: int) -> float:
    """Return the timeout for a new stream's first response, after this many attempts in a row have had none.

    An overloaded broker accepts calls in order. A client that always gave up after the same time would always
    rejoin the end of the queue, and the broker would only get to calls that were already abandoned.
    """
    return first_s * min(1 << timeouts, GROWTH_MAX)


class Backoff(NamedTuple):
    """Exponential backoff with a maximum, in seconds. It is deterministic: the caller supplies the jitter."""

    first_s: float = 0.05
    factor: float = 2.0
    max_s: float = 1.0

    def delay_s(self, failures: int, jitter: float) -> float:
        """Seconds to wait after that many failures in a row (from 1), for a `jitter` in [0, 1).

        The result is between half of the full delay and all of it, so that clients which failed together do
        not retry together.
        """
        assert failures >= 1, "the first attempt needs no delay"
        assert 0.0 <= jitter < 1.0, "jitter is a fraction"
        # The exponent is limited because larger powers would overflow.
        full = min(self.max_s, self.first_s * self.factor ** min(failures - 1, 64))
        return full * (0.5 + jitter / 2)


class Deadline(NamedTuple):
    """The time at which a call must have ended, and the `timeout` it came from, for error messages."""

    at: float
    timeout: float
    cluster_id: bytes = b""
    """The cluster in which the call began, if any. The call ends if its client moves to another (rule N2)."""

    @classmethod
    def after(cls, now: float, timeout: float, cluster_id: bytes = b"") -> Deadline:
        """The deadline `timeout` seconds from now."""
        return cls(now + timeout, timeout, cluster_id)

    def left_s(self, now: float) -> float:
        """Seconds left, at least 0."""
        return max(0.0, self.at - now)

    def expired(self, now: float) -> bool:
        """Whether the deadline has passed."""
        return now >= self.at
