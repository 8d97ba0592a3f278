"""A leader's stored state of a queue, its changes not stored yet, and the answers that wait (rule Q1).

Changes are gathered in `pending`. `next_change` makes the next *step* of them, and `stored` reports that the
step is durable. One step is stored at a time. Only then does `progress` change, and are the step's answers
sent. The exceptions change `progress` at once: moves, and the settling of records that must not be leased
meanwhile.

The lease table and its parts write to the steps directly. All other modules use the methods of
`PendingChanges`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from itertools import chain, starmap
from typing import Final, Literal, NamedTuple

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.deferred.page import (
    OTHER_REASONS,
    REASONS_MAX,
)
from millpond_broker.core.queues.deferred.page import REASON_CHARACTERS_MAX as COUNTED_CHARACTERS_MAX
from millpond_broker.core.queues.leases import Answer
from millpond_broker.core.queues.progress import (
    Change,
    LetterProducer,
    Move,
    Progress,
    Redelivery,
    redelivery_of,
)

TICKETS_OF_LOAD: Final = 1 << 32
"""A ticket is the number of its load times this, plus a count. So tickets also grow from leader to leader."""
REASON_CHARACTERS_MAX: Final = 1000
"""Longer reasons are shortened."""
STEP_CHARACTERS_MAX: Final = 40_000
"""The maximum number of characters of reasons in one step, which has to fit in one record of the
coordinator's log.
"""
STEP_RECORDS_MAX: Final = 4_000
"""The maximum number of redeliveries in one step, and of moves."""
NEVER_RAN_MAX: Final = 1000
"""How many cancelled records are remembered as never begun, for callers that wait or ask again."""


Cause = Literal["failed", "rejected", "lost"]
"""Why a message died: its last attempt failed, its worker rejected it, or its worker was lost."""


class Death(NamedTuple):
    """A range of messages that have failed for good, with the number of attempts and the last reason."""

    records: Range
    attempts: int
    reason: str
    cause: Cause = "failed"


@dataclass(slots=True, eq=False)
class Step:
    """Changes that are stored together, and the answers that wait for them. The fields without a description
    are those of `Change`.
    """

    settled: list[Range] = field(default_factory=list)
    redeliveries: dict[int, Redelivery] = field(default_factory=dict)
    answers: list[Answer] = field(default_factory=list)
    """What is sent to callers once the step is stored."""
    leased_to: int = 0
    letter_producer: LetterProducer | None = None
    reopened: OffsetSet = field(default_factory=OffsetSet)
    finished: list[Range] = field(default_factory=list)
    expired: int = 0
    dead: dict[str, int] = field(default_factory=dict)
    is_closed: bool = False
    deaths: list[Death] = field(default_factory=list)
    """Messages that failed for good in this step, to be reported to any listener."""
    settling: int = 0
    """The number of records that were settled with `PendingChanges.settle`."""
    rejected: int = 0
    """How many of the settled records the queue's filter has rejected."""
    is_requested: bool = False
    """Whether the step is to be stored even without changes, to ask for slots or to list workers."""
    is_urgent: bool = False
    """Whether a worker may be idle until the step is stored."""
    moves: list[Move] = field(default_factory=list)
    finished_from: int = 0
    cancelled: list[Range] = field(default_factory=list)

    def __bool__(self) -> bool:
        """Whether the step has to be stored."""
        # The other fields are only ever set together with one of these.
        return bool(
            self.is_requested
            or self.moves
            or self.settled
            or self.redeliveries
            or self.answers
            or self.leased_to
            or self.letter_producer
            or self.reopened
            or self.expired
        )

    def add_settled(self, records: Range) -> None:
        """Add settled records. If they directly follow the last ones, both become one range."""
        if self.settled and self.settled[-1].end == records.start:
            self.settled[-1] = Range(self.settled[-1].start, records.end)
        else:
            self.settled.append(records)

    def split(self) -> Step | None:
        """If this step is too large, take its first moves and redeliveries out, and return them as a step.

        Return None if it fits. The answers stay here, so they wait for the last part.
        """
        first = Step(leased_to=self.leased_to, moves=self.moves[:STEP_RECORDS_MAX])
        characters = 0
        if len(self.moves) <= STEP_RECORDS_MAX:  # no redelivery is stored before a move
            for offset, entry in self.redeliveries.items():
                characters += len(entry.reason)
                if len(first.redeliveries) >= STEP_RECORDS_MAX or characters > STEP_CHARACTERS_MAX:
                    break
                first.redeliveries[offset] = entry
            else:
                return None
        del self.moves[:STEP_RECORDS_MAX]
        for offset in first.redeliveries:
            del self.redeliveries[offset]
        self.leased_to = 0
        return first

    def change(self) -> Change:
        """The part of the step that the coordinator stores."""
        return Change(
            tuple(self.settled),
            tuple(self.redeliveries.items()),
            self.leased_to,
            self.letter_producer,
            tuple(self.reopened),
            tuple(self.finished),
            self.expired,
            tuple(self.dead.items()),
            self.is_closed,
            moves=tuple(self.moves),
            finished_from=self.finished_from,
            cancelled=tuple(self.cancelled),
        )


