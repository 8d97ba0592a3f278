"""Spaces out the slices in which a broker reads logs for catalogs and stored indexes (rules J10 and K1).

A write takes many turns of the event loop, and its sync needs the interpreter's lock. It would wait for a
slice of each partition every time, so the loop has to be really idle while a write passes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from millpond._platform.background import give_way
from millpond_broker.system import Clock

SHARE_OF_TIME: Final = 1 / 2
"""What all slices together may take while the broker has writes."""
WRITING_SECONDS: Final = 0.1
"""A broker has writes for this long after a sync."""
SLICE_SECONDS_MAX: Final = 0.002
"""A slice counts for at most this long. Slices grow with what is appended, and must gain on any writer."""
GAP_SECONDS: Final = 0.001
"""A slice waits until the last sync is this long ago, so that its acknowledgements have passed too."""
GAP_WAIT_SECONDS_MAX: Final = 0.01
"""How long it waits for that. A busy broker has no such gaps."""


class ReadingPace:
    """Gives each next slice a time of its own."""

    def __init__(self, clock: Clock, idle_seconds: Callable[[], float]) -> None:
        """`idle_seconds` returns for how long the broker has had nothing to sync."""
        self._clock = clock
        self._idle_seconds = idle_seconds
        self._last_slice_at = 0.0
        """The latest time that was given to a slice."""

    def reserve(self, slice_seconds: float) -> float:
        """Return in how many seconds the slice may begin that follows one of this length."""
        now = self._clock.monotonic()
        if self._idle_seconds() > WRITING_SECONDS:
            return 0.0
        slice_seconds = min(slice_seconds, SLICE_SECONDS_MAX)
        self._last_slice_at = max(self._last_slice_at, now - slice_seconds) + slice_seconds / SHARE_OF_TIME
        return self._last_slice_at - now

    async def rest(self, slice_seconds: float) -> None:
        """Wait after a slice of this length."""
        if seconds := self.reserve(slice_seconds):
            await asyncio.sleep(seconds)
        else:
            await give_way()
        until = self._clock.monotonic() + GAP_WAIT_SECONDS_MAX
        while self._clock.monotonic() < until:
            if self._idle_seconds() >= GAP_SECONDS:
                return
            await asyncio.sleep(GAP_SECONDS)
