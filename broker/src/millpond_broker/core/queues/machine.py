"""The state machine in which a coordinator stores the progress of work queues (rule Q1).

A partition's leader loads the state of a group when it begins to deliver, and stores each change of it in
numbered steps. After a later load, by the next leader, steps of the earlier load are refused.

The machine also grants the slots and tokens of limits by key, because it alone sees all partitions of a group
(rules Q16 and Q20). Its wait list and token buckets are not stored, so `decide` may change them.

`queues/coordinator.py` runs the machine in a broker, and `embedded/work_log.py` in the SDK. The functions at
the end convert between a `Change` and its events, also for `messages.py`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import repeat
from typing import Any, ClassVar, Final, NamedTuple

from millpond.wire.clocks import is_ahead
from millpond.wire.companions import WEIGHTS
from millpond.wire.errors import InvalidRequest, MillpondError, NotLeader
from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.coordination import Decision, Event, SnapshotRule
from millpond_broker.core.queues import events as e
from millpond_broker.core.queues.deferred.store import Piece
from millpond_broker.core.queues.holders import ANYBODY, HoldersChange
from millpond_broker.core.queues.key_rates import KeyRates
from millpond_broker.core.queues.pending_changes import TICKETS_OF_LOAD
from millpond_broker.core.queues.pending_dead_letters import letter_producer_after_load
from millpond_broker.core.queues.progress import (
    AT_ONCE_MS,
    Change,
    LetterProducer,
    Limit,
    Move,
    Progress,
    Redelivery,
)
from millpond_broker.core.queues.slots import SlotWaitList
from millpond_broker.core.queues.truncations import ProgressTruncation, with_truncation
from millpond_broker.core.storage.leader_epochs import History, LeaderEpochs

ROWS_MAX: Final = 50
"""The maximum number of redeliveries in one event of a snapshot. Each may have a long reason."""

RANGES_MAX: Final = 10_000
"""The maximum number of ranges of offsets in one event of a snapshot."""

SNAPSHOTS: Final = (SnapshotRule(share=0.5), SnapshotRule(floor=1 / 8, share=1 / 16, age_s=10.0))
"""Snapshots come sooner than for other machines, since their pages load far faster than as many events."""

LOADS_SINCE_SECONDS: Final = 1_700_000_000
"""The number of a load is at least the seconds since this Unix time (rule Q1)."""
LOAD_MARGIN_SECONDS: Final = 60
"""A new coordinator numbers loads this far ahead of its clock: its predecessor's may have been ahead."""
LOAD_BY_CLOCK_MAX: Final = 7 << 28
"""The highest load that a clock can give, reached in 2083. Loads can count on from there within 31 bits."""

CLOCK_STEP_MS: Final = 10_000
"""The least time between two `ClockRead` events of a queue, unless the clock was set back."""

_UNMARKED: Final = Redelivery._fields.index("is_fresh")
"""How many of the first fields of a `Redelivery` are stored without a `ProgressMarked`."""

_NO_END: Final = 1 << 63
"""Stands for a log end that is not known. It is above every offset."""

Key = tuple[str, str, int]
"""Group, topic id and partition."""


class LoadProgress(NamedTuple):
    """A leader's request for a group's progress, before it delivers.

    The reply is `Loaded`, or NotLeader if a later leader has loaded the progress.
    """

    key: Key
    epochs: Sequence[tuple[int, int]]
    """The leader epochs of the leader's log, the current one included, each with its start offset."""
    log_end: int
    wants_truncations: bool = False
    """Whether the reply is to have `truncations`."""


class Loaded(NamedTuple):
    """The reply to `LoadProgress`: the number of this load, and a copy of the progress for the leader."""

    load: int
    progress: Progress
    holders: tuple[int, ...] = (ANYBODY,)
    """The workers that may hold leases of an earlier leader (see `holders.py`)."""
    truncations: tuple[ProgressTruncation, ...] = ()
    """Where earlier loads have dropped the state of lost records (see `truncations.py`)."""
    clock_ms: int = 0
    """See `events.ClockRead`. Only the reply to `ReadProgress` has it."""


