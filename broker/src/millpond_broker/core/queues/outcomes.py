"""The outcomes of leased records: they are settled, retried, or become dead letters (rules Q4 to Q6).

The caller has already taken the records from their holder. This module only adds changes to the next step; a
record that comes again is placed once that step is stored.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

from millpond.wire.clocks import is_ahead
from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.available_records import AvailableRecords
from millpond_broker.core.queues.leases import RETRIES_SECONDS, AttemptHistory, Settled, Settlement, Verdict
from millpond_broker.core.queues.pending_changes import Cause, Death, PendingChanges
from millpond_broker.core.queues.progress import UNTIL_RESUMED_MS, Limit, Redelivery, stored_due_ms
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings
from millpond_broker.core.queues.started import SUSPECT_DEATHS

REPEATED_MAX: Final = 1000
"""How many records of each range are checked for whether their outcome is a repetition."""
WITHOUT_RIGHT_SECONDS: Final = 60.0
"""The redelivery delay of a record that would be a dead letter, if its worker has no right to make any."""
EXPIRY_MARGIN_MS: Final = 500
"""A record comes again this long after it has expired, so that a worker whose clock is behind agrees."""
_DONE: Final = (Verdict.ACK, Verdict.EXPIRE)
"""The verdicts after which a worker does not expect the records to come again."""


class Outcomes:
    """Decides what happens to records after their lease has ended."""

    def __init__(
        self,
        changes: PendingChanges,
        records: AvailableRecords,
        jitter: Callable[[], float],
        due_by: Callable[[int, int], int],
        *,
        has_letters: bool,
    ) -> None:
        """`jitter`: returns a random number from 0 to 1. `due_by`: given an offset and the time, returns when
        that record is to come again at the latest. `has_letters`: False in a dead-letter topic.
        """
        self.settings: QueueSettings = DEFAULTS
        self._changes = changes
        self._records = records
        self._due_by = due_by
        self._jitter = jitter
        self._has_letters = has_letters
        self._done = 0
        self._failed = 0
        self._last_reason = ""

    def take_counts(self) -> tuple[int, int, str]:
        """Return how many attempts have succeeded and failed since the last call, and the latest reason."""
        counts = self._done, self._failed, self._last_reason
        self._done = self._failed = 0
        return counts

    def conclude(
        self, settlement: Settlement, parts: Sequence[Range], tried: AttemptHistory, now_ms: int
    ) -> None:
        """Apply a settlement to `parts`, the records that the caller still held, and queue its answer."""
        dead = [part for part in parts if self._apply_verdict(settlement, part, tried, now_ms)]
        if self._changes.cancelled.count and settlement.verdict not in _DONE:
            # Cancelled records do not come again either, so an ordered worker must not wait for them.
            for part in parts:
                dead += self._changes.cancelled_in(part)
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
        if settlement.verdict not in _DONE:
            dead += unknown  # settled records are not redelivered either
            dead += self._detect_repeated_outcome(settlement.ticket, gone)
        return Settled(settlement.caller, tuple(gone), tuple(unknown), tuple(dead))

    def _detect_repeated_outcome(self, ticket: int, gone: OffsetSet) -> list[Range]:
        """Find the records of `gone` whose outcome the caller only repeats, because the answer was lost.

        Those records await redelivery or are dead, and no other worker has them. Remove them from `gone`, and
        return the dead ones.
        """
        dead = []
        for start, end in list(gone):
            for offset in range(start, min(end, start + REPEATED_MAX)):
                if offset in self._changes.progress.deferred or self._records.is_waking(offset):
                    gone.discard(offset, offset + 1)
                    continue
                entry = self._changes.latest_redelivery(offset)
                if entry is None or entry.ticket <= ticket:
                    continue  # no outcome was applied under this ticket
                if entry.is_out:
                    continue  # the holder of a receipt has the record
                if entry.is_dead:
                    gone.discard(offset, offset + 1)
                    dead.append(Range(offset, offset + 1))
                elif entry.is_parked or self._awaits_lease(offset):
                    gone.discard(offset, offset + 1)
        return dead

    def _awaits_lease(self, offset: int) -> bool:
        """Whether a record is placed, or will be placed once its `Redelivery` is stored."""
        if self._records.awaits_lease(offset):
            return True
        return any(offset in step.redeliveries for step in self._changes.unstored_steps())

    def _apply_verdict(
        self, settlement: Settlement, records: Range, tried: AttemptHistory, now_ms: int
    ) -> bool:
        """Settle, release or fail the records as the worker asked. Return whether they are now dead."""
        match settlement.verdict:
            case Verdict.ACK | Verdict.EXPIRE:
                self._changes.settle(records)
                if settlement.verdict is Verdict.EXPIRE:
                    self._changes.pending.expired += records.end - records.start
                else:
                    self._done += records.end - records.start
                return False
            case Verdict.RELEASE:
                if settlement.limit is not None:  # the records are parked until they get a slot
                    entry = self._released(records, tried, 0)
                    self._changes.set_redelivery(records, entry._replace(limit=settlement.limit))
                elif (limit := self._limit_of_kept_token(settlement, records)) is not None:
                    entry = self._released(records, tried, 0)
                    self._changes.set_redelivery(records, entry._replace(limit=limit, has_slot=True))
                else:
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

    def _limit_of_kept_token(self, settlement: Settlement, records: Range) -> Limit | None:
        """Return the limit of a released record that keeps its slot and its token, or None (rule Q20).

        One that is given back unstarted and without a delay keeps them, since the next token may be hours
        away.
        """
        if not settlement.is_unstarted or settlement.delay_s:
            return None
        entry = self._changes.progress.redeliveries.get(records.start)
        if entry is None or records.end - records.start > 1:
            return None
        return entry.limit if entry.has_rate and entry.has_slot else None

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
        """Count a failed attempt, and schedule a retry if one is left. Return whether the failure was final.

        `delay_s`: the wait before the retry; None: from the list of retries. `is_last`: the worker has
        rejected the records. `is_death`: the worker was lost.
        """
        retries_s = self._retries_s(tried)
        self._failed += records.end - records.start
        self._last_reason = reason
        failures = tried.failures + 1
        deaths = tried.deaths + is_death
        cause = _cause_of(is_death=is_death, is_rejected=is_last)
        first_ms, left_s = self._time_limit(records.start, tried, now_ms)
        is_used_up = failures > len(retries_s) or left_s <= 0
        is_final = is_last or is_used_up
        may_be_innocent = is_death and tried.deaths < SUSPECT_DEATHS
        if is_final and may_be_innocent and retries_s:
            # Another message may have killed the worker. This one gets a last attempt as a suspect, which
            # runs alone, unless retries are disabled (rule Q6).
            is_final = False
            deaths = SUSPECT_DEATHS
        if may_be_innocent:  # the retry delays are for failures of the message itself
            delay_s = 0.0
        if is_final and self._has_letters and self.settings.on_dead == "pause":  # rule Q26
            ticket = self._changes.new_ticket()
            entry = Redelivery(ticket, UNTIL_RESUMED_MS, failures, deaths, reason, first_ms=first_ms)
            self._changes.set_redelivery(records, entry)
            return False
        if is_final and self._may_dead_letter:
            if self._has_dead_letter_right(tried):
                for part in self._changes.cancelled_in(records):  # they get no dead letter
                    self._changes.settle(part)
                for part in self._changes.cancelled.missing(*records):
                    self.make_dead(Death(part, failures, reason, cause), deaths)
                return True
            delay_s = WITHOUT_RIGHT_SECONDS
        # A record that cannot fail for good goes on with the last wait of the list.
        listed_s = RETRIES_SECONDS[-1]
        if retries_s:
            listed_s = retries_s[min(failures, len(retries_s)) - 1]
        longest_s = left_s if left_s > 0 else math.inf
        ticket = self._changes.new_ticket()
        for offset in range(*records):
            wait_s = delay_s
            if wait_s is None:  # with jitter, so that records that fail together do not return together
                wait_s = min(longest_s, listed_s * (0.9 + 0.2 * self._jitter()))
            due_ms = self._due_ms(offset, wait_s, now_ms)
            entry = Redelivery(ticket, due_ms, failures, deaths, reason, first_ms=first_ms)
            self._changes.set_redelivery(Range(offset, offset + 1), entry)
        return False

    def _due_ms(self, offset: int, wait_s: float, now_ms: int) -> int:
        """Return the `Redelivery.due_ms` of a record that is to wait this long."""
        due_ms = now_ms + round(1000 * wait_s)
        if wait_s > EXPIRY_MARGIN_MS / 1000:
            due_ms = min(due_ms, max(now_ms, self._due_by(offset, now_ms)) + EXPIRY_MARGIN_MS)
        return stored_due_ms(due_ms, now_ms)

    def _time_limit(self, offset: int, tried: AttemptHistory, now_ms: int) -> tuple[int, float]:
        """Return a failed record's `Redelivery.first_ms`, and the seconds that `give_up_after` leaves it."""
        if self.settings.give_up_after_ms is None:
            return 0, math.inf
        entry = self._changes.latest_redelivery(offset)
        stored_first_ms = 0 if entry is None else entry.first_ms
        first_ms = stored_first_ms or tried.delivered_ms or now_ms
        elapsed_ms: float = now_ms - first_ms
        if is_ahead(first_ms, now_ms):  # one of the two clocks is wrong, so the waits tell the time (rule S5)
            elapsed_ms = 1000 * sum(self._retries_s(tried)[: tried.failures])
        return first_ms, (self.settings.give_up_after_ms - elapsed_ms) / 1000

    def is_last(self, entry: Redelivery, tried: AttemptHistory, now_ms: int) -> bool:
        """Whether a failure of the attempt that is delivered now is certain to be final."""
        limit_ms = self.settings.give_up_after_ms
        is_out_of_time = limit_ms is not None and 0 < entry.first_ms <= max(now_ms, entry.due_ms) - limit_ms
        if is_out_of_time or tried.failures >= len(self._retries_s(tried)):
            return self._may_dead_letter and self._has_dead_letter_right(tried)
        return False

    def _has_dead_letter_right(self, tried: AttemptHistory) -> bool:
        """Whether the holder may fail a record for good. It needs a right only to produce a dead letter."""
        if tried.may_dead_letter:
            return True
        return (
            self._changes.progress.is_closed or not self.settings.dead_letter
        )  # no letter would be produced

    @property
    def _may_dead_letter(self) -> bool:
        """Whether records can fail for good. A group that consumes a dead-letter topic retries for ever."""
        return self._has_letters or self._changes.progress.is_closed

    def _retries_s(self, tried: AttemptHistory) -> Sequence[float]:
        """Return the waits before retries: the holder's, or else the queue's, or else the default ones."""
        if tried.retries_s is not None:
            return tried.retries_s
        if self.settings.retries_ms is None:
            return RETRIES_SECONDS
        return [delay_ms / 1000 for delay_ms in self.settings.retries_ms]

    def make_dead(self, death: Death, deaths: int) -> None:
        """Store a final failure. `deaths`: how many of the attempts ended with the death of a worker."""
        changes = self._changes
        records, failures, reason, _ = death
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

    def requeue_unstarted(self, records: Range, tried: AttemptHistory) -> None:
        """Let records that no handler has got come again before all others, without counting a failure."""
        self._changes.set_redelivery(records, self._released(records, tried, 0))

    def release(self, records: Range, tried: AttemptHistory, now_ms: int, delay_s: float = 0.0) -> None:
        """Let records come again after a delay and behind those that are due, without counting a failure."""
        due_ms = self._due_ms(records.start, delay_s, now_ms)
        self._changes.set_redelivery(records, self._released(records, tried, due_ms))

    def _released(self, records: Range, tried: AttemptHistory, due_ms: int) -> Redelivery:
        """Return the `Redelivery` of records that come again without a further failure."""
        entry = Redelivery(
            self._changes.new_ticket(), due_ms, tried.failures, tried.deaths, is_fresh=tried.is_fresh
        )
        if records.end - records.start == 1:  # a record that has failed before is leased alone
            before = self._changes.latest_redelivery(records.start)
            if before is not None and not before.is_out:
                entry = entry._replace(reason=before.reason)
        return entry


def _cause_of(*, is_death: bool, is_rejected: bool) -> Cause:
    if is_death:
        return "lost"
    return "rejected" if is_rejected else "failed"
