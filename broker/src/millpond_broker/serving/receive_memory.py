"""Bounds the bulk requests that produce streams are receiving, or hold before their turn (rule 80).

A stream borrows memory before it reads a bulk request, and streams wait in line at the bound. Small requests
need no loan. A loan lapses while nothing arrives, so that a slow or idle client keeps nobody waiting.

`serving/produce_backlog.py` has the broker's budget, and `rpc/streams.py` uses a stream's `Loan`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from millpond._platform.memory_budget import Borrower, MemoryBudget
from millpond_broker.serving.bulk_queue import BULK_BYTES

EXPECTED_BYTES: Final = 768 << 10
"""What a request that has begun to arrive counts at least. It is the size of the SDK's largest batches."""
LAPSE_SECONDS: Final = 0.1
"""How long a loan lasts without new bytes."""


class Loan(Borrower):
    """The memory for one stream's current request."""

    def __init__(self, memory: MemoryBudget[Loan]) -> None:
        self.on_idle: Callable[[], None] = lambda: None
        """Called when the stream should free its buffers, because it has no loan."""
        self._memory = memory
        self.wanted_bytes = 0
        """The size of the request that is arriving, or else of the last one; 0 if that is small. gRPC tells
        no size before a message is read, but a client's first bulk request comes in pieces (rule N4).
        """
        self._is_arriving = False
        self._granted = asyncio.Event()
        """Set while the current request may be read to its end."""
        self._timer: asyncio.TimerHandle | None = None

    def may_read(self) -> bool:
        """Whether the stream, which is done with its last request, may read. If not, it is in line."""
        if not self.wanted_bytes or self._granted.is_set():
            return True
        if self not in self._memory.line:
            self._memory.join(self, 0)
        return self._granted.is_set()

    async def wait(self) -> None:
        """Wait for the end of the line. There is no timeout: the end of the stream cancels the caller."""
        self.on_idle()
        await self._granted.wait()

    def on_turn(self) -> None:
        """Let the stream read a request."""
        self._granted.set()
        self._renew()

    def note_part(self, size_bytes: int) -> None:
        """Note that a part of a request has arrived, and that the request has at least this size."""
        self._is_arriving = True
        if size_bytes >= BULK_BYTES:
            self.wanted_bytes = max(size_bytes, EXPECTED_BYTES)
        if self._granted.is_set():
            self._memory.hold(self, self.wanted_bytes)
            self._renew()

    def note_request(self, size_bytes: int) -> None:
        """Note that a whole request has arrived. It counts until the next call of `may_read`."""
        self._is_arriving = False
        if size_bytes >= BULK_BYTES:
            self._end(size_bytes)
        elif self.wanted_bytes:
            self._end(0)
            self.on_idle()

    def give_back(self) -> None:
        """Free the memory of the last request, which is appended, while the stream has to wait."""
        if self.size_bytes and not self._granted.is_set():
            self._memory.hold(self, 0)
            self.on_idle()

    def close(self) -> None:
        """Return the memory, and leave the line."""
        self._end(0)

    def _end(self, kept_bytes: int) -> None:
        self.wanted_bytes = kept_bytes
        self._granted.clear()
        if self._timer is not None:
            self._timer.cancel()
        self._memory.leave(self, kept_bytes)

    def _renew(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(LAPSE_SECONDS, self._lapse)

    def _lapse(self) -> None:
        """A request that has begun may still end. Otherwise the stream counts as one with small requests."""
        if self._is_arriving:
            self._memory.hold(self, 0)
        else:
            self._end(0)
            self.on_idle()
