"""Holds an ordered queue back in a new partition, until it has settled the ancestors' messages (rule 87)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from millpond.wire.errors import MillpondError
from millpond.wire.growths import Ancestor

POLL_SECONDS: Final = 0.25


class BeforeCut(NamedTuple):
    """The state of a queue's messages before an ancestor's cut."""

    is_settled: bool
    is_waiting: bool = False
    """Whether all that are left wait, as for a retry or a paused key."""


class AncestorWait:
    """The wait of one dispatcher. `ask` asks an ancestor's leader."""

    def __init__(
        self, ancestors: Iterable[Ancestor], ask: Callable[[Ancestor], Awaitable[BeforeCut]]
    ) -> None:
        self._was_behind_waiting = False
        self._unsettled = [ancestor for ancestor in ancestors if ancestor.cut]
        self._ask = ask
        self._is_needed = asyncio.Event()

    def holds(self) -> bool:
        """Whether no message may be leased in order yet. Only a call of this makes `run` ask."""
        if self._unsettled:
            self._is_needed.set()
        return bool(self._unsettled)

    async def is_behind_waiting(self) -> bool:
        """Whether the partition is held back by messages that wait themselves. Workers stop on that, so it is
        confirmed first.
        """
        return self._was_behind_waiting and await self.refresh()

    async def refresh(self) -> bool:
        """Ask about the ancestors, the oldest first, up to one that is not settled. Returns whether that
        one's messages are known to wait.
        """
        with suppress(MillpondError):  # its leader is changing
            for ancestor in self._unsettled[::-1]:
                before_cut = await self._ask(ancestor)
                if ancestor not in self._unsettled:
                    continue  # another call was faster
                self._was_behind_waiting = before_cut.is_waiting
                if not before_cut.is_settled:
                    return before_cut.is_waiting
                self._unsettled.remove(ancestor)
        return False

    async def run(self, wake: Callable[[], None]) -> None:
        """Ask until all ancestors are settled, and then call `wake`."""
        while self._unsettled:
            await self._is_needed.wait()
            await self.refresh()
            wake()
            await asyncio.sleep(POLL_SECONDS)
