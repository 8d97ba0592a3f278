"""Keeps large requests from starving other clients, and from filling the gateway's memory together.

An *item* is an entry in any list of a request, such as a topic or a partition. `connection` admits large
requests through `LargeWork`, and handlers convert large batches in its thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Final, TypeVar

T = TypeVar("T")
Item = TypeVar("Item")

SMALL_ITEMS_MAX: Final = 1024
"""A request or answer with more items than this is large. Handling this many takes some milliseconds."""
ITEMS_MAX: Final = 1 << 16
"""The limit for all lists of one request together: more than the partitions of the largest cluster."""
ADMITTED_ITEMS_MAX: Final = 1 << 15
"""No further large request is decoded while those in progress have this many items."""
AT_ONCE_MAX: Final = 100
"""How many items of a request are worked on at the same time. Each takes a task."""
TURN_SECONDS: Final = 0.01
"""How long one client's work may keep the event loop before the others get their turn."""


class LargeWork:
    """One thread for all long decoding and unpacking, so that only one such job at a time takes memory."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "kafka-large")
        self._items = 0
        """The number of items in the large requests that have not been answered."""
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._admitting = asyncio.Lock()

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work` in the thread, after the work that was submitted earlier."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    async def admit(self, decode: Callable[[], tuple[T, int]]) -> tuple[T, int]:
        """Decode a large request once there is room, and return it with the number of its items. The caller
        passes that number to `release` when the request is over.
        """
        async with self._admitting:
            await self._has_room.wait()
            request, items = await self.run(decode)
            self._items += items
            if self._items >= ADMITTED_ITEMS_MAX:
                self._has_room.clear()
            return request, items

    def release(self, items: int) -> None:
        """Give back the room of a request that was admitted."""
        self._items -= items
        if self._items < ADMITTED_ITEMS_MAX:
            self._has_room.set()

    def close(self) -> None:
        """Drop the jobs that wait, and wait for the one that runs."""
        self._thread.shutdown(cancel_futures=True)


async def each_of(
    work: Callable[[Item], Awaitable[T]], items: Iterable[Item], at_once: int = AT_ONCE_MAX
) -> list[T]:
    """Do `work` for each item of a request, some at a time, and return the results in order."""
    results: list[T] = []
    left = iter(items)
    while some := list(islice(left, at_once)):
        results += await asyncio.gather(*map(work, some))
    return results


class TimeSlice:
    """Measures for how long one task has run without letting other tasks run."""

    def __init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._began_at = self._now()

    async def give_way(self) -> None:
        """Let other tasks run, if this task has run for more than TURN_SECONDS since it last gave way."""
        if self._now() > self._began_at + TURN_SECONDS:
            await asyncio.sleep(0)
            self._began_at = self._now()
