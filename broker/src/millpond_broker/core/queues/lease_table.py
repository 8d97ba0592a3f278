"""The leader's part of a queue group in one partition: which worker holds which record (rules Q2 to Q7).

The table leases records below the high watermark to workers, and accepts their outcomes. State that must
outlast this leader is stored by the group's coordinator, in steps (`next_change`, then `stored`). The
invariants are:

    a record has at most one holder: a worker, a receipt or a transaction
    no answer or lease that depends on a change is sent before the change is stored

`now` is seconds of a monotonic clock. `now_ms` is the time of day, which is only stored: a clock that jumps
may delay a record, but never repeats one.

`queues/dispatcher.py` and the embedded queue own tables, and drive them. `receiving`, `joining`, `cancelling`
and `administration` are further operations on a table. All of these use the table's members, and those of the
parts that it hands out. They reach no deeper, and assign nothing (`tests/architecture/test_lease_table.py`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from millpond.wire.clocks import is_ahead
from millpond.wire.key_rates import slot_name
from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range, ranges_of
from millpond_broker.core.queues.available_records import AvailableRecords, Picked
from millpond_broker.core.queues.filter_verdicts import FilterVerdicts
from millpond_broker.core.queues.holders import ANYBODY, Holders, HoldersChange
from millpond_broker.core.queues.leases import (
    AttemptHistory,
    Held,
    Lease,
    Settled,
    Settlement,
    Terms,
    Verdict,
    Worker,
)
from millpond_broker.core.queues.outcomes import Outcomes
from millpond_broker.core.queues.pending_changes import TICKETS_OF_LOAD, Death, PendingChanges
from millpond_broker.core.queues.pending_dead_letters import Letters
from millpond_broker.core.queues.placement.basic import Places
from millpond_broker.core.queues.placement.chooser import PlacementChooser
from millpond_broker.core.queues.placement.record_keys import ONE_KEY
from millpond_broker.core.queues.progress import NEVER_LEASED, Change, Progress, move_waits
from millpond_broker.core.queues.receipts import Receipts
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings
from millpond_broker.core.queues.slots import Parked
from millpond_broker.core.queues.started import possibly_started, possibly_started_in_order
from millpond_broker.core.queues.truncations import ProgressTruncation, void_from
from millpond_broker.core.queues.waiting import Waiting

AWAY_SECONDS: Final = 5.0
"""The time that a worker has to reconnect after its stream broke, or after a fail-over."""
SILENCE_SECONDS_MIN: Final = 10.0
"""The least silence that ends a worker, however short the queue's lease: workers ping every 3 or 4 s."""
LEADER_LEASE_SECONDS: Final = 5.0
"""How long after an election the previous leader may still grant leases."""


def _never(_offset: int, _ttl_ms: int) -> int:
    return OFFSET_MAX


