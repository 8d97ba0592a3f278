"""Bounds what all fetch streams of a broker have read and not yet sent (rule 38).

At the bound, streams wait in line. A reader that has stalled would keep the line waiting for ever, so its
share of the memory is taken back.

`broker.py` creates one `FetchMemory`, which the sessions of `serving/fetch.py` share.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from millpond._platform.memory_budget import Borrower, MemoryBudget

SCARCE_CHUNK_BYTES: Final = 64 << 10
"""How much a stream reads at once while over half of the memory is taken, so that many more get a share."""
STANDSTILL_SECONDS: Final = 1.0
"""If the line has not moved for this long, the oldest shares are taken back until half of the memory is free.
A line that moves shows that the network is only busy.
"""
POLL_SECONDS: Final = 0.125
"""How long after memory was found short the shares are checked, and how often while streams wait in line."""
KEPT_SECONDS_MAX: Final = 30.0
"""A share of this age is taken back as soon as another stream gets less than it wants."""


@dataclass(eq=False)
class Share(Borrower):
    """One stream's part of the memory.

    `wake` tells the stream that it may leave the line, and `give_up` makes it drop what it has read.
    """

    wake: Callable[[], None]
    give_up: Callable[[], None]
    has_turn: bool = False
    """Whether the stream was woken from the line, and has not asked for room since."""

    def on_turn(self) -> None:
        """Wake the stream. Nothing is reserved for it, because it may have stalled."""
        self.has_turn = True
        self.wake()


class FetchMemory(MemoryBudget[Share]):
    """The shares of all streams. Nothing more is read once their sum has reached `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(bytes_max)
        self._since: dict[Share, float] = {}
        """The shares that are not empty, the oldest first, with the time from which their age counts."""
        self._moved_at = 0.0
        """When a stream last got room while others waited, or the line formed."""
        self._is_waking = False
        """Whether a call of `_wake_next` is scheduled."""
        self._timer: asyncio.TimerHandle | None = None

    def room(self, share: Share, wanted_bytes: int) -> int:
        """Return how much a stream may read now. If that is 0, it is woken when its turn comes."""
        has_turn = share.has_turn
        share.has_turn = False
        others_bytes = self.size_bytes - share.size_bytes
        # A stream that holds no memory and was not woken must not overtake the line.
        may_pass_line = has_turn or share.size_bytes > 0
        is_next = may_pass_line or not self.line
        if others_bytes < self.bytes_max and is_next:
            if self._timer is not None:
                self._moved_at = asyncio.get_running_loop().time()
            if 2 * others_bytes <= self.bytes_max:
                return wanted_bytes
            self._schedule_take_back()
            return min(wanted_bytes, SCARCE_CHUNK_BYTES)
        if not self.line and not has_turn:  # the line begins to form
            self._moved_at = asyncio.get_running_loop().time()
        self.join(share, share.size_bytes, is_first=has_turn)  # if it was woken in vain, it keeps its place
        self._schedule_take_back()
        return 0

    def hold(self, borrower: Share, size_bytes: int) -> None:
        """Set the size of a share. Its age counts from when it last shrank, or was empty."""
        if size_bytes == borrower.size_bytes:
            return
        if size_bytes < borrower.size_bytes:
            del self._since[borrower]
        if size_bytes:
            self._since.setdefault(borrower, asyncio.get_running_loop().time())
        super().hold(borrower, size_bytes)

    def _serve(self) -> None:
        if not self._is_waking:
            self._wake_next()

    def _wake_next(self) -> None:
        """Wake one stream in each turn of the loop while there is room, so that it can take its share."""
        self._is_waking = self._serve_first()
        if self._is_waking:
            asyncio.get_running_loop().call_soon(self._wake_next)

    def _schedule_take_back(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._take_back)

    def _take_back(self) -> None:
        """Take back the shares that are too old, and more if the line stands still."""
        self._timer = None
        now = asyncio.get_running_loop().time()
        is_standstill = bool(self.line) and now - self._moved_at >= STANDSTILL_SECONDS
        for share, since in list(self._since.items()):
            is_too_old = now - since >= KEPT_SECONDS_MAX
            must_free_more = is_standstill and 2 * self.size_bytes > self.bytes_max
            if not is_too_old and not must_free_more:
                break
            share.give_up()
        if self.line:
            self._schedule_take_back()
