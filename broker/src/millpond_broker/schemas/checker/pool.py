"""Shares checker processes among topics, so that slow values of one topic do not hold up the others.

`schemas.record_checks` owns the pool.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final
from weakref import WeakValueDictionary

from millpond_broker.schemas.checker.process import SchemaChecker

PROCESSES_MAX: Final = 4
"""The most checker processes. Each takes some 40 MiB, and stays once it has started."""
GROW_AFTER_SECONDS: Final = 0.5
"""How long a batch waits for a busy process before another one is started. A start takes about as long."""


class CheckerPool:
    """A pool of checkers, of which each topic uses at most one at a time."""

    def __init__(self, make: Callable[[], SchemaChecker], grow_after_s: float = GROW_AFTER_SECONDS) -> None:
        self._all = [make() for _ in range(PROCESSES_MAX)]
        self._unused = self._all[1:]
        """The checkers that have never been used. Their processes have not started."""
        self._idle: asyncio.LifoQueue[SchemaChecker] = asyncio.LifoQueue(PROCESSES_MAX)
        """The checker that was used last is taken first, since it has the most schemas loaded."""
        self._idle.put_nowait(self._all[0])
        self._turns: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._grow_after_s = grow_after_s

    @asynccontextmanager
    async def check_out(self, topic_id: bytes) -> AsyncIterator[SchemaChecker]:
        """Wait for the topic's turn and for a free checker, and yield that checker until the block ends."""
        turn = self._turns.setdefault(topic_id, asyncio.Lock())
        async with turn:
            checker = await self._take()
            try:
                yield checker
            finally:
                self._idle.put_nowait(checker)

    async def _take(self) -> SchemaChecker:
        if self._unused and self._idle.empty():
            with suppress(TimeoutError):
                async with asyncio.timeout(self._grow_after_s):
                    return await self._idle.get()
            if self._unused:
                return self._unused.pop()
        return await self._idle.get()

    async def close(self) -> None:
        """End all processes."""
        await asyncio.gather(*(checker.close() for checker in self._all))
