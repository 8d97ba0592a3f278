"""When a partition's leader stores the outcomes of queue messages that it has gathered.

Each step is a replicated write, and costs three brokers some milliseconds. So steps wait for a tick: a
multiple of some interval on the wall clock. All partitions and brokers share these instants, and steps that
reach a coordinator together cost one write. Waiting loses nothing: a worker keeps each outcome until it is
confirmed, and sends it again to another leader.

The more depends on a step, the shorter is its interval.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from millpond_broker.system import Clock

UNHURRIED_MS: Final = 120
"""The interval if nothing depends on the changes."""
TRICKLE_MS: Final = 4 * UNHURRIED_MS
"""The interval if nothing depends on the changes, and small steps follow each other. Otherwise a slow queue
would pay a write for every few jobs.
"""
STORED_JOBS_MS: Final = 16 * UNHURRIED_MS
"""In place of TRICKLE_MS for the queues of an app's tasks. Their jobs have a stored result, and would not run
again if the acknowledgement were lost.
"""
TRICKLE_MESSAGES: Final = 100
"""A step that settles fewer messages is small."""
BUSY_MS: Final = 50
"""The interval after a step that settled at least BUSY_MESSAGES. It is shorter, since a partition can have
only a limited number of open messages (rule Q13).
"""
BUSY_MESSAGES: Final = 1000
NEEDED_MS: Final = 40
"""The interval if other messages or dead letters may be blocked, or if a worker does not report
whether it waits.
"""
AWAITED_MS: Final = 10
"""The interval if a client is waiting for an outcome, or messages are to be redelivered."""
AT_ONCE_MS: Final = 0
"""No wait, for the steps of a transaction. A producer runs one transaction at a time, and each needs two
steps.
"""
CROWD_CALLS: Final = 4
"""From this many concurrent calls that wait for steps, sharing writes saves more than a tick costs."""
CROWD_SECONDS: Final = 0.1
"""How long a crowd is remembered, since its calls end together at a tick, and then return one by one."""


class AwaitingCalls:
    """Counts a broker's unary calls that wait for a step. While they are few, their steps await no tick."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._count = 0
        self._crowded_until = -math.inf

    @contextmanager
    def one_more(self) -> Iterator[int]:
        """Count a call during the block, and yield the interval for its step."""
        now = self._clock.monotonic()
        self._count += 1
        if self._count >= CROWD_CALLS:
            self._crowded_until = now + CROWD_SECONDS
        try:
            yield AWAITED_MS if now < self._crowded_until else AT_ONCE_MS
        finally:
            self._count -= 1


class FlushTimer:
    """Decides when the pending queue changes of one partition are stored at the coordinator."""

    def __init__(self, clock: Clock, *, has_stored_jobs: bool = False) -> None:
        """`has_stored_jobs`: the partition belongs to a queue of an app's tasks."""
        self._clock = clock
        self._trickle_ms = STORED_JOBS_MS if has_stored_jobs else TRICKLE_MS
        self._pause_s = math.inf if has_stored_jobs else UNHURRIED_MS / 1000
        """A step follows the last one if its wait begins less than this long after the last one was due."""
        self._interval_ms = self._trickle_ms
        """The interval of the next step. It only shrinks until that step is due."""
        self._last_due_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        """Set while `wait` waits."""
        self._is_due = asyncio.Event()

    def hurry(self, interval_ms: int) -> None:
        """Store the next step at a multiple of this interval, unless the step is due before."""
        if interval_ms < self._interval_ms:
            self._interval_ms = interval_ms
            if self._timer is not None:
                self._set_timer()

    async def wait(self, *, is_small: bool = False) -> None:
        """Wait until the next step is due. Calls of `hurry` up to then do not count for later steps.

        `is_small`: the last step was small.
        """
        is_trickle = is_small and self._clock.monotonic() - self._last_due_at < self._pause_s
        if not is_trickle:
            self._interval_ms = min(self._interval_ms, UNHURRIED_MS)
        self._is_due.clear()
        self._set_timer()
        try:
            await self._is_due.wait()
        finally:
            assert self._timer is not None, "it was set above"
            self._timer.cancel()
            self._timer = None
            self._interval_ms = self._trickle_ms
            self._last_due_at = self._clock.monotonic()

    def _set_timer(self) -> None:
        """Set the timer to the next multiple of the interval, unless it is set to an earlier time."""
        loop = asyncio.get_running_loop()
        due_at = loop.time()
        if self._interval_ms:
            due_at += (self._interval_ms - self._clock.now_ms() % self._interval_ms) / 1000
        if self._timer is not None:
            if self._timer.when() <= due_at:
                return
            self._timer.cancel()
        self._timer = loop.call_at(due_at, self._is_due.set)
