"""The memory that all clients of a gateway process share, whatever their protocol.

A client borrows before the gateway reads for it: with a `Loan` for what it sends, and with a `Turn` for what
is read ahead from the brokers. A loan within `ALLOWANCE_BYTES` never waits, so small clients always pass.

A request keeps its memory while brokers throttle its sender. So each credential has a `Share`, and a loan
waits for its share before it waits for the budget of all clients.

Whoever holds more must give it back soon while others wait. Each protocol enforces that: it drops what can be
read again, and disconnects a client that neither sends the rest of its request nor takes its response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from millpond.gateways import Borrower, MemoryBudget

BUDGET_BYTES: Final = 256 << 20
"""The limit for all loans. With it, a gateway stays within the memory limits of the Helm chart."""
SHARE_BYTES: Final = BUDGET_BYTES // 4
"""A credential that holds this much gets no more. With its largest request on top, memory is still left."""
ALLOWANCE_BYTES: Final = 128 << 10
TURN_BYTES: Final = 8 << 20
"""What one reader counts for while it reads ahead: its buffer, and a large batch with its records."""
TURN_SECONDS: Final = 1.0
"""How long a reader keeps its turn while others wait."""
PATIENCE_SECONDS: Final = 0.1
"""How long a reader keeps its turn while others wait, and its client takes nothing."""
CROWDED_SECONDS: Final = 20.0
"""How long a client may take to send a request or to take a response, while others wait for its memory."""


class Budget(MemoryBudget["Loan"]):
    """Grants loans in the order of the requests for them. Only those that exceed the allowance count."""

    def __init__(self, limit_bytes: int = BUDGET_BYTES) -> None:
        super().__init__(limit_bytes)
        self.turns: Final = asyncio.Semaphore(limit_bytes // 2 // TURN_BYTES)
        """Readers get at most half of the budget, so that a writer never waits behind all of them."""
        self.waiting_readers = 0
        self.parked_bytes = 0
        """The part of `size_bytes` that is held by loans which wait for their share."""

    @property
    def is_crowded(self) -> bool:
        """Whether a loan waits."""
        return bool(self.line)

    @property
    def has_room(self) -> bool:
        """Whether memory is left that nobody waits for."""
        return self.size_bytes < self.bytes_max and not self.line

    def _fits(self, more_bytes: int, /) -> bool:
        # If all borrowers wait for more, none would ever give back. So the first may exceed the limit.
        do_all_wait = self.size_bytes == self._line_bytes + self.parked_bytes
        return self.size_bytes + more_bytes <= self.bytes_max or do_all_wait


class Share(Budget):
    """Counts the loans of one credential. It grants a loan of any size while some of it is left."""

    def __init__(self, limit_bytes: int = SHARE_BYTES) -> None:
        super().__init__(limit_bytes)

    def _fits(self, _more_bytes: int, /) -> bool:
        return super()._fits(1)


def _counted(size: int) -> int:
    return size if size > ALLOWANCE_BYTES else 0


class Loan(Borrower):
    """The memory of one connection, request or reader."""

    def __init__(self, budget: Budget, on_granted: Callable[[], None] = lambda: None) -> None:
        self.budget: Final = budget
        self.on_granted = on_granted
        self.size = 0
        """What the owner may hold. Unlike `size_bytes`, it is not 0 within the allowance."""
        self._of_share: Loan | None = None
        """The same memory, as a loan from the owner's share."""
        self._parked_bytes = 0

    def charge_to(self, share: Share | None) -> None:
        """Count the loan against this share from the next `resize` on."""
        if self._of_share is not None and self._of_share.budget is not share:
            self._of_share.resize(0)
            self._of_share = None
        if self._of_share is None and share is not None:
            self._of_share = Loan(share)

    @property
    def has_room(self) -> bool:
        """Whether both the budget and the share have memory left that nobody waits for."""
        return self.budget.has_room and (self._of_share is None or self._of_share.has_room)

    @property
    def is_crowded(self) -> bool:
        """Whether a loan waits for the budget or for the share."""
        return self.budget.is_crowded or (self._of_share is not None and self._of_share.is_crowded)

    def resize(self, size: int, *, wanted: int = 0, is_urgent: bool = False) -> None:
        """Hold `size` bytes from now on, even beyond the limit, and wait for a turn to hold `wanted` bytes.

        A loan that waits already keeps its place. One that `is_urgent` goes first: its owner has borrowed for
        the start of a request, and cannot give that back without the rest.
        """
        is_parked = False
        if (of_share := self._of_share) is not None:
            of_share.on_granted = lambda: None
            of_share.resize(max(size, min(of_share.size, wanted)), wanted=wanted, is_urgent=is_urgent)
            if is_parked := of_share.size < wanted:
                of_share.on_granted = partial(self._borrow, size, wanted, is_urgent=is_urgent)
        self._borrow(size, 0 if is_parked else wanted, is_urgent=is_urgent, is_parked=is_parked)

    def _borrow(self, size: int, wanted: int, *, is_urgent: bool, is_parked: bool = False) -> None:
        parked_bytes = _counted(size) if is_parked else 0
        self.budget.parked_bytes += parked_bytes - self._parked_bytes
        self._parked_bytes = parked_bytes
        if wanted <= max(size, ALLOWANCE_BYTES):
            self.size = max(size, wanted)
            self.budget.leave(self, _counted(self.size))
        else:
            self.size = size
            self.wanted_bytes = wanted
            self.budget.join(self, _counted(size), is_first=is_urgent)

    def on_turn(self) -> None:
        """Tell the owner that the loan has the size that it wanted."""
        self.size = self.size_bytes
        self.on_granted()

    async def grow(self, size: int) -> None:
        """Wait until the loan has this size. The caller sets the deadline."""
        self.resize(self.size, wanted=size, is_urgent=self.size > ALLOWANCE_BYTES)
        if self.size < size:
            granted = asyncio.Event()
            self.on_granted = granted.set
            try:
                await granted.wait()
            finally:
                self.resize(self.size)


class Turn:
    """One reader's permission to read ahead."""

    def __init__(self, budget: Budget) -> None:
        self.budget: Final = budget
        self._loan = Loan(budget)
        self._since: float | None = None

    @property
    def is_held(self) -> bool:
        """Whether the reader has its turn."""
        return self._since is not None

    @property
    def is_wanted(self) -> bool:
        """Whether others wait for a turn, or for memory."""
        return self.budget.waiting_readers > 0 or self.budget.is_crowded

    @property
    def is_over(self) -> bool:
        """Whether the reader has had its time, and others wait."""
        if self._since is None or not self.is_wanted:
            return False
        return asyncio.get_running_loop().time() - self._since >= TURN_SECONDS

    async def take(self) -> None:
        """Wait for the turn. The caller sets the deadline."""
        assert not self.is_held, "a reader has one turn at most"
        self.budget.waiting_readers += 1
        try:
            await self.budget.turns.acquire()
        finally:
            self.budget.waiting_readers -= 1
        try:
            await self._loan.grow(TURN_BYTES)
        except asyncio.CancelledError:
            self._release()
            raise
        self._since = asyncio.get_running_loop().time()

    def give_back(self) -> None:
        """End the turn, if the reader has it."""
        if self.is_held:
            self._since = None
            self._release()

    def _release(self) -> None:
        self._loan.resize(0)
        self.budget.turns.release()
