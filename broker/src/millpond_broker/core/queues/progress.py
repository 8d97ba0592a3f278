"""The stored progress of a queue group in one partition, and the changes that are applied to it.

The coordinator keeps a `Progress` for each partition (`machine.py`). The partition's leader, which alone
decides changes, works on a copy (`pending_changes.py`). Both apply the same `Change`, so the two cannot drift
apart.

Each record of the partition is in exactly one of three states here:

    settled:  below `head`, or in `passed` and not in `deferred`
    deferred: in `passed` and in `deferred`
    open:     any other record. If it was leased before, it may have an entry in `redeliveries`

A lease to a worker is not stored. `leased_to` only bounds the records that may have one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.deferred.page import OTHER_REASONS, REASON_CHARACTERS_MAX, REASONS_MAX, Note
from millpond_broker.core.queues.deferred.store import DeferredMessages, Piece, Row
from millpond_broker.core.queues.waiting import among

AT_ONCE_MS: Final = 1
"""The due time of a record that comes again without a delay.

It lies long ago, so the record is due also at a leader whose clock is behind (rule Q22).
"""
UNTIL_RESUMED_MS: Final = 1 << 60
"""The due time of a record that has failed for good, and keeps its place (rule Q26)."""


def awaits_operator(due_ms: int) -> bool:
    """Whether a due time is UNTIL_RESUMED_MS, which a clock that was set back has moved a little."""
    return due_ms > UNTIL_RESUMED_MS // 2


def stored_due_ms(due_ms: int, now_ms: int) -> int:
    """Return the `Redelivery.due_ms` of a record that is due at this time."""
    return AT_ONCE_MS if due_ms <= now_ms else due_ms


class Limit(NamedTuple):
    """A limit by key: at most `slots` records of a group have a slot for `key` at a time (rule Q16)."""

    key: int
    slots: int
    rate: float = 0.0
    """How many records get a slot each second (rule Q20); 0: any number."""


class Redelivery(NamedTuple):
    """The stored history of an open record that has been leased, and what is to happen to it next."""

    ticket: int
    """Leases with earlier tickets are void: a late answer changes nothing (rule Q2)."""
    due_ms: int = 0
    """The record is not leased before this time, in ms since 1970."""
    failures: int = 0
    deaths: int = 0
    """How many of the failures were deaths of workers."""
    reason: str = ""
    """The reason of the latest failure."""
    is_dead: bool = False
    """Whether the record is to be produced as a dead letter instead of being leased again."""
    is_out: bool = False
    """Whether `ticket` was handed out as a receipt. The record belongs to its holder until `due_ms`."""
    transaction: tuple[int, int] | None = None
    """The producer id and epoch of the transaction that holds the record. The record is out until a commit
    settles it or an abort gives it back; `due_ms` does not apply.
    """
    is_fresh: bool = False
    """Whether it is certain that no handler has begun the record (rule Q15).

    This is stored only for a record that is cancelled, or has a `limit` or a `first_ms`. For any other
    record, the next leader takes it as False.
    """
    is_cancelled: bool = False
    """Whether the record is to be settled as soon as nobody holds it."""
    limit: Limit | None = None
    """The record is leased only once it has a slot of this limit."""
    has_slot: bool = False
    """Whether the coordinator has granted the record a slot of its `limit`."""
    first_ms: int = 0
    """When the first attempt that failed was delivered; 0 unless the queue had `give_up_after` then."""

    def due_at(self, now: float, now_ms: int) -> float:
        """Return the monotonic time that orders the record among those that wait.

        A record without a delay is due now, not long ago, and so goes behind the records that are due
        already. Otherwise a record that is released again and again would hold those up.
        """
        if self.due_ms == AT_ONCE_MS:
            return now
        return now + (self.due_ms - now_ms) / 1000

    @property
    def is_parked(self) -> bool:
        """Whether the record waits for a slot."""
        return self.limit is not None and not self.has_slot

    @property
    def has_rate(self) -> bool:
        """Whether the record's slot takes a token of its key's rate."""
        return self.limit is not None and self.limit.rate > 0


NEVER_LEASED: Final = Redelivery(0, is_fresh=True)
"""Stands for the history of a record that has no `Redelivery`."""


class LetterProducer(NamedTuple):
    """The producer id and sequence with which dead letters are produced.

    They are stored, so the dead-letter topic recognises letters that are produced again after a fail-over
    (rule Q9).
    """

    producer_id: int
    sequence: int
    """The sequence number of the next letter."""
    together: int = 0
    """How many letters the next batch has; 0: one at a time."""


class Move(NamedTuple):
    """Defers the records from `start` to `end`, or wakes them if it has a `ticket` (rule Q17).

    A move defers either one record that has a `Redelivery`, or several records that have none.
    """

    start: int
    end: int
    key: int = 0
    """When deferring: the key that the records wait for (see `deferred/keys.py`)."""
    size_bytes: int = 0
    """When deferring: roughly the size of a record; 0 if it is not known."""
    ticket: int = 0
    """0 to defer. Otherwise the new ticket of those woken records that were leased before."""
    due_ms: int = 0
    """Unless 0: a record's `Redelivery` is deferred with at least this due time, or woken with this one."""
    is_fresh: bool = False
    """When deferring: the `is_fresh` of the record's `Redelivery`, which the coordinator may not know."""


