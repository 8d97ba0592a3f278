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
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import repeat
from typing import Any, ClassVar, Final, NamedTuple

from millpond.wire.clocks import is_ahead
from millpond.wire.companions import WEIGHTS
from millpond.wire.errors import InvalidRequest, MillpondError, NotLeader
from millpond.wire.ranges import Range
from millpond_broker.core.coordination import Decision, Event, SnapshotRule
from millpond_broker.core.metadata.commands import SAVED_WAITS_LEVEL, WAITS_LEVEL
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
    """Whether the reply is to have `truncations`. It needs `LOSSES_LEVEL`."""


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
    """Whether the reply is None if records are deferred. It needs `DEFERRED_LEVEL`."""
    history: History | None = None
    """The epochs and end of the caller's log. The reply leaves out the records that this log has lost. It
    needs `LOSSES_LEVEL`.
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

    def __init__(
        self, exists: Callable[[str], bool] = lambda _topic_id: True, level: Callable[[], int] = lambda: 0
    ) -> None:
        """`exists`: whether a topic with that id exists or may exist. The slots of a deleted topic's records
        do not count. `level`: returns the cluster's feature level.
        """
        self._level = level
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
        return {key[:2] for key in self._stored}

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
            truncations = with_truncation(
                truncations, ProgressTruncation(truncated_from, load), progress.head
            )
        epochs, starts = zip(*request.epochs, strict=True)
        events: list[Event] = [
            e.ProgressLoaded(
                *request.key, load, -1 if truncated_from is None else truncated_from, epochs, starts
            )
        ]
        if is_ahead(stored.clock_ms, self._now_ms):
            events.append(e.ClockRead(*request.key, self._now_ms))
            progress.set_clock_back(stored.clock_ms, self._now_ms)
        progress.letter_producer = letter_producer_after_load(
            stored.progress, progress, load * TICKETS_OF_LOAD
        )
        if progress.letter_producer != stored.progress.letter_producer:
            events += changed(request.key, 0, Change(letter_producer=progress.letter_producer))
        holders = tuple(sorted(stored.holders))
        return Decision(
            events, reply=Loaded(load, progress, holders, truncations if request.wants_truncations else ())
        )

    def _next_load(self, key: Key) -> int:
        """Return a number above those of all earlier loads of a queue (rule Q1).

        This log may have lost some of those loads, so the number is at least what the clock gives. Each queue
        counts by itself: a shared counter would outrun the clock when many queues are loaded at once.
        """
        now_seconds = self._now_ms // 1000 - LOADS_SINCE_SECONDS
        if self._least_load is None:
            self._least_load = now_seconds + LOAD_MARGIN_SECONDS
        last = self._stored[key].load if key in self._stored else self._deleted_load
        by_clock = min(max(now_seconds, self._least_load), LOAD_BY_CLOCK_MAX)
        return max(last + 1, by_clock)

    def _decide_store(self, request: StoreProgress) -> Decision:
        stored = self._stored.get(request.key)
        if stored is None or request.load != stored.load:
            _, topic_id, partition = request.key
            raise NotLeader(topic=topic_id, partition=partition)
        claims = request.change.claims
        if request.step == stored.step:  # a repeated step, whose answer was lost
            granted = tuple(offset for offset in claims if offset in stored.progress.slots)
            return Decision(reply=self._granted(request, granted) if claims else None)
        if request.step != stored.step + 1:
            raise InvalidRequest(reason=f"step {request.step} cannot follow step {stored.step}")
        events = changed(request.key, request.step, request.change)
        if request.holders is not None:
            events.append(e.HoldersListed(*request.key, *request.holders))
        if self._must_store_clock(stored, request.change):
            events.insert(0, e.ClockRead(*request.key, self._now_ms))
        return self._decide_claims(request, stored.progress, events) if claims else Decision(events)

    def _must_store_clock(self, stored: _StoredProgress, change: Change) -> bool:
        """Whether a step needs a `ClockRead`: the clock was set back, or the step begins a wait (rule S5)."""
        if is_ahead(stored.clock_ms, self._now_ms):
            return True
        if self._now_ms < stored.clock_ms + CLOCK_STEP_MS:
            return False
        if change.pages:  # only a restore has pages, and their records may wait
            return self._level() >= WAITS_LEVEL
        if not (change.redeliveries or change.moves):
            return False
        due_times = (
            *(entry.due_ms for _, entry in change.redeliveries),
            *(move.due_ms for move in change.moves),
        )
        return max(due_times) > AT_ONCE_MS and self._level() >= WAITS_LEVEL

    def _decide_claims(self, request: StoreProgress, progress: Progress, events: list[Event]) -> Decision:
        """Grant the slots that are free in the whole group once the step's change is applied."""
        group = request.key[0]
        claims = self._within_rates(request, progress)
        keys = {entry.limit.key: None for entry in claims.values() if entry.limit}
        taken = Counter[int]()
        for place, other in self._of_groups[group].items():
            if other.taken and (other is progress or self._exists(place[1])):
                taken.update({key: other.taken[key] for key in keys.keys() & other.taken.keys()})
        taken.subtract(progress.freed_by(request.change))
        granted = self._wait_list.grant(
            request.key, claims, taken, weight=request.weight, now_ms=self._now_ms
        )
        for limit in (claims[at].limit for at in granted):
            if limit is not None and limit.rate:
                self._rates.take(group, limit, self._now_ms)
        marks = _marks(request.key, [(at, claims[at]._replace(has_slot=True)) for at in granted])
        new = {*granted}
        have = [at for at in request.change.claims if at in new or at in progress.slots]
        return Decision([*events, *marks], reply=self._granted(request, have))

    def _within_rates(self, request: StoreProgress, progress: Progress) -> dict[int, Redelivery]:
        """Return the claims that need no token, or for which there is one."""
        group = request.key[0]
        found = {}
        used = Counter[int]()
        refunds = progress.losing_slots(request.change)
        held = _priority_of(request)
        for offset in request.change.claims:
            if (entry := progress.redeliveries.get(offset)) is None or (limit := entry.limit) is None:
                continue
            if limit.rate and offset in refunds:
                self._rates.refund(group, limit, self._now_ms)
                self._rates.refund(held, limit, self._now_ms)
            elif limit.rate and entry.has_slot:
                self._rates.hold(held, limit, self._now_ms)
            elif not limit.rate or all(
                used[limit.key] < self._rates.room(it, limit, self._now_ms) for it in (group, held)
            ):
                used[limit.key] += 1
                found[offset] = entry
        return found

    def _granted(self, request: StoreProgress, offsets: Sequence[int]) -> Granted:
        redeliveries = self._stored[request.key].progress.redeliveries
        limits = [redeliveries[at].limit if at in redeliveries else None for at in request.change.claims]
        places = request.key, (_priority_of(request), *request.key[1:])
        waits: dict[Limit | None, int] = {
            limit: max(self._rates.wait_ms(place, limit, request.weight, self._now_ms) for place in places)
            for limit in dict.fromkeys(limits)
            if limit is not None and limit.rate
        }
        return Granted(
            tuple(offsets), tuple(waits.get(it, 0) for it in limits) if any(waits.values()) else ()
        )

    def _decide_read(self, request: ReadProgress) -> Decision:
        stored = self._stored.get(request.key, _StoredProgress())
        if request.only_if_small and stored.progress.deferred.count:
            return Decision()
        truncated_from = None if request.history is None else _lost_from(request.key, stored, request.history)
        progress = stored.progress.copy()
        if truncated_from is not None:
            progress.truncate_from(truncated_from)
        clock_ms = stored.clock_ms if self._level() >= SAVED_WAITS_LEVEL else 0
        return Decision(reply=Loaded(0, progress, clock_ms=clock_ms))

    def _decide_delete(self, request: DeleteProgress) -> Decision:
        if any(key[:2] == request for key in self._stored):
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
        stored = self._stored.setdefault(event[:3], _StoredProgress())
        self._of_groups.setdefault(event.group, {})[event[:3]] = stored.progress
        stored.load = event.load
        stored.step = 0
        stored.epochs = tuple(zip(event.epochs, event.epoch_starts, strict=True))
        if event.truncated_from >= 0:
            stored.progress.truncate_from(event.truncated_from)
            stored.truncations = with_truncation(
                stored.truncations, ProgressTruncation(event.truncated_from, event.load), stored.progress.head
            )

    def _apply_changed(self, event: e.ProgressChanged) -> None:
        stored = self._stored[event[:3]]
        stored.step = event.step
        stored.progress.apply(change_of(event))

    def _apply_extended(self, event: e.ProgressExtended) -> None:
        progress = self._stored[event[:3]].progress
        progress.apply(_with_extended_fields(Change(), event))
        progress.hand_out(event.are_out)
        progress.join(event.joined, zip(event.producer_ids, event.epochs, strict=True))

    def _apply_marked(self, event: e.ProgressMarked) -> None:
        progress = self._stored[event[:3]].progress
        progress.apply(Change(redeliveries=_with_marks(progress.redeliveries, event)))

    def _apply_moved(self, event: e.ProgressMoved) -> None:
        self._stored[event[:3]].progress.apply(Change(moves=moves_of(event)))

    def _apply_page(self, event: e.PageStored) -> None:
        self._stored[event[:3]].progress.apply(Change(pages=[Piece(*event[3:])]))

    def _apply_listed(self, event: e.HoldersListed) -> None:
        stored = self._stored[event[:3]]
        stored.holders = stored.holders.difference(event.gone).union(event.holders)

    def _apply_clock(self, event: e.ClockRead) -> None:
        stored = self._stored[event[:3]]
        if is_ahead(stored.clock_ms, event.now_ms):
            stored.progress.set_clock_back(stored.clock_ms, event.now_ms)
        stored.clock_ms = event.now_ms

    def _apply_deleted(self, event: e.ProgressDeleted) -> None:
        for key in [key for key in self._stored if key[:2] == event]:
            self._deleted_load = max(self._deleted_load, self._stored[key].load)
            del self._stored[key], self._of_groups[event.group][key]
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


