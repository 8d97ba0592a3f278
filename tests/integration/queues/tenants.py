"""A handler with a limit for each tenant."""

from __future__ import annotations

import asyncio
from collections import Counter


class Tenants:
    """A handler that allows two jobs for each value, which wait until they may end."""

    def __init__(self):
        self.running, self.most, self.done, self.go = Counter(), Counter(), [], asyncio.Event()

    async def __call__(self, message):
        if message.take_slot(2, message.value):
            self.running[message.value] += 1
            self.most |= self.running
            await (self.go.wait() if message.value == b"big" else asyncio.sleep(0))
            self.running[message.value] -= 1
            self.done.append((message.value, message.attempt))