class Change(NamedTuple):
    """A change to a queue's `Progress`, which the coordinator stores atomically as one step."""

    settled: Sequence[Range] = ()
    """Records that are settled for good, and are not leased again."""
    redeliveries: Sequence[tuple[int, Redelivery]] = ()
    """Redeliveries, as (offset, entry)."""
    leased_to: int = 0
    """Raises `Progress.leased_to`. The leader leases records below this offset only once it is stored."""
    letter_producer: LetterProducer | None = None
    """How the next dead letter is produced; None: as before."""
    reopened: Sequence[Range] = ()
    """Settled records to be leased again (rule Q10)."""
    finished: Sequence[Range] = ()
    """Adds to `Progress.finished`."""
    expired: int = 0
    """How many of the settled records were past their time to live."""
    dead: Sequence[tuple[str, int]] = ()
    """How many became dead letters, by reason. An erasure takes a reason away with a negative count."""
    is_closed: bool = False
    """Whether the group gets only reopened records of this partition from now on."""
    claims: Sequence[int] = ()
    """The parked records for which the leader asks for slots. Only the granted slots are stored.

    A claim of a record that has its slot already is about the record's token (rule Q20). If this change frees
    the slot, the token is refunded. Otherwise the claim reports that no worker takes the record.
    """
    moves: Sequence[Move] = ()
    """Applied in order, and before the other fields."""
    pages: Sequence[Piece] = ()
    """Only in a whole copy of a state: pages of deferred records. The copy lists these records as settled
    first, and the pages turn them into deferred ones.
    """
    finished_from: int = 0
    """Removes the records before this offset from `Progress.finished` and `Progress.cancelled`."""
    cancelled: Sequence[Range] = ()
    """Adds to `Progress.cancelled`."""