class StoreProgress(NamedTuple):
    """A leader's request to store a change. Repeating the last step is harmless.

    The reply is `Granted` if the change has claims, and otherwise None. It is NotLeader if the progress has
    been loaded again since `load`.
    """

    key: Key
    load: int
    step: int
    change: Change
    weight: int = WEIGHTS["normal"]
    """The weight of the partition's priority, which counts when partitions claim the same slots."""
    holders: HoldersChange | None = None
    """How this step changes the workers that may hold leases."""


class Granted(NamedTuple):
    """The reply to a step with claims: the offsets of the records that have a slot now (rule Q16)."""

    offsets: tuple[int, ...]
    waits_ms: tuple[int, ...] = ()
    """For each claim, how long its key has to wait for a token (rule Q20). Empty if all are 0."""


class ReadProgress(NamedTuple):
    """Read a group's progress, for a caller that does not deliver. The leader's load stays valid.

    The reply is `Loaded` with load 0, or NotLeader as for `LoadProgress`.
    """

    key: Key
    only_if_small: bool = False
    """Whether the reply is None if records are deferred."""
    history: History | None = None
    """The epochs and end of the caller's log. The reply leaves out the records that this log has lost.
    """


class DeleteProgress(NamedTuple):
    """Delete the progress of a group on a topic, because one of them was deleted."""

    group: str
    topic_id: str


@dataclass(slots=True)
class _StoredProgress:
    """All that the coordinator stores for one group in one partition."""

    load: int = 0
    step: int = 0
    """The latest stored step of `load`; 0 before its first."""
    epochs: tuple[tuple[int, int], ...] = ()
    """The leader epochs of the log at the latest load, each with its start offset."""
    progress: Progress = field(default_factory=Progress)
    holders: frozenset[int] = frozenset((ANYBODY,))
    truncations: tuple[ProgressTruncation, ...] = ()
    clock_ms: int = 0
    """See `events.ClockRead`."""