def _lost_from(key: Key, stored: _StoredProgress, log: History) -> int | None:
    """Return the offset from which the stored state is about records that a leader's log lacks (rule Q1).

    Returns None if the log has lost nothing, and 0 for a queue that was never loaded. Raises NotLeader if a
    later leader has loaded the state.

    The stored state need not reach the returned offset: the steps that leased records there may be lost too.
    """
    if not stored.epochs:
        return 0
    stored_in, _ = stored.epochs[-1]
    asked_in, _ = log.epochs[-1]
    if asked_in < stored_in:
        # This leader has not heard of its successor. Truncating to its log would undo the successor's work.
        _, topic_id, partition = key
        raise NotLeader(topic=topic_id, partition=partition)
    if asked_in == stored_in:  # a leader loses nothing within its epoch (rule 12)
        return None
    return divergence_offset(stored.epochs, log.epochs, log.log_end)


def _priority_of(request: StoreProgress) -> str:
    """Name the bucket that an unused token keeps empty. Other priorities may have idle workers."""
    return f"{request.key[0]}\0{request.weight}"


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
        yield from changed(
            key, stored.step, whole._replace(settled=(), redeliveries=(), reopened=(), finished=())
        )
        for at in range(0, len(whole.settled), RANGES_MAX):
            yield from changed(key, stored.step, Change(settled=whole.settled[at : at + RANGES_MAX]))
        for at in range(0, len(whole.redeliveries), ROWS_MAX):
            yield from changed(key, stored.step, Change(redeliveries=whole.redeliveries[at : at + ROWS_MAX]))
        for at in range(0, len(whole.finished), RANGES_MAX):
            yield from changed(key, stored.step, Change(finished=whole.finished[at : at + RANGES_MAX]))
        for at in range(0, len(whole.reopened), RANGES_MAX):
            yield from changed(key, stored.step, Change(reopened=whole.reopened[at : at + RANGES_MAX]))
        for piece in stored.progress.deferred.pieces():
            yield e.PageStored._make(key + piece)


