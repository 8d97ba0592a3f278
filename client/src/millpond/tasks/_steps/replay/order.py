"""Numbers the outcomes of a job in the order in which its body gets them (rule J11).

That number is an outcome's *turn*. Stored outcomes keep their turns, and new ones get the next. A turn is
*undelivered* until the body has got its outcome, or it is skipped.
"""

from __future__ import annotations

import math
import threading
from heapq import heapify, heappop, heappush
from typing import Final

from millpond._jobs.history import Entry, JobHistory

REACTION_MS: Final = 500
"""A call that began within this time after an outcome has followed from it, and not from slow work."""


def rank_of(expiry: Entry) -> float:
    """Return the place of a timer's expiry in the order: after the turn `after`, and before the next. The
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
        beside = [entry for entry in entries if entry.turn and entry.offset_ms]
        ends_ms = {entry.turn: entry.at_ms for entry in entries if entry.turn}
        self.offsets_ms: dict[float, int] = {
            entry.turn: entry.offset_ms
            for entry in beside
            if entry.started_ms - ends_ms.get(entry.after, 0) > REACTION_MS
        }
        """By turn: how long the body may need to make a call again that followed from work outside steps."""
        self._beside = sorted(((entry.after, entry.turn) for entry in beside), reverse=True)
        """The `after` and the turn of each stored call that began beside another, the earliest last."""
        self._unasked = self._beside[:]
        """The same, without the earliest ones that this pass has made or has passed over."""
        self._passed_over: set[float] = set()
        """The stored turns that later ones have overtaken, since no call had asked for them."""
        self._claimed: set[float] = set()
        """The undelivered turns whose calls are under way."""
        self._latest = int(max(self._undelivered, default=0))
        self.after_stored = math.nextafter(self._latest + 1, 0)
        """A place behind all stored outcomes and expiries, and before all new outcomes."""
        self.delivered = 0
        """The latest turn that the body has got."""
        self.insertions: set[str] = set()
        """The added functions that are running in front of stored calls. The replay stands still for them."""
        self._afters = {entry.after for entry in (*entries, *history.waits.values())}
        lone = {entry.turn for entry in entries if not entry.overlaps}
        self._confirmed = max(self._afters - lone, default=0)

    def is_confirmed(self, turn: int) -> bool:
        """Whether an earlier pass has continued past this outcome. Passing a later one shows that too,
        unless that one's call was alone: a deploy may have added it in front.
        """
        return turn <= self._confirmed or turn in self._afters

    def claim_next(self) -> int:
        """Return the turn of a new outcome."""
        with self._lock:
            self._latest += 1
            self._undelivered.add(self._latest)
            self._claimed.add(self._latest)
            heappush(self._lowest, self._latest)
            return self._latest

    def claim(self, turn: float) -> None:
        """Note that the call of a stored outcome is under way. If it was passed over, a deploy has added a
        step before it, and the stored order holds again.
        """
        with self._lock:
            if turn in self._passed_over:
                self._undelivered |= self._passed_over
                self._passed_over.clear()
                self._lowest = sorted(self._undelivered)
                self._unasked = self._beside[:]
            if turn in self._undelivered:
                self._claimed.add(turn)

    def is_claimed(self, turn: float) -> bool:
        return turn in self._claimed

    def awaited_before(self, rank: float) -> float | None:
        """Return a turn for which the one at `rank` has to wait: an earlier one, or one whose call was first
        made before `rank` and is still to be made again. That call may follow from a race with a thread.
        """
        earlier = self.next
        if earlier is not None and earlier < rank:
            return earlier
        with self._lock:
            while self._unasked:
                after, turn = self._unasked[-1]
                if turn in self._undelivered and turn not in self._claimed:
                    return turn if after + 1 <= rank else None
                self._unasked.pop()
        return None

    def pass_over(self, turn: float, rank: float) -> None:
        """Stop waiting for the call that `awaited_before(rank)` has named."""
        with self._lock:
            if turn >= rank:
                self._unasked.pop()
            elif turn in self._undelivered and turn not in self._claimed:
                self._undelivered.remove(turn)
                self._passed_over.add(turn)

    @property
    def is_repeating(self) -> bool:
        """Whether the body gets a stored outcome or expiry next, without the help of any timer."""
        turn = self.next
        if turn is None or turn > self.after_stored:
            return False
        return self.is_claimed(turn) and self.awaited_before(turn) is None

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
            self._passed_over.discard(turn)

    @property
    def next(self) -> float | None:
        """The lowest turn that the body has not got."""
        with self._lock:
            while self._lowest and self._lowest[0] not in self._undelivered:
                heappop(self._lowest)
            return self._lowest[0] if self._lowest else None