class QueueMachine:
    """The stored progress of queue groups, by group, topic id and partition."""

    codec = e.CODEC

    def __init__(self, exists: Callable[[str], bool] = lambda _topic_id: True) -> None:
        """`exists`: whether a topic with that id exists or may exist. The slots of a deleted topic's records
        do not count.
        """
        self._exists = exists
        self._stored: dict[Key, _StoredProgress] = {}
        self._deleted_load = 0
        """At least the last load of any deleted queue."""
        self._least_load: int | None = None
        """The lowest load that this coordinator gives out. Set at its first load, and not stored."""
        self._of_groups: dict[str, dict[Key, Progress]] = {}
        """The progress in `_stored` again, by group, for counting a group's slots."""
        self._wait_list = SlotWaitList()
        self._rates = KeyRates()
        self._now_ms = 0
        """The time of the request that is being decided."""

    def decide(self, request: Any, now_ms: int) -> Decision:
        """Return the events and the reply for a request, without changing the stored state."""
        self._now_ms = now_ms
        try:
            return self._deciders[type(request)](self, request)
        except MillpondError as error:
            return Decision(reply=error)

    def apply(self, event: Event) -> None:
        """Apply one event to the stored progress."""
        self._appliers[type(event)](self, event)

    def topics(self) -> set[tuple[str, str]]:
        """The (group, topic id) pairs that have stored progress."""
        return {(group, topic_id) for group, topic_id, _ in self._stored}

    # --- deciding -------------------------------------------------------------------------------------

    def _decide_load(self, request: LoadProgress) -> Decision:
        """Decide a load. The reply has a copy of the progress, changed as the events will change it."""
        stored = self._stored.get(request.key, _StoredProgress())
        truncated_from = _lost_from(request.key, stored, History(tuple(request.epochs), request.log_end))
        progress = stored.progress.copy()
        load = self._next_load(request.key)
        truncations = stored.truncations
        if truncated_from is not None:
            progress.truncate_from(truncated_from)
            truncation = ProgressTruncation(truncated_from, load)
            truncations = with_truncation(truncations, truncation, progress.head)
        epochs, starts = zip(*request.epochs, strict=True)
        stored_truncated_from = -1 if truncated_from is None else truncated_from
        events: list[Event] = [e.ProgressLoaded(*request.key, load, stored_truncated_from, epochs, starts)]
        if is_ahead(stored.clock_ms, self._now_ms):
            events.append(e.ClockRead(*request.key, self._now_ms))
            progress.set_clock_back(stored.clock_ms, self._now_ms)
        progress.letter_producer = letter_producer_after_load(
            stored.progress, progress, load * TICKETS_OF_LOAD
        )
        if progress.letter_producer != stored.progress.letter_producer:
            events += changed(request.key, 0, Change(letter_producer=progress.letter_producer))
        holders = tuple(sorted(stored.holders))
        if not request.wants_truncations:
            truncations = ()
        return Decision(events, reply=Loaded(load, progress, holders, truncations))

    def _next_load(self, key: Key) -> int:
        """Return a number above those of all earlier loads of a queue (rule Q1).

        This log may have lost some of those loads, so the number is at least what the clock gives. Each queue
        counts by itself: a shared counter would outrun the clock when many queues are loaded at once.
        """
        now_seconds = self._now_ms // 1000 - LOADS_SINCE_SECONDS
        if self._least_load is None:
            self._least_load = now_seconds + LOAD_MARGIN_SECONDS
        last = self._deleted_load
        if key in self._stored:
            last = self._stored[key].load
        by_clock = min(max(now_seconds, self._least_load), LOAD_BY_CLOCK_MAX)
        return max(last + 1, by_clock)

    def _decide_store(self, request: StoreProgress) -> Decision:
        stored = self._stored.get(request.key)
        if stored is None or request.load != stored.load:
            _, topic_id, partition = request.key
            raise NotLeader(topic=topic_id, partition=partition)
        claims = request.change.claims
        if request.step == stored.step:  # a repeated step, whose answer was lost
            if not claims:
                return Decision()
            granted = tuple(offset for offset in claims if offset in stored.progress.slots)
            return Decision(reply=self._granted(request, granted))
        if request.step != stored.step + 1:
            raise InvalidRequest(reason=f"step {request.step} cannot follow step {stored.step}")
        events = changed(request.key, request.step, request.change)
        if request.holders is not None:
            events.append(e.HoldersListed(*request.key, *request.holders))
        if self._must_store_clock(stored, request.change):
            # First, so that setting the clock back does not move the due times of this step.
            events.insert(0, e.ClockRead(*request.key, self._now_ms))
        if claims:
            return self._decide_claims(request, stored.progress, events)
        return Decision(events)

    def _must_store_clock(self, stored: _StoredProgress, change: Change) -> bool:
        """Whether a step needs a `ClockRead`: the clock was set back, or the step begins a wait (rule S5)."""
        if is_ahead(stored.clock_ms, self._now_ms):
            return True
        if self._now_ms < stored.clock_ms + CLOCK_STEP_MS:
            return False
        if change.pages:  # only a restore has pages, and their records may wait
            return True
        if not (change.redeliveries or change.moves):
            return False
        due_times = (
            *(entry.due_ms for _, entry in change.redeliveries),
            *(move.due_ms for move in change.moves),
        )
        return max(due_times) > AT_ONCE_MS

    def _decide_claims(self, request: StoreProgress, progress: Progress, events: list[Event]) -> Decision:
        """Grant the slots that are free in the whole group once the step's change is applied."""
        group, _, _ = request.key
        claims = self._within_rates(request, progress)
        keys = {entry.limit.key: None for entry in claims.values() if entry.limit}
        taken = Counter[int]()
        for (_, topic_id, _), other in self._of_groups[group].items():
            if not other.taken:
                continue
            if other is progress or self._exists(topic_id):
                taken.update({key: other.taken[key] for key in keys.keys() & other.taken.keys()})
        taken.subtract(progress.freed_by(request.change))
        granted = self._wait_list.grant(
            request.key, claims, taken, weight=request.weight, now_ms=self._now_ms
        )
        for offset in granted:
            limit = claims[offset].limit
            if limit is not None and limit.rate:
                self._rates.take(group, limit, self._now_ms)
        marks = _marks(request.key, [(at, claims[at]._replace(has_slot=True)) for at in granted])
        newly_granted = {*granted}
        with_slots = [at for at in request.change.claims if at in newly_granted or at in progress.slots]
        return Decision([*events, *marks], reply=self._granted(request, with_slots))

    def _within_rates(self, request: StoreProgress, progress: Progress) -> dict[int, Redelivery]:
        """Return the claims that need no token, or for which there is one (rule Q20).

        Also handles the claims that refund a token, or report an unused one (see `Change.claims`).
        """
        group, _, _ = request.key
        priority_bucket = _priority_bucket(request)
        allowed = {}
        used = Counter[int]()
        refunds = progress.losing_slots(request.change)
        for offset in request.change.claims:
            entry = progress.redeliveries.get(offset)
            if entry is None or entry.limit is None:
                continue
            limit = entry.limit
            if limit.rate:
                if offset in refunds:
                    self._rates.refund(group, limit, self._now_ms)
                    self._rates.refund(priority_bucket, limit, self._now_ms)
                    continue
                if entry.has_slot:
                    self._rates.hold(priority_bucket, limit, self._now_ms)
                    continue
                if used[limit.key] >= self._rates.room(group, limit, self._now_ms):
                    continue
                if used[limit.key] >= self._rates.room(priority_bucket, limit, self._now_ms):
                    continue
            used[limit.key] += 1
            allowed[offset] = entry
        return allowed

    def _granted(self, request: StoreProgress, offsets: Sequence[int]) -> Granted:
        """Return the reply to a step with claims: the records with slots, and the waits for tokens."""
        redeliveries = self._stored[request.key].progress.redeliveries
        limits: list[Limit | None] = []
        for offset in request.change.claims:
            entry = redeliveries.get(offset)
            limits.append(None if entry is None else entry.limit)
        _, topic_id, partition = request.key
        places = request.key, (_priority_bucket(request), topic_id, partition)
        waits: dict[Limit | None, int] = {
            limit: max(self._rates.wait_ms(place, limit, request.weight, self._now_ms) for place in places)
            for limit in dict.fromkeys(limits)
            if limit is not None and limit.rate
        }
        if not any(waits.values()):
            return Granted(tuple(offsets))
        return Granted(tuple(offsets), tuple(waits.get(limit, 0) for limit in limits))

    def _decide_read(self, request: ReadProgress) -> Decision:
        stored = self._stored.get(request.key, _StoredProgress())
        if request.only_if_small and stored.progress.deferred.count:
            return Decision()
        truncated_from = None
        if request.history is not None:
            truncated_from = _lost_from(request.key, stored, request.history)
        progress = stored.progress.copy()
        if not progress.is_closed:  # a redriven message may die again before a backup has read its letters
            marked = progress.finished.within(progress.head, OFFSET_MAX)  # unsettled ones must not expire
            progress.finished = OffsetSet(part for each in marked for part in progress.passed.missing(*each))
        if truncated_from is not None:
            progress.truncate_from(truncated_from)
            # Otherwise later letters would count among those that are on their way (rule 60).
            progress.letter_producer = letter_producer_after_load(stored.progress, progress, ticket=0)
        return Decision(reply=Loaded(0, progress, clock_ms=stored.clock_ms))

    def _decide_delete(self, request: DeleteProgress) -> Decision:
        if any(_belongs_to(key, request.group, request.topic_id) for key in self._stored):
            return Decision([e.ProgressDeleted(*request)])
        return Decision()

    _deciders: ClassVar[Mapping[type, Callable[[QueueMachine, Any], Decision]]] = {
        LoadProgress: _decide_load,
        StoreProgress: _decide_store,
        ReadProgress: _decide_read,
        DeleteProgress: _decide_delete,
    }

    # --- applying -------------------------------------------------------------------------------------

    def _apply_loaded(self, event: e.ProgressLoaded) -> None:
        key = event.group, event.topic_id, event.partition
        stored = self._stored.setdefault(key, _StoredProgress())
        self._of_groups.setdefault(event.group, {})[key] = stored.progress
        stored.load = event.load
        stored.step = 0
        stored.epochs = tuple(zip(event.epochs, event.epoch_starts, strict=True))
        if event.truncated_from >= 0:
            stored.progress.truncate_from(event.truncated_from)
            truncation = ProgressTruncation(event.truncated_from, event.load)
            stored.truncations = with_truncation(stored.truncations, truncation, stored.progress.head)

    def _apply_changed(self, event: e.ProgressChanged) -> None:
        stored = self._stored[event.group, event.topic_id, event.partition]
        stored.step = event.step
        stored.progress.apply(change_of(event))

    def _apply_extended(self, event: e.ProgressExtended) -> None:
        progress = self._stored[event.group, event.topic_id, event.partition].progress
        progress.apply(_with_extended_fields(Change(), event))
        progress.hand_out(event.are_out)
        progress.join(event.joined, zip(event.producer_ids, event.epochs, strict=True))

    def _apply_marked(self, event: e.ProgressMarked) -> None:
        progress = self._stored[event.group, event.topic_id, event.partition].progress
        progress.apply(Change(redeliveries=_with_marks(progress.redeliveries, event)))

    def _apply_moved(self, event: e.ProgressMoved) -> None:
        progress = self._stored[event.group, event.topic_id, event.partition].progress
        progress.apply(Change(moves=moves_of(event)))

    def _apply_page(self, event: e.PageStored) -> None:
        progress = self._stored[event.group, event.topic_id, event.partition].progress
        progress.apply(Change(pages=[piece_of(event)]))

    def _apply_listed(self, event: e.HoldersListed) -> None:
        stored = self._stored[event.group, event.topic_id, event.partition]
        stored.holders = stored.holders.difference(event.gone).union(event.holders)

    def _apply_clock(self, event: e.ClockRead) -> None:
        stored = self._stored[event.group, event.topic_id, event.partition]
        if is_ahead(stored.clock_ms, event.now_ms):
            stored.progress.set_clock_back(stored.clock_ms, event.now_ms)
        stored.clock_ms = event.now_ms

    def _apply_deleted(self, event: e.ProgressDeleted) -> None:
        deleted = [key for key in self._stored if _belongs_to(key, event.group, event.topic_id)]
        for key in deleted:
            self._deleted_load = max(self._deleted_load, self._stored[key].load)
            del self._stored[key]
            del self._of_groups[event.group][key]
        if not self._of_groups.get(event.group):
            self._of_groups.pop(event.group, None)

    def _apply_load_reached(self, event: e.LoadReached) -> None:
        self._deleted_load = max(self._deleted_load, event.load)

    _appliers: ClassVar[Mapping[type, Callable[[QueueMachine, Any], None]]] = {
        e.ProgressLoaded: _apply_loaded,
        e.ProgressChanged: _apply_changed,
        e.ProgressExtended: _apply_extended,
        e.ProgressMarked: _apply_marked,
        e.ProgressMoved: _apply_moved,
        e.PageStored: _apply_page,
        e.HoldersListed: _apply_listed,
        e.ClockRead: _apply_clock,
        e.ProgressDeleted: _apply_deleted,
        e.LoadReached: _apply_load_reached,
    }

    def snapshot(self) -> Iterator[Event]:
        """Copy the state, and return events that rebuild it."""
        copies = [
            (key, replace(stored, progress=stored.progress.copy())) for key, stored in self._stored.items()
        ]
        return _snapshot_events(copies, self._deleted_load)


