"""Chooses the delay after which a job that a full pool has turned away is offered again.

Such jobs share their queue with jobs that need no process, so the worker cannot stop taking messages.
Instead, each goes back with a delay that grows with the number of jobs ahead of it. So they return at a
steady rate. That rate rises only when some thousands are away, since the delay has a bound.

A job is *away* until its delay is over. Times are seconds of the caller's clock. `budgets.Gate` is the
caller.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from typing import Final

from millpond.wire.companions import PRIORITIES, Priority

OFFERS_MIN: Final = 20.0
"""How many jobs return each second to a pool that stands still. Other workers may have room for them."""
DELAY_SECONDS_MIN: Final = 0.25
"""The shortest delay, and the length of a tick. Returns are counted by ticks."""
DELAY_SECONDS_MAX: Final = 300.0
"""The longest delay. A worker that is added has therefore seen all of a backlog after this time."""
CALM_SECONDS: Final = 5.0
"""A congestion is over when no job has been away for this long."""
TENANT_DIGITS: Final = 2
"""Tenants are told apart by this many digits of their digest, which bounds the counters."""

_GOLDEN: Final = (math.sqrt(5) - 1) / 2
"""The golden ratio's fraction. Its multiples, modulo 1, spread evenly between 0 and 1."""


class Overflow:
    """Counts the jobs of one lane that are away."""

    def __init__(self) -> None:
        self._away = {priority: Counter[str]() for priority in PRIORITIES}
        """How many jobs are away, by priority and tenant."""
        self._returns: defaultdict[int, Counter[tuple[Priority, str]]] = defaultdict(Counter)
        """The same counts, by the tick in which the jobs return."""
        self._tick = 0
        self._since = 0.0
        """When the current congestion began."""
        self._share = 0.0
        """Where the latest delay lies in its range, between 0 and 1."""
        self.until = -math.inf
        """When the last job returns."""

    @property
    def count(self) -> int:
        """How many jobs were away at the last call of `delay`."""
        return sum(tenants.total() for tenants in self._away.values())

    def delay(self, priority: Priority, fair: str, gap_s: float, now: float) -> float:
        """Count a job as away, and return its delay in seconds.

        `fair` is the digest of the job's tenant. A process becomes free about every `gap_s`.
        """
        self._forget_returned(now)
        if now > self.until + CALM_SECONDS:
            self._since = now
        tenants = self._away[priority]
        tenant = fair[:TENANT_DIGITS]
        # Tenants take turns, so each has at most as many jobs ahead of this one as its own tenant has.
        ahead = min(tenants.total(), tenants[tenant] * len(tenants))
        higher_priorities = PRIORITIES[: PRIORITIES.index(priority)]
        ahead += sum(self._away[higher].total() for higher in higher_priorities)
        # A job counts as running while it is offered, so a few jobs for a slow pool must not return too
        # often.
        if ahead > 1 and gap_s > 1:
            ahead += round(OFFERS_MIN)
        seconds_per_job = min(gap_s / 2, 1 / OFFERS_MIN)
        # A job cannot be called back, so a short stall must not send it away for long.
        mean_s = min(ahead * seconds_per_job, DELAY_SECONDS_MIN + now - self._since)
        # Equal delays would bring jobs back in waves, between which the pool is idle.
        self._share = (self._share + _GOLDEN) % 1
        delay_s = DELAY_SECONDS_MIN + self._share * min(2 * mean_s, DELAY_SECONDS_MAX - DELAY_SECONDS_MIN)
        tenants[tenant] += 1
        self._returns[_tick_of(now + delay_s)][priority, tenant] += 1
        self.until = max(self.until, now + delay_s)
        return delay_s

    def _forget_returned(self, now: float) -> None:
        if self._tick != _tick_of(now):
            self._tick = _tick_of(now)
            for tick in [due for due in self._returns if due <= self._tick]:
                for (priority, tenant), count in self._returns.pop(tick).items():
                    self._away[priority][tenant] -= count
            # The unary plus drops the tenants whose count is 0.
            self._away = {priority: +tenants for priority, tenants in self._away.items()}


def _tick_of(at: float) -> int:
    return int(at / DELAY_SECONDS_MIN)
