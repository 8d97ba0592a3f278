"""Works on several partitions at a time, for backups and restores."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

AT_ONCE: Final = 8
"""Partitions that are read at the same time."""


async def side_by_side(work: Callable[[Any], Any], items: Iterable[Any]) -> None:
    """Await `work(item)` for every item, with at most AT_ONCE running concurrently."""
    left = iter([*items])

    async def some() -> None:
        for item in left:
            await work(item)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(AT_ONCE):
            tasks.create_task(some())