def _belongs_to(key: Key, group: str, topic_id: str) -> bool:
    key_group, key_topic_id, _ = key
    return key_group == group and key_topic_id == topic_id


def _lost_from(key: Key, stored: _StoredProgress, log: History) -> int | None:
    """Return the offset from which the stored state is about records that a leader's log lacks (rule Q1).

    Returns None if the log has lost nothing, and 0 for a queue that was never loaded. Raises NotLeader if a
    later leader has loaded the state.

    The stored state need not reach the returned offset: the steps that leased records there may be lost too.
    """
    if not stored.epochs:
        return 0
    stored_epoch, _ = stored.epochs[-1]
    leader_epoch, _ = log.epochs[-1]
    if leader_epoch < stored_epoch:
        # This leader has not heard of its successor. Truncating to its log would undo the successor's work.
        _, topic_id, partition = key
        raise NotLeader(topic=topic_id, partition=partition)
    if leader_epoch == stored_epoch:  # a leader loses nothing within its epoch (rule 12)
        return None
    return divergence_offset(stored.epochs, log.epochs, log.log_end)


def _priority_bucket(request: StoreProgress) -> str:
    """Name the token buckets of the request's priority, which `KeyRates` keeps beside those of the group.

    An unused token keeps only its priority's bucket empty, because other priorities may have idle workers.
    """
    group, _, _ = request.key
    return f"{group}\0{request.weight}"


