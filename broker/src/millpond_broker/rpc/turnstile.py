"""Spreads what thousands of streams do at the same moment over many turns of the event loop.

A write costs gRPC some tenths of a millisecond. If all streams wrote within one turn, heartbeats would wait
behind them, and the broker would lose its lease (rule 39), which makes all of them write again.

The metadata watches (`rpc/metadata.py`) share one turnstile, and the workers' streams (`rpc/queues.py`)
another.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

AT_ONCE: Final = 16
"""How many tasks pass in one turn of the loop."""


class Turnstile:
    """Lets about AT_ONCE tasks pass in each turn of the loop, in the order of their arrival."""

    def __init__(self) -> None:
        self._passed = 0
        """How many have passed in this turn. While it is above 0, a call of `_next_turn` is scheduled."""
        self._waiting: deque[asyncio.Future[None]] = deque()  # at most one for each stream

    async def wait(self) -> None:
        """Return at once, unless too many have passed in this turn."""
        loop = asyncio.get_running_loop()
        if not self._passed:
            loop.call_soon(self._next_turn)
        if self._passed < AT_ONCE:
            self._passed += 1
        else:
            waiter = loop.create_future()
            self._waiting.append(waiter)
            await waiter

    def _next_turn(self) -> None:
        self._passed = 0
        while self._waiting and self._passed < AT_ONCE:
            waiter = self._waiting.popleft()
            if not waiter.cancelled():
                waiter.set_result(None)
                self._passed += 1
        if self._passed:
            asyncio.get_running_loop().call_soon(self._next_turn)
