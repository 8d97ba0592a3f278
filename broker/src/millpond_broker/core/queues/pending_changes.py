"""A leader's stored state of a queue, its changes not stored yet, and the answers that wait (rule Q1).

Changes are gathered in `pending`. `next_change` makes the next step of them, one at a time, and `stored`
reports that the step is durable. Only then does `progress` change, and are the step's answers sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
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
    """Changes that are stored together, and the answers that wait for them."""

    settled: list[Range] = field(default_factory=list)
    redeliveries: dict[int, Redelivery] = field(default_factory=dict)
    answers: list[Answer] = field(default_factory=list)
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
    has_claims: bool = False
    """Whether the step is to be stored even without changes, to ask for slots or to list workers."""
    moves: list[Move] = field(default_factory=list)

    def __bool__(self) -> bool:
        # The other fields are only ever set together with one of these.
        return bool(self.has_claims or self.moves) or bool(
            self.settled
            or self.redeliveries
            or self.answers
            or self.leased_to
            or self.letter_producer
            or self.reopened
        )

    def add_settled(self, records: Range) -> None:
        """Add settled records. Those that came one by one are stored as one range."""
        if self.settled and self.settled[-1].end == records.start:
            self.settled[-1] = Range(self.settled[-1].start, records.end)
        else:
            self.settled.append(records)

    def split(self) -> Step | None:
        """Split off a step with the first moves and redeliveries, if there are too many for one step. Answers
        wait for the last part.
        """
        first = Step(leased_to=self.leased_to, moves=self.moves[:STEP_RECORDS_MAX])
        characters = 0
        if len(self.moves) <= STEP_RECORDS_MAX:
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
        )


class PendingChanges:
    """A leader's copy of a queue's stored `progress`, and the changes that the coordinator has yet to store:
    the step in flight (`storing`), and the next one (`pending`).
    """

    def __init__(self, progress: Progress, load: int) -> None:
        self.progress: Final = progress
        self.pending = Step()
        self.storing: Step | None = None
        self.rest: Step | None = None
        """What is left of changes that were too many for one step. It takes no more, so that it ends."""
        self.answers: Final[deque[Answer]] = deque()
        """Answers whose steps are stored, ready to be sent to their callers."""
        self.settling = 0
        """The number of records whose settlement is not stored yet: the sum of `Step.settling`."""
        self.cancelled: Final = OffsetSet(
            (offset, offset + 1) for offset, entry in progress.redeliveries.items() if entry.is_cancelled
        )
        """Records that were cancelled while somebody may have held them, until their settlement is stored."""
        self.never_ran: Final[dict[int, None]] = {}
        """The latest records that were settled by a cancellation before any handler had begun them."""
        self._ticket = load * TICKETS_OF_LOAD

    def new_ticket(self) -> int:
        """Return a ticket that is greater than all earlier ones (rule Q2)."""
        self._ticket += 1
        return self._ticket

    # --- what is to be stored -------------------------------------------------------------------------

    def settle(self, records: Range, *, is_finished: bool = True) -> None:
        """Settle records, so that they are not leased again. Unfinished dead letters can be reopened."""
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
        if entry.failures and not entry.first_ms and (known := self.latest_redelivery(records.start)):
            entry = entry._replace(first_ms=known.first_ms)  # it lasts for as long as the count of failures
        redeliveries = self.pending.redeliveries
        for offset in range(*records):
            redeliveries.pop(offset, None)  # keeps the order of tickets, in which letters are produced (Q9)
            if not self.cancelled.count or offset not in self.cancelled:
                redeliveries[offset] = entry
            elif entry.is_out:
                redeliveries[offset] = entry._replace(is_cancelled=True)
            else:
                self.settle(Range(offset, offset + 1))
                if entry.is_fresh:
                    self.note_never_ran(offset)

    def move(self, move: Move) -> None:
        """Defer or wake records. Unlike other changes, this applies to `progress` at once: no answer depends
        on it, and woken records are not leased before it is stored.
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

    def latest_redelivery(self, offset: int) -> Redelivery | None:
        """The latest `Redelivery` of a record, stored or not; None if it has none."""
        for step in self.unstored_steps():
            if offset in step.redeliveries:
                return step.redeliveries[offset]
        for row in self.progress.deferred.rows(offset, offset + 1) if self.progress.deferred.count else ():
            return redelivery_of(row) if row.note.was_leased else None
        return self.progress.redeliveries.get(offset)

    # --- what is on its way ---------------------------------------------------------------------------

    def unstored_steps(self) -> Iterator[Step]:
        """Steps that are not known to be durable."""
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

    @property
    def has_changes(self) -> bool:
        """Whether a step is pending or being stored."""
        return self.storing is not None or self.rest is not None or bool(self.pending)

    # --- storing --------------------------------------------------------------------------------------

    def next_change(self) -> Change | None:
        """The next step to store. None while one is under way, or if there is nothing to store. A step whose
        outcome is not known must be repeated until it is known.
        """
        if self.storing is not None or not self.has_changes:
            return None
        if self.rest is None:
            self.rest, self.pending = self.pending, Step()
        self.storing = self.rest.split()
        if self.storing is None:
            self.storing = self.rest
            self.rest = None
        return self.storing.change()

    def stored(self) -> Step:
        """Apply the step that `next_change` returned, now that it is durable, and return it."""
        step = self.storing
        self.storing = None
        assert step is not None, "a step was under way"
        self.progress.apply(step.change()._replace(moves=()))
        self.settling -= step.settling
        for part in step.settled if self.cancelled.count else ():
            self.cancelled.discard(*part)
        self.answers.extend(step.answers)
        return step
