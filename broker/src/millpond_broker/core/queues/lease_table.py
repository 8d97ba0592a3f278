"""The leader's part of a queue group in one partition: which worker holds which record (rules Q2 to Q7).

The table leases records below the high watermark to workers, and accepts their outcomes. State that must
outlast this leader is stored by the group's coordinator, in steps (`next_change`). No answer or lease that
depends on a change is sent before the change is stored. `now` is seconds of a monotonic clock. `now_ms` is
the time of day, which is only stored: a clock that jumps may delay a record, never repeat one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Final

from millpond.wire.key_rates import slot_name
from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.holders import ANYBODY, Holders
from millpond_broker.core.queues.leases import AttemptHistory, Held, Lease, Settlement, Terms, Verdict, Worker
from millpond_broker.core.queues.order import SUSPECT_DEATHS, begun
from millpond_broker.core.queues.outcomes import Outcomes
from millpond_broker.core.queues.pending_changes import Death, PendingChanges
from millpond_broker.core.queues.pending_dead_letters import Letters
from millpond_broker.core.queues.placement.basic import Placement, Places
from millpond_broker.core.queues.placement.choice import Choice
from millpond_broker.core.queues.placement.record_keys import NO_RECORD, RecordKeys
from millpond_broker.core.queues.progress import NEVER_LEASED, Change, Progress, Redelivery
from millpond_broker.core.queues.receipts import Receipts
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings
from millpond_broker.core.queues.slots import PARKED_MAX, Parked
from millpond_broker.core.queues.waiting import Waiting, among

AWAY_SECONDS: Final = 5.0
"""The time that a worker has to reconnect after its stream broke, or after a fail-over."""
SILENCE_SECONDS_MIN: Final = 10.0
"""The least silence that ends a worker, however short the queue's lease: workers ping every 3 or 4 s."""
LEADER_LEASE_SECONDS: Final = 5.0
"""How long after an election the previous leader may still grant leases."""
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
"""The time between two ticks while due records stay shelved for lack of room."""
REOPENED_MAX: Final = 1_000
"""The most reopened records that get a ticket in one step."""

Picked = tuple[Range, Redelivery, float]
"""Records to lease, their history, and how long they must wait before they start."""