def _snapshot_events(copies: Sequence[tuple[Key, _StoredProgress]], load: int) -> Iterator[Event]:
    yield e.LoadReached(load)
    for key, stored in copies:
        epochs, starts = zip(*stored.epochs, strict=True)
        for truncation in stored.truncations:  # the progress is still empty, so these only restore the list
            yield e.ProgressLoaded(*key, truncation.load, truncation.offset, epochs, starts)
        yield e.ProgressLoaded(*key, stored.load, -1, epochs, starts)
        if ANYBODY not in stored.holders:
            yield e.HoldersListed(*key, tuple(sorted(stored.holders)), gone=(ANYBODY,))
        if stored.clock_ms:
            yield e.ClockRead(*key, stored.clock_ms)
        whole = stored.progress.whole()
        # The lists may be too long for one event, so they follow in parts.
        without_lists = whole._replace(settled=(), redeliveries=(), reopened=(), finished=(), cancelled=())
        yield from changed(key, stored.step, without_lists)
        for at in range(0, len(whole.settled), RANGES_MAX):
            yield from changed(key, stored.step, Change(settled=whole.settled[at : at + RANGES_MAX]))
        for at in range(0, len(whole.redeliveries), ROWS_MAX):
            yield from changed(key, stored.step, Change(redeliveries=whole.redeliveries[at : at + ROWS_MAX]))
        for at in range(0, len(whole.finished), RANGES_MAX):
            yield from changed(key, stored.step, Change(finished=whole.finished[at : at + RANGES_MAX]))
        for at in range(0, len(whole.cancelled), RANGES_MAX):
            yield from changed(key, stored.step, Change(cancelled=whole.cancelled[at : at + RANGES_MAX]))
        for at in range(0, len(whole.reopened), RANGES_MAX):
            yield from changed(key, stored.step, Change(reopened=whole.reopened[at : at + RANGES_MAX]))
        for piece in stored.progress.deferred.pieces():
            yield e.PageStored._make(key + piece)
        # A restore stores a large page in several steps, and a snapshot can come between them.
        for piece in stored.progress.deferred.pending_pieces():
            yield e.PageStored._make(key + piece)


