"""How far a queue group is in one partition, and the changes that are stored of it.

The coordinator keeps a `Progress` for each partition, and the partition's leader, which is the only one to
change it, works on a copy. Both change it by the same `Change`, so that they cannot differ.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range

REASONS_MAX: Final = 50
"""Different reasons of dead letters that are counted by themselves."""
REASON_CHARACTERS_MAX: Final = 200
"""Of a reason that is counted. Longer ones that begin alike count as one."""
OTHER_REASONS: Final = "other"


class Redelivery(NamedTuple):
    """A record that was leased and is to be leased again."""

    ticket: int
    """Leases with earlier tickets are void: a late answer changes nothing (rule Q2)."""
    due_ms: int = 0
    """Not to be leased before this time, in ms since 1970."""
    failures: int = 0
    deaths: int = 0
    """How many of the failures were deaths of workers."""
    reason: str = ""
    """Of the latest failure."""
    is_dead: bool = False
    """It is not leased again, but posted to the dead letters."""
    is_out: bool = False
    """Until `due_ms`, the record belongs to the holder of this ticket, which was handed out as a receipt."""
    transaction: tuple[int, int] | None = None
    """It is out, and becomes what this transaction becomes: settled, or given back. `due_ms` does not count.
    Producer id and epoch.
    """


class Posting(NamedTuple):
    """Dead letters are posted under this producer id, so that those that are posted again after a fail-over
    are recognised (rule Q9).
    """

    producer_id: int
    sequence: int
    """That of the next one."""
    together: int = 0
    """This many, the first ones, go as one batch; 0: one at a time. More than 0 needs `LETTERS_LEVEL`."""


class Change(NamedTuple):
    """What is stored in one step."""

    settled: Sequence[Range] = ()
    """For good: these are never leased again."""
    again: Sequence[tuple[int, Redelivery]] = ()
    """By offset."""
    leased_to: int = 0
    """Records from this offset on were never leased. Stored before any below it is."""
    posting: Posting | None = None
    """How the next dead letter is posted; None: as before."""
    reopened: Sequence[Range] = ()
    """Settled before, and to be leased again (rule Q10). The fields from here on need `RECEIPTS_LEVEL`."""
    finished: Sequence[Range] = ()
    """Dead letters that the group has dealt with: they are not opened again."""
    expired: int = 0
    """How many of the settled records were past their time to live."""
    dead: Sequence[tuple[str, int]] = ()
    """How many became dead letters, by reason."""
    is_closed: bool = False
    """The group gets only reopened records of this partition."""


@dataclass(slots=True)
class Progress:
    """The stored state of a queue group in one partition."""

    head: int = 0
    """Everything below it is settled, or was dropped from the log."""
    leased_to: int = 0
    settled: OffsetSet = field(default_factory=OffsetSet)
    """From `head` on."""
    again: dict[int, Redelivery] = field(default_factory=dict)
    posting: Posting | None = None
    reopened: OffsetSet = field(default_factory=OffsetSet)
    """Not settled any more, and not leased since."""
    finished: OffsetSet = field(default_factory=OffsetSet)
    """Settled for good, where `is_closed`."""
    expired: int = 0
    dead: dict[str, int] = field(default_factory=dict)
    """By reason."""
    is_closed: bool = False
    """Nothing is leased but what was reopened: so it is with dead letters."""

    def apply(self, change: Change) -> None:
        """The only way in which a leader changes the state."""
        self.leased_to = max(self.leased_to, change.leased_to)
        self.posting = change.posting or self.posting
        for offset, entry in change.again:
            if self.is_open(offset):
                self.again[offset] = entry
                self.reopened.discard(offset, offset + 1)
        for start, end in change.settled:
            self.settled.add(max(start, self.head), end)
            self.reopened.discard(start, end)
            if self.again:
                self._forget(start, end)
        self._advance()
        self.is_closed = self.is_closed or change.is_closed
        self.expired += change.expired
        for reason, count in change.dead:
            self._count(reason, count)
        for part in change.finished:
            self.finished.add(*part)
        for part in change.reopened:
            self._reopen(*part)

    def _count(self, reason: str, count: int) -> None:
        reason = reason[:REASON_CHARACTERS_MAX]
        if reason not in self.dead and len(self.dead) >= REASONS_MAX:
            reason = OTHER_REASONS
        self.dead[reason] = self.dead.get(reason, 0) + count

    def _reopen(self, start: int, end: int) -> None:
        if start < self.head:
            self.settled.add(start, self.head)
            self.head = start
        self.settled.discard(start, end)
        self.reopened.add(start, end)

    def hand_out(self, offsets: Sequence[int]) -> None:
        """Mark these records in `again` as belonging to the holders of their receipts."""
        for offset in offsets:
            if offset in self.again:
                self.again[offset] = self.again[offset]._replace(is_out=True)

    def join(self, offsets: Sequence[int], transactions: Iterable[tuple[int, int]]) -> None:
        """Records that are out are part of transactions."""
        for offset, transaction in zip(offsets, transactions, strict=True):
            if offset in self.again:
                self.again[offset] = self.again[offset]._replace(transaction=transaction)

    def drop_before(self, log_start: int) -> None:
        """The log begins later now: what was there counts as settled."""
        if log_start > self.head:
            self._forget(self.head, log_start)
            self.settled.discard(self.head, log_start)
            self.reopened.discard(self.head, log_start)
            self.finished.discard(0, log_start)
            self.head = log_start
            self._advance()
        self.leased_to = max(self.leased_to, self.head)

    def cut_from(self, end: int) -> None:
        """The log has lost what it had from this offset on: other records come there."""
        for offsets in (self.settled, self.reopened, self.finished):
            offsets.discard(end, OFFSET_MAX)
        self._forget(end, self.leased_to)
        self.head, self.leased_to = min(self.head, end), min(self.leased_to, end)

    def is_open(self, offset: int) -> bool:
        """Whether the record is not settled."""
        return offset >= self.head and offset not in self.settled

    def whole(self) -> Change:
        """The change that makes this state in a new object."""
        settled = [Range(0, self.head), *self.settled] if self.head else [*self.settled]
        return Change(
            settled,
            tuple(self.again.items()),
            self.leased_to,
            self.posting,
            reopened=[*self.reopened],
            finished=[*self.finished],
            expired=self.expired,
            dead=tuple(self.dead.items()),
            is_closed=self.is_closed,
        )

    def copy(self) -> Progress:
        """Another object with the same state."""
        return replace(
            self,
            settled=self.settled.copy(),
            again=self.again.copy(),
            reopened=self.reopened.copy(),
            finished=self.finished.copy(),
            dead=self.dead.copy(),
        )

    def _forget(self, start: int, end: int) -> None:
        if end - start < len(self.again):
            for offset in range(start, end):
                self.again.pop(offset, None)
        else:
            for offset in [offset for offset in self.again if start <= offset < end]:
                del self.again[offset]

    def _advance(self) -> None:
        for part in self.settled:
            if part.start <= self.head:
                self.head = max(self.head, part.end)
                self.settled.discard(part.start, part.end)
            break
