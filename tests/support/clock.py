"""Time that a test controls: a fake clock for code that reads it, virtual time for code that also waits."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Final
from unittest.mock import patch

from millpond_broker.system import SystemClock
from tests.sim.cluster.ports import SimClock
from tests.sim.loop import SimLoop, simulated

VIRTUAL_SECONDS_MAX: Final = 3600.0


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


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Wrap an asynchronous test so that it runs on a simulated loop, whose time `SystemClock` then shows.

    `tests/conftest.py` does this for the mark `virtual_time`. Sleeps take no time, and a busy machine changes
    nothing. Such a test cannot use sockets, threads or asynchronous fixtures.
    """

    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        with simulated(SimLoop()) as loop:
            clock = SimClock(loop)
            with patch.multiple(
                SystemClock, now_ms=clock.now_ms, monotonic=clock.monotonic, boottime=clock.boottime
            ):
                loop.run_for(test(**fixtures), VIRTUAL_SECONDS_MAX)
                assert loop.end() == []

    return run
