"""Bounds the unacknowledged bytes of a broker's produce streams, and admits their bulk requests (rule 80).

`broker.py` creates one `Backlog`, which the sessions of `serving/produce.py` share.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import Final

from millpond._platform.memory_budget import MemoryBudget
from millpond_broker.core.replication.bulk_window import BulkWindow
from millpond_broker.serving.bulk_queue import BulkQueue
from millpond_broker.serving.receive_memory import Loan
from millpond_broker.system import Clock

STALLED_SHARE: Final = 1 / 2
"""The share of `ProduceLimits.total_bytes_max` from which bulk requests for stalled partitions wait. The rest
is left to the other partitions.
"""
RECEIVING_SHARE: Final = 1 / 2
"""The memory for bulk requests that are not appended yet, in addition, as a share of the same limit."""


@dataclass(frozen=True, kw_only=True)
class ProduceLimits:
    """Limits for the bytes of batches that are appended but not acknowledged yet."""

    stream_bytes_max: int
    """The limit for one stream, so that no client can use up the total."""
    total_bytes_max: int
    """The limit for all streams. It bounds the memory that a stalled disk can take."""


class Backlog:
    """What all produce streams of a broker share: the count of their unacknowledged bytes, the streams that
    wait because there are too many, and the queue of bulk requests.
    """

    def __init__(self, limits: ProduceLimits, clock: Clock, note_wait: Callable[[float], None]) -> None:
        """`note_wait` is as for `BulkQueue`."""
        self.limits = limits
        self._clock = clock
        self.window: Final = BulkWindow()
        self.bulk_queue: Final = BulkQueue(note_wait, self._seconds_closed_to_bulk)
        self.receive_memory: Final = MemoryBudget[Loan](RECEIVING_SHARE * limits.total_bytes_max)
        self.unanswered_bytes = 0
        # One future for each stream that waits for room, so no more than there are streams.
        self._waiting: set[asyncio.Future[None]] = set()

    @property
    def waiting(self) -> int:
        """The number of streams that are not read because of the total limit."""
        return len(self._waiting)

    @property
    def has_room(self) -> bool:
        """Whether another batch may be accepted."""
        return self.unanswered_bytes < self.limits.total_bytes_max

    def _seconds_closed_to_bulk(self, slice_bytes: int) -> float:
        if self.has_room:
            now = self._clock.monotonic()
            self.window.update(now, slice_bytes)
            if self.window.has_room(now, slice_bytes):
                return 0.0
        return self.window.stalled_seconds / 2  # a partition that stalls makes room without any event

    def holds_back(self, partitions: Iterable[Hashable]) -> bool:
        """Whether a bulk request for these partitions must wait before it joins the queue."""
        if self.unanswered_bytes < STALLED_SHARE * self.limits.total_bytes_max:
            return False
        now = self._clock.monotonic()
        return any(self.window.is_stalled(partition, now) for partition in partitions)

    def add(self, size_bytes: int) -> None:
        """Count the bytes of a batch that waits to be appended, or for its acknowledgement."""
        self.unanswered_bytes += size_bytes

    def remove(self, size_bytes: int) -> None:
        """Stop counting the bytes of a batch, and wake the waiting streams if that makes room."""
        self.unanswered_bytes -= size_bytes
        assert self.unanswered_bytes >= 0, "every batch is answered exactly once"
        if self.bulk_queue:
            self.bulk_queue.advance()
        if self._waiting and self.has_room:
            for waiter in self._waiting:
                if not waiter.done():
                    waiter.set_result(None)

    async def room(self) -> None:
        """Wait until there is room. There is no timeout: the end of the stream cancels the caller."""
        while not self.has_room:
            waiter = asyncio.get_running_loop().create_future()
            self._waiting.add(waiter)
            try:
                await waiter
            finally:
                self._waiting.discard(waiter)
