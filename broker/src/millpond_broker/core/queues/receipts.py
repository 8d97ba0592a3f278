"""Records that were handed out with a receipt: a ticket that is stored with its deadline (rule Q2).

Such records are *out*. Any client that has the ticket can settle them, even after a leader change, and no
stream has to stay open. `receiving` and `joining` add and end receipts, and `lease_table` expires them.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.leases import AttemptHistory
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import Redelivery

SPARE_MAX: Final = 1000
"""How many obsolete deadlines the heap may hold, in addition to one for each record that is out."""


class Expired(NamedTuple):
    """A record that was not settled by the deadline of its receipt."""

    offset: int
    may_dead_letter: bool
    """Whether its receiver had the right to make dead letters."""


class Receipts:
    """The records that are out, and their deadlines. Times are monotonic, so a jump of the time of day ends
    no lease early.
    """

    def __init__(self, changes: PendingChanges, now: float, now_ms: int, *, not_before: float = 0.0) -> None:
        """Take over the stored receipts. `not_before`: none of them expires before this time."""
        self._changes = changes
        self._out: dict[int, tuple[int, float]] = {}
        """Ticket and deadline by offset, until there is an outcome."""
        self.joined: Final[set[int]] = set()
        """The offsets that are part of a transaction. They have no deadline."""
        self._not_to_dead_letter: Final[set[int]] = set()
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
        """Return the offsets of all records that are out, in order."""
        return sorted(self._out)

    def add(self, records: Range, ticket: int, deadline: float) -> None:
        """Add records that are handed out, or extend their deadline. It is infinite for a transaction."""
        for offset in range(*records):
            self._out[offset] = ticket, deadline
            if deadline == math.inf:
                self.joined.add(offset)
            heapq.heappush(self._deadlines, (deadline, offset))
        if len(self._deadlines) > 2 * len(self._out) + SPARE_MAX:
            self._deadlines = [(ends, offset) for offset, (_, ends) in self._out.items()]
            heapq.heapify(self._deadlines)

    def forbid_dead_letters(self, records: Range) -> None:
        """Note that the receiver of these records has no right to make dead letters."""
        self._not_to_dead_letter.update(range(*records))

    def held(self, ticket: int, records: Range) -> list[Range]:
        """The parts of `records` that belong to the holder of this ticket."""
        held = OffsetSet()
        for offset in self._offsets_within(records):
            if offset in self._out:
                its_ticket, _ = self._out[offset]
                if its_ticket == ticket:
                    held.add(offset, offset + 1)
        return list(held)

    def _offsets_within(self, records: Range) -> Iterable[int]:
        """Return the offsets of a range that may be out. A caller may name a range of any length."""
        if records.end - records.start <= len(self._out):
            return range(*records)
        return [offset for offset in self.offsets() if offset in records]

    def entry_of(self, offset: int) -> Redelivery:
        """Return the `Redelivery` of a record that is out."""
        entry = self._changes.latest_redelivery(offset)
        assert entry is not None, "it is out"
        return entry

    def history_of(self, offset: int) -> AttemptHistory:
        """Return the history of a record that is out. It is the same for all records of a ticket."""
        entry = self.entry_of(offset)
        return AttemptHistory(entry.failures, entry.deaths)

    def end(self, records: Range) -> None:
        """Remove records that have an outcome."""
        for offset in self._offsets_within(records):
            self._out.pop(offset, None)
            self.joined.discard(offset)
            self._not_to_dead_letter.discard(offset)

    @property
    def next_deadline(self) -> float | None:
        """The earliest time at which a receipt may expire."""
        if not self._deadlines:
            return None
        deadline, _ = self._deadlines[0]
        return deadline

    def pop_expired(self, now: float) -> list[Expired]:
        """Remove and return the records that were not settled in time."""
        expired = []
        while self._deadlines:
            first_deadline, offset = self._deadlines[0]
            if first_deadline > now:
                break
            heapq.heappop(self._deadlines)
            if offset not in self._out:
                continue  # it was settled in time
            _, deadline = self._out[offset]
            if deadline <= now:  # otherwise it was extended
                del self._out[offset]
                expired.append(Expired(offset, offset not in self._not_to_dead_letter))
                self._not_to_dead_letter.discard(offset)
        return expired
