"""The outcomes of leased records: they are settled, retried, or become dead letters (rules Q4 and Q5)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

from millpond.wire.clocks import is_ahead
from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.leases import RETRIES_SECONDS, AttemptHistory, Settled, Settlement, Verdict
from millpond_broker.core.queues.order import SUSPECT_DEATHS
from millpond_broker.core.queues.pending_changes import Cause, Death
from millpond_broker.core.queues.placement.basic import Places
from millpond_broker.core.queues.progress import Limit, Redelivery, stored_due_ms
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings

REPEATED_MAX: Final = 1000
"""The maximum number of records in a range of an outcome that are checked for being a repetition."""
WITHOUT_RIGHT_SECONDS: Final = 60.0
"""The redelivery delay of a record that would be a dead letter, if its worker has no right to make any."""


class Outcomes:
    """Decides what happens to records after their lease has ended."""

    def __init__(self, places: Places, jitter: Callable[[], float], *, has_letters: bool) -> None:
        self.settings: QueueSettings = DEFAULTS
        self._changes = places.changes
        self._waiting = places.waiting
        self._waking = places.waking
        self._jitter = jitter
        self._has_letters = has_letters

    def conclude(
        self, settlement: Settlement, parts: Sequence[Range], tried: AttemptHistory, now_ms: int
    ) -> None:
        """Apply a settlement to `parts`, the records that the caller still held, and queue its answer."""
        dead = [part for part in parts if self._apply_verdict(settlement, part, tried, now_ms)]
        if self._changes.cancelled.count and settlement.verdict not in (Verdict.ACK, Verdict.EXPIRE):
            dead += [each for part in parts for each in self._changes.cancelled.within(*part)]
        if parts == [settlement.records]:
            answer = Settled(settlement.caller, (), (), tuple(dead))
        else:
            answer = self._answer_with_losses(settlement, parts, dead)
        self._changes.pending.answers.append(answer)

    def _answer_with_losses(
        self, settlement: Settlement, parts: Sequence[Range], dead: list[Range]
    ) -> Settled:
        """Return the answer to a caller that no longer held all records of its settlement."""
        gone = OffsetSet(OffsetSet(parts).missing(*settlement.records))
        unknown = [part for lost in gone for part in self._changes.settled_in(lost)]
        for part in unknown:
            gone.discard(*part)
        if settlement.verdict not in (Verdict.ACK, Verdict.EXPIRE):
            dead += unknown  # settled records are not redelivered either
            dead += self._detect_repeated_outcome(settlement.ticket, gone)
        return Settled(settlement.caller, tuple(gone), tuple(unknown), tuple(dead))

    def _detect_repeated_outcome(self, ticket: int, gone: OffsetSet) -> list[Range]:
        """Detect an outcome that is repeated because its answer was lost: its records await redelivery or are
        dead. Remove those records from `gone`, and return the dead ones.
        """
        dead = []
        for start, end in list(gone):
            for offset in range(start, min(end, start + REPEATED_MAX)):
                if offset in self._changes.progress.deferred or offset in self._waking:
                    gone.discard(offset, offset + 1)
                    continue
                known = self._changes.latest_redelivery(offset)
                if known is None or known.ticket <= ticket or known.is_out:
                    continue
                is_here = offset in self._waiting or any(
                    offset in step.redeliveries for step in self._changes.unstored_steps()
                )
                if known.is_dead or known.is_parked or is_here:
                    gone.discard(offset, offset + 1)
                if known.is_dead:
                    dead.append(Range(offset, offset + 1))
        return dead

    def _apply_verdict(
        self, settlement: Settlement, records: Range, tried: AttemptHistory, now_ms: int
    ) -> bool:
        """Settle, release or fail the records as the worker asked. Return whether they are now dead."""
        match settlement.verdict:
            case Verdict.ACK | Verdict.EXPIRE:
                self._changes.settle(records)
                if settlement.verdict is Verdict.EXPIRE:
                    self._changes.pending.expired += records.end - records.start
                return False
            case Verdict.RELEASE if settlement.limit is not None:
                entry = self._released(records, tried, 0)
                self._changes.set_redelivery(records, entry._replace(limit=settlement.limit))
                return False
            case Verdict.RELEASE if settlement.is_unstarted and (
                limit := self._token_of(settlement, records)
            ):
                entry = self._released(records, tried, 0)
                self._changes.set_redelivery(records, entry._replace(limit=limit, has_slot=True))
                return False
            case Verdict.RELEASE:
                self.release(records, tried, now_ms, settlement.delay_s or 0.0)
                return False
        return self.fail(
            records,
            tried._replace(may_dead_letter=settlement.may_dead_letter),
            now_ms,
            settlement.reason,
            delay_s=settlement.delay_s,
            is_last=settlement.verdict is Verdict.REJECT,
        )

    def _token_of(self, settlement: Settlement, records: Range) -> Limit | None:
        """Return the limit of a record that keeps its token, since the next one may be hours away."""
        known = self._changes.progress.redeliveries.get(records.start)
        if known is None or settlement.delay_s or records.end - records.start > 1:
            return None
        return known.limit if known.has_rate and known.has_slot else None

    def fail(
        self,
        records: Range,
        tried: AttemptHistory,
        now_ms: int,
        reason: str,
        *,
        delay_s: float | None = None,
        is_last: bool = False,
        is_death: bool = False,
    ) -> bool:
        """Count a failed attempt, and schedule a retry if one is left. Return whether it was final."""
        retries_s = self._retries_s(tried)
        failures = tried.failures + 1
        deaths = tried.deaths + is_death
        cause: Cause = "lost" if is_death else "rejected" if is_last else "failed"
        first_ms, left_s = self._time_limit(records.start, tried, now_ms)
        is_last = is_last or failures > len(retries_s) or left_s <= 0
        if is_last and is_death and retries_s and tried.deaths < SUSPECT_DEATHS:
            # Another message may have killed the worker. This one gets a last attempt, running alone, unless
            # retries are disabled.
            is_last = False
            deaths = SUSPECT_DEATHS
            delay_s = 0.0
        if is_last and self._may_dead_letter:
            if self._has_dead_letter_right(tried):
                for part in self._changes.cancelled.within(*records):
                    self._changes.settle(part)
                for part in self._changes.cancelled.missing(*records):
                    self._make_dead(Death(part, failures, reason, cause), deaths)
                return True
            delay_s = WITHOUT_RIGHT_SECONDS
        listed_s = retries_s[min(failures, len(retries_s)) - 1] if retries_s else RETRIES_SECONDS[-1]
        ticket = self._changes.new_ticket()
        longest_s = left_s if left_s > 0 else math.inf
        for offset in range(*records):  # jitter, so that records that fail together do not return together
            wait_s = min(longest_s, listed_s * (0.9 + 0.2 * self._jitter())) if delay_s is None else delay_s
            due_ms = stored_due_ms(now_ms + round(1000 * wait_s), now_ms)
            entry = Redelivery(ticket, due_ms, failures, deaths, reason, first_ms=first_ms)
            self._changes.set_redelivery(Range(offset, offset + 1), entry)
        return False

    def _time_limit(self, offset: int, tried: AttemptHistory, now_ms: int) -> tuple[int, float]:
        """Return a failed record's `Redelivery.first_ms`, and the seconds that `give_up_after` leaves it."""
        if self.settings.give_up_after_ms is None:
            return 0, math.inf
        known = self._changes.latest_redelivery(offset)
        first_ms = (known.first_ms if known else 0) or tried.delivered_ms or now_ms
        elapsed_ms: float = now_ms - first_ms
        if is_ahead(first_ms, now_ms):  # one of the two clocks is wrong, so the waits tell the time (rule S5)
            elapsed_ms = 1000 * sum(self._retries_s(tried)[: tried.failures])
        return first_ms, (self.settings.give_up_after_ms - elapsed_ms) / 1000

    def is_last(self, entry: Redelivery, tried: AttemptHistory, now_ms: int) -> bool:
        """Whether a failure of the attempt that is delivered now is certain to be final."""
        limit_ms = self.settings.give_up_after_ms
        is_late = limit_ms is not None and 0 < entry.first_ms <= max(now_ms, entry.due_ms) - limit_ms
        return (
            (is_late or tried.failures >= len(self._retries_s(tried)))
            and self._may_dead_letter
            and self._has_dead_letter_right(tried)
        )

    def _has_dead_letter_right(self, tried: AttemptHistory) -> bool:
        """Whether the holder may fail a record for good. It needs a right only to produce a dead letter."""
        return tried.may_dead_letter or self._changes.progress.is_closed or not self.settings.dead_letter

    @property
    def _may_dead_letter(self) -> bool:
        """Whether records can fail for good. A group that consumes a dead-letter topic retries for ever."""
        return self._has_letters or self._changes.progress.is_closed

    def _retries_s(self, tried: AttemptHistory) -> Sequence[float]:
        if tried.retries_s is not None:
            return tried.retries_s
        of_queue = self.settings.retries_ms
        return RETRIES_SECONDS if of_queue is None else [delay / 1000 for delay in of_queue]

    def _make_dead(self, death: Death, deaths: int) -> None:
        changes, (records, failures, reason, _) = self._changes, death
        changes.pending.deaths.append(death)
        if changes.progress.is_closed:
            changes.settle(records, is_finished=False)  # already a dead letter, which stays where it is
        elif not self.settings.dead_letter:
            changes.settle(records)
            changes.count_dead(records, reason)
        else:
            for offset in range(*records):  # each gets its own ticket, which sets the order of the letters
                entry = Redelivery(changes.new_ticket(), 0, failures, deaths, reason, is_dead=True)
                changes.set_redelivery(Range(offset, offset + 1), entry)

    def give_back(self, records: Range, tried: AttemptHistory) -> None:
        """Let records that no handler has got come again before all others, without counting a failure."""
        self._changes.set_redelivery(records, self._released(records, tried, 0))

    def release(self, records: Range, tried: AttemptHistory, now_ms: int, delay_s: float = 0.0) -> None:
        """Let records come again after a delay and behind those that are due, without counting a failure."""
        entry = self._released(records, tried, now_ms + round(1000 * delay_s))
        self._changes.set_redelivery(records, entry._replace(due_ms=stored_due_ms(entry.due_ms, now_ms)))

    def _released(self, records: Range, tried: AttemptHistory, due_ms: int) -> Redelivery:
        entry = Redelivery(
            self._changes.new_ticket(), due_ms, tried.failures, tried.deaths, is_fresh=tried.is_fresh
        )
        known = self._changes.latest_redelivery(records.start) if records.end - records.start == 1 else None
        if known is not None and not known.is_out:  # ordered delivery leases records before they are due
            entry = entry._replace(due_ms=max(due_ms, known.due_ms), reason=known.reason)
        return entry