@dataclass(slots=True)
class Progress:
    """The stored state of a queue group in one partition."""

    head: int = 0
    """All records below this offset are settled, or were dropped from the log."""
    leased_to: int = 0
    """No record from this offset on was ever leased. Records below it may have been (rule Q3)."""
    passed: OffsetSet = field(default_factory=OffsetSet)
    """The records from `head` on that are settled or deferred. The gaps between them are open records."""
    redeliveries: dict[int, Redelivery] = field(default_factory=dict)
    """The stored history of open records, by offset."""
    letter_producer: LetterProducer | None = None
    reopened: OffsetSet = field(default_factory=OffsetSet)
    """Records that were reopened, and have not been given a ticket since."""
    finished: OffsetSet = field(default_factory=OffsetSet)
    """The records that no redrive may reopen (rule Q10). If `is_closed`, these are the dead letters that the
    group has dealt with. Otherwise they are the messages that were redriven, and have not died since.
    """
    cancelled: OffsetSet = field(default_factory=OffsetSet)
    """The records that no replay may reopen (rule Q15)."""
    expired: int = 0
    """How many records were settled because they were past their time to live."""
    dead: dict[str, int] = field(default_factory=dict)
    """The number of dead letters, by reason."""
    is_closed: bool = False
    """Whether only reopened records are leased, as in a dead-letter topic."""
    slots: dict[int, int] = field(default_factory=dict)
    """The key of each record in `redeliveries` that has a slot, by offset."""
    deferred: DeferredMessages = field(default_factory=DeferredMessages)
    """The records that only wait, in a compact form (rule Q17)."""
    taken: Counter[int] = field(default_factory=Counter)
    """The number of `slots`, by key."""
    freed: dict[int, None] | None = field(default=None, compare=False)
    """Collects the keys that have lost a slot, for `slots.Parked`, which takes them out. None at the
    coordinator.
    """

    def apply(self, change: Change) -> None:
        """Apply a change. This is the only way in which a leader changes the stored state."""
        for move in change.moves:
            self.move(move)
        self.leased_to = max(self.leased_to, change.leased_to)
        self.letter_producer = change.letter_producer or self.letter_producer
        for offset, entry in change.redeliveries:
            if self.is_open(offset):
                self.redeliveries[offset] = entry
                self._free_slot(offset)
                if entry.limit is not None and entry.has_slot:
                    self.slots[offset] = entry.limit.key
                    self.taken[entry.limit.key] += 1
                self.reopened.discard(offset, offset + 1)
                if entry.is_dead:
                    self.finished.discard(offset, offset + 1)
        for start, end in change.settled:
            self.passed.add(max(start, self.head), end)
            self.reopened.discard(start, end)
            if self.redeliveries:
                self._drop_redeliveries(start, end)
            if self.deferred.count:
                self.deferred.discard(start, end)
        self._advance_head()
        self.is_closed = self.is_closed or change.is_closed
        self.expired += change.expired
        for reason, count in change.dead:
            self._count_dead_letters(reason, count)
        if change.finished_from:
            self.finished.discard(0, change.finished_from)
            self.cancelled.discard(0, change.finished_from)
        for part in change.cancelled:
            self.cancelled.add(*part)
        for part in change.finished:
            self.finished.add(*part)
        for part in change.reopened:
            self._reopen(*part)
        for piece in change.pages:
            self.deferred.put(piece)
            self._lower_head(self.deferred.first)

    def move(self, move: Move) -> None:
        """Defer open records, or wake deferred ones."""
        start, end, key, size_bytes, ticket, moved_due_ms, is_fresh = move
        if ticket:
            for row in self.deferred.rows(start, end):
                if row.note.was_leased:
                    woken = row._replace(due_ms=moved_due_ms) if moved_due_ms else row
                    self.redeliveries[row.offset] = redelivery_of(woken, ticket)
            self.deferred.discard(start, end)
            self.passed.discard(start, end)
            return
        entry = self.redeliveries.pop(start, None)
        if entry is None:
            due_ms = 0
            note = Note(size_bytes)
        else:
            due_ms = max(entry.due_ms, moved_due_ms)
            note = Note(
                size_bytes,
                was_leased=True,
                failures=entry.failures,
                deaths=entry.deaths,
                reason=entry.reason,
                is_fresh=is_fresh,
                limit=entry.limit or (),
                first_ms=entry.first_ms,
            )
            self._free_slot(start)
        self.deferred.add(start, end, due_ms, key, note)
        self.passed.add(start, end)

    def _count_dead_letters(self, reason: str, count: int) -> None:
        """Count dead letters by reason. Reasons beyond the first REASONS_MAX are counted together."""
        reason = reason[:REASON_CHARACTERS_MAX]
        if reason not in self.dead and (len(self.dead) >= REASONS_MAX or count < 0):
            reason = OTHER_REASONS
        self.dead[reason] = self.dead.get(reason, 0) + count
        if not self.dead[reason]:
            del self.dead[reason]

    def _lower_head(self, offset: int) -> None:
        """Move `head` back to an offset. The records that it uncovers stay settled, in `passed`."""
        if offset < self.head:
            self.passed.add(offset, self.head)
            self.head = offset

    def _reopen(self, start: int, end: int) -> None:
        self._lower_head(start)
        self.passed.discard(start, end)
        self.reopened.add(start, end)

    def hand_out(self, offsets: Sequence[int]) -> None:
        """Mark these records as leased with a receipt (`Redelivery.is_out`)."""
        for offset in offsets:
            if offset in self.redeliveries:
                self.redeliveries[offset] = self.redeliveries[offset]._replace(is_out=True)

    def join(self, offsets: Sequence[int], transactions: Iterable[tuple[int, int]]) -> None:
        """Record the transaction that holds each of these records."""
        for offset, transaction in zip(offsets, transactions, strict=True):
            if offset in self.redeliveries:
                self.redeliveries[offset] = self.redeliveries[offset]._replace(transaction=transaction)

    def drop_before(self, log_start: int) -> None:
        """Count all records before a new log start as settled."""
        if log_start > self.head:
            self._drop_redeliveries(self.head, log_start)
            self.passed.discard(self.head, log_start)
            self.reopened.discard(self.head, log_start)
            self.finished.discard(0, log_start)
            self.deferred.discard(0, log_start)
            self.head = log_start
            self._advance_head()
        self.leased_to = max(self.leased_to, self.head)

    def truncate_from(self, end: int) -> None:
        """Drop the state from `end` on, where the log has lost its records and will get others."""
        for offsets in (self.passed, self.reopened, self.finished, self.cancelled, self.deferred):
            offsets.discard(end, OFFSET_MAX)
        self._drop_redeliveries(end, OFFSET_MAX)
        self.head = min(self.head, end)
        # At 0 the group would count as new, and its next worker might begin at the end (rule Q11).
        self.leased_to = min(self.leased_to, max(end, 1))

    def set_clock_back(self, wrong_ms: int, right_ms: int) -> None:
        """Correct the due times of open and deferred records for a clock that was ahead, as `move_waits`."""
        move_waits(self.redeliveries, wrong_ms, right_ms)
        self.deferred.set_clock_back(wrong_ms, right_ms)

    def reaches(self, offset: int) -> bool:
        """Whether the state says anything about a record from this offset on."""
        if offset < max(self.head, self.leased_to):
            return True
        if any(at >= offset for at in self.redeliveries):
            return True
        # Filters, cancellations and administrators settle records that were never leased.
        sets = self.passed, self.reopened, self.finished
        return any(any(offsets.within(offset, OFFSET_MAX)) for offsets in sets)

    def freed_by(self, change: Change) -> Counter[int]:
        """Count by key the slots that a change would free."""
        return Counter(self.slots[at] for at in self.losing_slots(change))

    def losing_slots(self, change: Change) -> set[int]:
        """Return the records whose slots a change would free."""
        if not self.slots:
            return set()
        replaced = (at for at, entry in change.redeliveries if at in self.slots and not entry.has_slot)
        settled = among(self.slots, OffsetSet(change.settled))
        return {*replaced, *settled}

    def _free_slot(self, offset: int) -> None:
        key = self.slots.pop(offset, None)
        if key is not None:
            self.taken[key] -= 1
            if not self.taken[key]:
                del self.taken[key]
            if self.freed is not None:
                self.freed[key] = None

    def is_open(self, offset: int) -> bool:
        """Whether the record is neither settled nor deferred."""
        return offset >= self.head and offset not in self.passed

    def possibly_leased(self, end: int) -> OffsetSet:
        """Return the records before `end` that a worker may hold.

        These are the open records, except dead ones, those out with a receipt, parked ones, and reopened ones
        that have no ticket yet.
        """
        offsets = OffsetSet(self.passed.missing(self.head, end))
        for offset, entry in self.redeliveries.items():
            if entry.is_dead or entry.is_out or entry.is_parked:
                offsets.discard(offset, offset + 1)
        for part in self.reopened:
            offsets.discard(*part)
        return offsets

    def settled_in(self, start: int, end: int) -> Iterator[Range]:
        """Yield the settled records of a range, in order."""
        if start < min(end, self.head):
            yield Range(start, min(end, self.head))
        for part in self.passed.within(start, end):
            yield from self.deferred.missing(*part)

    def count_unsettled(self, start: int, end: int) -> int:
        """Count the records of a range that are not settled."""
        missing = self.passed.missing(max(start, self.head), end)
        return sum(part.end - part.start for part in missing) + self.deferred.count_in(start, end)

    def cover_unsettled(self, start: int, end: int) -> OffsetSet:
        """Return a set that covers the unsettled records of a range, and may have settled ones too.

        The settled records between deferred ones are included, because there may be millions of such gaps.
        """
        return OffsetSet([*self.passed.missing(max(start, self.head), end), self.deferred.span(start, end)])

    def whole(self) -> Change:
        """Return the change that recreates this state in an empty `Progress`.

        It lists the deferred records as settled, so their pages have to follow (`Change.pages`).
        """
        settled = [*self.passed]
        if self.head:
            settled.insert(0, Range(0, self.head))
        return Change(
            settled,
            tuple(self.redeliveries.items()),
            self.leased_to,
            self.letter_producer,
            reopened=[*self.reopened],
            finished=[*self.finished],
            cancelled=[*self.cancelled],
            expired=self.expired,
            dead=tuple(self.dead.items()),
            is_closed=self.is_closed,
        )

    def copy(self) -> Progress:
        """Return an independent copy."""
        return replace(
            self,
            passed=self.passed.copy(),
            deferred=self.deferred.copy(),
            redeliveries=self.redeliveries.copy(),
            reopened=self.reopened.copy(),
            finished=self.finished.copy(),
            cancelled=self.cancelled.copy(),
            dead=self.dead.copy(),
            slots=self.slots.copy(),
            taken=self.taken.copy(),
            freed=None,
        )

    def _drop_redeliveries(self, start: int, end: int) -> None:
        """Drop the history and the slots of a range. Walks the range or `redeliveries`, the smaller one."""
        if end - start < len(self.redeliveries):
            for offset in range(start, end):
                self.redeliveries.pop(offset, None)
                self._free_slot(offset)
        else:
            for offset in [offset for offset in self.redeliveries if start <= offset < end]:
                del self.redeliveries[offset]
                self._free_slot(offset)

    def _advance_head(self) -> None:
        """Move `head` past the settled records that directly follow it. It never passes a deferred record."""
        for part in self.passed:
            if part.start <= self.head:
                self.head = max(self.head, min(part.end, self.deferred.first))
                self.passed.discard(part.start, self.head)
            break  # only the first range can touch the head


def redelivery_of(row: Row, ticket: int = 0) -> Redelivery:
    """Return the history of a deferred record."""
    note = row.note
    limit = Limit(*note.limit) if note.limit else None
    return Redelivery(
        ticket,
        row.due_ms,
        note.failures,
        note.deaths,
        note.reason,
        is_fresh=note.is_fresh,
        limit=limit,
        first_ms=note.first_ms,
    )


def move_waits(redeliveries: dict[int, Redelivery], wrong_ms: int, right_ms: int) -> None:
    """Correct due times after a clock that showed `wrong_ms` was set back to `right_ms` (rule S5).

    Each wait keeps the time that it had left. A wait that had ended by the wrong clock stays ended.
    """
    for offset, entry in redeliveries.items():
        if entry.due_ms > right_ms:
            redeliveries[offset] = entry._replace(due_ms=max(AT_ONCE_MS, entry.due_ms - wrong_ms + right_ms))
