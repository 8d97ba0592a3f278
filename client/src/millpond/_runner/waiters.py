"""Tasks that wait for a message. Each message wakes one of them, not all."""

from __future__ import annotations

import asyncio
from collections import deque


class Waiters:
    """A first-in, first-out queue of waiting tasks."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._futures: deque[asyncio.Future[None]] = deque()

    async def wait(self) -> None:
        """Wait until `wake` wakes this task."""
        future = self._loop.create_future()
        self._futures.append(future)
        try:
            await future
        except asyncio.CancelledError:
            # This task was woken for a message that it will not take, so pass the wake-up on.
            if future.done() and not future.cancelled():
                self.wake(1)
            raise

    def wake(self, count: int) -> None:
        """Wake this many tasks."""
        while count > 0 and self._futures:
            future = self._futures.popleft()
            if not future.done():
                future.set_result(None)
                count -= 1

    def wake_all(self) -> None:
        """Wake every task."""
        self.wake(len(self._futures))
