"""When a partition's leader stores the outcomes of queue messages that it has gathered.

Each step is a replicated write, and costs three brokers some milliseconds. So steps wait for a tick: a
multiple of some interval on the wall clock. All partitions and brokers share these instants, and steps that
reach a coordinator together cost one write. Until then, a worker keeps its outcomes for another leader.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from millpond_broker.system import Clock

UNHURRIED_MS: Final = 120
"""How long changes wait to be stored if nothing depends on them."""
TRICKLE_MS: Final = 4 * UNHURRIED_MS
"""The same while small steps follow each other. A step for every few jobs would be a write of their own."""
STORED_JOBS_MS: Final = 16 * UNHURRIED_MS
"""The same for an app's queues. Their jobs have a stored result, and would not run again
if the acknowledgement were lost.
"""
TRICKLE_MESSAGES: Final = 100
BUSY_MS: Final = 50
"""How long changes wait after BUSY_MESSAGES were stored at once. It is shorter, since a partition can have
only so many messages in work.
"""
BUSY_MESSAGES: Final = 1000
NEEDED_MS: Final = 40
"""The interval if other messages or dead letters may be blocked, or if a worker's version is too old to
report whether it waits.
"""
AWAITED_MS: Final = 10
"""How long changes wait if a client is waiting for an outcome, or messages are to be redelivered."""
AT_ONCE_MS: Final = 0
"""For a transaction. Its producer runs one at a time, and needs two steps for each."""


class FlushTimer:
    """Decides when the pending queue changes of one partition are stored at the coordinator."""

    def __init__(self, clock: Clock, *, has_stored_jobs: bool = False) -> None:
        self._clock = clock
        self._trickle_ms = STORED_JOBS_MS if has_stored_jobs else TRICKLE_MS
        self._pause_s = math.inf if has_stored_jobs else UNHURRIED_MS / 1000
        """Steps follow each other if no more time than this lies between them."""
        self._interval_ms = self._trickle_ms
        self._due_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = asyncio.Event()

    def hurry(self, interval_ms: int) -> None:
        """Store the next step at a multiple of this interval, unless it is due before."""
        if interval_ms < self._interval_ms:
            self._interval_ms = interval_ms
            if self._timer is not None:
                self._set_timer()

    async def wait(self, *, is_small: bool = False) -> None:
        """Wait until the next step is due, and forget the hurry. `is_small`: the last one settled few."""
        if not (is_small and self._clock.monotonic() - self._due_at < self._pause_s):
            self._interval_ms = min(self._interval_ms, UNHURRIED_MS)
        self._is_due.clear()
        self._set_timer()
        try:
            await self._is_due.wait()
        finally:
            assert self._timer is not None, "it was set above"
            self._timer.cancel()
            self._timer, self._interval_ms = None, self._trickle_ms
            self._due_at = self._clock.monotonic()

    def _set_timer(self) -> None:
        loop = asyncio.get_running_loop()
        at = loop.time()
        if self._interval_ms:
            at += (self._interval_ms - self._clock.now_ms() % self._interval_ms) / 1000
        if self._timer is not None:
            if self._timer.when() <= at:
                return
            self._timer.cancel()
        self._timer = loop.call_at(at, self._is_due.set)