def changed(key: Key, step: int, change: Change) -> list[Event]:
    """Encode a change as events: a `ProgressChanged`, and others only if the change needs them.

    So a plain step can be read by brokers that know no other kind of event.
    """
    offsets = tuple(offset for offset, _ in change.redeliveries)
    columns: Iterable[tuple[Any, ...]] = [()] * _UNMARKED
    if offsets:
        columns = zip(*(entry[:_UNMARKED] for _, entry in change.redeliveries), strict=True)
    tickets, due_ms, failures, deaths, reasons, are_dead, are_out, transactions = columns
    letter_producer: tuple[int, ...] = ()
    if change.letter_producer is not None:
        producer_id, sequence, together = change.letter_producer
        letter_producer = (producer_id, sequence)
        if together:
            letter_producer += (together,)

    events: list[Event] = []
    if change.moves:
        events.append(_moved(key, change.moves))
    events.append(
        e.ProgressChanged(
            *key,
            step,
            change.leased_to,
            tuple(part.start for part in change.settled),
            tuple(part.end for part in change.settled),
            offsets,
            tickets,
            due_ms,
            failures,
            deaths,
            reasons,
            are_dead,
            letter_producer,
        )
    )
    extended = e.ProgressExtended(
        *key,
        reopened_starts=tuple(part.start for part in change.reopened),
        reopened_ends=tuple(part.end for part in change.reopened),
        finished_starts=tuple(part.start for part in change.finished),
        finished_ends=tuple(part.end for part in change.finished),
        expired=change.expired,
        dead_reasons=tuple(reason for reason, _ in change.dead),
        dead_counts=tuple(count for _, count in change.dead),
        is_closed=change.is_closed,
        are_out=tuple(offset for offset, is_out in zip(offsets, are_out, strict=True) if is_out),
        joined=tuple(offset for offset, joined in zip(offsets, transactions, strict=True) if joined),
        producer_ids=tuple(producer_id for producer_id, _ in filter(None, transactions)),
        epochs=tuple(epoch for _, epoch in filter(None, transactions)),
        finished_from=change.finished_from,
        cancelled_starts=tuple(part.start for part in change.cancelled),
        cancelled_ends=tuple(part.end for part in change.cancelled),
    )
    if extended != e.ProgressExtended(*key):
        events.append(extended)
    events += _marks(key, change.redeliveries)
    events += [e.PageStored._make(key + piece) for piece in change.pages]
    return events


