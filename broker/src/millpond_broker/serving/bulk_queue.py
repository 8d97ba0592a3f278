"""Makes streams with bulk traffic take turns, so that they cannot delay small traffic (rule 80).

Small requests are served as they arrive. Bulk work is done in short slices, and between two slices the event
loop runs until it has nothing else to do. Within the queue, each stream gets an equal share of bytes
(start-time fair queueing), so a stream that rarely has bulk work goes to the front.

A broker has one queue for the sessions of `serving/produce.py`, and one for those of `serving/fetch.py`.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Final

BULK_BYTES: Final = 64 << 10
"""A message of this size is bulk traffic."""
SLICE_BYTES: Final = 640 << 10
"""A slice ends with the turn that takes it to this many bytes."""
PAUSE_ITERATIONS: Final = 6
"""A pause ends after this many idle event loop iterations. grpc.aio needs about five to accept a call."""
IDLE_SECONDS_MAX: Final = 0.0001
"""An iteration that takes longer had other work to do, which restarts the count."""
PAUSE_SECONDS_MAX: Final = 0.008
"""The longest pause, so that bulk traffic also advances on a busy event loop."""


@dataclass(eq=False, slots=True)
class Ticket:
    """One stream's state in a queue. `wake` tells the stream that it has its turn."""

    wake: Callable[[], None]
    served_until: int = 0
    """The queue's virtual time at which the stream's last turn ends."""
    is_waiting: bool = False
    has_turn: bool = False


class BulkQueue:
    """The streams that wait for a turn, each at most once.

    note_wait: called with the seconds that a stream has waited behind others.
    seconds_closed: gets the bytes of the current slice, and returns 0 if another turn may start now.
        Otherwise it is asked again after that many seconds, or on a call of `advance`.
    """

    def __init__(
        self, note_wait: Callable[[float], None], seconds_closed: Callable[[int], float] = lambda _: 0.0
    ) -> None:
        self._note_wait = note_wait
        self._seconds_closed = seconds_closed
        # A heap of (virtual start time, arrival number, size, time of arrival, ticket).
        self._waiting: list[tuple[int, int, int, float, Ticket]] = []
        self._arrivals = count()
        self._virtual_time = 0
        """The start of the latest turn. Virtual time counts the bytes that each busy stream was served."""
        self._last_turn_at = 0.0
        self._slice_bytes = 0
        """The bytes of the current slice. While this is above 0, a call of `_pause` is scheduled."""
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._waiting)

    def take_turn(self, ticket: Ticket, size_bytes: int) -> bool:
        """Return whether the stream may do this much work now. If not, it is woken when it may ask again."""
        if not (ticket.is_waiting or ticket.has_turn):
            start = max(self._virtual_time, ticket.served_until)
            ticket.served_until = start + size_bytes
            ticket.is_waiting = True
            now = asyncio.get_running_loop().time()
            heapq.heappush(self._waiting, (start, next(self._arrivals), size_bytes, now, ticket))
            self.advance(asking=ticket)
        has_turn, ticket.has_turn = ticket.has_turn, False
        return has_turn

    def leave(self, ticket: Ticket) -> None:
        """Remove a stream that has ended."""
        if ticket.is_waiting:
            ticket.is_waiting = False
            self._waiting = [entry for entry in self._waiting if entry[-1] is not ticket]
            heapq.heapify(self._waiting)
            self.advance()

    def advance(self, asking: Ticket | None = None) -> None:
        """Give turns until the slice is used up, or the queue is empty or closed. `asking` is not woken."""
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._waiting and self._slice_bytes < SLICE_BYTES:
            if seconds := self._seconds_closed(self._slice_bytes):
                self._timer = loop.call_later(seconds, self.advance)
                return
            start, _, size_bytes, arrived_at, ticket = heapq.heappop(self._waiting)
            self._virtual_time = start
            self._note_wait(max(0.0, self._last_turn_at - arrived_at))
            self._last_turn_at = loop.time()
            if not self._slice_bytes:
                loop.call_soon(self._pause, PAUSE_ITERATIONS, self._last_turn_at)
            self._slice_bytes += size_bytes
            ticket.is_waiting = False
            ticket.has_turn = True
            if ticket is not asking:
                ticket.wake()

    def _pause(self, iterations_left: int, scheduled_at: float) -> None:
        """Run once in each iteration of the event loop, until it is time for the next slice."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        if now - scheduled_at > IDLE_SECONDS_MAX:
            iterations_left = PAUSE_ITERATIONS
        if iterations_left and now < self._last_turn_at + PAUSE_SECONDS_MAX:
            loop.call_soon(self._pause, iterations_left - 1, now)
        else:
            self._slice_bytes = 0
            self.advance()