class PendingChanges:
    """A leader's copy of a queue's stored `progress`, and the changes that the coordinator has yet to store:
    the step in flight (`storing`), perhaps its remainder (`rest`), and the next step (`pending`).
    """

    def __init__(self, progress: Progress, load: int) -> None:
        self.progress: Final = progress
        self.pending = Step()
        self.storing: Step | None = None
        self.rest: Step | None = None
        """What is left of changes that were too many for one step. New changes go to `pending` instead, or
        the answers in here might wait for ever.
        """
        self.answers: Final[deque[Answer]] = deque()
        """Answers whose steps are stored, ready to be sent to their callers."""
        self.settling = 0
        """The number of records whose settlement is not stored yet: the sum of `Step.settling`."""
        self.cancelled: Final = OffsetSet(
            (offset, offset + 1) for offset, entry in progress.redeliveries.items() if entry.is_cancelled
        )
        """Records that were cancelled while somebody may have held them, until their settlement is stored."""
        self.may_finish: Final = OffsetSet()
        """Those of them whose holders are not told to stop, since a purge interrupts no handler."""
        self.never_ran: Final[dict[int, None]] = {}
        """The latest records that were settled by a cancellation before any handler had begun them."""
        self._ticket = load * TICKETS_OF_LOAD
        """The last ticket that was given out."""

    def new_ticket(self) -> int:
        """Return a ticket that is greater than all earlier ones (rule Q2)."""
        self._ticket += 1
        return self._ticket

    # --- what is to be stored -------------------------------------------------------------------------

    def request_step(self) -> None:
        """Have the next step stored even if it has no changes, since it carries claims or a list
        of workers.
        """
        self.pending.is_requested = True

    def answer_when_stored(self, answer: Answer) -> None:
        """Have `pop_answers` yield this answer once all changes so far are stored."""
        self.pending.answers.append(answer)

    def withdraw_answer(self) -> Answer:
        """Take back the answer that was just added, for a caller that waits for the step in its own way."""
        return self.pending.answers.pop()

    def settle(self, records: Range, *, is_finished: bool = True) -> None:
        """Settle records, so that they are not leased again.

        `is_finished`: in a dead-letter topic, the records also cannot be reopened any more (rule Q10).
        """
        self.pending.add_settled(records)
        self.pending.settling += records.end - records.start
        self.settling += records.end - records.start
        if is_finished and self.progress.is_closed:
            self.pending.finished.append(records)

    def set_redelivery(self, records: Range, entry: Redelivery) -> None:
        """Set the `Redelivery` of leased records: waiting, dead, or held by a receipt. Cancelled records are
        settled instead, unless they are still held.
        """
        entry = entry._replace(reason=entry.reason[:REASON_CHARACTERS_MAX])
        if entry.failures and not entry.first_ms:
            before = self.latest_redelivery(records.start)
            if before is not None:  # the time of the first failure lasts as long as the count of failures
                entry = entry._replace(first_ms=before.first_ms)
        redeliveries = self.pending.redeliveries
        for offset in range(*records):
            # The entries stay in the order of their tickets, in which dead letters are produced (rule Q9).
            redeliveries.pop(offset, None)
            if not self.cancelled.count or offset not in self.cancelled:
                redeliveries[offset] = entry
            elif entry.is_out:
                redeliveries[offset] = entry._replace(is_cancelled=True)
            else:
                self.settle(Range(offset, offset + 1))
                if entry.is_fresh:
                    self.note_never_ran(offset)

    def replace_redelivery(self, offset: int, entry: Redelivery) -> None:
        """Store exactly this `Redelivery` for a record, which stays with its holder."""
        self.pending.redeliveries[offset] = entry

    def mark_cancelled(self, offset: int, entry: Redelivery, *, may_finish: bool = False) -> None:
        """Store that a record, which somebody may hold, is cancelled. `entry`: its latest `Redelivery`."""
        (self.may_finish.add if may_finish else self.may_finish.discard)(offset, offset + 1)
        if offset not in self.cancelled:
            self.cancelled.add(offset, offset + 1)
            self.replace_redelivery(offset, entry._replace(is_cancelled=True))

    def add_expired(self, count: int) -> None:
        """Count messages as expired in the next step."""
        self.pending.expired += count

    def reopen(self, records: Range) -> None:
        """Let settled records be leased again (rule Q10)."""
        self.pending.reopened.add(*records)
        self.never_ran.clear()  # some of those may run now

    def mark_redriven(self, records: OffsetSet, log_start: int) -> None:
        """Let no later redrive reopen these messages, unless they die again (rule Q10). Drop the marks of
        deleted messages, which bounds their number.
        """
        self.pending.finished += records
        self.pending.finished_from = log_start

    def exclude_from_replays(self, offset: int, log_start: int) -> None:
        """Let no replay reopen a cancelled message (rule Q15). Drop old marks, as `mark_redriven` does."""
        self.pending.cancelled.append(Range(offset, offset + 1))
        self.pending.finished_from = log_start

    def undo_reopening(self, records: Range) -> None:
        """Take records out of what the next step reopens. A step reopens last, which would undo its
        settling.
        """
        self.pending.reopened.discard(*records)

    def finish_dead_letters(self, records: OffsetSet) -> None:
        """In a dead-letter topic, settle records so that they cannot be reopened."""
        self.pending.settled += records
        self.pending.finished += records

    def close(self, records: Range) -> None:
        """In a dead-letter topic, count the next new records as settled, and lease only reopened ones from
        now on. This applies to `progress` at once.
        """
        self.pending.settled.append(records)
        self.pending.leased_to = max(self.pending.leased_to, records.end)
        self.pending.is_closed = True
        self.progress.apply(Change([records], leased_to=records.end, is_closed=True))

    def move(self, move: Move) -> None:
        """Defer or wake records. This applies to `progress` at once: no answer depends on a move, and woken
        records are not leased before their move is stored.
        """
        self.progress.move(move)
        self.pending.moves.append(move)

    @property
    def may_move(self) -> bool:
        """Whether the next step has room for more moves."""
        return len(self.pending.moves) < STEP_RECORDS_MAX // 2

    def note_never_ran(self, offset: int) -> None:
        """Remember that a record is cancelled and settled, and that no handler had begun it."""
        self.never_ran[offset] = None
        if len(self.never_ran) > NEVER_RAN_MAX:
            del self.never_ran[next(iter(self.never_ran))]

    def count_dead(self, records: Range, reason: str) -> None:
        """Count records that became dead letters, by reason."""
        dead = self.pending.dead
        reason = reason[:COUNTED_CHARACTERS_MAX]
        if reason not in dead and len(dead) >= REASONS_MAX:
            reason = OTHER_REASONS
        dead[reason] = dead.get(reason, 0) + records.end - records.start

    def forget_reasons(self, kept: Container[str]) -> None:
        """Count all dead letters whose reasons are not `kept` together, and drop the reasons of cancelled
        records (rule E1).
        """
        counts = Counter(self.progress.dead)
        for step in self.unstored_steps():
            counts.update(step.dead)
        dead = self.pending.dead
        for reason, count in counts.items():
            if reason not in kept:
                dead[reason] = dead.get(reason, 0) - count
                dead[OTHER_REASONS] = dead.get(OTHER_REASONS, 0) + count
        for offset in chain.from_iterable(starmap(range, self.cancelled)):
            entry = self.latest_redelivery(offset)
            if entry is not None and entry.reason:
                self.replace_redelivery(offset, entry._replace(reason=""))

    def latest_redelivery(self, offset: int) -> Redelivery | None:
        """The latest `Redelivery` of a record, stored or not; None if it has none."""
        for step in self.unstored_steps():
            if offset in step.redeliveries:
                return step.redeliveries[offset]
        if self.progress.deferred.count:
            row = next(self.progress.deferred.rows(offset, offset + 1), None)
            if row is not None:
                return redelivery_of(row) if row.note.was_leased else None
        return self.progress.redeliveries.get(offset)

    # --- what is on its way ---------------------------------------------------------------------------

    def unstored_steps(self) -> Iterator[Step]:
        """The steps that are not known to be durable, the newest first."""
        yield self.pending
        if self.rest is not None:
            yield self.rest
        if self.storing is not None:
            yield self.storing

    def settled_in(self, records: Range) -> list[Range]:
        """The parts of `records` that are settled, or will be once the pending steps are stored."""
        settled = OffsetSet(self.progress.settled_in(*records))
        for step in self.unstored_steps():
            for start, end in step.settled:
                settled.add(max(start, records.start), min(end, records.end))
        return list(settled)

    def is_unstored(self, offset: int) -> bool:
        """Whether a step that is not stored yet settles a record, or changes its `Redelivery`."""
        return any(
            offset in step.redeliveries or any(offset in part for part in step.settled)
            for step in self.unstored_steps()
        )

    def cancelled_in(self, records: Range) -> Iterator[Range]:
        """The parts of `records` that are in `cancelled`."""
        return self.cancelled.within(*records)

    @property
    def has_pending(self) -> bool:
        """Whether there are changes for which no step has begun."""
        return bool(self.pending)

    @property
    def has_changes(self) -> bool:
        """Whether a step is pending or being stored."""
        return self.storing is not None or self.rest is not None or bool(self.pending)

    # --- storing --------------------------------------------------------------------------------------

    def next_change(self) -> Change | None:
        """Begin the next step, and return its change. None: a step is under way, or there is nothing to
        store.

        The caller has to repeat the change until it knows that it is stored, and then call `stored`.
        """
        if self.storing is not None or not self.has_changes:
            return None
        if self.rest is None:
            self.rest = self.pending
            self.pending = Step()
        self.storing = self.rest.split()
        if self.storing is None:
            self.storing = self.rest
            self.rest = None
        return self.storing.change()

    @property
    def rejected_in_flight(self) -> int:
        """How many of the records that the step in flight settles were rejected by the queue's filter."""
        assert self.storing is not None, "a step is under way"
        return self.storing.rejected

    def stored(self) -> Step:
        """Apply the step that `next_change` returned, now that it is durable, and return it."""
        step = self.storing
        self.storing = None
        assert step is not None, "a step was under way"
        self.progress.apply(step.change()._replace(moves=()))  # the moves are applied already
        self.settling -= step.settling
        if self.cancelled.count:
            for part in step.settled:
                self.cancelled.discard(*part)
                self.may_finish.discard(*part)
        self.answers.extend(step.answers)
        return step

    def pop_answers(self) -> Iterator[Answer]:
        """Remove and yield the answers whose steps are stored."""
        while self.answers:
            yield self.answers.popleft()
