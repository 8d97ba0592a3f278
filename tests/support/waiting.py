"""Waiting for a condition that nothing announces: `until` in a coroutine, `block_until` in a thread.

The deadline counts only the time in which the machine ran (see `awake`), or virtual time on a simulated loop.
It is generous, since it only ends a test that has failed. Pass `seconds` if the test claims a limit.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any, Final

from tests.sim.loop import SimLoop
from tests.support.awake import awake

WAIT_SECONDS: Final = 90.0
POLL_SECONDS_MIN: Final = 0.005
POLL_SECONDS_MAX: Final = 0.1


async def until(condition: Callable[[], Any], what: str = "", *, seconds: float = WAIT_SECONDS) -> Any:
    """Return the first true value of `condition`, which may be asynchronous.

    Raises AssertionError after `seconds`, with `what` or else the source of the condition.
    """
    loop = asyncio.get_running_loop()
    now = loop.time if isinstance(loop, SimLoop) else awake
    deadline = now() + seconds
    while True:
        asked_at = loop.time()
        value = condition()
        if inspect.iscoroutine(value):
            async with asyncio.timeout(WAIT_SECONDS):
                value = await value
        if value:
            return value
        assert now() < deadline, _failure(condition, what, seconds)
        await asyncio.sleep(_pause(loop.time() - asked_at))


def block_until(condition: Callable[[], Any], what: str = "", *, seconds: float = WAIT_SECONDS) -> Any:
    """Block the thread until `condition` holds; otherwise the same as `until`."""
    deadline = awake() + seconds
    while True:
        asked_at = time.monotonic()
        if value := condition():
            return value
        assert awake() < deadline, _failure(condition, what, seconds)
        time.sleep(_pause(time.monotonic() - asked_at))


def _pause(cost_seconds: float) -> float:
    """Poll a costly condition less often, to leave the processor to the work that the test waits for."""
    return min(max(POLL_SECONDS_MIN, 10 * cost_seconds), POLL_SECONDS_MAX)


def _failure(condition: Callable[[], Any], what: str, seconds: float) -> str:
    try:
        what = what or " ".join(inspect.getsource(condition).split())
    except (OSError, TypeError):  # a built-in or a partial has no source
        what = repr(condition)
    return f"not within {seconds:g} s: {what}"
