"""Lets stored calls past a semaphore whose permits are held by new calls that wait for them (rule J11).

Branches may reach a semaphore in another order in each pass. A waiting call does no work, so it lends its
permit, and takes it back before it begins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextvars import Context
from typing import Final

from millpond._platform.background import Tasks
from millpond.tasks._steps.branches import frames_of, tasks_of

LEND_SECONDS: Final = 0.25
"""How long a call keeps its permit while branches are busy. Those may only be the tasks of a library."""


def contended_by(job: object) -> set[asyncio.Semaphore]:
    """Return the semaphores at which branches of a job wait."""
    innermost = (frames_of(task)[-1:] for task in tasks_of(job))
    waited_at = (frame.f_locals.get("self") for frames in innermost for frame in frames)
    return {each for each in waited_at if isinstance(each, asyncio.Semaphore)}


class Loans:
    """The permits that one call has lent."""

    def __init__(self) -> None:
        self._semaphores: set[asyncio.Semaphore] = set()

    def lend(self, semaphores: Iterable[asyncio.Semaphore]) -> bool:
        """Lend one permit of each semaphore, at most once. Returns whether any was lent."""
        new = {each for each in semaphores if each.locked()} - self._semaphores
        for semaphore in new:
            semaphore.release()
        self._semaphores |= new
        return bool(new)

    async def take_back(self) -> None:
        """The permits come back even if the caller is cancelled, since its block will release them."""
        tasks = [Context().run(Tasks("steps").start, it.acquire(), "permit") for it in self._semaphores]
        self._semaphores = set()
        if tasks:
            await asyncio.wait(tasks)