class LeaseTable:
    """Tracks which worker holds which record, for one queue group in one partition and one leader epoch."""

    def __init__(
        self,
        progress: Progress,
        *,
        load: int,
        epoch_start: int,
        epoch_began: float,
        now: float,
        now_ms: int = 0,
        jitter: Callable[[], float],
        has_letters: bool = True,
        is_quiet: bool = False,
        holders: Iterable[int] = (ANYBODY,),
    ) -> None:
        """Take over a group's stored progress.

        `progress`: as loaded; this object owns it. `load`: the number of the load, greater than any before.
        `epoch_start`, `epoch_began`: the offset and the time at which this leadership began. No earlier
        leader leased anything from that offset on. `has_letters`: whether records can become dead letters;
        False in a dead-letter topic. `is_quiet`: no worker can hold a lease of an earlier leader.
        """
        self.changes: Final = PendingChanges(progress, load)
        self.holders: Final = Holders(holders)
        self.letters: Final = Letters(self.changes)
        self._doubtful_until = (
            now if is_quiet else max(now, epoch_began + LEADER_LEASE_SECONDS) + AWAY_SECONDS
        )
        # Holders of receipts may have been unable to settle while there was no leader.
        self.receipts: Final = Receipts(self.changes, now, now_ms, not_before=self._doubtful_until)
        self.waiting: Final = Waiting()
        self.parked: Final = Parked(self.changes, self.waiting)
        self._claims: Sequence[int] = ()
        """The claims of the step that is being stored."""
        self.places: Final = Places(self.changes, self.waiting, self.parked)
        self.placement = Placement(self.places)
        self._choice: Final = Choice(may_shelve=progress.shelf.count > 0)
        self._tick_at: float | None = None
        self._stable_end = OFFSET_MAX
        self._retries = self._new_turns = 0
        """How many retries were leased in their turn, and how many new records may still go first."""
        self.outcomes: Final = Outcomes(self.places, jitter, has_letters=has_letters)
        self.workers: Final[dict[str, Worker]] = {}
        self.settings: QueueSettings = DEFAULTS
        self.has_letters: Final = has_letters
        self._progress = progress
        self.partitions = 1
        """How many the topic has."""
        self.log_start = 0
        self.high_watermark = self._next = max(progress.head, min(progress.leased_to, epoch_start))
        self.doubtful = progress.possibly_leased(self._next)
        """Records that an earlier leader may have leased. Workers have some time to reclaim them."""
        self.is_new = progress.leased_to == 0
        """Whether the group has never had a worker in this partition."""
        self.is_in_order = False
        """Whether one worker at a time has the partition, and gets its records in the order of offsets."""
        self.owner: str | None = None
        """In ordered delivery, the one worker that has the partition."""
        self.key_of: Callable[[int], object] = lambda _offset: None
        """Returns the key of a record. It is called only after a failure (rule Q7)."""
        self._opened_last = -1
        """The offset of the last reopened record that was given a ticket."""
        self.members = 0
        """A counter that increases when workers join or leave."""
        self.interrupted: dict[str, None] = {}
        """Ordered workers that must reconnect, because records were taken from them or the order changed."""
        self._look_at = now
        """The earliest time at which a worker may have been silent or disconnected for too long."""
        self._advance_next_offset(self._next)  # an administrator may have settled the records that follow
        self._ahead = AHEAD_MIN
        self._ahead_since = now, self._next

    # --- the partition --------------------------------------------------------------------------------

    def advance(self, log_start: int, high_watermark: int) -> None:
        """Update the bounds of the leasable records. Records before `log_start` count as settled."""
        self.high_watermark = max(self.high_watermark, high_watermark)
        self._stable_end = high_watermark
        self._hold_back()
        self.log_start = max(self.log_start, log_start)
        self._settle_before(log_start)

    def _hold_back(self) -> None:
        """A new leader redelivers all that the last one may have leased, which can include records of open
        transactions (rule 21).
        """
        self.waiting.hold_from(min(self._stable_end, self.placement.barrier))

    def _settle_before(self, log_start: int) -> None:
        if log_start > self._progress.head:
            gone = self._progress.cover_unsettled(0, log_start)
            for offset in self.letters.kept if len(self.letters) else ():
                gone.discard(offset, offset + 1)
            if not gone:
                return
            # The coordinator must be told too, or it would keep the state of these records for ever.
            self.changes.pending.settled += gone
            self.letters.drop_before(log_start)
            self._settle_at_once(gone)
            for part in gone:
                self.doubtful.discard(*part)
                self.receipts.end(part)
            self._advance_next_offset(log_start)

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

    def _settle_at_once(self, records: OffsetSet) -> None:
        """Cancel redeliveries. Ordered workers must reconnect: their messages may wait for one of these."""
        self.parked.discard(records)
        if any(offset in self._progress.again for offset in self.waiting.discard(records)):
            self._interrupt_ordered_workers()
        for offset in among(self.places.waking, records):
            del self.places.waking[offset]
        self.placement.drop(records)
        self._progress.apply(Change([*records]))

    def _interrupt_ordered_workers(self) -> None:
        if self.is_in_order:
            self.interrupted.update((name, None) for name, worker in self.workers.items() if worker.held)

    def drop(self, records: OffsetSet) -> None:
        """Settle records regardless of who holds them. The change is about to be stored."""
        self._settle_at_once(records)
        for part in records:
            self.doubtful.discard(*part)
        for offset in self.receipts.offsets():
            if offset in records:
                self.receipts.end(Range(offset, offset + 1))
        for name, worker in self.workers.items():
            for held in list(worker.held.values()):
                lost = [part for left in held.left for part in records.within(*left)]
                for part in lost:
                    held.left.discard(*part)
                if lost and self.is_in_order:
                    self.interrupted[name] = None
                self._remove_lease_if_empty(worker, held)
        self._advance_next_offset(self._progress.head)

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
            settled += self.parked.count if self._choice.may_shelve else min(self.parked.count, PARKED_MAX)
        return self._next - progress.head - settled - progress.reopened.count - self.changes.settling

    @property
    def is_full(self) -> bool:
        """Whether new records wait because too many are open (rule Q13)."""
        return self._next < self.high_watermark and not self.is_closed and self.unsettled >= OPEN_MAX

    # --- workers --------------------------------------------------------------------------------------

    def connect(
        self,
        worker: str,
        holds: Iterable[tuple[int, Range]],
        now: float,
        terms: Terms = Terms(),  # noqa: B008 - it is immutable
        *,
        begin: int | None = None,
        redriven_only: bool = False,
    ) -> None:
        """Add a worker, or let it reclaim its leases after a reconnect.

        `holds`: its tickets with their ranges, including those whose outcome it sent without getting an
        answer. Leases that it does not list never reached it, and are given back. If it is the group's first
        worker, records before `begin` count as settled. `redriven_only`: it wants only reopened dead letters.
        """
        if self.is_new and begin is not None:
            self.changes.pending.settled.append(Range(self._progress.head, max(self._progress.head, begin)))
            self._progress.drop_before(begin)
            self._advance_next_offset(begin)
        self.is_new = self.is_new and redriven_only
        known = self.workers.get(worker)
        if known is None:
            known = self.workers[worker] = Worker(terms, now)
            self.members += 1
        self.holders.join(worker)
        known.away_since, known.silent_since = None, now
        known.terms, known.redriven_only = terms, redriven_only
        self._choice.join(worker, terms)
        self._update_delivery_order()
        self._look_at = min(self._look_at, now + self.silence_s)
        named: dict[int, OffsetSet] = {}
        for ticket, records in holds:
            named.setdefault(ticket, OffsetSet()).add(*records)
            self._reclaim_doubtful_records(known, ticket, records)
        for held in list(known.held.values()):
            of_it = named.get(held.lease.ticket, OffsetSet())
            for part in list(held.left):
                for missing in list(of_it.missing(*part)):
                    self._give_back(held, missing)
            self._remove_lease_if_empty(known, held)
        if self.owner == worker:
            self.owner = None  # the records that it did not reclaim must go first
        self.look_ahead(now)

    def _reclaim_doubtful_records(self, worker: Worker, ticket: int, records: Range) -> None:
        for part in list(self.doubtful.within(*records)):
            for offset in range(*part):
                before = self._progress.again.get(offset)
                if before is not None and before.ticket > ticket:
                    continue  # leased to another worker since
                self.doubtful.discard(offset, offset + 1)
                held = worker.held.get(ticket)
                if held is None:
                    known = before or NEVER_LEASED
                    lease = Lease(ticket, records, known.failures, known.deaths, is_fresh=known.is_fresh)
                    held = worker.held[ticket] = Held(lease, OffsetSet())
                held.left.add(offset, offset + 1)

    def disconnect(self, worker: str, now: float) -> None:
        """Note that a worker's stream broke. The worker has AWAY_SECONDS to reconnect."""
        if (known := self.workers.get(worker)) is not None and known.away_since is None:
            known.away_since = now
            self._look_at = min(self._look_at, now + AWAY_SECONDS)

    def extend_deadlines(self, seconds: float) -> None:
        """Extend the workers' deadlines by `seconds`, in which none could reach this broker (rule Q3)."""
        self._doubtful_until += seconds
        for worker in self.workers.values():
            worker.silent_since += seconds
            if worker.away_since is not None:
                worker.away_since += seconds

    def admit(self, *, redriven_only: bool) -> bool:
        """Register a receive call that has no stream, and return whether it may get messages now."""
        self.is_new = self.is_new and redriven_only
        self._choice.choose(self.settings)
        return not self.settings.is_paused and (self.is_closed or not redriven_only)

    def leave(self, worker: str, now_ms: int) -> None:
        """Remove a worker that has finished. Its remaining records are redelivered without a failure."""
        known = self.workers.pop(worker, None)
        self._choice.leave(worker)
        self.members += 1
        for held in [] if known is None else known.held.values():
            for part in list(held.left):
                self._give_back(held, part, now_ms)
        self._update_delivery_order()

    def renew(self, worker: str, now: float) -> bool:
        """Renew all leases of a worker. Return False if `tick` has already expired the worker."""
        if (known := self.workers.get(worker)) is None:
            return False
        known.silent_since = now
        return True

    @property
    def lease_s(self) -> float:
        """The default duration, in seconds, of a lease that is handed out with a receipt."""
        return self.settings.lease_ms / 1000

    @property
    def silence_s(self) -> float:
        """The seconds without a ping after which a worker loses its leases. Pings are seconds apart."""
        return max(self.lease_s, SILENCE_SECONDS_MIN)

    # --- order (rule Q7) ------------------------------------------------------------------------------

    def follow(self, settings: QueueSettings) -> None:
        """Apply new settings of the queue."""
        for name, worker in self.workers.items():
            if worker.terms.order_with(settings.order) != worker.terms.order_with(self.settings.order):
                self.interrupted[name] = None  # so that it drops messages queued in the old order
        self.settings = self.outcomes.settings = settings
        self._look_at = 0.0  # leases may be shorter now
        self._update_delivery_order()

    def _update_delivery_order(self) -> None:
        """Deliver in order if the queue's settings or any one worker ask for it."""
        self.is_in_order = self._choice.order(self.settings) != "none"
        self.waiting.sort(in_order=self.is_in_order)
        if self.workers:  # otherwise the placement stays, since the next worker is likely to want the same
            self._choice.choose(self.settings)

    @property
    def is_free(self) -> bool:
        """Whether another worker can take over the partition: no record is leased or about to be released."""
        return self._is_free_for(None)

    def has_waiting(self, until: float) -> bool:
        """Whether a worker holds a record that cannot start by `until`. It may keep that one for hours."""
        return any(
            held.begins_at > until for worker in self.workers.values() for held in worker.held.values()
        )

    def is_held_up(self, name: str) -> bool:
        """Whether a worker holds records that follow one which awaits redelivery."""
        worker, first = self.workers.get(name), self.waiting.first()
        if worker is None or first is None:
            return False
        return any(held.lease.records.end > first[0] for held in worker.held.values())

    def _is_free_for(self, one: Worker | None) -> bool:
        if self.doubtful or len(self.receipts) or self._has_unstored_redeliveries:
            return False
        return not any(worker.held for worker in self.workers.values() if worker is not one)

    @property
    def _has_unstored_redeliveries(self) -> bool:
        return any(step.again for step in self.changes.unstored_steps())

    def _ordered_capacity(self, name: str, worker: Worker, now: float) -> int:
        """Return how many records a worker can get in ordered delivery. It becomes the owner if it may."""
        if self.owner != name and not self._is_free_for(worker):
            return 0
        self.owner = name
        if worker.terms.order_with(self.settings.order) != "none":
            return OPEN_MAX
        # This worker does not support ordering, but keeps the order if it gets one record at a time.
        first = self.waiting.first()
        is_due = first is None or first[1] <= now
        return 1 if is_due and not worker.held and not self._has_unstored_redeliveries else 0

    # --- placement (rules Q17 to Q19) -----------------------------------------------------------------

    def allow_shelving(self) -> None:
        """Note that a shelf can be stored, and that the caller reads the keys for `wanted_key`."""
        if not self._choice.may_shelve:
            self._choice.may_shelve = True
            self._update_delivery_order()

    def give_up_keys(self) -> None:
        """Keep an order without keys from now on, since those of some records cannot be read."""
        self._choice.has_keys = False
        self._choice.choose(self.settings)

    def _tick_placement(self, now: float, now_ms: int) -> None:
        if (placement := self._choice.next_placement(self.places)) is not None:
            offsets = [*self.waiting.offsets(), *self.parked.take_all(), *self.placement.admitted]
            self.waiting.discard(OffsetSet([(0, OFFSET_MAX)]))
            self.placement = placement
            placement.place(sorted(offsets), now, now_ms)
            if self.owner is not None:  # nobody knows the keys of what it holds
                self._interrupt_ordered_workers()
        placement, self._tick_at = self.placement, None
        placement.share_among(self.partitions)
        if not (self.is_in_order and self.doubtful):
            free = len(self.waiting) + len(placement.admitted) + len(self.places.waking)
            placement.tick(now_ms, held=self.unsettled - free, open_max=OPEN_MAX)
        if (at_ms := placement.tick_ms) is not None:
            self._tick_at = now + ((at_ms - now_ms) / 1000 if at_ms > now_ms else LATE_SECONDS)
        if placement.is_clogged(now_ms):
            self._interrupt_ordered_workers()
        if placement.source and not self.is_closed:
            placement.note_unsorted(self._stable_end - self._next, now)
            self.look_ahead(now)
        self._hold_back()

    @property
    def wanted_key(self) -> int | None:
        """The record whose key is to be passed to `take_keys`, as `placement.source` defines it."""
        if not self.placement.source or self._choice.is_pending:
            return None
        if (unread := self.placement.unread) is not None:
            return unread
        if self._next >= self._sortable_end or self.is_closed or (self.is_in_order and self.doubtful):
            return None
        may_sort = self.changes.may_move and self.placement.may_sort(OPEN_MAX - self.unsettled)
        return self._next if may_sort else None

    @property
    def _sortable_end(self) -> int:
        return min(self.high_watermark, self._stable_end, self._progress.leased_to)

    def take_keys(self, keys: RecordKeys, now: float, now_ms: int) -> int:
        """Place records by their keys, among which is `wanted_key`. Return roughly how many."""
        placement, first = self.placement, self._next
        if placement.unread is not None:
            placement.learn(*keys, now_ms)
            self._hold_back()
            return len(keys.hashes)
        end, room = min(keys.end, self._sortable_end, first + SORTED_MAX), OPEN_MAX - self.unsettled
        end = next(self._progress.passed.missing(first, end)).end
        at, shelved = first, self._progress.shelf.count
        for key, equal in groupby(keys.hashes[first - keys.start : end - keys.start]):
            records = Range(at, at + len(list(equal)))
            if key == NO_RECORD:
                self.changes.settle(records)
                at = records.end
                continue
            opened = at - first - (self._progress.shelf.count - shelved)
            at += placement.sort(records, key, keys.size_bytes, room - opened, now_ms)
            if at < records.end:
                break
        self._advance_next_offset(at)
        placement.note_unsorted(self._stable_end - self._next, now)
        self.look_ahead(now)
        return at - first

    def is_unleased(self, offset: int) -> bool:
        """Whether it is certain that a record without a `Redelivery` was never leased."""
        places = self.waiting, self.places.waking, self.placement.admitted, self._progress.shelf
        return offset >= self._next or any(offset in each for each in places)

    # --- leases ---------------------------------------------------------------------------------------

    @property
    def next_offset(self) -> int:
        """The first record that was never leased or sorted."""
        return self._next

    def has_due(self, now: float) -> bool:
        """Whether the next lease is of a record before `next_offset`."""
        return self.first_due(now) is not None

    def first_due(self, now: float) -> int | None:
        """Return the record before `next_offset` that is leased next: one that comes again, or was sorted."""
        if self._choice.is_pending:
            return None
        admitted = self.placement.first_admitted()
        if self.waiting.next_at > now or (first := self.waiting.first()) is None:
            return admitted
        may_pass = self._new_turns > 0 and not self.is_in_order
        if may_pass and first[0] in self._progress.slots:
            may_pass = self._progress.again[first[0]].has_rate
        if may_pass and (admitted is not None or self._count_leasable_new_records(self._stable_end)):
            return admitted
        return first[0]

    def available(self, now: float) -> int:
        """Roughly how many records can be leased now."""
        if self.settings.is_paused or self._choice.is_pending:
            return 0
        again = len(self.waiting) if self.waiting.next_at <= now else 0
        if self.placement.source:
            return again + (0 if self.placement.first_admitted() is None else len(self.placement.admitted))
        return again + self._count_leasable_new_records(self.high_watermark)

    def _count_leasable_new_records(self, end: int) -> int:
        """How many records below `end` that were never leased can be leased now."""
        if end <= self._next or self.is_closed or self.placement.source or self._choice.is_pending:
            return 0
        end = min(end, self.high_watermark, self._progress.leased_to, self._next + OPEN_MAX - self.unsettled)
        return end - self._next if end > self._next else 0

    def take(self, worker: str, records_max: int, now: float, end: int | None = None) -> list[Lease]:
        """Lease up to this many records to a worker: first those whose retry is due, then new ones up to
        `end`. A worker that `tick` has given up has to connect again.
        """
        if (records_max := self._capacity(worker, records_max, now)) <= 0:
            return []
        leases = [self._lease(worker, picked, now) for picked in self.pick(records_max, now, end)]
        self.look_ahead(now)
        return leases

    def take_due(self, worker: str, records_max: int, now: float, end: int) -> Lease | None:
        """Lease `first_due`, and those directly behind it and before `end` that may share its lease."""
        records_max = self._capacity(worker, records_max, now)
        picked = self._pick_due(records_max, now, end) if records_max > 0 else None
        return None if picked is None else self._lease(worker, picked, now)

    def _capacity(self, worker: str, records_max: int, now: float) -> int:
        known = self.workers.get(worker)
        if known is None or known.away_since is not None or self.settings.is_paused:
            return 0
        if worker in self.holders.unlisted or self._choice.is_pending:
            return 0
        if known.redriven_only and not self.is_closed:
            return 0  # the group consumes all dead letters, not only redriven ones
        return (
            min(records_max, self._ordered_capacity(worker, known, now)) if self.is_in_order else records_max
        )

    def _lease(self, worker: str, picked: Picked, now: float) -> Lease:
        (records, entry, wait_s), known = picked, self.workers[worker]
        terms, history = known.terms, (entry.failures, entry.deaths)
        is_last = self.outcomes.is_last(AttemptHistory(*history, terms.retries_s, terms.may_dead_letter))
        order = terms.order_with(self.settings.order)
        slot = None if entry.limit is None else slot_name(entry.limit.key, entry.limit.rate)
        lease = Lease(
            self.changes.new_ticket(), records, *history, wait_s, is_last, order, entry.is_fresh, slot
        )
        known.held[lease.ticket] = Held(lease, OffsetSet([records]), now + wait_s)
        return lease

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
        start, passed = self._next, self._progress.passed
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
        end, again = max(start + 1, min(end, start + records_max)), self._progress.again
        if start not in self.waiting:
            if self.waiting.next_at <= now:
                end = min(end, start + self._new_turns)
            records = self.placement.take_admitted(end)
            self._new_turns -= records.end - start
            return records, NEVER_LEASED, 0.0
        (_, due_at), entry, at = self.waiting.pop(), again.get(start, NEVER_LEASED), start + 1
        if entry is NEVER_LEASED:
            end = next((part.start for part in self._progress.passed.within(start, end)), end)
            if not self._progress.head <= start < end:  # it was settled while it was being reopened
                return None
            while at < end and at not in again and self.waiting.pop_if_next(at, now):
                at += 1
        elif entry.has_rate:
            self.parked.note_leased(start)
        if entry.failures or entry.has_rate or self._progress.shelf.count:
            self._retries += at - start
            if self._retries >= TURN_RECORDS:
                self._retries, self._new_turns = 0, TURN_RECORDS
        return Range(start, at), entry, max(0.0, due_at - now)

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
            self._opened_last in step.again for step in self.changes.unstored_steps()
        ):
            return
        for start, end in self._progress.reopened:
            if room <= 0:
                break
            records = Range(start, min(end, start + room))
            self.changes.set_redelivery(records, Redelivery(self.changes.new_ticket()))
            room -= records.end - records.start
            self._opened_last = records.end - 1

    # --- outcomes -------------------------------------------------------------------------------------

    def settle(self, worker: str, settlement: Settlement, now_ms: int) -> None:
        """Accept a worker's outcome. The answer appears in `changes.answers` once the outcome is stored."""
        known = self.workers.get(worker)
        held = None if known is None else known.held.get(settlement.ticket)
        if known is None or held is None:
            self.outcomes.conclude(settlement, [], AttemptHistory(0, 0), now_ms)
            return
        parts = held.left.pop(settlement.records)
        self._remove_lease_if_empty(known, held)
        tried = AttemptHistory(held.lease.failures, held.lease.deaths, known.terms.retries_s)
        if settlement.is_unstarted and held.lease.is_fresh:
            tried = tried._replace(is_fresh=True)
        if (
            held.lease.slot is not None
            and parts
            and (settlement.limit or settlement.verdict is Verdict.EXPIRE)
        ):
            self.parked.refund(parts[0].start)
        if held.lease.slot is not None and self.parked.count:
            self.changes.pending.has_claims = True
        if self.is_in_order and settlement.verdict is Verdict.ACK:
            for part in parts:
                self.placement.finish(part)
        self.outcomes.conclude(settlement, parts, tried, now_ms)

    def take_back(self, ticket: int, records: Range) -> list[tuple[Range, AttemptHistory]]:
        """Take these records of a lease from their worker, and return them with their history."""
        found = []
        for worker in self.workers.values():
            if (held := worker.held.get(ticket)) is not None:
                tried = AttemptHistory(held.lease.failures, held.lease.deaths)
                found = [(part, tried) for part in held.left.pop(records)]
                self._remove_lease_if_empty(worker, held)
                break
        return found

    def _give_back(self, held: Held, records: Range, due_ms: int = 0) -> None:
        held.left.discard(*records)
        self.outcomes.give_back(records, AttemptHistory(held.lease.failures, held.lease.deaths), due_ms)

    def _remove_lease_if_empty(self, worker: Worker, held: Held) -> None:
        if not held.left.count:
            worker.held.pop(held.lease.ticket, None)

    # --- time -----------------------------------------------------------------------------------------

    def tick(self, now: float, now_ms: int) -> None:
        """Expire lost or silent workers, overdue receipts, and the wait for an earlier leader's workers."""
        if now >= self._look_at:
            self._expire_workers(now, now_ms)
        for offset in self.receipts.pop_expired(now):
            may_dead_letter = offset not in self.receipts.not_to_dead_letter
            self.receipts.not_to_dead_letter.discard(offset)
            if (entry := self.changes.latest_redelivery(offset)) is not None:
                tried = AttemptHistory(entry.failures, entry.deaths, may_dead_letter=may_dead_letter)
                self.outcomes.fail(Range(offset, offset + 1), tried, now_ms, "it was not settled in time")
        if self.doubtful and (now >= self._doubtful_until or not self.holders.awaited):
            for part in self.doubtful:
                for offset in range(*part):
                    before = self._progress.again.get(offset, NEVER_LEASED)
                    entry = before._replace(ticket=self.changes.new_ticket(), is_fresh=False)
                    if entry.has_rate:  # or all that were running would begin again at once
                        entry = entry._replace(has_slot=False)
                    self.changes.set_redelivery(Range(offset, offset + 1), entry)
            self.doubtful = OffsetSet()
        if not self.doubtful and self.holders.awaited:
            self.holders.stop_waiting()
        self._tick_placement(now, now_ms)
        self.parked.tick(now, has_workers=bool(self.workers))
        if self._progress.reopened and self.workers:
            self.look_ahead(now)

    def _expire_workers(self, now: float, now_ms: int) -> None:
        """Remove workers that were silent or disconnected for too long, and schedule the next check."""
        self._look_at = now + self.silence_s
        for name, worker in list(self.workers.items()):
            ends = worker.silent_since + self.silence_s
            if worker.away_since is not None:
                ends = min(ends, worker.away_since + AWAY_SECONDS)
            if now < ends:
                self._look_at = min(self._look_at, ends)
                continue
            del self.workers[name]
            self._choice.leave(name)
            self.members += 1
            is_silent = now >= worker.silent_since + self.silence_s
            self._free_dead_workers_records(
                worker, now_ms, "the lease ran out" if is_silent else "the worker was lost"
            )
        self._update_delivery_order()

    def _free_dead_workers_records(self, worker: Worker, now_ms: int, reason: str) -> None:
        """Free a dead worker's records. Only those that it may have started count a failure (rule Q6)."""
        can_have_begun = self.possibly_started_offsets(worker, now_ms)
        for held in worker.held.values():
            tried = AttemptHistory(
                held.lease.failures, held.lease.deaths, worker.terms.retries_s, worker.terms.may_dead_letter
            )
            for part in list(held.left):
                for failed in can_have_begun.within(*part):
                    self.outcomes.fail(failed, tried, now_ms, reason, is_death=True)
                for untouched in can_have_begun.missing(*part):
                    self._give_back(held, untouched)

    def possibly_started_offsets(self, worker: Worker, now_ms: int) -> OffsetSet:
        """Return the records of a worker that do not wait behind its others (rule Q6)."""
        if self.is_in_order:
            is_strict = "strict" in (self.settings.order, worker.terms.order)
            offsets = begun(
                worker, self.changes.latest_redelivery, self.key_of, is_strict=is_strict, now_ms=now_ms
            )
            return OffsetSet((offset, offset + 1) for offset in offsets)
        found, count, has_suspect = OffsetSet(), worker.terms.concurrency, False
        for held in worker.held.values():
            for start, end in held.left:
                if held.lease.deaths >= SUSPECT_DEATHS:  # suspects run one at a time
                    end = start if has_suspect else start + 1  # noqa: PLW2901 - the others cannot have begun
                    has_suspect = True
                begun_to = min(end, start + count)
                found.add(start, begun_to)
                count -= max(0, begun_to - start)
        return found

    def wake_at(self, now: float) -> float | None:
        """The next time at which `tick` or `take` has something to do without any other event. Records that
        are due already wait for a worker instead.
        """
        times = [self._look_at] if self.workers else []
        if self._choice.is_pending:
            return now
        if self._tick_at is not None:
            times.append(self._tick_at)
        if self.doubtful:
            times.append(self._doubtful_until)
        if self.workers and (ask_at := self.parked.ask_at) is not None:
            times.append(ask_at)
        if (deadline := self.receipts.next_deadline) is not None:
            times.append(deadline)
        if (first := self.waiting.first()) is not None and first[1] > now:
            times.append(first[1])
        return min(times, default=None)

    # --- storing --------------------------------------------------------------------------------------

    @property
    def is_urgent(self) -> bool:
        """Whether leasing is blocked until the next step is stored, so the step must not be delayed."""
        if self.holders.unlisted or self.changes.rest is not None:
            return True
        return self.changes.pending.leased_to > 0 and self._progress.leased_to <= self._next

    def next_change(self) -> Change | None:
        """Return the next change to store at the coordinator, or None; see `PendingChanges.next_change`."""
        change = self.changes.next_change()
        if change is None or not self.workers:
            return change
        self._claims = self.parked.claims(change)
        return change._replace(claims=self._claims) if self._claims else change

    def stored(
        self, now: float, now_ms: int, granted: Sequence[int] = (), waits_ms: Sequence[int] = ()
    ) -> Sequence[Death]:
        """Apply the last `next_change`, which is now durable, and the slots that its claims have got. Return
        the messages that failed for good.
        """
        step = self.changes.stored()
        self.holders.stored()
        if self._claims:
            self.parked.answered(self._claims, granted, waits_ms, now, now_ms)
            self._claims = ()
        woken = (offset for move in step.moves if move.ticket for offset in range(move.start, move.end))
        free = [offset for offset in woken if offset in self.places.waking]
        for part in step.settled if self.placement.source else ():
            self.placement.finish(part)
        for offset, entry in step.again.items():
            if offset not in self._progress.again:  # retention has removed the message meanwhile
                self._interrupt_ordered_workers()
                continue
            if entry.is_dead:
                self.letters.add(offset, entry)
                self.placement.finish(Range(offset, offset + 1))
            elif entry.is_out or entry.is_cancelled:
                continue
            elif not (entry.has_slot and entry.has_rate) or self.parked.take_back(offset, now):
                free.append(offset)
        if free:
            self.placement.place(sorted(free), now, now_ms)
            self._hold_back()
        self._advance_next_offset(self._progress.head)
        self._settle_before(self.log_start)
        return step.deaths