class LeaseTable:
    """Tracks which worker holds which record, for one queue group in one partition and one leader epoch.

    It hands out these parts, each of which has a job of its own:

    - `records`: which records can be leased, and which is next.
    - `progress`: the stored state, to be read only.
    - `changes`: what is not stored yet, and the answers that wait for it.
    - `outcomes`: what becomes of records whose lease has ended.
    - `receipts`: the records that are held without a stream.
    - `letters`: the dead letters that have to be produced.
    - `parked`: the records that wait for a slot, to be read only.
    """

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
        expiry_of: Callable[[int, int], int] = _never,
        gaps: Callable[[], OffsetSet] = OffsetSet,
    ) -> None:
        """Take over a group's stored progress.

        `progress`, `holders`, `truncations`: as loaded. This object owns the progress.
        `load`: the number of the load, greater than any before.
        `epoch_start`, `epoch_began`: the offset and the time at which this leadership began. No earlier
        leader leased anything from that offset on.
        `jitter`: returns a random number from 0 to 1.
        `has_letters`: whether records can become dead letters; False in a dead-letter topic.
        `has_unsized_batches`: as in `Letters`.
        `expiry_of`: given an offset and the queue's `ttl_ms`, returns when that record expires at the latest.
        `is_quiet`: no worker can hold a lease of an earlier leader.
        """
        self.progress: Final = progress
        self.changes: Final = PendingChanges(progress, load)
        self._waiting: Final = Waiting()
        self.parked: Final = Parked(self.changes, self._waiting)
        self._chooser: Final = PlacementChooser(may_defer=progress.deferred.count > 0)
        places = Places(self.changes, self._waiting, self.parked)
        self.records: Final = AvailableRecords(
            places, self._chooser, epoch_start, now, has_letters=has_letters
        )
        self.outcomes: Final = Outcomes(
            self.changes, self.records, jitter, self._due_by, has_letters=has_letters
        )
        self.letters: Final = Letters(self.changes, has_unsized_batches=has_unsized_batches)

        self.doubtful: Final = self.records.doubtful
        """Records that an earlier leader may have leased. Workers have some time to reclaim them
        (rule Q3).
        """
        self._doubtful_until = now
        """When that time ends, unless all workers of earlier leaders come sooner."""
        if not is_quiet:
            self._doubtful_until = max(now, epoch_began + LEADER_LEASE_SECONDS) + AWAY_SECONDS
        # Holders of receipts may have been unable to settle while there was no leader.
        self.receipts: Final = Receipts(self.changes, now, now_ms, not_before=self._doubtful_until)
        self._holders: Final = Holders(holders)
        self._truncations = truncations

        self.settings: QueueSettings = DEFAULTS
        self.has_letters: Final = has_letters
        self.log_start = 0
        self.gaps = gaps
        """Returns the offsets at which the log has lost its records, or has skipped ahead (rule 52)."""
        self._expiry_of = expiry_of

        self.workers: Final[dict[str, Worker]] = {}
        """The workers by id, including those that have time left to reconnect."""
        self._has_receivers = False
        self.is_in_order = False
        """Whether the queue's settings or a worker ask for an order."""
        self._interrupted: dict[str, None] = {}
        """Workers that must reconnect, because they hold successors that cannot start."""
        self._check_workers_at = now
        """The earliest time at which a worker may have been silent or disconnected for too long."""

        self._claims: Sequence[int] = ()
        """The parked records for which the step in flight claims slots."""
        self._origin_ms = now_ms - 1000 * now
        """The time since 1970 at which the monotonic clock showed 0."""
        self._tick_ms = now_ms
        """The time of day at the last tick."""

    # --- where the group stands; see `AvailableRecords` -------------------------------------------------

    @property
    def next_offset(self) -> int:
        """The first record that was never leased or placed."""
        return self.records.next_offset

    @property
    def high_watermark(self) -> int:
        """The end of the records that the table knows of."""
        return self.records.high_watermark

    @property
    def is_new(self) -> bool:
        """Whether the group has never had a worker in this partition."""
        return self.records.is_new

    @property
    def is_closed(self) -> bool:
        """Whether the group gets only reopened records, as in a dead-letter topic (rule Q10)."""
        return self.records.is_closed

    @property
    def is_full(self) -> bool:
        """Whether new records wait because too many are open (rule Q13)."""
        return self.records.is_full

    @property
    def filter_verdicts(self) -> FilterVerdicts | None:
        """The verdicts of the queue's filter, if it has one."""
        return self.records.filter_verdicts

    # --- for counts and listings ------------------------------------------------------------------------

    def first_accepted(self, start: int) -> int:
        """Return the first offset from `start` on that the filter is not known to reject."""
        verdicts = self.filter_verdicts
        return start if verdicts is None else verdicts.first_accepted(start)

    def hidden_counter(self, count_hidden: Callable[[int, int], int]) -> Callable[[int, int], int]:
        """Extend a count of the offsets without a record in a range by the log's gaps, and by the offsets
        that the filter rejects.
        """
        count_outside_gaps = count_hidden
        if self.filter_verdicts is not None:
            count_outside_gaps = self.filter_verdicts.add_rejected_to(count_hidden)
        gaps = self.gaps()
        if not gaps:
            return count_outside_gaps

        def count(start: int, end: int) -> int:
            in_gaps = sum(gap.end - gap.start for gap in gaps.within(start, end))
            return in_gaps + sum(count_outside_gaps(*part) for part in gaps.missing(start, end))

        return count

    # In the next five, records wait behind others only while the queue is served. So a purge of a stopped
    # queue's waiting records takes only those that have failed.

    @property
    def is_served(self) -> bool:
        """Whether the queue has workers, or callers without a stream have received from it."""
        return bool(self.workers) or self._has_receivers

    def count_blocked(self, end: int, now_ms: int) -> int:
        """Count the deferred records before `end` that are not due, or wait behind a record that is not."""
        if not self.is_served:
            return self.progress.deferred.count_not_due(now_ms, end)
        return self.records.count_blocked(end, now_ms)

    def blocked_successors(self, now_ms: int) -> Iterable[int]:
        """Return the open records that wait behind a record that is not due."""
        return self.records.blocked_successors(now_ms) if self.is_served else ()

    def is_key_blocked(self, key: int, now_ms: int) -> bool:
        """Whether the deferred records of a key wait behind a record that is not due."""
        return self.is_served and self.records.is_key_blocked(key, now_ms)

    @property
    def is_strictly_ordered(self) -> bool:
        """Whether each record waits behind all earlier ones."""
        return self.is_served and self.records.key_source == ONE_KEY

    # --- the partition ----------------------------------------------------------------------------------

    def advance(self, log_start: int, high_watermark: int) -> None:
        """Update the bounds of the leasable records. Records before `log_start` count as settled."""
        self.records.advance(high_watermark)
        self.log_start = max(self.log_start, log_start)
        self._settle_before(log_start)

    def _settle_before(self, log_start: int) -> None:
        """Settle the records that retention has removed."""
        if log_start <= self.progress.head:
            return
        gone = self.progress.cover_unsettled(0, log_start)
        if len(self.letters):
            for offset in self.letters.kept:
                gone.discard(offset, offset + 1)
        if not gone:
            return
        # The coordinator must be told too, or it would keep the state of these records for ever.
        self.changes.pending.settled += gone
        self.letters.drop_before(log_start)
        self._settle_at_once(gone)
        for part in gone:
            self.receipts.end(part)
        self.records.advance_next_offset(log_start)

    def _settle_at_once(self, records: OffsetSet) -> None:
        self._interrupt_holders_behind(records)
        self.records.settle_at_once(records)

    def drop(self, records: OffsetSet) -> None:
        """Settle records regardless of who holds them. The caller adds them to the next step."""
        self._settle_at_once(records)
        for offset in self.receipts.offsets():
            if offset in records:
                self.receipts.end(Range(offset, offset + 1))
        for name, worker in self.workers.items():
            for held in list(worker.held.values()):
                lost = [part for left in held.left for part in records.within(*left)]
                for part in lost:
                    held.left.discard(*part)
                if lost and self.is_in_order:  # the worker must not begin them, nor wait for them
                    self._interrupted[name] = None
                self._remove_lease_if_empty(worker, held)
        self.records.advance_next_offset(self.progress.head)

    # --- workers ----------------------------------------------------------------------------------------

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
        answer. Leases that it does not list never reached it, and are given back.
        `begin`: if this is the group's first worker, the records before this offset count as settled.
        `redriven_only`: the worker wants only reopened dead letters.
        """
        self.records.note_consumer(begin=begin, redriven_only=redriven_only)
        state = self.workers.get(worker)
        if state is None:
            state = self.workers[worker] = Worker(terms, now)
        self._holders.join(worker)
        state.away_since = None
        state.silent_since = now
        state.terms = terms
        state.redriven_only = redriven_only
        self._chooser.join(worker, terms)
        self._update_delivery_order()
        self._check_workers_at = min(self._check_workers_at, now + self._silence_s)
        reported: dict[int, OffsetSet] = {}
        for ticket, records in holds:
            reported.setdefault(ticket, OffsetSet()).add(*records)
            self._reclaim_doubtful_records(state, ticket, records)
        self._give_back_unreported(state, reported)
        self.records.look_ahead(now)

    def _reclaim_doubtful_records(self, worker: Worker, ticket: int, records: Range) -> None:
        """Let a worker keep the records that an earlier leader leased to it under this ticket (rule Q3)."""
        end = min(records.end, void_from(self._truncations, ticket // TICKETS_OF_LOAD))
        for part in list(self.doubtful.within(records.start, max(records.start, end))):
            for offset in range(*part):
                before = self.progress.redeliveries.get(offset)
                if before is not None and before.ticket > ticket:
                    continue  # this ticket is void, and another worker may have the record
                self.doubtful.discard(offset, offset + 1)
                held = worker.held.get(ticket)
                if held is None:
                    entry = before or NEVER_LEASED
                    lease = Lease(ticket, records, entry.failures, entry.deaths, is_fresh=entry.is_fresh)
                    held = worker.held[ticket] = Held(lease, OffsetSet())
                held.left.add(offset, offset + 1)

    def _give_back_unreported(self, worker: Worker, reported: dict[int, OffsetSet]) -> None:
        """Free the records that a worker does not know it has. `reported`: those that it has, by ticket."""
        for held in list(worker.held.values()):
            of_lease = reported.get(held.lease.ticket, OffsetSet())
            for part in list(held.left):
                for missing in list(of_lease.missing(*part)):
                    self._give_back(held, missing)
            self._remove_lease_if_empty(worker, held)

    def disconnect(self, worker: str, now: float) -> None:
        """Note that a worker's stream broke. The worker has AWAY_SECONDS to reconnect."""
        state = self.workers.get(worker)
        if state is not None and state.away_since is None:
            state.away_since = now
            self._check_workers_at = min(self._check_workers_at, now + AWAY_SECONDS)

    def extend_deadlines(self, seconds: float) -> None:
        """Extend the workers' deadlines by `seconds`, in which none could reach this broker (rule Q3)."""
        self._doubtful_until += seconds
        for worker in self.workers.values():
            worker.silent_since += seconds
            if worker.away_since is not None:
                worker.away_since += seconds

    def admit(self, *, redriven_only: bool) -> bool:
        """Register a receive call that has no stream, and return whether it may get messages now."""
        self.records.note_consumer(begin=None, redriven_only=redriven_only)
        self._has_receivers = True
        self._chooser.choose(self.settings)
        if self.settings.is_paused:
            return False
        return self.is_closed or not redriven_only

    def leave(self, worker: str, now_ms: int) -> None:
        """Remove a worker that has finished. Its remaining records are redelivered without a failure."""
        state = self.workers.pop(worker, None)
        self._chooser.leave(worker)
        if state is not None:
            for held in state.held.values():
                tried = AttemptHistory(held.lease.failures, held.lease.deaths)
                for part in list(held.left):
                    held.left.discard(*part)
                    self.outcomes.release(part, tried, now_ms)
        self._update_delivery_order()

    def renew(self, worker: str, now: float) -> bool:
        """Renew all leases of a worker. Return False if `tick` has already expired the worker."""
        state = self.workers.get(worker)
        if state is None:
            return False
        state.silent_since = now
        return True

    @property
    def lease_s(self) -> float:
        """The default duration, in seconds, of a lease that is handed out with a receipt."""
        return self.settings.lease_ms / 1000

    @property
    def _silence_s(self) -> float:
        """The seconds without a ping after which a worker loses its leases."""
        return max(self.lease_s, SILENCE_SECONDS_MIN)

    def is_unlisted(self, worker: str) -> bool:
        """Whether a worker gets no lease yet, because the next leader would not wait for it (rule Q3)."""
        return worker in self._holders.unlisted

    @property
    def ttl_ms(self) -> int:
        """The age at which messages expire, or 0 for never. Dead letters do not expire."""
        return (self.settings.ttl_ms or 0) if self.has_letters else 0

    @property
    def awaits_earlier_workers(self) -> bool:
        """Whether records are doubtful, and workers of an earlier leader may still come for them."""
        return bool(self.doubtful and self._holders.awaited)

    # --- settings and order (rule Q7) -------------------------------------------------------------------

    def follow(self, settings: QueueSettings) -> None:
        """Apply new settings of the queue."""
        self.settings = settings
        self.outcomes.settings = settings
        if of_paused_keys := self.records.follow(settings):
            self._interrupt_holders_behind(OffsetSet(ranges_of(of_paused_keys)))
        self._check_workers_at = 0.0  # leases may be shorter now
        self._update_delivery_order()

    def allow_deferring(self) -> None:
        """Note that deferred records can be stored, and that the caller reads the keys which
        `records` wants.
        """
        if not self._chooser.may_defer:
            self._chooser.may_defer = True
            self._update_delivery_order()

    def _update_delivery_order(self) -> None:
        """Deliver in order if the queue's settings or any one worker ask for it."""
        self.is_in_order = self._chooser.order(self.settings) != "none"
        if self.workers:  # otherwise the placement stays, since the next worker is likely to want the same
            self._chooser.choose(self.settings)

    def take_interrupted(self) -> list[str]:
        """Return, once, the workers whose streams the caller has to end. When they reconnect, they give back
        the successors that they have not begun.
        """
        workers = list(self._interrupted)
        self._interrupted.clear()
        return workers

    def _successors_at(self, worker: Worker, later: Sequence[int]) -> list[tuple[Held, Range]]:
        """Return the parts of a worker's leases that have any of these successors, which are in order."""
        order = self._chooser.current_order
        return [
            (held, Range(*part))
            for held in worker.held.values()
            if held.lease.order == order  # otherwise they may have begun
            for start, end in held.left
            for part in ranges_of(later[bisect_left(later, start) : bisect_left(later, end)])
        ]

    def _recall_successors(self, worker: Worker, settlement: Settlement) -> None:
        """Take back what waits in a worker behind the records that it has just failed or released."""
        answer = self.changes.withdraw_answer()
        assert isinstance(answer, Settled), "it was just concluded"
        later = self.records.busy_behind(OffsetSet(OffsetSet(answer.dead).missing(*settlement.records)))
        successors = self._successors_at(worker, later) if later else []
        for held, part in successors:
            self._give_back(held, part, is_fresh=held.lease.is_fresh)
            self._remove_lease_if_empty(worker, held)
        self.changes.answer_when_stored(answer._replace(recalled=[part for _, part in successors]))

    def _interrupt_holders_behind(self, records: OffsetSet) -> None:
        """Interrupt the workers that hold successors of these records, which have come back or are gone."""
        later = self.records.busy_behind(records)
        for name, worker in self.workers.items() if later else ():
            if self._successors_at(worker, later):
                self._interrupted[name] = None

    def _due_by(self, offset: int, now_ms: int) -> int:
        """Return when a record is to come again at the latest: in an order, once it has expired (rule Q7)."""
        if not (self.is_in_order and self.has_letters) or self.has_redriven(Range(offset, offset + 1)):
            return OFFSET_MAX
        return min(self._expiry_of(offset, self.ttl_ms), now_ms + self.ttl_ms if self.ttl_ms else OFFSET_MAX)

    # --- leases -----------------------------------------------------------------------------------------

    def first_due(self, worker: str, now: float) -> int | None:
        """Return the record that `take_due` would lease to a worker."""
        self.records.turn_to(self._follower(worker))
        return self.records.first_due(now)

    def _follower(self, worker: str) -> str | None:
        """Return a worker's id if it may get successors, and otherwise None."""
        state = self.workers.get(worker)
        is_follower = self.is_in_order and state is not None and self._chooser.takes_successors(state.terms)
        return worker if is_follower else None

    def take(self, worker: str, records_max: int, now: float, end: int | None = None) -> list[Lease]:
        """Lease up to this many records to a worker: first those that are due, then new ones up to `end`.

        A worker that `tick` has expired gets none until it connects again.
        """
        records_max = self._capacity(worker, records_max, now)
        if records_max <= 0:
            return []
        picked = self.records.pick(records_max, now, end, self._follower(worker))
        leases = [self._lease(worker, each, now) for each in picked]
        self.records.look_ahead(now)
        return leases

    def take_due(self, worker: str, records_max: int, now: float, end: int) -> Lease | None:
        """Lease `first_due`, and the records directly behind it and before `end` that may share
        its lease.
        """
        records_max = self._capacity(worker, records_max, now)
        if records_max <= 0:
            return None
        first = self.first_due(worker, now) if self.progress.finished.count else None
        if first is not None and self.has_redriven(Range(first, first + records_max)):
            records_max = 1
        picked = self.records.pick_due(records_max, now, end, self._follower(worker))
        return None if picked is None else self._lease(worker, picked, now)

    def _capacity(self, worker: str, records_max: int, now: float) -> int:
        """Return how many of `records_max` records a worker may get now."""
        state = self.workers.get(worker)
        if state is None or state.away_since is not None:
            return 0
        if not self.records.may_lease:
            return 0
        if worker in self._holders.unlisted or worker in self._interrupted:
            return 0
        if state.redriven_only and not self.records.is_closed:
            return 0  # the group consumes all dead letters, not only redriven ones
        return records_max

    def _lease(self, worker: str, picked: Picked, now: float) -> Lease:
        records, entry = picked
        state = self.workers[worker]
        terms = state.terms
        tried = AttemptHistory(entry.failures, entry.deaths, terms.retries_s, terms.may_dead_letter)
        is_last = self.outcomes.is_last(entry, tried, self._wall_ms(now))
        order = self._chooser.current_order
        slot = None if entry.limit is None else slot_name(entry.limit.key, entry.limit.rate)
        ticket = self.changes.new_ticket()
        lease = Lease(ticket, records, entry.failures, entry.deaths, is_last, order, entry.is_fresh, slot)
        if self.progress.finished.count and self.has_redriven(records):
            lease = lease._replace(is_redriven=True)
        state.held[ticket] = Held(lease, OffsetSet([records]), now)
        return lease

    def has_redriven(self, records: Range) -> bool:
        """Whether a redrive has reopened one of these records in its own topic (rule Q10)."""
        return self.has_letters and any(self.progress.finished.within(*records))

    def _wall_ms(self, at: float) -> int:
        """Convert a time of the monotonic clock to ms since 1970."""
        return round(self._origin_ms + 1000 * at)

    def _attempt_of(self, held: Held, terms: Terms) -> AttemptHistory:
        """Return the history of a lease's records."""
        delivered_ms = self._wall_ms(held.leased_at) if held.leased_at else 0
        return AttemptHistory(
            held.lease.failures, held.lease.deaths, terms.retries_s, delivered_ms=delivered_ms
        )

    # --- outcomes ---------------------------------------------------------------------------------------

    def settle(self, worker: str, settlement: Settlement, now_ms: int) -> None:
        """Accept a worker's outcome. `changes.pop_answers` yields the answer once the outcome is stored."""
        state = self.workers.get(worker)
        held = None if state is None else state.held.get(settlement.ticket)
        if state is None or held is None:  # the lease has ended, so no record is affected (rule Q2)
            self.outcomes.conclude(settlement, [], AttemptHistory(0, 0), now_ms)
        else:
            self._settle_held(state, held, settlement, now_ms)
        if self.records.awaits_outcomes and self._follower(worker) is None:
            self.changes.pending.is_urgent = True  # this worker has no successor to go on with
        may_come_again = settlement.verdict not in (Verdict.ACK, Verdict.EXPIRE)
        if may_come_again and self.is_in_order and state is not None and state.terms.takes_recalls:
            self._recall_successors(state, settlement)

    def _settle_held(self, state: Worker, held: Held, settlement: Settlement, now_ms: int) -> None:
        parts = held.left.pop(settlement.records)
        self._remove_lease_if_empty(state, held)
        tried = self._attempt_of(held, state.terms)
        if settlement.is_unstarted and held.lease.is_fresh:
            tried = tried._replace(is_fresh=True)
        if held.lease.slot is not None:
            is_token_unused = settlement.limit is not None or settlement.verdict is Verdict.EXPIRE
            if parts and is_token_unused:  # rule Q20
                self.parked.refund(parts[0].start)
            if self.parked.count:  # the step that frees the slot claims it for the next record
                self.changes.request_step()
        self.outcomes.conclude(settlement, parts, tried, now_ms)

    def take_back(self, ticket: int, records: Range) -> list[tuple[Range, AttemptHistory]]:
        """Take these records of a lease from their worker, and return them with their history."""
        for worker in self.workers.values():
            held = worker.held.get(ticket)
            if held is not None:
                tried = AttemptHistory(held.lease.failures, held.lease.deaths)
                parts = held.left.pop(records)
                self._remove_lease_if_empty(worker, held)
                return [(part, tried) for part in parts]
        return []

    def _give_back(self, held: Held, records: Range, *, is_fresh: bool = False) -> None:
        held.left.discard(*records)
        tried = AttemptHistory(held.lease.failures, held.lease.deaths, is_fresh=is_fresh)
        self.outcomes.requeue_unstarted(records, tried)

    def _remove_lease_if_empty(self, worker: Worker, held: Held) -> None:
        if not held.left.count:
            worker.held.pop(held.lease.ticket, None)

    # --- time -------------------------------------------------------------------------------------------

    def tick(self, now: float, now_ms: int, partitions: int = 1) -> None:
        """Do what is due: expire workers and receipts, end the wait for an earlier leader's workers, wake
        deferred records, and claim slots. `partitions`: how many the topic has.
        """
        if is_ahead(self._tick_ms, now_ms):
            self._follow_clock_back(self._wall_ms(now), now_ms)
        self._origin_ms = now_ms - 1000 * now
        self._tick_ms = now_ms
        if now >= self._check_workers_at:
            self._expire_workers(now, now_ms)
        for offset, may_dead_letter in self.receipts.pop_expired(now):
            entry = self.changes.latest_redelivery(offset)
            if entry is not None:
                tried = AttemptHistory(entry.failures, entry.deaths, may_dead_letter=may_dead_letter)
                self.outcomes.fail(Range(offset, offset + 1), tried, now_ms, "it was not settled in time")
        is_wait_over = now >= self._doubtful_until or not self._holders.awaited
        if is_wait_over and self.records.may_end_doubt:
            self.records.end_doubt()
        if not self.doubtful and self._holders.awaited:
            self._holders.stop_waiting()
        if self.records.tick(now, now_ms, partitions=partitions):
            self._interrupted.update((name, None) for name, worker in self.workers.items() if worker.held)
        self.parked.tick(now, may_claim=self._may_claim)
        if self.workers:  # cancellations and retention move `next_offset` too
            self.records.look_ahead(now)

    def _follow_clock_back(self, wrong_ms: int, right_ms: int) -> None:
        """Let each wait keep the time that it has left. The coordinator moves its own copy (rule S5)."""
        self.progress.set_clock_back(wrong_ms, right_ms)
        for step in self.changes.unstored_steps():
            move_waits(step.redeliveries, wrong_ms, right_ms)
        self.records.note_changed_due_times()

    def _expire_workers(self, now: float, now_ms: int) -> None:
        """Remove workers that were silent or disconnected for too long, and schedule the next check."""
        self._check_workers_at = now + self._silence_s
        for name, worker in list(self.workers.items()):
            silence_ends = worker.silent_since + self._silence_s
            expires_at = silence_ends
            if worker.away_since is not None:
                expires_at = min(expires_at, worker.away_since + AWAY_SECONDS)
            if now < expires_at:
                self._check_workers_at = min(self._check_workers_at, expires_at)
                continue
            started = self.possibly_started_offsets(worker)
            del self.workers[name]
            self._chooser.leave(name)
            reason = "the lease ran out" if now >= silence_ends else "the worker was lost"
            self._free_dead_workers_records(worker, started, now_ms, reason)
        self._update_delivery_order()

    def _free_dead_workers_records(
        self, worker: Worker, started: OffsetSet, now_ms: int, reason: str
    ) -> None:
        """Free a dead worker's records. Only those that it may have `started` count a failure (rule Q6)."""
        for held in worker.held.values():
            tried = self._attempt_of(held, worker.terms)
            tried = tried._replace(may_dead_letter=worker.terms.may_dead_letter)
            for part in list(held.left):
                for failed in started.within(*part):
                    self.outcomes.fail(failed, tried, now_ms, reason, is_death=True)
                for untouched in started.missing(*part):
                    self._give_back(held, untouched)

    def possibly_started_offsets(self, worker: Worker) -> OffsetSet:
        """Return the records of a worker that do not wait behind its others (rule Q6)."""
        if self.is_in_order:
            return possibly_started_in_order(worker, self.records.key_of)
        return possibly_started(worker)

    def wake_at(self, now: float) -> float | None:
        """The next time at which `tick` or `take` has something to do without any other event.

        Records that are due already do not count: they wait for a worker.
        """
        if self._chooser.is_pending:
            return now
        times = []
        if self.workers:
            times.append(self._check_workers_at)
        if self.records.tick_at is not None:
            times.append(self.records.tick_at)
        if self.records.may_end_doubt:
            times.append(self._doubtful_until if self._holders.awaited else now)
        if self._may_claim and (ask_at := self.parked.ask_at) is not None:
            times.append(ask_at)
        if (deadline := self.receipts.next_deadline) is not None:
            times.append(deadline)
        due_at = self._waiting.first_due_at()
        if due_at is not None and due_at > now:
            times.append(due_at)
        return min(times, default=None)

    # --- storing ----------------------------------------------------------------------------------------

    def plan_holders(self) -> None:
        """Request a step if workers have come or gone."""
        if self._holders.plan(self.workers):
            self.changes.request_step()

    @property
    def is_urgent(self) -> bool:
        """Whether leasing is blocked until the next step is stored, so the step must not be delayed."""
        if self._holders.unlisted or self.changes.rest is not None or self.changes.pending.is_urgent:
            return True
        has_reached_leased_to = self.progress.leased_to <= self.records.next_offset
        return has_reached_leased_to and self.changes.pending.leased_to > 0

    @property
    def does_step_free_records(self) -> bool:
        """Whether certain records can be leased only once the next step is stored: those that come again, are
        woken, ask for a slot, or follow settled records of their keys.
        """
        pending = self.changes.pending
        if pending.redeliveries or pending.moves or (pending.settled and self.records.awaits_outcomes):
            return True
        return pending.is_requested and self.parked.count > 0

    @property
    def may_step_hold_up_others(self) -> bool:
        """Whether other records, or dead letters, may soon have to wait for the next step."""
        if self.records.is_full:
            return True
        pending = self.changes.pending
        return pending.leased_to > 0 or pending.letter_producer is not None

    @property
    def _may_claim(self) -> bool:
        """Whether a slot that this partition gets would be used."""
        return bool(self.workers) and not self.settings.is_paused

    def next_change(self) -> Change | None:
        """Return the next change to store at the coordinator, or None; see `PendingChanges.next_change`."""
        change = self.changes.next_change()
        if change is None or not self._may_claim:
            return change
        self._claims = self.parked.claims(change)
        return change._replace(claims=self._claims) if self._claims else change

    def next_holders_change(self) -> HoldersChange | None:
        """Return what the step of the last `next_change` changes in the stored list of workers."""
        return self._holders.next_change()

    def stored(
        self, now: float, now_ms: int, granted: Sequence[int] = (), waits_ms: Sequence[int] = ()
    ) -> Sequence[Death]:
        """Apply the last `next_change`, which is now durable. Return the messages that have failed for good.

        `granted`, `waits_ms`: the coordinator's answer to the claims of that change.
        """
        step = self.changes.stored()
        self._holders.stored()
        if self._claims:
            self.parked.answered(self._claims, granted, waits_ms, now, now_ms)
            self._claims = ()
        free = self.records.woken_by(step)
        self.records.finish(step.settled)
        for offset, entry in step.redeliveries.items():
            if offset not in self.progress.redeliveries:
                continue  # retention has removed the message meanwhile
            if entry.is_dead:
                self.letters.add(offset, entry)
                self.records.finish([Range(offset, offset + 1)])
            elif entry.is_out or entry.is_cancelled:
                continue  # somebody may still hold it
            elif entry.has_slot and entry.has_rate:  # it was given back with its token
                if self.parked.take_back(offset, now):
                    free.append(offset)
            else:
                free.append(offset)
        if free:
            if self.is_in_order:
                self._interrupt_holders_behind(OffsetSet(ranges_of(sorted(free))))
            self.records.place(free, now, now_ms)
        self.records.advance_next_offset(self.progress.head)
        self._settle_before(self.log_start)
        return step.deaths