def _moved(key: Key, moves: Sequence[Move]) -> e.ProgressMoved:
    """Encode the moves of a step. Optional columns are left out if they have only default values."""
    event = e.ProgressMoved(*key, *zip(*moves, strict=True))
    if not any(event.are_fresh):
        event = event._replace(are_fresh=())
    if not any(event.due_ms):
        event = event._replace(due_ms=())
    return event


def moves_of(event: e.ProgressMoved) -> list[Move]:
    """Decode the moves of a step."""
    columns = event.starts, event.ends, event.keys, event.sizes_bytes, event.tickets
    due_ms = event.due_ms or repeat(0)
    are_fresh = event.are_fresh or repeat(False)
    return [*map(Move, *columns, due_ms, are_fresh)]


def piece_of(event: e.PageStored) -> Piece:
    """Decode a page of deferred records, or a part of one."""
    return Piece(event.first_offset, event.is_first, event.is_last, event.text)


def _marks(key: Key, redeliveries: Sequence[tuple[int, Redelivery]]) -> list[e.ProgressMarked]:
    """Return a `ProgressMarked` for the redeliveries that need one; an empty list if none does."""
    rows = []
    for offset, entry in redeliveries:
        has_marks = entry.is_cancelled or entry.limit is not None or entry.first_ms
        if has_marks:
            limit_key, slots, rate = entry.limit or Limit(0, 0)
            rows.append(
                (
                    offset,
                    entry.is_fresh,
                    entry.is_cancelled,
                    limit_key,
                    slots,
                    entry.has_slot,
                    rate,
                    entry.first_ms,
                )
            )
    if not rows:
        return []
    event = e.ProgressMarked(*key, *zip(*rows, strict=True))
    # These two columns need a higher feature level, so they are left out unless they are used.
    if not any(event.first_ms):
        event = event._replace(first_ms=())
    if not any(event.limit_rates):
        event = event._replace(limit_rates=())
    return [event]


