"""The leader's part of a queue group in one partition: which worker holds which record (rules Q2 to Q7).

The table leases records below the high watermark to workers, and accepts their outcomes. State that must
outlast this leader is stored by the group's coordinator, in steps (`next_change`). No answer or lease that
depends on a change is sent before the change is stored. `now` is seconds of a monotonic clock. `now_ms` is
the time of day, which is only stored: a clock that jumps may delay a record, never repeat one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from millpond.wire.clocks import is_ahead
from millpond.wire.filters import parse_filter
from millpond.wire.key_rates import slot_name
from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.available_records import AvailableRecords, Picked
from millpond_broker.core.queues.filter_verdicts import AHEAD_MAX, FilterVerdicts
from millpond_broker.core.queues.holders import ANYBODY, Holders
from millpond_broker.core.queues.leases import AttemptHistory, Held, Lease, Settlement, Terms, Verdict, Worker
from millpond_broker.core.queues.order import possibly_started, possibly_started_in_order
from millpond_broker.core.queues.outcomes import Outcomes
from millpond_broker.core.queues.pending_changes import TICKETS_OF_LOAD, Death
from millpond_broker.core.queues.pending_dead_letters import Letters
from millpond_broker.core.queues.progress import NEVER_LEASED, Change, Progress, move_waits
from millpond_broker.core.queues.receipts import Receipts
from millpond_broker.core.queues.settings import QueueSettings
from millpond_broker.core.queues.truncations import ProgressTruncation, void_from
from millpond_broker.core.queues.waiting import among

AWAY_SECONDS: Final = 5.0
"""The time that a worker has to reconnect after its stream broke, or after a fail-over."""
SILENCE_SECONDS_MIN: Final = 10.0
"""The least silence that ends a worker, however short the queue's lease: workers ping every 3 or 4 s."""
LEADER_LEASE_SECONDS: Final = 5.0
"""How long after an election the previous leader may still grant leases."""
COLD_KEYS_SECONDS: Final = 0.1
"""The time between two checks of whether the keys of a dead worker's records have come from the disk."""


