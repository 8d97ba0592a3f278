"""Bounds the bulk requests that produce streams are receiving, or hold before their turn (rule 80).

A stream borrows memory before it reads a bulk request, and streams wait in line at the bound. Small requests
need no loan. A loan lapses while nothing arrives, so that a slow or idle client keeps nobody waiting.

`serving/produce_backlog.py` has the broker's `ReceiveMemory`, and `rpc/streams.py` uses a stream's `Loan`.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from millpond_broker.serving.bulk_queue import BULK_BYTES

EXPECTED_BYTES: Final = 768 << 10
"""What a request that has begun to arrive counts at least. It is the size of the SDK's largest batches."""
LAPSE_SECONDS: Final = 0.1
"""How long a loan lasts without new bytes."""


class ReceiveMemory:
    """The loans of all streams. No new one is given once their sum has reached `bytes_max`."""

    def __init__(self, bytes_max: float) -> None:
        self._bytes_max = bytes_max
        self.size_bytes = 0
        self.line: Final[OrderedDict[Loan, None]] = OrderedDict()
        """The streams that wait for memory, in order."""

    def add(self, size_bytes: int) -> None:
        """Change the sum, and lend what is left to the streams in line."""
        self.size_bytes += size_bytes
        while self.line and self.size_bytes < self._bytes_max:
            loan, _ = self.line.popitem(last=False)
            self.size_bytes += loan.grant()


class Loan:
    """The memory for one stream's current request."""

    def __init__(self, memory: ReceiveMemory) -> None:
        self.on_idle: Callable[[], None] = lambda: None
        """Called when the stream should free its buffers, because it has no loan."""
        self._memory = memory
        self._size_bytes = 0
        self._expected_bytes = 0
        """The size of the request that is arriving, or else of the last one; 0 if that is small. gRPC tells
        no size before a message is read, but a client's first bulk request comes in pieces (rule N4).
        """
        self._is_arriving = False
        self._granted = asyncio.Event()
        """Set while the current request may be read to its end."""
        self._timer: asyncio.TimerHandle | None = None

    def may_read(self) -> bool:
        """Whether the stream, which is done with its last request, may read. If not, it is in line."""
        if not self._expected_bytes or self._granted.is_set():
            return True
        if self not in self._memory.line:
            self._memory.line[self] = None
            self._resize(0)
        return self._granted.is_set()

    async def wait(self) -> None:
        """Wait for the end of the line. There is no timeout: the end of the stream cancels the caller."""
        self.on_idle()
        await self._granted.wait()

    def grant(self) -> int:
        """Let the stream read a request, and return the size of its loan. Only `ReceiveMemory` calls this."""
        self._granted.set()
        self._size_bytes = self._expected_bytes
        self._renew()
        return self._size_bytes

    def note_part(self, size_bytes: int) -> None:
        """Note that a part of a request has arrived, and that the request has at least this size."""
        self._is_arriving = True
        if size_bytes >= BULK_BYTES:
            self._expected_bytes = max(size_bytes, EXPECTED_BYTES)
        if self._granted.is_set():
            self._resize(self._expected_bytes)
            self._renew()

    def note_request(self, size_bytes: int) -> None:
        """Note that a whole request has arrived. It counts until the next call of `may_read`."""
        self._is_arriving = False
        if size_bytes >= BULK_BYTES:
            self._end(size_bytes)
        elif self._expected_bytes:
            self._end(0)
            self.on_idle()

    def give_back(self) -> None:
        """Free the memory of the last request, which is appended, while the stream has to wait."""
        if self._size_bytes and not self._granted.is_set():
            self._resize(0)
            self.on_idle()

    def close(self) -> None:
        """Return the memory, and leave the line."""
        self._end(0)

    def _end(self, kept_bytes: int) -> None:
        self._expected_bytes = kept_bytes
        self._memory.line.pop(self, None)
        self._granted.clear()
        if self._timer is not None:
            self._timer.cancel()
        self._resize(kept_bytes)

    def _renew(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(LAPSE_SECONDS, self._lapse)

    def _lapse(self) -> None:
        """A request that has begun may still end. Otherwise the stream counts as one with small requests."""
        if self._is_arriving:
            self._resize(0)
        else:
            self._end(0)
            self.on_idle()

    def _resize(self, size_bytes: int) -> None:
        change_bytes, self._size_bytes = size_bytes - self._size_bytes, size_bytes
        self._memory.add(change_bytes)