def _with_marks(
    redeliveries: Mapping[int, Redelivery], event: e.ProgressMarked
) -> list[tuple[int, Redelivery]]:
    """Return the marked redeliveries, except those that the same step has settled."""
    marked = []
    zeros = (0,) * len(event.offsets)
    rows = zip(
        event.offsets,
        event.are_fresh,
        event.are_cancelled,
        event.limit_keys,
        event.limit_slots,
        event.have_slots,
        event.limit_rates or zeros,
        event.first_ms or zeros,
        strict=True,
    )
    for offset, is_fresh, is_cancelled, key, slots, has_slot, rate, first_ms in rows:
        if offset in redeliveries:
            entry = redeliveries[offset]._replace(
                is_fresh=is_fresh, is_cancelled=is_cancelled, has_slot=has_slot
            )
            limit = Limit(key, slots, float(rate)) if slots else None
            marked.append((offset, entry._replace(limit=limit, first_ms=first_ms)))
    return marked


def change_of(
    event: e.ProgressChanged,
    extended: e.ProgressExtended | None = None,
    marks: e.ProgressMarked | None = None,
) -> Change:
    """Decode a change from its events: the inverse of `changed`."""
    columns = event.tickets, event.due_ms, event.failures, event.deaths, event.reasons, event.are_dead
    redeliveries = dict(zip(event.redeliveries, map(Redelivery, *columns), strict=True))
    if extended is not None:
        for offset in extended.are_out:
            redeliveries[offset] = redeliveries[offset]._replace(is_out=True)
        for offset, producer_id, epoch in zip(
            extended.joined, extended.producer_ids, extended.epochs, strict=True
        ):
            redeliveries[offset] = redeliveries[offset]._replace(transaction=(producer_id, epoch))
    if marks is not None:
        redeliveries.update(_with_marks(redeliveries, marks))
    settled = map(Range, event.settled_starts, event.settled_ends)
    letter_producer = LetterProducer(*event.letter_producer) if event.letter_producer else None
    change = Change(tuple(settled), tuple(redeliveries.items()), event.leased_to, letter_producer)
    if extended is not None:
        change = _with_extended_fields(change, extended)
    return change


def _with_extended_fields(change: Change, extended: e.ProgressExtended) -> Change:
    return change._replace(
        reopened=tuple(map(Range, extended.reopened_starts, extended.reopened_ends)),
        finished=tuple(map(Range, extended.finished_starts, extended.finished_ends)),
        expired=extended.expired,
        dead=tuple(zip(extended.dead_reasons, extended.dead_counts, strict=True)),
        is_closed=extended.is_closed,
        finished_from=extended.finished_from,
        cancelled=tuple(map(Range, extended.cancelled_starts, extended.cancelled_ends)),
    )


def divergence_offset(
    before: Sequence[tuple[int, int]], epochs: Sequence[tuple[int, int]], log_end: int
) -> int | None:
    """Return the offset at which a log diverges from an earlier one, by where their epochs end (rule 3).

    `before` has the leader epochs of the earlier log, and `epochs` those of the log that ends at `log_end`.
    This is the exchange between a follower and its leader, with the earlier log as the follower. None means
    that there is nothing to compare.
    """
    if not before:
        return None
    earlier = LeaderEpochs(before)
    log = LeaderEpochs(epochs)
    asked = earlier.latest
    earlier_end = _NO_END
    while asked is not None:
        in_log = log.end_offset_for(asked, log_end)
        if in_log is None:  # retention has removed all epochs of the earlier log
            return log.start
        epoch, end = in_log
        if epoch == asked:
            return min(end, earlier_end)
        in_earlier = earlier.end_offset_for(epoch, _NO_END)
        if in_earlier is None:
            return log.start
        asked, earlier_end = in_earlier
        if asked == epoch:
            return min(end, earlier_end)
    return None
