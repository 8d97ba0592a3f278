"""Who works on what: the leader's part of a queue group in one partition (rules Q2 to Q7).

It leases records below the high watermark to workers, and takes their outcomes. What must outlast this leader
is stored by the group's coordinator, step by step: `book` has the next one. Nothing that rests on a change
leaves before that is stored. `now` is seconds of a monotonic clock, `now_ms` the time of day, which is only
stored: a clock that jumps may delay a record, never repeat one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.leases import Held, Lease, Settlement, Terms, Tried, Worker
from millpond_broker.core.queues.letters import Letters
from millpond_broker.core.queues.order import SUSPECT_DEATHS, begun
from millpond_broker.core.queues.outcomes import Outcomes
from millpond_broker.core.queues.pending_changes import Death, PendingChanges
from millpond_broker.core.queues.progress import Change, Progress, Redelivery
from millpond_broker.core.queues.receipts import Receipts
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings
from millpond_broker.core.queues.waiting import Waiting

AWAY_SECONDS: Final = 5.0
"""For a worker whose stream broke to come back, and for all of them after a fail-over."""
SILENCE_SECONDS_MIN: Final = 10.0
"""However short the leases of a queue are: a worker says every 3 or 4 s that it is alive."""
LEADER_LEASE_SECONDS: Final = 5.0
"""How long after an election the previous leader may still grant leases."""
AHEAD_MAX: Final = 20_000
AHEAD_MIN: Final = 200
"""Records that may be leased before the next change is stored."""
AHEAD_SECONDS: Final = 0.2
"""They are only as many as are leased in this time, because after a fail-over they have to wait."""
OPEN_MAX: Final = 10_000
"""Records that are leased or to be leased again. With more, nothing new is leased (rule Q13)."""
REOPENED_MAX: Final = 1_000
"""Reopened records that get a ticket in one step."""


class LeaseTable:
    """One queue group in one partition, for as long as one leadership lasts."""

    def __init__(
        self,
        progress: Progress,
        *,
        load: int,
        epoch_start: int,
        epoch_began: float,
        now: float,
        now_ms: int = 0,
        jitter: Callable[[], float] = lambda: 0.5,
        has_letters: bool = True,
        is_quiet: bool = False,
    ) -> None:
        """`progress`: as loaded, for this object alone. `load`: its number, greater than that of any load
        before. `epoch_start`, `epoch_began`: the offset and the time at which this leadership began. No
        leader before it leased anything from that offset on. `has_letters`: whether records can become dead
        letters, and are none yet. `is_quiet`: no worker can have anything.
        """
        self.book: Final = PendingChanges(progress, load)
        self.letters: Final = Letters(self.book)
        self._doubtful_until = (
            now if is_quiet else max(now, epoch_began + LEADER_LEASE_SECONDS) + AWAY_SECONDS
        )
        # Those that want to settle something may have had no leader for a time.
        self.receipts: Final = Receipts(self.book, now, now_ms, not_before=self._doubtful_until)
        self.waiting: Final = Waiting()
        self.outcomes: Final = Outcomes(self.book, self.waiting, jitter, has_letters=has_letters)
        self.workers: Final[dict[str, Worker]] = {}
        self.settings: QueueSettings = DEFAULTS
        self.has_letters: Final = has_letters
        self._progress = progress
        self.log_start = 0
        self.high_watermark = self._next = max(progress.head, min(progress.leased_to, epoch_start))
        # Maybe in work: workers have some time to come back and say so.
        self.doubtful = OffsetSet(progress.settled.missing(progress.head, self._next))
        for offset, entry in progress.again.items():
            if entry.is_dead or entry.is_out:
                self.doubtful.discard(offset, offset + 1)
        for part in progress.reopened:
            self.doubtful.discard(*part)
        self.is_new = progress.leased_to == 0
        """No worker of the group has ever been here."""
        self.owner: str | None = None
        """The worker that has the partition alone, if its records are leased in order."""
        self.key_of: Callable[[int], object] = lambda _offset: None
        """The key of a record, which is asked for only when something has failed (rule Q7)."""
        self._opened_last = -1
        """The last of the reopened records that have got a ticket."""
        self.members = 0
        """Changes when workers come or go."""
        self.interrupted: dict[str, None] = {}
        """Workers that an administrator has taken something from, in order: they have to connect again."""
        self._look_at = now
        """When the first worker may have been silent or away for too long."""
        self._move_to(self._next)  # records behind it may be settled, by an administrator
        self._ahead = AHEAD_MIN
        self._ahead_since = now, self._next

    # --- the partition --------------------------------------------------------------------------------

    def advance(self, log_start: int, high_watermark: int) -> None:
        """Records between the two may be leased. Those before are gone."""
        self.high_watermark = max(self.high_watermark, high_watermark)
        self.log_start = max(self.log_start, log_start)
        if log_start > self._progress.head:
            gone = OffsetSet(self._progress.settled.missing(self._progress.head, log_start))
            for offset in self.letters.kept if len(self.letters) else ():
                gone.discard(offset, offset + 1)
            if not gone:
                return
            # The coordinator has to know, too: it would keep what it has of these records for ever.
            self.book.pending.settled += gone
            self.letters.drop_before(log_start)
            self._progress.apply(Change([*gone]))
            self._discard_waiting(gone)
            for part in gone:
                self.doubtful.discard(*part)
                self.receipts.end(part)
            self._move_to(log_start)

    def _move_to(self, offset: int) -> None:
        """Records before this offset were leased, or are never going to be."""
        self._next = max(self._next, offset)
        for part in self._progress.settled.within(self._next, OFFSET_MAX):
            if part.start > self._next:
                break
            self._next = part.end

    def _discard_waiting(self, records: OffsetSet) -> None:
        """In order, workers may have messages that wait for one of these: they have to connect again."""
        if self.waiting.discard(records):
            self._interrupt()

    def _interrupt(self) -> None:
        if self.is_in_order:
            self.interrupted.update((name, None) for name, worker in self.workers.items() if worker.held)

    def drop(self, records: OffsetSet) -> None:
        """Settle records regardless of who holds them. The change is about to be stored."""
        self._progress.apply(Change([*records]))
        self._discard_waiting(records)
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
                self._close(worker, held)
        self._move_to(self._progress.head)

    @property
    def is_closed(self) -> bool:
        """Whether the group gets only what was opened again: so it is with dead letters (rule Q10)."""
        return self._progress.is_closed or (not self.has_letters and self.is_new)

    @property
    def unsettled(self) -> int:
        """Records that are leased, or to be leased again. Those that are only to be stored as settled do not
        count: a fast worker would be held up by them.
        """
        progress = self._progress
        settled = progress.settled.count
        settled -= sum(end - start for start, end in progress.settled.within(self._next, OFFSET_MAX))
        return self._next - progress.head - settled - progress.reopened.count - self.book.settling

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
        """A worker comes, or comes back and says what it holds: tickets with ranges, also those whose
        outcome it has sent without an answer. What it had here and does not name never reached it. If it is
        the first one of the group, records before `begin` count as settled. `redriven_only`: of dead letters
        it wants only those that were opened again.
        """
        if self.is_new and begin is not None:
            self.book.pending.settled.append(Range(self._progress.head, max(self._progress.head, begin)))
            self._progress.drop_before(begin)
            self._move_to(begin)
        self.is_new = self.is_new and redriven_only
        known = self.workers.get(worker)
        if known is None:
            known = self.workers[worker] = Worker(terms, now)
            self.members += 1
        known.away_since, known.silent_since = None, now
        known.terms, known.redriven_only = terms, redriven_only
        self._arrange()
        self._look_at = min(self._look_at, now + self.silence_s)
        named: dict[int, OffsetSet] = {}
        for ticket, records in holds:
            named.setdefault(ticket, OffsetSet()).add(*records)
            self._adopt(known, ticket, records)
        for held in list(known.held.values()):
            of_it = named.get(held.lease.ticket, OffsetSet())
            for part in list(held.left):
                for missing in list(of_it.missing(*part)):
                    self._give_back(held, missing)
            self._close(known, held)
        if self.owner == worker:
            self.owner = None  # what it has not named comes first
        self.look_ahead(now)

    def _adopt(self, worker: Worker, ticket: int, records: Range) -> None:
        for part in list(self.doubtful.within(*records)):
            for offset in range(*part):
                before = self._progress.again.get(offset)
                if before is not None and before.ticket > ticket:
                    continue  # leased to another worker since
                self.doubtful.discard(offset, offset + 1)
                held = worker.held.get(ticket)
                if held is None:
                    failures, deaths = (0, 0) if before is None else (before.failures, before.deaths)
                    lease = Lease(ticket, records, failures, deaths)
                    held = worker.held[ticket] = Held(lease, OffsetSet())
                held.left.add(offset, offset + 1)

    def disconnect(self, worker: str, now: float) -> None:
        """Its stream broke. It has AWAY_SECONDS to come back."""
        if (known := self.workers.get(worker)) is not None and known.away_since is None:
            known.away_since = now
            self._look_at = min(self._look_at, now + AWAY_SECONDS)

    def stood_still(self, seconds: float) -> None:
        """Discount `seconds` during which no worker could reconnect or be heard (rule Q3)."""
        self._doubtful_until += seconds
        for worker in self.workers.values():
            worker.silent_since += seconds
            if worker.away_since is not None:
                worker.away_since += seconds

    def admit(self, *, redriven_only: bool) -> bool:
        """Admit a caller without a stream. Return whether it can get messages, as in `connect` and `take`."""
        self.is_new = self.is_new and redriven_only
        return not self.settings.is_paused and (self.is_closed or not redriven_only)

    def leave(self, worker: str, now_ms: int) -> None:
        """It is done: what it still has comes again at once, without a failure."""
        known = self.workers.pop(worker, None)
        self.members += 1
        for held in [] if known is None else known.held.values():
            for part in list(held.left):
                self._give_back(held, part, now_ms)
        self._arrange()

    def renew(self, worker: str, now: float) -> bool:
        """It is alive, and works on all that it holds. False: `tick` has given it up."""
        if (known := self.workers.get(worker)) is None:
            return False
        known.silent_since = now
        return True

    @property
    def lease_s(self) -> float:
        """How long a message belongs to the holder of its receipt."""
        return self.settings.lease_ms / 1000

    @property
    def silence_s(self) -> float:
        """For how long a worker may be silent. It renews all that it holds at once, every few seconds."""
        return max(self.lease_s, SILENCE_SECONDS_MIN)

    # --- order (rule Q7) ------------------------------------------------------------------------------

    @property
    def is_in_order(self) -> bool:
        """Whether one worker at a time has the partition, and gets its records in the order of offsets."""
        return self.waiting.is_in_order

    def follow(self, settings: QueueSettings) -> None:
        """The queue's settings have changed."""
        for name, worker in self.workers.items():
            if worker.terms.order_with(settings.order) != worker.terms.order_with(self.settings.order):
                self.interrupted[name] = None  # it forgets what waits for its turn in the old order
        self.settings = self.outcomes.settings = settings
        self._look_at = 0.0  # leases may be shorter now
        self._arrange()

    def _arrange(self) -> None:
        """If one worker wants order, all get it."""
        wants_order = any(worker.terms.is_in_order for worker in self.workers.values())
        self.waiting.sort(in_order=wants_order or self.settings.order != "none")

    @property
    def is_free(self) -> bool:
        """Whether another worker can have the partition: nothing is leased, or about to be given back."""
        return self._is_free_for(None)

    def has_waiting(self, until: float) -> bool:
        """Whether a worker has a record that it does not begin before this time: it may keep it for hours."""
        return any(
            held.begins_at > until for worker in self.workers.values() for held in worker.held.values()
        )

    def is_held_up(self, name: str) -> bool:
        """Whether a worker has records that stand behind one that it does not have any more."""
        worker, first = self.workers.get(name), self.waiting.first()
        if worker is None or first is None:
            return False
        return any(held.lease.records.end > first[0] for held in worker.held.values())

    def _is_free_for(self, one: Worker | None) -> bool:
        if self.doubtful or len(self.receipts) or self._is_giving_back:
            return False
        return not any(worker.held for worker in self.workers.values() if worker is not one)

    @property
    def _is_giving_back(self) -> bool:
        return any(step.again for step in self.book.unstored())

    def _room_in_order(self, name: str, worker: Worker, now: float) -> int:
        """How many records a worker can get now."""
        if self.owner != name and not self._is_free_for(worker):
            return 0
        self.owner = name
        if worker.terms.order_with(self.settings.order) != "none":
            return OPEN_MAX
        # It knows no order, but keeps it if it has one record at a time.
        first = self.waiting.first()
        is_due = first is None or first[1] <= now
        return 1 if is_due and not worker.held and not self._is_giving_back else 0

    # --- leases ---------------------------------------------------------------------------------------

    @property
    def next_offset(self) -> int:
        """The first record that was never leased."""
        return self._next

    def has_due(self, now: float) -> bool:
        """Whether records are to be leased again now."""
        first = self.waiting.first()
        return first is not None and (self.is_in_order or first[1] <= now)

    def available(self, now: float) -> int:
        """How many records can be leased now, about."""
        if self.settings.is_paused:
            return 0
        again = len(self.waiting) if self.has_due(now) else 0
        if self.is_closed:
            return again
        return again + max(0, min(self._leasable_to - self._next, OPEN_MAX - self.unsettled))

    @property
    def _leasable_to(self) -> int:
        return min(self.high_watermark, self._progress.leased_to)

    def take(self, worker: str, records_max: int, now: float, end: int | None = None) -> list[Lease]:
        """Lease up to this many records to a worker: first those whose retry is due, then new ones up to
        `end`. A worker that `tick` has given up has to connect again.
        """
        known = self.workers.get(worker)
        if known is None or known.away_since is not None or self.settings.is_paused:
            return []
        if known.redriven_only and not self.is_closed:
            return []  # the group works on all dead letters, which is another job
        if self.is_in_order:
            records_max = min(records_max, self._room_in_order(worker, known, now))
        leases, order = [], known.terms.order_with(self.settings.order)
        for records, entry, wait_s in self.pick(records_max, now, end):
            tried = Tried(entry.failures, entry.deaths, known.terms.retries_s, known.terms.may_bury)
            is_last = self.outcomes.is_last(tried)
            ticket = self.book.new_ticket()
            lease = Lease(ticket, records, entry.failures, entry.deaths, wait_s, is_last, order)
            known.held[lease.ticket] = Held(lease, OffsetSet([records]), now + wait_s)
            leases.append(lease)
        self.look_ahead(now)
        return leases

    def pick(
        self, records_max: int, now: float, end: int | None
    ) -> Iterator[tuple[Range, Redelivery, float]]:
        """Records that belong to nobody, with what is known of them, and for how long they have to wait."""
        while records_max > 0 and self.has_due(now):
            offset, due_at = self.waiting.pop()
            entry = self._progress.again.get(offset)
            if entry is not None:  # it was not dropped from the log meanwhile
                yield Range(offset, offset + 1), entry, max(0.0, due_at - now)
                records_max -= 1
        room = min(records_max, OPEN_MAX - self.unsettled)
        if room <= 0 or self.is_closed:
            return
        end = min(self._leasable_to if end is None else end, self._next + room, self._leasable_to)
        for settled in self._progress.settled.within(self._next, end):
            end = settled.start
            break
        if end > self._next:
            records = Range(self._next, end)
            self._move_to(end)
            yield records, Redelivery(0), 0.0

    def look_ahead(self, now: float) -> None:
        """Have it stored how far records may be leased, before that is reached."""
        if self._progress.reopened:
            self._open_again()
        if self.is_closed:
            return
        soon = max(step.leased_to for step in self.book.unstored())
        if self._next + self._ahead // 2 > max(self._progress.leased_to, soon):
            since, leased = self._ahead_since
            pace = (self._next - leased) / max(now - since, 0.001)
            is_reached = self._next >= self._progress.leased_to
            wanted = max(int(pace * AHEAD_SECONDS), 2 * self._ahead if is_reached else 0)
            self._ahead = max(AHEAD_MIN, min(wanted, AHEAD_MAX))
            self._ahead_since = now, self._next
            self.book.pending.leased_to = self._next + self._ahead

    def _open_again(self) -> None:
        """Reopened records get tickets before they are leased, which make those of their first lives void."""
        room = min(REOPENED_MAX, OPEN_MAX - self.unsettled)
        if len(self.waiting) >= REOPENED_MAX or any(
            self._opened_last in step.again for step in self.book.unstored()
        ):
            return
        for start, end in self._progress.reopened:
            if room <= 0:
                break
            records = Range(start, min(end, start + room))
            self.book.again(records, Redelivery(self.book.new_ticket()))
            room -= records.end - records.start
            self._opened_last = records.end - 1

    # --- outcomes -------------------------------------------------------------------------------------

    def settle(self, worker: str, settlement: Settlement, now_ms: int) -> None:
        """Take an outcome. `book.answers` has what became of it once it is stored."""
        known = self.workers.get(worker)
        held = None if known is None else known.held.get(settlement.ticket)
        parts = [] if held is None else list(held.left.within(*settlement.records))
        tried = Tried(0, 0)
        if known is not None and held is not None:
            tried = Tried(held.lease.failures, held.lease.deaths, known.terms.retries_s)
            for part in parts:
                held.left.discard(*part)
            self._close(known, held)
        self.outcomes.conclude(settlement, parts, tried, now_ms)

    def take_back(self, ticket: int, records: Range) -> list[tuple[Range, Tried]]:
        """Workers have records of this ticket no more. Return them."""
        found = []
        for worker in self.workers.values():
            if (held := worker.held.get(ticket)) is not None:
                tried = Tried(held.lease.failures, held.lease.deaths)
                found += [(part, tried) for part in held.left.within(*records)]
                for part, _ in found:
                    held.left.discard(*part)
                self._close(worker, held)
                break
        return found

    def _give_back(self, held: Held, records: Range, due_ms: int = 0) -> None:
        held.left.discard(*records)
        self.outcomes.give_back(records, Tried(held.lease.failures, held.lease.deaths), due_ms)

    def _close(self, worker: Worker, held: Held) -> None:
        if not held.left:
            worker.held.pop(held.lease.ticket, None)

    # --- time -----------------------------------------------------------------------------------------

    def tick(self, now: float, now_ms: int) -> None:
        """End the leases of workers that are gone or silent, and the wait for those of the leader before."""
        if now >= self._look_at:
            self._end_leases(now, now_ms)
        for offset in self.receipts.late(now):
            may_bury = offset not in self.receipts.not_to_bury
            self.receipts.not_to_bury.discard(offset)
            if (entry := self.book.latest(offset)) is not None:
                tried = Tried(entry.failures, entry.deaths, may_bury=may_bury)
                self.outcomes.fail(Range(offset, offset + 1), tried, now_ms, "it was not settled in time")
        if self.doubtful and now >= self._doubtful_until:
            for part in self.doubtful:
                for offset in range(*part):
                    before = self._progress.again.get(offset, Redelivery(0))
                    self.book.pending.again[offset] = before._replace(ticket=self.book.new_ticket())
            self.doubtful = OffsetSet()
        if self._progress.reopened and self.workers:
            self.look_ahead(now)

    def _end_leases(self, now: float, now_ms: int) -> None:
        """Every worker is looked at, but only when the first one may be due."""
        self._look_at = now + self.silence_s
        for name, worker in list(self.workers.items()):
            ends = worker.silent_since + self.silence_s
            if worker.away_since is not None:
                ends = min(ends, worker.away_since + AWAY_SECONDS)
            if now < ends:
                self._look_at = min(self._look_at, ends)
                continue
            del self.workers[name]
            self.members += 1
            is_silent = now >= worker.silent_since + self.silence_s
            self._died(worker, now_ms, "the lease ran out" if is_silent else "the worker was lost")
        self._arrange()

    def _died(self, worker: Worker, now_ms: int, reason: str) -> None:
        """Only records that it can have begun count an attempt (rule Q6)."""
        can_have_begun = self._begun(worker, now_ms)
        for held in worker.held.values():
            tried = Tried(
                held.lease.failures, held.lease.deaths, worker.terms.retries_s, worker.terms.may_bury
            )
            for part in list(held.left):
                for failed in can_have_begun.within(*part):
                    self.outcomes.fail(failed, tried, now_ms, reason, is_death=True)
                for untouched in can_have_begun.missing(*part):
                    self._give_back(held, untouched)

    def _begun(self, worker: Worker, now_ms: int) -> OffsetSet:
        if self.is_in_order:
            is_strict = "strict" in (self.settings.order, worker.terms.order)
            offsets = begun(worker, self.book.latest, self.key_of, is_strict=is_strict, now_ms=now_ms)
            return OffsetSet((offset, offset + 1) for offset in offsets)
        found, count, has_suspect = OffsetSet(), worker.terms.concurrency, False
        for held in worker.held.values():
            for start, end in held.left:
                if held.lease.deaths >= SUSPECT_DEATHS:  # they run one at a time
                    end = start if has_suspect else start + 1  # noqa: PLW2901 - the others cannot have begun
                    has_suspect = True
                begun_to = min(end, start + count)
                found.add(start, begun_to)
                count -= max(0, begun_to - start)
        return found

    def wake_at(self, now: float) -> float | None:
        """When `tick` or `take` has something to do by the passing of time alone. Records that are due
        already wait for a worker instead.
        """
        times = [self._look_at] if self.workers else []
        if self.doubtful:
            times.append(self._doubtful_until)
        if (deadline := self.receipts.next_deadline) is not None:
            times.append(deadline)
        if (first := self.waiting.first()) is not None and first[1] > now:
            times.append(first[1])
        return min(times, default=None)

    # --- storing --------------------------------------------------------------------------------------

    @property
    def is_urgent(self) -> bool:
        """Whether messages wait for the next step: no other outcomes are waited for then."""
        return self.book.pending.leased_to > 0 and self._progress.leased_to <= self._next

    def changes(self) -> Change | None:
        """The next step to store: see `PendingChanges.changes`."""
        return self.book.changes()

    def stored(self, now: float, now_ms: int) -> Sequence[Death]:
        """The step that `changes` returned is durable. Return which messages have failed for good."""
        step = self.book.stored()
        for offset, entry in step.again.items():
            if offset not in self._progress.again:  # retention has removed the message meanwhile
                self._interrupt()
                continue
            if entry.is_dead:
                self.letters.add(offset, entry)
            elif not entry.is_out:
                self.waiting.add(offset, now + (entry.due_ms - now_ms) / 1000)
        self._move_to(self._progress.head)
        self.advance(self.log_start, self.high_watermark)
        return step.deaths
