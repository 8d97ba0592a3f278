"""Records that were handed out with a receipt: a ticket that is stored with its deadline (rule Q2).

Any client that has the ticket can settle the record, even after a leader change. No stream has to stay open.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable
from typing import Final

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.pending_changes import PendingChanges

SPARE_MAX: Final = 1000
"""How many obsolete deadlines the heap may hold, in addition to one for each record that is out."""


class Receipts:
    """The records that are leased with a receipt, and their deadlines. Times are monotonic, so a jump of the
    time of day ends no lease early.
    """

    def __init__(self, changes: PendingChanges, now: float, now_ms: int, *, not_before: float = 0.0) -> None:
        """`not_before`: no stored deadline expires before this time."""
        self._out: dict[int, tuple[int, float]] = {}
        """Ticket and deadline by offset, until there is an outcome."""
        self.joined: Final[set[int]] = set()
        """The offsets that are part of a transaction."""
        self.not_to_dead_letter: Final[set[int]] = set()
        """The offsets whose receiver may not make dead letters. Not stored, so a new leader lacks them."""
        self._deadlines: list[tuple[float, int]] = []
        """A heap of (deadline, offset). Some entries are obsolete, as after an extension."""
        for offset, entry in sorted(changes.progress.redeliveries.items()):
            if entry.is_out:
                deadline = max(not_before, now + (entry.due_ms - now_ms) / 1000)
                if entry.transaction is not None:
                    deadline = math.inf
                self.add(Range(offset, offset + 1), entry.ticket, deadline)

    def __len__(self) -> int:
        return len(self._out)

    def __contains__(self, offset: int) -> bool:
        return offset in self._out

    def offsets(self) -> list[int]:
        """Return the offsets of all records that are leased by receipt, in order."""
        return sorted(self._out)

    def add(self, records: Range, ticket: int, deadline: float) -> None:
        """Add records that are handed out, or extend their deadline."""
        for offset in range(*records):
            self._out[offset] = ticket, deadline
            if deadline == math.inf:
                self.joined.add(offset)
            heapq.heappush(self._deadlines, (deadline, offset))
        if len(self._deadlines) > 2 * len(self._out) + SPARE_MAX:
            self._deadlines = [(ends, offset) for offset, (_, ends) in self._out.items()]
            heapq.heapify(self._deadlines)

    def held(self, ticket: int, records: Range) -> list[Range]:
        """The parts of `records` that belong to the holder of this ticket."""
        found = [
            offset for offset in self._offsets_within(records) if self._out.get(offset, (None,))[0] == ticket
        ]
        return list(OffsetSet((offset, offset + 1) for offset in found))

    def _offsets_within(self, records: Range) -> Iterable[int]:
        if records.end - records.start <= len(self._out):
            return range(*records)
        return [offset for offset in self.offsets() if offset in records]

    def end(self, records: Range) -> None:
        """Remove records that have an outcome."""
        for offset in self._offsets_within(records):
            self._out.pop(offset, None)
            self.joined.discard(offset)
            self.not_to_dead_letter.discard(offset)

    @property
    def next_deadline(self) -> float | None:
        """The earliest time at which a receipt may expire."""
        return self._deadlines[0][0] if self._deadlines else None

    def pop_expired(self, now: float) -> list[int]:
        """Remove and return the records that were not settled in time."""
        found = []
        while self._deadlines and self._deadlines[0][0] <= now:
            _, offset = heapq.heappop(self._deadlines)
            if offset in self._out and self._out[offset][1] <= now:
                del self._out[offset]
                found.append(offset)
        return found