def changed(key: Key, step: int, change: Change) -> list[Event]:
    """Encode a change as events: a `ProgressChanged`, and others only if the change needs them.

    So a plain step can be read by brokers that know no other kind of event.
    """
    offsets = tuple(offset for offset, _ in change.redeliveries)
    *columns, are_out, transactions = (
        zip(*(entry[:_UNMARKED] for _, entry in change.redeliveries), strict=True)
        if offsets
        else [()] * _UNMARKED
    )
    starts = tuple(part.start for part in change.settled)
    ends = tuple(part.end for part in change.settled)
    letter_producer = tuple(change.letter_producer or ())
    if change.letter_producer is not None and not change.letter_producer.together:
        letter_producer = letter_producer[:2]  # the form that older brokers know
    event = e.ProgressChanged(*key, step, change.leased_to, starts, ends, offsets, *columns)
    rest = e.ProgressExtended(
        *key,
        tuple(part.start for part in change.reopened),
        tuple(part.end for part in change.reopened),
        tuple(part.start for part in change.finished),
        tuple(part.end for part in change.finished),
        change.expired,
        tuple(reason for reason, _ in change.dead),
        tuple(count for _, count in change.dead),
        change.is_closed,
        tuple(offset for offset, is_out in zip(offsets, are_out, strict=True) if is_out),
        tuple(offset for offset, joined in zip(offsets, transactions, strict=True) if joined),
        tuple(joined[0] for joined in transactions if joined),
        tuple(joined[1] for joined in transactions if joined),
    )
    is_extended = rest != e.ProgressExtended(*key)
    return [
        *([_moved(key, change.moves)] if change.moves else []),
        event._replace(letter_producer=letter_producer),
        *([rest] if is_extended else []),
        *_marks(key, change.redeliveries),
        *(e.PageStored._make(key + piece) for piece in change.pages),
    ]


