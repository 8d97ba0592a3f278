"""Holds an ordered queue back in a new partition, until it has settled the ancestors' messages (rule 87)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from millpond.wire.errors import MillpondError
from millpond.wire.growths import Ancestor

POLL_SECONDS: Final = 0.25


class AncestorWait:
    """The wait of one dispatcher. `is_settled` asks an ancestor's leader."""

    def __init__(
        self, ancestors: Iterable[Ancestor], is_settled: Callable[[Ancestor], Awaitable[bool]]
    ) -> None:
        self._unsettled = [ancestor for ancestor in ancestors if ancestor.cut]
        self._is_settled = is_settled
        self._is_needed = asyncio.Event()
        self._has_asked = False

    def holds(self) -> bool:
        """Whether no message may be leased in order yet. Only a call of this makes `run` ask."""
        if self._unsettled:
            self._is_needed.set()
        return bool(self._unsettled)

    @property
    def is_undecided(self) -> bool:
        """Whether messages are held back only because the leaders have yet to respond."""
        return self._is_needed.is_set() and not self._has_asked

    async def run(self, wake: Callable[[], None]) -> None:
        """Ask until all ancestors are settled, and then call `wake`."""
        while self._unsettled:
            await self._is_needed.wait()
            try:
                while self._unsettled and await self._is_settled(self._unsettled[-1]):
                    self._unsettled.pop()
            except MillpondError:  # its leader is changing
                pass
            self._has_asked = True
            wake()
            await asyncio.sleep(POLL_SECONDS)
