"""Waits briefly for other branches of a body, with timers that are not stored as the body's own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Final

from millpond.tasks._steps.concurrency.turns import GAP_SECONDS, POLL_SECONDS
from millpond.tasks._steps.stepper import Stepper

CATCH_UP_SECONDS: Final = GAP_SECONDS / 2
"""How long other branches get to reach their stored steps. A longer wait could reorder stored outcomes."""


async def until_set(event: asyncio.Event, seconds: float) -> None:
    """Wait for an event, or for this time."""
    timer = Context().run(asyncio.get_running_loop().call_later, seconds, event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()
        event.clear()


async def wait_while(stepper: Stepper, must_wait: Callable[[], bool]) -> None:
    """Keep the pass open while a condition holds, which must include a deadline. Raises Suspended."""
    while must_wait():
        stepper.activity.begin_call()
        try:
            await until_set(asyncio.Event(), POLL_SECONDS)
        finally:
            stepper.activity.end_call()
        stepper.check()
