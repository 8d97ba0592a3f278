"""The interface of all placements, and the simplest placement, which keeps all records open."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.deferred.store import Row
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import NEVER_LEASED
from millpond_broker.core.queues.slots import Parked
from millpond_broker.core.queues.waiting import Waiting


@dataclass(frozen=True, slots=True)
class Places:
    """Where the records are that nobody holds. The lease table owns these places, so they outlast a
    placement.
    """

    changes: PendingChanges
    """Its progress has the deferred records."""
    waiting: Waiting
    parked: Parked
    waking: dict[int, Row] = field(default_factory=dict)
    """The records that were woken by moves that are not stored yet, by offset. They cannot be leased yet."""


class Placement:
    """Decides where each record waits. This class puts it into `waiting` or `parked`, and defers nothing.

    The public members here are the whole interface: other placements replace some of them, and add none.
    """

    source = ""
    """Which key of each new record the placement needs; see `record_keys`. Empty: it needs none, and new
    records are leased straight from the log.
    """
    is_in_order = False
    is_fair = False

    def __init__(self, places: Places) -> None:
        self._changes: Final = places.changes
        self._redeliveries: Final = places.changes.progress.redeliveries
        self._deferred: Final = places.changes.progress.deferred
        self._waiting: Final = places.waiting
        self._parked: Final = places.parked
        self._waking: Final = places.waking

    # --- records that come back, or end -----------------------------------------------------------------

    def place(self, offsets: Sequence[int], now: float, now_ms: int) -> None:
        """Take open records that nobody holds, and whose last change is stored. `offsets` are in order."""
        for offset in offsets:
            entry = self._redeliveries.get(offset, NEVER_LEASED)
            if entry.limit is not None and entry.is_parked:
                self._parked.add(offset, entry.limit)
            else:
                self._waiting.add(offset, entry.due_at(now, now_ms))
            self._waking.pop(offset, None)

    def finish(self, records: Iterable[Range]) -> None:
        """Note that records are stored as done or dead. Only a placement with a `source` needs this."""

    def drop(self, records: OffsetSet) -> None:
        """Forget records that are about to be settled, wherever they are."""

    # --- time -------------------------------------------------------------------------------------------

    def tick(self, now: float, now_ms: int, *, held: int, open_max: int) -> None:
        """Wake the deferred records that are needed soon.

        `held`: how many open records do not await a lease. `open_max`: how many records may be open.
        """

    @property
    def tick_ms(self) -> int | None:
        """The time of day at which `tick` has something to do without any other event."""
        return None

    @property
    def needs_tick(self) -> bool:
        """Whether a lease or an outcome may give `tick` or `place_new` something to do."""
        return False

    def note_due(self, offset: int) -> None:
        """Note that one deferred record has become due early."""

    def plan_visits(self) -> None:
        """Note that the due times of deferred records have changed."""

    # --- keeping an order -------------------------------------------------------------------------------

    def share_among(self, partitions: int, handlers: int) -> None:
        """Note how many partitions share the memory of one worker, and how many handlers all workers have."""

    def hold_from(self, stable_end: int) -> None:
        """Admit no record from this offset on for a lease, until the next call."""

    def turn_to(self, worker: str | None) -> None:
        """Make `first_admitted` one that this worker may get. None: a caller that takes no successors."""

    def note_leased(self, offset: int, worker: str | None) -> None:
        """Note that a record of `waiting` is leased. `worker`: as in `turn_to`."""

    def busy_behind(self, records: OffsetSet) -> Sequence[int]:
        """Return the records that somebody may hold behind these, with the same keys, in order."""
        return ()

    def key_of(self, offset: int) -> int:
        """Return a number that two open records share only if one has to wait for the other."""
        return ~offset

    @property
    def unread(self) -> int | None:
        """The first open record whose key is not known, as after a fail-over. `learn` takes the key."""
        return None

    def learn(self, start: int, keys: Sequence[int], size_bytes: int, now_ms: int) -> None:
        """Take the keys of the records from `start` on, among which is `unread`."""

    # --- new records, if there is a `source` ------------------------------------------------------------

    def may_place_new(self, room: int) -> bool:
        """Whether `place_new` would take a record. `room`: how many more records may be open."""
        return False

    def place_new(self, records: Range, key: int, size_bytes: int, room: int, now_ms: int) -> int:
        """Open or defer some first ones of these new records, which have the same key. Return how many.

        `size_bytes`: roughly the size of each. `room`: how many more records may be open.
        """
        return 0

    def note_unplaced(self, count: int, now: float) -> None:
        """Note how many new records of the log have not gone through `place_new` yet."""

    @property
    def admitted(self) -> Collection[int]:
        """The open records that await their turn. They are not in `waiting`."""
        return ()

    def count_leasable(self) -> int:
        """Count the records of `admitted` that may be leased now."""
        return 0

    def first_admitted(self) -> int | None:
        """The record of `admitted` that is leased next; None if none may be leased now."""
        return None

    def take_admitted(self, end: int, worker: str | None) -> Range:
        """Remove `first_admitted`, and the records before `end` that may share its lease."""
        raise AssertionError("there are none")

    # --- for administrators -----------------------------------------------------------------------------

    @property
    def has_windows(self) -> bool:
        """Whether the placement keeps the open records by their own keys."""
        return False

    def pause(self, keys: Mapping[int, bytes]) -> Sequence[int]:
        """Lease no record of these keys, and resume all others. Return the first record that somebody may
        hold of each key that is newly paused. Only a placement that `has_windows` can do this.
        """
        return ()

    def first_of_unknown_key(self) -> int:
        """Return the first open record that is not in the `window_of` its key, or OFFSET_MAX."""
        progress = self._changes.progress
        return next(progress.passed.missing(progress.head, OFFSET_MAX)).start

    def window_of(self, key: int) -> Sequence[int]:
        """Return the open records of a key."""
        return ()

    def count_blocked(self, end: int, now_ms: int) -> int:
        """Count the deferred records before `end` that are not due, or wait behind a record that is not."""
        return self._deferred.count_not_due(now_ms, end)

    def is_blocked(self, key: int, now_ms: int) -> bool:
        """Whether the records of a key wait behind a record that is not due."""
        return False

    def blocked_successors(self, now_ms: int) -> Iterator[int]:
        """Yield the open records that wait behind a record that is not due."""
        return iter(())

    def count_ordered_keys(self, unplaced: int) -> int | None:
        """Count the keys of an ordered queue, each of which runs one record at a time. Each of the `unplaced`
        new records counts as another key. None: there is no order.
        """
        return None
