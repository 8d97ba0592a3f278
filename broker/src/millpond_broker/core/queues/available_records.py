"""The records of a queue that nobody holds, and which of them is leased next (rules Q13, Q17 and Q21).

A record is *new* from `next_offset` on. Below that offset it is settled, deferred or *open*. An open record
is held by somebody, is doubtful, or awaits a lease or a slot. The invariants for taking a new record are:

    it lies below the stored `leased_to`, so that the next leader knows that it may be in work (rule Q3)
    fewer than OPEN_MAX records are open (rule Q13)
    the queue's filter has accepted it (rule Q21)
    the placement has seen its key, if the placement needs keys (rules Q18 and Q19)

This is the part of a `LeaseTable` that knows no workers; the table hands it out as `records`. Whoever leases
asks it what is next. `queues/key_reader.py` and `queues/filter_reader.py` feed it from the log. Only the
table calls the methods of the last section.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import groupby, takewhile
from typing import Final

from millpond.wire.filters import parse_filter
from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.deferred.keys import SLOT, TIME, TURN
from millpond_broker.core.queues.filter_verdicts import FilterVerdicts
from millpond_broker.core.queues.pending_changes import Step
from millpond_broker.core.queues.placement.basic import Placement, Places
from millpond_broker.core.queues.placement.chooser import PlacementChooser
from millpond_broker.core.queues.placement.record_keys import NO_RECORD, RecordKeys, held_keys
from millpond_broker.core.queues.progress import AT_ONCE_MS, NEVER_LEASED, Change, Move, Redelivery
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings
from millpond_broker.core.queues.slots import PARKED_MAX
from millpond_broker.core.queues.waiting import among

AHEAD_MAX: Final = 20_000
AHEAD_MIN: Final = 200
"""The bounds of how far `leased_to` is stored ahead of the records actually leased."""
AHEAD_SECONDS: Final = 0.2
"""`leased_to` leads by about the records that are leased in this time. A longer lead would cost more after a
fail-over, when all records below `leased_to` are doubtful.
"""
OPEN_MAX: Final = 10_000
"""With this many open records, nothing new is leased (rule Q13)."""
TURN_RECORDS: Final = 32
"""How many retries are leased before as many new records, while both are there (rule Q17)."""
PLACED_MAX: Final = 2000
"""The most new records that one call of `take_keys` places."""
LATE_SECONDS: Final = 0.25
"""The time between two ticks while due records stay deferred for lack of room."""
REOPENED_MAX: Final = 1_000
"""The most reopened records that get a ticket in one step."""

Picked = tuple[Range, Redelivery]
"""Records to lease, and their history. It is a plain tuple, since one is made for each lease."""


def _is_due(entry: Redelivery, now_ms: int) -> bool:
    """Whether a record can be leased as soon as this entry is stored."""
    if entry.is_out or entry.is_dead or entry.is_cancelled:
        return False
    return entry.limit is None and entry.due_ms <= now_ms


class AvailableRecords:
    """Knows which records of one partition can be leased, and in which order. Callers only read its
    attributes.
    """

    def __init__(
        self, places: Places, chooser: PlacementChooser, epoch_start: int, now: float, *, has_letters: bool
    ) -> None:
        """`epoch_start`, `has_letters`: as in `LeaseTable`."""
        progress = places.changes.progress
        self._progress: Final = progress
        self._places: Final = places
        self._changes: Final = places.changes
        self._waiting: Final = places.waiting
        self._parked: Final = places.parked
        self._waking: Final = places.waking
        self._chooser: Final = chooser
        self._has_letters: Final = has_letters
        self._settings: QueueSettings = DEFAULTS
        self._held_keys: Mapping[int, bytes] = {}
        """The paused and the borrowed keys."""
        self._placement = Placement(places)
        self.key_source = ""
        """Which key of each record `take_keys` needs; see `record_keys`. Empty: the queue needs no keys."""
        self.tick_at: float | None = None
        """When `tick` has something to do without any other event."""
        self.filter_verdicts: FilterVerdicts | None = None
        """The verdicts of the queue's filter, if it has one. Only records before its `start` are leased."""

        self.next_offset = max(progress.head, min(progress.leased_to, epoch_start))
        """The first record that was never leased or placed."""
        self.high_watermark = self.next_offset
        """The greatest end of the leasable records so far."""
        self._stable_end = OFFSET_MAX
        """The latest such end. After a fail-over it can lie below `next_offset`, if a transaction is open."""
        self.doubtful: Final = progress.possibly_leased(self.next_offset)
        """Records that an earlier leader may have leased. Workers have some time to reclaim them."""
        self.is_new = progress.leased_to == 0
        """Whether the group has never had a worker in this partition."""
        self.advance_next_offset(
            self.next_offset
        )  # an administrator may have settled the records that follow

        self._suspensions = 0
        self._retries_in_turn = 0
        """How many retries were leased since new records last got a turn."""
        self._new_in_turn = 0
        """While positive: how many more new records go before the retries that are due."""
        self._reopened_last = -1
        """The offset of the last reopened record that was given a ticket."""
        self._ahead = AHEAD_MIN
        """How far the last `leased_to` was set ahead of `next_offset`."""
        self._ahead_set_at = now
        self._ahead_set_from = self.next_offset
        """The time, and `next_offset`, at which that was done. They give the pace of leasing."""

    # --- how many records there are ---------------------------------------------------------------------

    @property
    def is_closed(self) -> bool:
        """Whether the group gets only reopened records, as in a dead-letter topic (rule Q10)."""
        if self._progress.is_closed:
            return True
        return self.is_new and not self._has_letters  # no worker has asked for all dead letters yet

    @property
    def open_count(self) -> int:
        """The number of open records, for the bound of rule Q13.

        Records whose settlement only has to be stored do not count, since they would hold up a fast worker.
        Nor do parked records, or reopened ones without a ticket.
        """
        progress = self._progress
        not_counted = progress.reopened.count + self._changes.settling
        if progress.passed.count:
            not_counted += progress.passed.count_before(self.next_offset)
        if self._chooser.may_defer and not self._placement.is_in_order:
            not_counted += self._parked.count
        elif self._parked.count:  # nothing else bounds their number
            not_counted += min(self._parked.count, PARKED_MAX)
        return self.next_offset - progress.head - not_counted

    @property
    def is_full(self) -> bool:
        """Whether new records wait because too many are open (rule Q13)."""
        has_new = self.next_offset < self.high_watermark and not self.is_closed
        return has_new and self.open_count >= OPEN_MAX

    @property
    def may_lease(self) -> bool:
        """Whether any record may be leased. A strict order cannot go past a paused key (rule Q25)."""
        if self._settings.is_paused or self._chooser.is_pending or self._suspensions:
            return False
        return self._placement.has_windows or not self._held_keys

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Lease nothing meanwhile, so that a change in several steps takes effect at one instant."""
        self._suspensions += 1
        try:
            yield
        finally:
            self._suspensions -= 1

    def available(self, now: float) -> int:
        """Roughly how many records can be leased now."""
        if not self.may_lease:
            return 0
        count = 0
        if self._waiting.next_at <= now:
            count = len(self._waiting)  # not all of them need be due
        if not self.key_source:
            return count + self._count_leasable_new_records(self.high_watermark)
        return count + self._placement.count_leasable()

    def _count_leasable_new_records(self, end: int) -> int:
        """How many new records below `end` can be leased now, straight from the log."""
        if self.filter_verdicts is not None:
            end = min(end, self.filter_verdicts.start)
        if end <= self.next_offset or self.is_closed:
            return 0
        if self.key_source or self._chooser.is_pending:
            return 0  # new records go through the placement
        room = OPEN_MAX - self.open_count
        end = min(end, self.high_watermark, self._progress.leased_to, self.next_offset + room)
        return end - self.next_offset if end > self.next_offset else 0

    def is_preparing(self, end: int, now_ms: int) -> bool:
        """Whether records may become `available` through the leader's own work: a step that it stores, or
        keys and verdicts that it reads. New records count only before offset `end` (rule Q22).
        """
        if self._chooser.is_pending or self._suspensions:
            return True
        if self.doubtful or self._waking:
            return True
        for step in self._changes.unstored_steps():
            if step.moves or any(_is_due(entry, now_ms) for entry in step.redeliveries.values()):
                return True
        if self.open_count >= OPEN_MAX:
            return False
        has_new = self.next_offset < min(end, self._stable_end) and not self.is_closed
        may_reopen = self._progress.reopened.count > 0 and len(self._waiting) < REOPENED_MAX
        return has_new or may_reopen

    @property
    def needs_tick(self) -> bool:
        """Whether a lease or an outcome may let more records be leased, before its step is even stored."""
        if self.is_full:
            return True  # an outcome makes room
        # Deferred records may have room to be woken, and a filter settles only a little ahead of the leases.
        return self._placement.needs_tick or self.filter_verdicts is not None

    @property
    def is_fair(self) -> bool:
        """Whether keys take turns (rule Q19)."""
        return self._placement.is_fair

    @property
    def awaits_outcomes(self) -> bool:
        """Whether records may be waiting until the outcomes of earlier ones are stored (rule Q7)."""
        return self._placement.is_in_order and bool(self._placement.admitted or self._progress.deferred.count)

    def awaits_lease(self, offset: int) -> bool:
        """Whether a record is open, and waits only for its due time, its turn or a worker."""
        return offset in self._waiting or offset in self._placement.admitted

    def is_unleased(self, offset: int) -> bool:
        """Whether it is certain that a record without a `Redelivery` was never leased."""
        if offset >= self.next_offset:
            return True
        places = self._waiting, self._waking, self._placement.admitted, self._progress.deferred
        return any(offset in place for place in places)

    def count_ordered_keys(self) -> int | None:
        """Count the keys of an ordered queue; see `Placement.count_ordered_keys`."""
        return self._placement.count_ordered_keys(unplaced=max(0, self.high_watermark - self.next_offset))

    @property
    def known_end(self) -> int:
        """The offset before which `offsets_of` has all unsettled records of a key."""
        foreign = self._progress.deferred.first_rows_of_kinds((TIME, TURN, SLOT), 1)
        return min(self.next_offset, self._placement.first_of_unknown_key(), *(row.offset for row in foreign))

    def count_of(self, key: int) -> int:
        """Count the records that `offsets_of` would return, without those whose outcome is being stored."""
        is_unstored = self._changes.is_unstored
        window = self._placement.window_of(key)
        settling = sum(1 for _ in takewhile(is_unstored, window)) if self._changes.settling else 0
        return len(window) - settling + self._progress.deferred.count_of(key)

    def offsets_of(self, key: int) -> list[int]:
        """Return the open and the deferred records that an order has placed under an `order_key`."""
        return [*self._placement.window_of(key), *self._progress.deferred.offsets_of(key)]

    # --- what is next -----------------------------------------------------------------------------------

    def turn_to(self, worker: str | None) -> None:
        """Make the next record one that this worker may get. None: a caller that takes no successors."""
        self._placement.turn_to(worker)

    def has_due(self, now: float) -> bool:
        """Whether the next lease is of a record before `next_offset`."""
        return self.first_due(now) is not None

    def first_due(self, now: float) -> int | None:
        """Return the record that is leased next, if it lies before `next_offset`: one that comes again, or
        that the placement has opened. None: the next lease, if any, is of new records.
        """
        if self._chooser.is_pending:
            return None
        admitted = self._placement.first_admitted()
        if self._waiting.next_at > now:
            return admitted
        first_waiting = self._waiting.first_offset()
        if first_waiting is None:
            return admitted
        # Retries and new records take turns (rule Q17).
        is_turn_of_new = self._new_in_turn > 0
        if is_turn_of_new and first_waiting in self._progress.slots:
            # A slot is idle until its record is leased, so only a record with a token waits (rule Q20).
            is_turn_of_new = self._progress.redeliveries[first_waiting].has_rate
        if not is_turn_of_new:
            return first_waiting
        if admitted is not None or self._count_leasable_new_records(self._stable_end):
            return admitted
        return first_waiting

    def pick(self, records_max: int, now: float, end: int | None, worker: str | None = None) -> list[Picked]:
        """Remove up to this many records, which the caller has to lease: first due ones, then new ones.

        `end`: the caller has read the new records up to this offset. It reads any due records one by one, so
        each of those is picked alone. None: there is no such limit. `worker`: as in `turn_to`.
        """
        due_end = OFFSET_MAX if end is None else 0
        new_end = self.high_watermark if end is None else end
        picked = []
        while records_max > 0:
            due = self.pick_due(records_max, now, due_end, worker)
            if due is None:
                break
            picked.append(due)
            records, _ = due
            records_max -= records.end - records.start
        if self._new_in_turn > 0 and self._waiting.next_at <= now:  # retries wait for the end of this turn
            records_max = min(records_max, self._new_in_turn)
        start = self.next_offset
        end = start + min(records_max, self._count_leasable_new_records(new_end))
        if self._progress.passed.count:
            end = self._open_until(start, end)
        if end > start:
            self.advance_next_offset(end)
            self._new_in_turn -= end - start
            picked.append((Range(start, end), NEVER_LEASED))
        return picked

    def pick_due(self, records_max: int, now: float, end: int, worker: str | None) -> Picked | None:
        """Remove `first_due`, and the records directly behind it and before `end` that may share
        its lease.
        """
        self._placement.turn_to(worker)
        start = self.first_due(now)
        if start is None:
            return None
        end = max(start + 1, min(end, start + records_max))
        redeliveries = self._progress.redeliveries
        entry = redeliveries.get(start, NEVER_LEASED)
        if start not in self._waiting:  # it is admitted, and its key has the turn
            if self._waiting.next_at <= now:
                end = min(end, start + self._new_in_turn)
            records = self._placement.take_admitted(end, worker)
            self._new_in_turn -= records.end - start
            return records, entry
        self._waiting.pop()
        self._placement.note_leased(start, worker)
        at = start + 1
        if entry is NEVER_LEASED:  # only records without a history share a lease
            end = self._open_until(start, end)
            if not self._progress.head <= start < end:  # it was settled while it was being reopened
                return None
            while at < end and at not in redeliveries:
                if not self._waiting.pop_if_next(at, now):
                    break
                at += 1
        elif entry.has_rate:
            self._parked.note_leased(start)
        # Retries, records with tokens, and woken records may be so many that new records would starve.
        if entry.failures or entry.has_rate or self._progress.deferred.count:
            self._retries_in_turn += at - start
            if self._retries_in_turn >= TURN_RECORDS:
                self._retries_in_turn = 0
                self._new_in_turn = TURN_RECORDS
        return Range(start, at), entry

    def _open_until(self, start: int, end: int) -> int:
        """Return the first offset of a range that is settled or deferred, or else `end`."""
        for part in self._progress.passed.within(start, end):
            return part.start
        return end

    def skip_to(self, end: int) -> None:
        """Settle the offsets from `next_offset` up to `end`, where the log has lost its records."""
        for part in self._progress.passed.missing(self.next_offset, end):
            self._changes.settle(part)
        self.advance_next_offset(end)

    def look_ahead(self, now: float) -> None:
        """Advance the stored `leased_to` before leasing reaches it, and give tickets to reopened records."""
        if self._progress.reopened.count:
            self._assign_tickets_to_reopened()
        needed = self.next_offset + self._ahead // 2
        if needed <= self._progress.leased_to or self.is_closed:
            return
        if needed <= max(step.leased_to for step in self._changes.unstored_steps()):
            return
        pace = (self.next_offset - self._ahead_set_from) / max(now - self._ahead_set_at, 0.001)
        wanted = int(pace * AHEAD_SECONDS)
        if (
            self.next_offset >= self._progress.leased_to
        ):  # leasing has had to stop, so its pace says too little
            wanted = max(wanted, 2 * self._ahead)
        self._ahead = max(AHEAD_MIN, min(wanted, AHEAD_MAX))
        self._ahead_set_at = now
        self._ahead_set_from = self.next_offset
        self._changes.pending.leased_to = self.next_offset + self._ahead

    def _assign_tickets_to_reopened(self) -> None:
        """Give reopened records new tickets before they are leased, which voids their earlier tickets."""
        if len(self._waiting) + self._placement.count_leasable() >= REOPENED_MAX:
            return
        if any(self._reopened_last in step.redeliveries for step in self._changes.unstored_steps()):
            return  # the last ones count as reopened until their tickets are stored
        room = min(REOPENED_MAX, OPEN_MAX - self.open_count)
        for start, end in self._progress.reopened:
            if room <= 0:
                break
            records = Range(start, min(end, start + room))
            self._changes.set_redelivery(records, Redelivery(self._changes.new_ticket()))
            room -= records.end - records.start
            self._reopened_last = records.end - 1

    def is_waking(self, offset: int) -> bool:
        """Whether a record was woken by a move that is not stored yet."""
        return offset in self._waking

    def make_due(self, offset: int, entry: Redelivery) -> None:
        """End the delay of a record whose last change is stored. `entry` is its history (rule Q24).

        A record that is deferred or doubtful has to stay so. A move that wakes a record can set its due time,
        so such a record gets two moves that otherwise cancel out.
        """
        changes = self._changes
        record = Range(offset, offset + 1)
        if offset in self._waiting:
            self._waiting.remove(offset)
            changes.set_redelivery(record, entry._replace(due_ms=AT_ONCE_MS))
        elif (row := next(self._progress.deferred.rows(*record), None)) is not None:
            changes.move(Move(*record, ticket=changes.new_ticket(), due_ms=AT_ONCE_MS))
            changes.move(Move(*record, row.key, row.note.size_bytes))
            self._placement.note_due(offset)
        else:
            changes.move(Move(*record))
            changes.move(Move(*record, ticket=entry.ticket, due_ms=AT_ONCE_MS))  # no lease becomes void

    def grant_token(self, offset: int, entry: Redelivery) -> None:
        """Give a parked record its token early (rule Q24)."""
        self._parked.discard(OffsetSet([(offset, offset + 1)]))
        self._changes.set_redelivery(Range(offset, offset + 1), entry._replace(has_slot=True))

    def take_out(self, offset: int) -> None:
        """Remove a record from wherever it waits, and make it open. The caller has to make it dead."""
        record = Range(offset, offset + 1)
        self._waiting.discard(OffsetSet([record]))
        self.doubtful.discard(*record)
        self._placement.drop(OffsetSet([record]))
        if offset in self._progress.deferred:
            self._changes.move(Move(*record, ticket=self._changes.new_ticket()))

    # --- keys, for an order or turns (rules Q18 and Q19) ------------------------------------------------

    @property
    def wanted_key(self) -> int | None:
        """The record whose key is to be passed to `take_keys` next; None if no key is needed now."""
        if not self.key_source or self._chooser.is_pending:
            return None
        if (unread := self._placement.unread) is not None:
            return unread
        if self.next_offset >= self._placeable_end or self.is_closed:
            return None
        if self._changes.may_move and self._placement.may_place_new(OPEN_MAX - self.open_count):
            return self.next_offset
        return None

    @property
    def _placeable_end(self) -> int:
        """The end of the new records that may be opened or deferred."""
        end = min(self.high_watermark, self._stable_end, self._progress.leased_to)
        if self.filter_verdicts is not None:
            end = min(end, self.filter_verdicts.start)
        return end

    def take_keys(self, keys: RecordKeys, now: float, now_ms: int) -> int:
        """Place records by their keys, among which is that of `wanted_key`. Return roughly how many."""
        placement = self._placement
        if placement.unread is not None:
            placement.learn(*keys, now_ms)
            return len(keys.hashes)
        first = self.next_offset
        end = min(keys.end, self._placeable_end, first + PLACED_MAX)
        room = OPEN_MAX - self.open_count
        end = next(self._progress.passed.missing(first, end)).end  # stop at the next settled record
        at = first
        deferred = self._progress.deferred
        deferred_before = deferred.count
        for key, same_key in groupby(keys.hashes[first - keys.start : end - keys.start]):
            records = Range(at, at + len(list(same_key)))
            if key == NO_RECORD:
                self._changes.settle(records)
                at = records.end
                continue
            opened = at - first - (deferred.count - deferred_before)
            at += placement.place_new(records, key, keys.size_bytes, room - opened, now_ms)
            if at < records.end:
                break  # there is no more room
        self.advance_next_offset(at)
        placement.note_unplaced(self._stable_end - self.next_offset, now)
        self.look_ahead(now)
        return at - first

    def give_up_keys(self) -> None:
        """Keep a strict order from now on, since the keys of some records cannot be read."""
        self._chooser.has_keys = False
        self._chooser.choose(self._settings)

    # --- the filter (rule Q21) --------------------------------------------------------------------------

    @property
    def unjudged(self) -> int | None:
        """The record whose verdict is to be passed to `take_verdicts` next; None if none is needed now."""
        if self.filter_verdicts is None:
            return None
        return self.filter_verdicts.next_unjudged(self._progress.head, self.next_offset, self._stable_end)

    def take_verdicts(self, start: int, accepted: Sequence[bool]) -> None:
        """Take whether the filter accepts each offset from `start` on. `start` must not lie past
        `unjudged`.
        """
        assert self.filter_verdicts is not None, "something was unjudged"
        self.filter_verdicts.take(start, accepted, self._stable_end)

    def settle_rejected(self, now: float) -> None:
        """Settle the next records that the filter rejects. The accepted ones between them can then
        be leased.
        """
        verdicts = self.filter_verdicts
        if (
            verdicts is None or self.is_new
        ):  # until the first worker, a changed filter still finds all records
            return
        before = self.next_offset
        while rejected := verdicts.take_rejected(self.next_offset):
            self._pass_over(OffsetSet(rejected))
        if self.next_offset > before:
            self.look_ahead(now)

    @property
    def may_settle_rejected(self) -> bool:
        """Whether leasing has used up what `settle_rejected` has freed, although more is judged."""
        verdicts = self.filter_verdicts
        if verdicts is None or self.is_new:
            return False
        return verdicts.start <= self.next_offset < verdicts.end

    def _pass_over(self, rejected: OffsetSet) -> None:
        """Settle records that the filter rejects. This applies to the progress at once."""
        if not rejected:
            return
        for part in rejected:
            self._changes.pending.add_settled(part)
        self._changes.pending.rejected += rejected.count
        self._progress.apply(Change([*rejected]))
        if self.doubtful:
            for part in rejected:
                self.doubtful.discard(*part)
        self.advance_next_offset(self._progress.head)

    # --- for the lease table ----------------------------------------------------------------------------

    def follow(self, settings: QueueSettings) -> Sequence[int]:
        """Apply new settings of the queue. Return as `Placement.pause`."""
        self._held_keys = held_keys(settings.paused_keys, settings.borrowed_keys)
        self._settings = settings
        text = settings.filter
        if not text or not self._has_letters:  # dead letters were accepted when they were first delivered
            self.filter_verdicts = None
        elif self.filter_verdicts is None or self.filter_verdicts.text != text:
            unjudged = self.doubtful.copy()
            for offset in self._progress.redeliveries:  # a record with a history was accepted
                unjudged.discard(offset, offset + 1)
            self.filter_verdicts = FilterVerdicts(text, parse_filter(text), self.next_offset, unjudged)
        return self._placement.pause(self._held_keys)

    def note_consumer(self, *, begin: int | None, redriven_only: bool) -> None:
        """Note that a worker or a receive call has come; see `LeaseTable.connect` (rule Q11)."""
        if self.is_new and begin is not None:
            head = self._progress.head
            self._changes.pending.settled.append(Range(head, max(head, begin)))
            self._progress.drop_before(begin)
            self.advance_next_offset(begin)
        if not redriven_only:
            self.is_new = False

    def advance(self, stable_end: int) -> None:
        """Take the end of the records that can be leased."""
        self.high_watermark = max(self.high_watermark, stable_end)
        self._stable_end = stable_end
        self._hold_back()

    def _hold_back(self) -> None:
        """Keep waiting records from being leased past the last stable offset.

        A new leader redelivers all that the last one may have leased, which can include records of open
        transactions (rule 21).
        """
        self._waiting.hold_from(self._stable_end)
        self._placement.hold_from(self._stable_end)

    def advance_next_offset(self, offset: int) -> None:
        """Advance `next_offset` to at least `offset`, and past any settled or deferred records there."""
        self.next_offset = max(self.next_offset, offset)
        passed = self._progress.passed
        if passed.count:
            for part in passed.within(self.next_offset, OFFSET_MAX):
                if part.start > self.next_offset:
                    break
                self.next_offset = part.end

    def settle_at_once(self, records: OffsetSet) -> None:
        """Remove records from wherever they wait, and settle them in the progress before their step is
        stored.
        """
        self._parked.discard(records)
        self._waiting.discard(records)
        for offset in among(self._waking, records):
            del self._waking[offset]
        self._placement.drop(records)
        self._progress.apply(Change([*records]))
        for part in records:
            self.doubtful.discard(*part)

    def finish(self, parts: Iterable[Range]) -> None:
        """Note that records are stored as done or dead, so that the next ones of their keys may follow."""
        self._placement.finish(parts)

    def busy_behind(self, records: OffsetSet) -> Sequence[int]:
        """Return the records that somebody may hold behind these, with the same keys, in order."""
        return self._placement.busy_behind(records)

    def key_of(self, offset: int) -> int:
        """Return a number that two open records share only if one has to wait for the other."""
        return self._placement.key_of(offset)

    def woken_by(self, step: Step) -> list[int]:
        """Return the records that a step has woken, and that have not been settled since."""
        woken = (
            offset
            for move in step.moves
            if move.ticket and move.due_ms != AT_ONCE_MS  # the moves of `make_due` wake nothing
            for offset in range(move.start, move.end)
        )
        return [offset for offset in woken if offset in self._waking]

    def place(self, offsets: Iterable[int], now: float, now_ms: int) -> None:
        """Take open records that nobody holds, and whose last change is stored."""
        self._placement.place(sorted(offsets), now, now_ms)
        self._hold_back()

    @property
    def may_end_doubt(self) -> bool:
        """Whether there are doubtful records, and none of them awaits the filter's verdict."""
        if not self.doubtful:
            return False
        return self.filter_verdicts is None or not self.filter_verdicts.doubtful

    def end_doubt(self) -> None:
        """Free the doubtful records that no worker has reclaimed. They come again without a failure
        (rule Q3).
        """
        if self.filter_verdicts is not None:
            unwanted = self.filter_verdicts.take_unwanted()
            self._pass_over(
                OffsetSet(part for records in unwanted for part in self.doubtful.within(*records))
            )
        for part in self.doubtful:
            for offset in range(*part):
                before = self._progress.redeliveries.get(offset, NEVER_LEASED)
                entry = before._replace(ticket=self._changes.new_ticket(), is_fresh=False)
                if entry.has_rate:  # it needs a new token, or all that were running would begin again at once
                    entry = entry._replace(has_slot=False)
                self._changes.set_redelivery(Range(offset, offset + 1), entry)
        self.doubtful.discard(0, OFFSET_MAX)

    def tick(self, now: float, now_ms: int, *, partitions: int) -> bool:
        """Replace the placement if another one was chosen, and let it wake the records that are needed soon.

        Return whether an order has ended or changed, so that workers have to give back their successors.
        """
        was_in_order = self._placement.is_in_order
        is_replaced = self._replace_placement_if_chosen(now, now_ms)
        placement = self._placement
        placement.share_among(partitions, self._chooser.handlers)
        self._hold_back()
        free = len(self._waiting) + len(placement.admitted) + len(self._waking)
        placement.tick(now, now_ms, held=self.open_count - free, open_max=OPEN_MAX)
        tick_ms = placement.tick_ms
        if tick_ms is None:
            self.tick_at = None
        elif tick_ms > now_ms:
            self.tick_at = now + (tick_ms - now_ms) / 1000
        else:
            self.tick_at = now + LATE_SECONDS
        if self.key_source and not self.is_closed:
            placement.note_unplaced(self._stable_end - self.next_offset, now)
            self.look_ahead(now)
        self._hold_back()
        return is_replaced and was_in_order

    def _replace_placement_if_chosen(self, now: float, now_ms: int) -> bool:
        """Hand all records that await a lease or a slot to a newly chosen placement. Return whether
        there is one.
        """
        placement = self._chooser.next_placement(self._places, self._open_records)
        if placement is None:
            return False
        offsets = [*self._waiting.offsets(), *self._parked.take_all(), *self._placement.admitted]
        self._waiting.discard(OffsetSet([(0, OFFSET_MAX)]))
        self._placement = placement
        self.key_source = placement.source
        placement.pause(self._held_keys)
        placement.place(sorted(offsets), now, now_ms)
        return True

    def _open_records(self) -> OffsetSet:
        """Return the records that await a lease or a slot, may be held, or are coming back."""
        progress = self._progress
        records = OffsetSet(progress.passed.missing(progress.head, self.next_offset))
        dead = (offset for offset, entry in progress.redeliveries.items() if entry.is_dead)
        for offset in (*dead, *self._waking):
            records.discard(offset, offset + 1)
        for part in progress.reopened:
            records.discard(*part)
        return records

    def note_changed_due_times(self) -> None:
        """Note that the due times of deferred records have changed."""
        self._placement.plan_visits()

    def count_blocked(self, end: int, now_ms: int) -> int:
        """Count the deferred records before `end` that are not due, or wait behind a record that is not."""
        return self._placement.count_blocked(end, now_ms)

    def blocked_successors(self, now_ms: int) -> Iterable[int]:
        """Return the open records that wait behind a record that is not due."""
        return self._placement.blocked_successors(now_ms)

    def is_key_blocked(self, key: int, now_ms: int) -> bool:
        """Whether the deferred records of a key wait behind a record that is not due."""
        return self._placement.is_blocked(key, now_ms)
