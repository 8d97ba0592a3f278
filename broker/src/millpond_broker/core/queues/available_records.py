"""The records of a queue that nobody holds, and which of them is leased next (rules Q13 and Q17)."""

from __future__ import annotations

from itertools import groupby
from typing import Final

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.filter_verdicts import FilterVerdicts
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.placement.basic import Placement, Places
from millpond_broker.core.queues.placement.chooser import PlacementChooser
from millpond_broker.core.queues.placement.record_keys import NO_RECORD, RecordKeys
from millpond_broker.core.queues.progress import NEVER_LEASED, Progress, Redelivery
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings
from millpond_broker.core.queues.slots import PARKED_MAX, Parked
from millpond_broker.core.queues.waiting import Waiting

AHEAD_MAX: Final = 20_000
AHEAD_MIN: Final = 200
"""The bounds of how far `leased_to` is stored ahead of the records actually leased."""
AHEAD_SECONDS: Final = 0.2
"""`leased_to` leads by only this time at the current pace: after a fail-over, the records below it wait."""
OPEN_MAX: Final = 10_000
"""With this many open records, nothing new is leased (rule Q13)."""
TURN_RECORDS: Final = 32
"""How many retries are leased before as many new records, while both are there (rule Q17)."""
SORTED_MAX: Final = 2000
"""The most new records that are sorted in one call."""
LATE_SECONDS: Final = 0.25
"""The time between two ticks while due records stay deferred for lack of room."""
REOPENED_MAX: Final = 1_000
"""The most reopened records that get a ticket in one step."""

Picked = tuple[Range, Redelivery, float]
"""Records to lease, their history, and how long they must wait before they start."""


def _is_due(entry: Redelivery, now_ms: int) -> bool:
    is_free = not (entry.is_out or entry.is_dead or entry.is_cancelled)
    return is_free and entry.limit is None and entry.due_ms <= now_ms


