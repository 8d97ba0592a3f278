"""Waits for what a delegate is told."""

import asyncio


class Changes:
    """Waits for something that a delegate is told."""

    def __init__(self):
        self._changed = asyncio.Event()

    def __call__(self):
        self._changed.set()

    async def until(self, holds):
        async with asyncio.timeout(20):
            while not holds():
                self._changed.clear()
                await self._changed.wait()