def _moved(key: Key, moves: Sequence[Move]) -> e.ProgressMoved:
    event = e.ProgressMoved(*key, *zip(*moves, strict=True))
    event = event if any(event.are_fresh) else event._replace(are_fresh=())
    return event if any(event.due_ms) else event._replace(due_ms=())


def moves_of(event: e.ProgressMoved) -> list[Move]:
    """Decode the moves of a step."""
    return [*map(Move, *event[3:-2], event.due_ms or repeat(0), event.are_fresh or repeat(False))]


def _marks(key: Key, redeliveries: Sequence[tuple[int, Redelivery]]) -> list[e.ProgressMarked]:
    """Return a `ProgressMarked` for the redeliveries that need one; an empty list if none does."""
    rows = [
        (
            offset,
            entry.is_fresh,
            entry.is_cancelled,
            limit.key,
            limit.slots,
            entry.has_slot,
            limit.rate,
            entry.first_ms,
        )
        for offset, entry in redeliveries
        if entry.is_cancelled or entry.limit is not None or entry.first_ms
        for limit in [entry.limit or Limit(0, 0)]
    ]
    if not rows:
        return []
    event = e.ProgressMarked(*key, *zip(*rows, strict=True))
    event = event if any(event.first_ms) else event._replace(first_ms=())
    return [event if any(event.limit_rates) else event._replace(limit_rates=())]


def _with_marks(
    redeliveries: Mapping[int, Redelivery], event: e.ProgressMarked
) -> list[tuple[int, Redelivery]]:
    """Return the marked redeliveries, except those that the same step has settled."""
    found = []
    none = (0,) * len(event.offsets)
    rows = zip(*event[3:-2], event.limit_rates or none, event.first_ms or none, strict=True)
    for offset, is_fresh, is_cancelled, key, slots, has_slot, rate, first_ms in rows:
        if offset in redeliveries:
            entry = redeliveries[offset]._replace(
                is_fresh=is_fresh, is_cancelled=is_cancelled, has_slot=has_slot
            )
            limit = Limit(key, slots, float(rate)) if slots else None
            found.append((offset, entry._replace(limit=limit, first_ms=first_ms)))
    return found


def change_of(
    event: e.ProgressChanged, rest: e.ProgressExtended | None = None, marks: e.ProgressMarked | None = None
) -> Change:
    """Decode a change from its events: the inverse of `changed`."""
    columns = event.tickets, event.due_ms, event.failures, event.deaths, event.reasons, event.are_dead
    redeliveries = dict(zip(event.redeliveries, map(Redelivery, *columns), strict=True))
    for offset in () if rest is None else rest.are_out:
        redeliveries[offset] = redeliveries[offset]._replace(is_out=True)
    if rest is not None:
        for offset, producer_id, epoch in zip(rest.joined, rest.producer_ids, rest.epochs, strict=True):
            redeliveries[offset] = redeliveries[offset]._replace(transaction=(producer_id, epoch))
    if marks is not None:
        redeliveries.update(_with_marks(redeliveries, marks))
    settled = map(Range, event.settled_starts, event.settled_ends)
    letter_producer = LetterProducer(*event.letter_producer) if event.letter_producer else None
    change = Change(tuple(settled), tuple(redeliveries.items()), event.leased_to, letter_producer)
    return change if rest is None else _with_extended_fields(change, rest)


def _with_extended_fields(change: Change, rest: e.ProgressExtended) -> Change:
    return change._replace(
        reopened=tuple(map(Range, rest.reopened_starts, rest.reopened_ends)),
        finished=tuple(map(Range, rest.finished_starts, rest.finished_ends)),
        expired=rest.expired,
        dead=tuple(zip(rest.dead_reasons, rest.dead_counts, strict=True)),
        is_closed=rest.is_closed,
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
    known = LeaderEpochs(before)
    log = LeaderEpochs(epochs)
    asked = known.latest
    known_end = 1 << 63
    while asked is not None:
        found = log.end_offset_for(asked, log_end)
        if found is None:  # retention has removed all that was known
            return log.start
        epoch, end = found
        if epoch == asked:
            return min(end, known_end)
        own = known.end_offset_for(epoch, 1 << 63)
        if own is None:
            return log.start
        asked, known_end = own
        if asked == epoch:
            return min(end, known_end)
    return None
