"""Lets the periodic tasks of a broker share their wake-ups.

Waking an idle process costs more than most of these tasks do. So a task does not sleep for its period, but
until the next *tick*: the next multiple of its period on the event loop's clock. With periods of 0.25, 0.5, 1
or 2 seconds, all tasks together wake the process four times a second. The first pause may be very short.
"""

from __future__ import annotations

import asyncio
from typing import Final

ROUNDING_SECONDS: Final = 1e-6
"""A timer may fire this much before its tick. The margin keeps that same tick from being the next one."""


def seconds_to_tick(period_seconds: float) -> float:
    """Return the time until the next multiple of the period."""
    now = asyncio.get_running_loop().time() + ROUNDING_SECONDS
    return period_seconds - now % period_seconds + ROUNDING_SECONDS


async def next_tick(period_seconds: float) -> None:
    """Sleep until the next multiple of the period."""
    await asyncio.sleep(seconds_to_tick(period_seconds))


async def event_or_tick(event: asyncio.Event, period_seconds: float) -> None:
    """Wait until the event is set, which a timer does at the next multiple of the period at the latest. The
    caller clears the event.
    """
    # A time-out would cancel the task and raise two exceptions, which costs twice as much.
    timer = asyncio.get_running_loop().call_later(seconds_to_tick(period_seconds), event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()
