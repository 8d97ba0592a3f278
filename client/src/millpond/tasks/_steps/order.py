"""Numbers the outcomes of a job in the order in which its body gets them (rule J11).

That number is an outcome's *turn*. Stored outcomes keep their turns, and new ones get the next. A turn is
*undelivered* until the body has got its outcome, or it is skipped.

`stepper` makes one `Order` for each pass. `call` claims and delivers turns, and `turns` enforces their order
on an event loop.
"""

from __future__ import annotations

import math
import threading
from heapq import heapify, heappop, heappush

from millpond._jobs.history import Entry, JobHistory


def rank_of(expiry: Entry) -> float:
    """Return the place of a timeout's expiry in the order: after the turn `after`, and before the next. The
    fraction grows with the expiry's number, and stays below 1.
    """
    return expiry.after + expiry.index / (expiry.index + 1)


class Order:
    """The turns of one pass. It can be used in any thread."""

    def __init__(self, history: JobHistory) -> None:
        entries = history.steps.values()
        self._lock = threading.Lock()
        self._undelivered: set[float] = {entry.turn for entry in entries if entry.turn}
        for expiries in history.expiries.values():
            self._undelivered.update(map(rank_of, expiries))
        self._lowest = list(self._undelivered)
        """A heap of the undelivered turns, and of some that were delivered since."""
        heapify(self._lowest)
        self.offsets_ms: dict[float, int] = {
            entry.turn: entry.offset_ms for entry in entries if entry.offset_ms
        }
        """By turn: how long after the pass's first call the outcome's call began, if it began
        beside another.
        """
        self._claimed: set[float] = set()
        """The undelivered turns whose calls are under way."""
        self._latest = int(max(self._undelivered, default=0))
        self.after_stored = math.nextafter(self._latest + 1, 0)
        """A place behind all stored outcomes and expiries, and before all new outcomes."""
        self.delivered = 0
        """The latest turn that the body has got."""
        self.confirmed = max((entry.after for entry in (*entries, *history.waits.values())), default=0)
        """An earlier pass has gone on from the outcomes up to this turn."""

    def claim_next(self) -> int:
        """Return the turn of a new outcome."""
        with self._lock:
            self._latest += 1
            self._undelivered.add(self._latest)
            self._claimed.add(self._latest)
            heappush(self._lowest, self._latest)
            return self._latest

    def claim(self, turn: float) -> None:
        """Note that the call of a stored outcome is under way."""
        with self._lock:
            if turn in self._undelivered:
                self._claimed.add(turn)

    def is_claimed(self, turn: float) -> bool:
        return turn in self._claimed

    def deliver(self, turn: int) -> None:
        """Note that the body gets the outcome with this turn."""
        with self._lock:
            self.delivered = max(self.delivered, turn)
        self.skip(turn)

    def skip(self, turn: float) -> None:
        """Note that later outcomes need not wait for this one."""
        with self._lock:
            self._undelivered.discard(turn)
            self._claimed.discard(turn)

    @property
    def next(self) -> float | None:
        """The lowest turn that the body has not got."""
        with self._lock:
            while self._lowest and self._lowest[0] not in self._undelivered:
                heappop(self._lowest)
            return self._lowest[0] if self._lowest else None