class AvailableRecords:
    """The part of a `LeaseTable` that knows no workers."""

    def __init__(
        self, progress: Progress, load: int, epoch_start: int, now: float, *, has_letters: bool
    ) -> None:
        self.changes: Final = PendingChanges(progress, load)
        self.waiting: Final = Waiting()
        self.parked: Final = Parked(self.changes, self.waiting)
        self.places: Final = Places(self.changes, self.waiting, self.parked)
        self.placement = Placement(self.places)
        self._chooser: Final = PlacementChooser(may_defer=progress.deferred.count > 0)
        self._tick_at: float | None = None
        self._stable_end = OFFSET_MAX
        self._retries = self._new_turns = 0
        """How many retries were leased in their turn, and how many new records may still go first."""
        self.settings: QueueSettings = DEFAULTS
        self.filter_verdicts: FilterVerdicts | None = None
        """The verdicts of the queue's filter, if it has one. Only records before its `start` are leased."""
        self.has_letters: Final = has_letters
        self._progress = progress
        self.partitions = 1
        """How many the topic has."""
        self.high_watermark = self._next = max(progress.head, min(progress.leased_to, epoch_start))
        self.doubtful = progress.possibly_leased(self._next)
        """Records that an earlier leader may have leased. Workers have some time to reclaim them."""
        self.is_new = progress.leased_to == 0
        """Whether the group has never had a worker in this partition."""
        self.is_in_order = False
        """Whether one worker at a time has the partition, and gets its records in the order of offsets."""
        self.owner: str | None = None
        """In ordered delivery, the one worker that has the partition."""
        self._opened_last = -1
        """The offset of the last reopened record that was given a ticket."""
        self._advance_next_offset(self._next)  # an administrator may have settled the records that follow
        self._ahead = AHEAD_MIN
        self._ahead_since = now, self._next

    # --- new records ------------------------------------------------------------------------------------

    @property
    def next_offset(self) -> int:
        """The first record that was never leased or sorted."""
        return self._next

    def skip_to(self, end: int) -> None:
        """Settle the offsets from the next one to lease up to `end`, where the log has lost its records."""
        for part in self._progress.passed.missing(self._next, end):
            self.changes.settle(part)
        self._advance_next_offset(end)

    def _advance_next_offset(self, offset: int) -> None:
        """Advance the next offset to lease to at least `offset`, and past any settled records there."""
        self._next = max(self._next, offset)
        settled = self._progress.passed
        for part in settled.within(self._next, OFFSET_MAX) if settled.count else ():
            if part.start > self._next:
                break
            self._next = part.end

    @property
    def is_closed(self) -> bool:
        """Whether the group gets only reopened records, as in a dead-letter topic (rule Q10)."""
        return self._progress.is_closed or (not self.has_letters and self.is_new)

    @property
    def unsettled(self) -> int:
        """The number of open records (rule Q13). Those whose settlement only has to be stored do not count,
        since they would hold up a fast worker. Nor do parked ones.
        """
        progress = self._progress
        settled = progress.passed.count and progress.passed.count_before(self._next)
        if self.parked.count:
            settled += self.parked.count if self._chooser.may_defer else min(self.parked.count, PARKED_MAX)
        return self._next - progress.head - settled - progress.reopened.count - self.changes.settling

    @property
    def is_full(self) -> bool:
        """Whether new records wait because too many are open (rule Q13)."""
        return self._next < self.high_watermark and not self.is_closed and self.unsettled >= OPEN_MAX

    def is_unleased(self, offset: int) -> bool:
        """Whether it is certain that a record without a `Redelivery` was never leased."""
        places = self.waiting, self.places.waking, self.placement.admitted, self._progress.deferred
        return offset >= self._next or any(offset in each for each in places)

    def look_ahead(self, now: float) -> None:
        """Advance the stored `leased_to` before leasing reaches it, and give tickets to reopened records."""
        if self._progress.reopened.count:
            self._assign_tickets_to_reopened()
        needed = self._next + self._ahead // 2
        if needed <= self._progress.leased_to or self.is_closed:
            return
        if needed > max(step.leased_to for step in self.changes.unstored_steps()):
            since, leased = self._ahead_since
            pace = (self._next - leased) / max(now - since, 0.001)
            is_reached = self._next >= self._progress.leased_to
            wanted = max(int(pace * AHEAD_SECONDS), 2 * self._ahead if is_reached else 0)
            self._ahead = max(AHEAD_MIN, min(wanted, AHEAD_MAX))
            self._ahead_since = now, self._next
            self.changes.pending.leased_to = self._next + self._ahead

    def _assign_tickets_to_reopened(self) -> None:
        """Give reopened records new tickets before they are leased, which voids their earlier tickets."""
        room = min(REOPENED_MAX, OPEN_MAX - self.unsettled)
        if len(self.waiting) >= REOPENED_MAX or any(
            self._opened_last in step.redeliveries for step in self.changes.unstored_steps()
        ):
            return
        for start, end in self._progress.reopened:
            if room <= 0:
                break
            records = Range(start, min(end, start + room))
            self.changes.set_redelivery(records, Redelivery(self.changes.new_ticket()))
            room -= records.end - records.start
            self._opened_last = records.end - 1

    # --- placement (rules Q17 to Q19) -------------------------------------------------------------------

    def give_up_keys(self) -> None:
        """Keep an order without keys from now on, since those of some records cannot be read."""
        self._chooser.has_keys = False
        self._chooser.choose(self.settings)

    def _tick_placement(self, now: float, now_ms: int) -> bool:
        """Return whether ordered workers have to give back what they have not begun."""
        if (placement := self._chooser.next_placement(self.places)) is not None:
            offsets = [*self.waiting.offsets(), *self.parked.take_all(), *self.placement.admitted]
            self.waiting.discard(OffsetSet([(0, OFFSET_MAX)]))
            self.placement = placement
            placement.place(sorted(offsets), now, now_ms)
        lacks_keys = placement is not None and self.owner is not None  # of the records that the owner holds
        placement = self.placement
        self._tick_at = None
        placement.share_among(self.partitions)
        if not (self.is_in_order and self.doubtful):
            free = len(self.waiting) + len(placement.admitted) + len(self.places.waking)
            placement.tick(now_ms, held=self.unsettled - free, open_max=OPEN_MAX)
        if (at_ms := placement.tick_ms) is not None:
            self._tick_at = now + ((at_ms - now_ms) / 1000 if at_ms > now_ms else LATE_SECONDS)
        if placement.source and not self.is_closed:
            placement.note_unsorted(self._stable_end - self._next, now)
            self.look_ahead(now)
        self._hold_back()
        return lacks_keys or placement.must_take_back(now_ms)

    def _hold_back(self) -> None:
        """A new leader redelivers all that the last one may have leased, which can include records of open
        transactions (rule 21).
        """
        self.waiting.hold_from(min(self._stable_end, self.placement.barrier))

    @property
    def wanted_key(self) -> int | None:
        """The record whose key is to be passed to `take_keys`, as `placement.source` defines it."""
        if not self.placement.source or self._chooser.is_pending:
            return None
        if (unread := self.placement.unread) is not None:
            return unread
        if self._next >= self._sortable_end or self.is_closed or (self.is_in_order and self.doubtful):
            return None
        may_sort = self.changes.may_move and self.placement.may_sort(OPEN_MAX - self.unsettled)
        return self._next if may_sort else None

    @property
    def _sortable_end(self) -> int:
        end = min(self.high_watermark, self._stable_end, self._progress.leased_to)
        return end if self.filter_verdicts is None else min(end, self.filter_verdicts.start)

    def take_keys(self, keys: RecordKeys, now: float, now_ms: int) -> int:
        """Place records by their keys, among which is `wanted_key`. Return roughly how many."""
        placement = self.placement
        first = self._next
        if placement.unread is not None:
            placement.learn(*keys, now_ms)
            self._hold_back()
            return len(keys.hashes)
        end = min(keys.end, self._sortable_end, first + SORTED_MAX)
        room = OPEN_MAX - self.unsettled
        end = next(self._progress.passed.missing(first, end)).end
        at = first
        deferred_before = self._progress.deferred.count
        for key, equal in groupby(keys.hashes[first - keys.start : end - keys.start]):
            records = Range(at, at + len(list(equal)))
            if key == NO_RECORD:
                self.changes.settle(records)
                at = records.end
                continue
            opened = at - first - (self._progress.deferred.count - deferred_before)
            at += placement.sort(records, key, keys.size_bytes, room - opened, now_ms)
            if at < records.end:
                break
        self._advance_next_offset(at)
        placement.note_unsorted(self._stable_end - self._next, now)
        self.look_ahead(now)
        return at - first

    # --- what is next -----------------------------------------------------------------------------------

    def has_due(self, now: float) -> bool:
        """Whether the next lease is of a record before `next_offset`."""
        return self.first_due(now) is not None

    def first_due(self, now: float) -> int | None:
        """Return the record before `next_offset` that is leased next: one that comes again, or was sorted."""
        if self._chooser.is_pending:
            return None
        admitted = self.placement.first_admitted()
        if self.waiting.next_at > now or (first := self.waiting.first()) is None:
            return admitted
        may_pass = self._new_turns > 0 and not self.is_in_order
        if may_pass and first[0] in self._progress.slots:
            may_pass = self._progress.redeliveries[first[0]].has_rate
        if may_pass and (admitted is not None or self._count_leasable_new_records(self._stable_end)):
            return admitted
        return first[0]

    def available(self, now: float) -> int:
        """Roughly how many records can be leased now."""
        if self.settings.is_paused or self._chooser.is_pending:
            return 0
        due = len(self.waiting) if self.waiting.next_at <= now else 0
        if self.placement.source:
            return due + (0 if self.placement.first_admitted() is None else len(self.placement.admitted))
        return due + self._count_leasable_new_records(self.high_watermark)

    def is_preparing(self, end: int, now_ms: int) -> bool:
        """Whether records may become `available` through the leader's own work: a step that it stores, or
        keys and verdicts that it reads. New records count only before offset `end` (rule Q22).
        """
        if self._chooser.is_pending or self.doubtful or self.places.waking:
            return True
        for step in self.changes.unstored_steps():
            if step.moves or any(_is_due(entry, now_ms) for entry in step.redeliveries.values()):
                return True
        if self.unsettled >= OPEN_MAX:
            return False
        has_new = self._next < min(end, self._stable_end) and not self.is_closed
        may_reopen = self._progress.reopened.count > 0 and len(self.waiting) < REOPENED_MAX
        return has_new or may_reopen

    def _count_leasable_new_records(self, end: int) -> int:
        """How many records below `end` that were never leased can be leased now."""
        if self.filter_verdicts is not None:
            end = min(end, self.filter_verdicts.start)
        if end <= self._next or self.is_closed or self.placement.source or self._chooser.is_pending:
            return 0
        end = min(end, self.high_watermark, self._progress.leased_to, self._next + OPEN_MAX - self.unsettled)
        return end - self._next if end > self._next else 0

    def pick(self, records_max: int, now: float, end: int | None) -> list[Picked]:
        """Take free records to lease. With an `end`, the caller has read the new ones up to there, and reads
        the others one by one.
        """
        picked = []
        while records_max > 0 and (due := self._pick_due(records_max, now, OFFSET_MAX if end is None else 0)):
            picked.append(due)
            records_max -= due[0].end - due[0].start
        if self._new_turns > 0 and self.waiting.next_at <= now:
            records_max = min(records_max, self._new_turns)
        start = self._next
        passed = self._progress.passed
        end = start + min(
            records_max, self._count_leasable_new_records(self.high_watermark if end is None else end)
        )
        for part in passed.within(start, end) if passed.count else ():
            end = part.start
            break
        if end > start:
            self._advance_next_offset(end)
            self._new_turns -= end - start
            picked.append((Range(start, end), NEVER_LEASED, 0.0))
        return picked

    def _pick_due(self, records_max: int, now: float, end: int) -> Picked | None:
        if (start := self.first_due(now)) is None:
            return None
        end = max(start + 1, min(end, start + records_max))
        redeliveries = self._progress.redeliveries
        if start not in self.waiting:
            if self.waiting.next_at <= now:
                end = min(end, start + self._new_turns)
            records = self.placement.take_admitted(end)
            self._new_turns -= records.end - start
            return records, NEVER_LEASED, 0.0
        (_, due_at), entry, at = self.waiting.pop(), redeliveries.get(start, NEVER_LEASED), start + 1
        if entry is NEVER_LEASED:
            end = next((part.start for part in self._progress.passed.within(start, end)), end)
            if not self._progress.head <= start < end:  # it was settled while it was being reopened
                return None
            while at < end and at not in redeliveries and self.waiting.pop_if_next(at, now):
                at += 1
        elif entry.has_rate:
            self.parked.note_leased(start)
        if entry.failures or entry.has_rate or self._progress.deferred.count:
            self._retries += at - start
            if self._retries >= TURN_RECORDS:
                self._retries = 0
                self._new_turns = TURN_RECORDS
        return Range(start, at), entry, max(0.0, due_at - now)