class LeaseTable(AvailableRecords):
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
        has_unsized_batches: bool = False,
        is_quiet: bool = False,
        holders: Iterable[int] = (ANYBODY,),
        truncations: Sequence[ProgressTruncation] = (),
    ) -> None:
        """Take over a group's stored progress.

        `progress`: as loaded; this object owns it. `load`: the number of the load, greater than any before.
        `epoch_start`, `epoch_began`: the offset and the time at which this leadership began. No earlier
        leader leased anything from that offset on. `has_letters`: whether records can become dead letters;
        False in a dead-letter topic. `is_quiet`: no worker can hold a lease of an earlier leader.
        """
        super().__init__(progress, load, epoch_start, now, has_letters=has_letters)
        self.holders: Final = Holders(holders)
        self._truncations = truncations
        self.letters: Final = Letters(self.changes, has_unsized_batches=has_unsized_batches)
        self._doubtful_until = (
            now if is_quiet else max(now, epoch_began + LEADER_LEASE_SECONDS) + AWAY_SECONDS
        )
        # Holders of receipts may have been unable to settle while there was no leader.
        self.receipts: Final = Receipts(self.changes, now, now_ms, not_before=self._doubtful_until)
        self._claims: Sequence[int] = ()
        """The claims of the step that is being stored."""
        self.outcomes: Final = Outcomes(self.places, jitter, has_letters=has_letters)
        self.workers: Final[dict[str, Worker]] = {}
        self.log_start = 0
        self.gaps: Callable[[], OffsetSet] = OffsetSet
        """Returns the offsets at which the log has lost its records, or has skipped ahead (rule 52)."""
        self.key_of: Callable[[int], object] = lambda _offset: None
        """Returns the key of a record, or COLD_KEY. Leasing does not need it (rule Q7)."""
        self.members_version = 0
        """A counter that increases when workers join or leave."""
        self.interrupted: dict[str, None] = {}
        """Ordered workers that must reconnect, because records were taken from them or the order changed."""
        self._origin_ms = now_ms - 1000 * now
        """The time since 1970 at which the monotonic clock showed 0."""
        self._tick_ms = now_ms
        """The time of day at the last tick."""
        self._look_at = now
        """The earliest time at which a worker may have been silent or disconnected for too long."""

    # --- the partition --------------------------------------------------------------------------------

    def advance(self, log_start: int, high_watermark: int) -> None:
        """Update the bounds of the leasable records. Records before `log_start` count as settled."""
        self.high_watermark = max(self.high_watermark, high_watermark)
        self._stable_end = high_watermark
        self._hold_back()
        self.log_start = max(self.log_start, log_start)
        self._settle_before(log_start)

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

    def _settle_at_once(self, records: OffsetSet) -> None:
        """Cancel redeliveries. Ordered workers must reconnect: their messages may wait for one of these."""
        self.parked.discard(records)
        if any(offset in self._progress.redeliveries for offset in self.waiting.discard(records)):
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

    # --- the filter (rule Q21) ------------------------------------------------------------------------

    def _follow_filter(self, text: str) -> None:
        if not text or not self.has_letters:  # dead letters were accepted when they were first delivered
            self.filter_verdicts = None
        elif self.filter_verdicts is None or self.filter_verdicts.text != text:
            unknown = self.doubtful.copy()
            for offset in self._progress.redeliveries:
                unknown.discard(offset, offset + 1)
            self.filter_verdicts = FilterVerdicts(text, parse_filter(text), self._next, unknown)

    @property
    def unjudged(self) -> int | None:
        """The next record whose verdict is to be passed to `take_verdicts`."""
        if (verdicts := self.filter_verdicts) is None:
            return None
        verdicts.doubtful.discard(0, self._progress.head)
        verdicts.pass_to(self._next)
        for part in verdicts.doubtful:  # also in an open transaction, since all redeliveries wait for these
            return part.start
        return verdicts.end if verdicts.end < min(self._stable_end, verdicts.start + AHEAD_MAX) else None

    def take_verdicts(self, start: int, accepted: Sequence[bool]) -> None:
        """Take whether the filter accepts each offset from `start` on. None before `unjudged` is left out."""
        verdicts = self.filter_verdicts
        end = start + len(accepted)
        assert verdicts is not None, "something was unjudged"
        for part in verdicts.doubtful.pop(Range(start, end)):
            for offset in range(*part):
                if not accepted[offset - start]:
                    verdicts.unwanted.add(offset, offset + 1)
        if start <= verdicts.end < min(end, self._stable_end):
            verdicts.add(accepted[verdicts.end - start : self._stable_end - start])

    def settle_rejected(self, now: float) -> None:
        """Settle the next records that the filter rejects, which frees the accepted ones between them."""
        if self.is_new:  # until the first worker, another filter finds all records
            return
        first = self._next
        while self.filter_verdicts is not None and (found := self.filter_verdicts.take_rejected(self._next)):
            self._pass_over(OffsetSet(found))
        if self._next > first:
            self.look_ahead(now)

    @property
    def may_settle_rejected(self) -> bool:
        """Whether leasing has used up what `settle_rejected` has freed, although more is judged."""
        return (
            self.filter_verdicts is not None
            and not self.is_new
            and self.filter_verdicts.start <= self._next < self.filter_verdicts.end
        )

    def first_accepted(self, start: int) -> int:
        """Return the first offset from `start` on that the filter is not known to reject."""
        return start if self.filter_verdicts is None else self.filter_verdicts.first_accepted(start)

    def _pass_over(self, records: OffsetSet) -> None:
        if records:
            for part in records:
                self.changes.pending.add_settled(part)
            self.changes.pending.rejected += records.count
            self._progress.apply(Change([*records]))
            for part in records if self.doubtful else ():
                self.doubtful.discard(*part)
            self._advance_next_offset(self._progress.head)

    def hidden_counter(self, count_hidden: Callable[[int, int], int]) -> Callable[[int, int], int]:
        """Extend a count of the offsets without a record in a range by the log's gaps, and by the offsets
        that the filter rejects.
        """
        count_outside_gaps = self._add_rejected(count_hidden)
        if not (gaps := self.gaps()):
            return count_outside_gaps

        def count(start: int, end: int) -> int:
            in_gaps = sum(gap.end - gap.start for gap in gaps.within(start, end))
            return in_gaps + sum(count_outside_gaps(*part) for part in gaps.missing(start, end))

        return count

    def _add_rejected(self, count_hidden: Callable[[int, int], int]) -> Callable[[int, int], int]:
        if (verdicts := self.filter_verdicts) is None:
            return count_hidden

        def count(start: int, end: int) -> int:
            first, last = (min(max(start, at), end) for at in (verdicts.start, verdicts.end))
            return count_hidden(start, first) + verdicts.count(first, last) + count_hidden(last, end)

        return count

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
            self.members_version += 1
        self.holders.join(worker)
        known.away_since = None
        known.silent_since = now
        known.terms = terms
        known.redriven_only = redriven_only
        self._chooser.join(worker, terms)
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
        end = min(records.end, void_from(self._truncations, ticket // TICKETS_OF_LOAD))
        for part in list(self.doubtful.within(records.start, max(records.start, end))):
            for offset in range(*part):
                before = self._progress.redeliveries.get(offset)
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
        self._chooser.choose(self.settings)
        return not self.settings.is_paused and (self.is_closed or not redriven_only)

    def leave(self, worker: str, now_ms: int) -> None:
        """Remove a worker that has finished. Its remaining records are redelivered without a failure."""
        known = self.workers.pop(worker, None)
        self._chooser.leave(worker)
        self.members_version += 1
        for held in [] if known is None else known.held.values():
            tried = AttemptHistory(held.lease.failures, held.lease.deaths)
            for part in list(held.left):
                held.left.discard(*part)
                self.outcomes.release(part, tried, now_ms)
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
        self._follow_filter(settings.filter)
        self._look_at = 0.0  # leases may be shorter now
        self._update_delivery_order()

    def _update_delivery_order(self) -> None:
        """Deliver in order if the queue's settings or any one worker ask for it."""
        self.is_in_order = self._chooser.order(self.settings) != "none"
        self.waiting.sort(in_order=self.is_in_order)
        if self.workers:  # otherwise the placement stays, since the next worker is likely to want the same
            self._chooser.choose(self.settings)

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
        worker = self.workers.get(name)
        first = self.waiting.first()
        if worker is None or first is None:
            return False
        return any(held.lease.records.end > first[0] for held in worker.held.values())

    def _is_free_for(self, one: Worker | None) -> bool:
        if self.doubtful or len(self.receipts) or self._has_unstored_redeliveries:
            return False
        return not any(worker.held for worker in self.workers.values() if worker is not one)

    @property
    def _has_unstored_redeliveries(self) -> bool:
        return any(step.redeliveries for step in self.changes.unstored_steps())

    def _ordered_capacity(self, name: str, worker: Worker, now: float) -> int:
        """Return how many records a worker can get in ordered delivery. It becomes the owner if it may."""
        if self.owner != name and not self._is_free_for(worker):
            return 0
        self.owner = name
        if worker.terms.order_with(self.settings.order) != "none":
            return OFFSET_MAX
        # This worker does not support ordering, but keeps the order if it gets one record at a time.
        first = self.waiting.first()
        is_due = first is None or first[1] <= now
        return 1 if is_due and not worker.held and not self._has_unstored_redeliveries else 0

    def allow_deferring(self) -> None:
        """Note that deferred records can be stored, and that the caller reads the keys for `wanted_key`."""
        if not self._chooser.may_defer:
            self._chooser.may_defer = True
            self._update_delivery_order()

    # --- leases ---------------------------------------------------------------------------------------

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
        if worker in self.holders.unlisted or self._chooser.is_pending:
            return 0
        if known.redriven_only and not self.is_closed:
            return 0  # the group consumes all dead letters, not only redriven ones
        return (
            min(records_max, self._ordered_capacity(worker, known, now)) if self.is_in_order else records_max
        )

    def _lease(self, worker: str, picked: Picked, now: float) -> Lease:
        (records, entry, wait_s), known = picked, self.workers[worker]
        terms = known.terms
        history = (entry.failures, entry.deaths)
        tried = AttemptHistory(*history, terms.retries_s, terms.may_dead_letter)
        is_last = self.outcomes.is_last(entry, tried, self._wall_ms(now))
        order = terms.order_with(self.settings.order)
        slot = None if entry.limit is None else slot_name(entry.limit.key, entry.limit.rate)
        lease = Lease(
            self.changes.new_ticket(), records, *history, wait_s, is_last, order, entry.is_fresh, slot
        )
        known.held[lease.ticket] = Held(lease, OffsetSet([records]), now + wait_s)
        return lease

    def _wall_ms(self, at: float) -> int:
        """Convert a time of the monotonic clock to ms since 1970."""
        return round(self._origin_ms + 1000 * at)

    def _attempt_of(self, held: Held, terms: Terms) -> AttemptHistory:
        """Return the history of a lease's records."""
        # In an order, a record may have waited in its worker for the retries of others.
        delivered_ms = self._wall_ms(held.begins_at) if held.begins_at and not self.is_in_order else 0
        return AttemptHistory(
            held.lease.failures, held.lease.deaths, terms.retries_s, delivered_ms=delivered_ms
        )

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
        tried = self._attempt_of(held, known.terms)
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

    def _give_back(self, held: Held, records: Range) -> None:
        held.left.discard(*records)
        self.outcomes.give_back(records, AttemptHistory(held.lease.failures, held.lease.deaths))

    def _remove_lease_if_empty(self, worker: Worker, held: Held) -> None:
        if not held.left.count:
            worker.held.pop(held.lease.ticket, None)

    # --- time -----------------------------------------------------------------------------------------

    def tick(self, now: float, now_ms: int) -> None:
        """Expire lost or silent workers, overdue receipts, and the wait for an earlier leader's workers."""
        if is_ahead(self._tick_ms, now_ms):
            self._follow_clock_back(self._wall_ms(now), now_ms)
        self._origin_ms = now_ms - 1000 * now
        self._tick_ms = now_ms
        if now >= self._look_at:
            self._expire_workers(now, now_ms)
        for offset in self.receipts.pop_expired(now):
            may_dead_letter = offset not in self.receipts.not_to_dead_letter
            self.receipts.not_to_dead_letter.discard(offset)
            if (entry := self.changes.latest_redelivery(offset)) is not None:
                tried = AttemptHistory(entry.failures, entry.deaths, may_dead_letter=may_dead_letter)
                self.outcomes.fail(Range(offset, offset + 1), tried, now_ms, "it was not settled in time")
        if self._may_end_doubt and (now >= self._doubtful_until or not self.holders.awaited):
            unwanted = (
                self.filter_verdicts.unwanted.pop(Range(0, OFFSET_MAX))
                if self.filter_verdicts is not None
                else ()
            )
            self._pass_over(OffsetSet(part for each in unwanted for part in self.doubtful.within(*each)))
            for part in self.doubtful:
                for offset in range(*part):
                    before = self._progress.redeliveries.get(offset, NEVER_LEASED)
                    entry = before._replace(ticket=self.changes.new_ticket(), is_fresh=False)
                    if entry.has_rate:  # or all that were running would begin again at once
                        entry = entry._replace(has_slot=False)
                    self.changes.set_redelivery(Range(offset, offset + 1), entry)
            self.doubtful = OffsetSet()
        if not self.doubtful and self.holders.awaited:
            self.holders.stop_waiting()
        if self._tick_placement(now, now_ms):
            self._interrupt_ordered_workers()
        self.parked.tick(now, may_claim=self._may_claim)
        if self.workers:  # cancellations and retention move `next_offset` too
            self.look_ahead(now)

    def _follow_clock_back(self, wrong_ms: int, right_ms: int) -> None:
        """Let each wait keep the time that it has left. The coordinator moves its own copy (rule S5)."""
        self._progress.set_clock_back(wrong_ms, right_ms)
        for step in self.changes.unstored_steps():
            move_waits(step.redeliveries, wrong_ms, right_ms)
        self.placement.plan_visits()

    @property
    def _may_end_doubt(self) -> bool:
        """Whether there are doubtful records, and none of them awaits the filter's verdict."""
        return bool(self.doubtful) and not (
            self.filter_verdicts is not None and self.filter_verdicts.doubtful
        )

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
            can_have_begun = self.possibly_started_offsets(worker, now_ms)
            if can_have_begun is None:  # it keeps its leases meanwhile, so nothing overtakes them (rule 70)
                self._look_at = min(self._look_at, now + COLD_KEYS_SECONDS)
                continue
            del self.workers[name]
            self._chooser.leave(name)
            self.members_version += 1
            is_silent = now >= worker.silent_since + self.silence_s
            self._free_dead_workers_records(
                worker, can_have_begun, now_ms, "the lease ran out" if is_silent else "the worker was lost"
            )
        self._update_delivery_order()

    def _free_dead_workers_records(
        self, worker: Worker, can_have_begun: OffsetSet, now_ms: int, reason: str
    ) -> None:
        """Free a dead worker's records. Only those that it may have started count a failure (rule Q6)."""
        for held in worker.held.values():
            tried = self._attempt_of(held, worker.terms)._replace(
                may_dead_letter=worker.terms.may_dead_letter
            )
            for part in list(held.left):
                for failed in can_have_begun.within(*part):
                    self.outcomes.fail(failed, tried, now_ms, reason, is_death=True)
                for untouched in can_have_begun.missing(*part):
                    self._give_back(held, untouched)

    def possibly_started_offsets(self, worker: Worker, now_ms: int) -> OffsetSet | None:
        """Return the records of a worker that do not wait behind its others (rule Q6); None while their keys
        are cold.
        """
        if self.is_in_order:
            is_strict = "strict" in (self.settings.order, worker.terms.order)
            return possibly_started_in_order(
                worker, self.changes.latest_redelivery, self.key_of, is_strict=is_strict, now_ms=now_ms
            )
        return possibly_started(worker)

    def wake_at(self, now: float) -> float | None:
        """The next time at which `tick` or `take` has something to do without any other event. Records that
        are due already wait for a worker instead.
        """
        times = [self._look_at] if self.workers else []
        if self._chooser.is_pending:
            return now
        if self._tick_at is not None:
            times.append(self._tick_at)
        if self._may_end_doubt:
            times.append(self._doubtful_until if self.holders.awaited else now)
        if self._may_claim and (ask_at := self.parked.ask_at) is not None:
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

    @property
    def _may_claim(self) -> bool:
        return bool(self.workers) and not self.settings.is_paused

    def next_change(self) -> Change | None:
        """Return the next change to store at the coordinator, or None; see `PendingChanges.next_change`."""
        change = self.changes.next_change()
        if change is None or not self._may_claim:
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
        for offset, entry in step.redeliveries.items():
            if offset not in self._progress.redeliveries:  # retention has removed the message meanwhile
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
