"""The placement that keeps all records open, and the methods that other placements replace."""

from __future__ import annotations

from collections.abc import Collection, Sequence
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
    """Where the open records are that nobody holds. This outlasts a placement."""

    changes: PendingChanges
    waiting: Waiting
    parked: Parked
    waking: dict[int, Row] = field(default_factory=dict)
    """The records that were woken by moves that are not stored yet."""


class Placement:
    """Puts each record into `waiting` or `parked`."""

    source = ""
    """What `sort` needs to know of new records; see `record_keys`. Empty: they are leased unread."""

    def __init__(self, places: Places) -> None:
        self._changes: Final = places.changes
        self._redeliveries: Final = places.changes.progress.redeliveries
        self._deferred: Final = places.changes.progress.deferred
        self._waiting: Final = places.waiting
        self._parked: Final = places.parked
        self._waking: Final = places.waking

    def place(self, offsets: Sequence[int], now: float, now_ms: int) -> None:
        """Take open records that nobody holds, and whose last change is stored. `offsets` are in order."""
        for offset in offsets:
            entry = self._redeliveries.get(offset, NEVER_LEASED)
            if entry.limit is not None and entry.is_parked:
                self._parked.add(offset, entry.limit)
            else:
                self._waiting.add(offset, entry.due_at(now, now_ms))
            self._waking.pop(offset, None)

    def tick(self, now_ms: int, *, held: int, open_max: int) -> None:
        """Wake the records that are needed soon. `held`: how many open ones do not await a lease."""

    def plan_visits(self) -> None:
        """Note that the due times of deferred records have changed."""

    def share_among(self, partitions: int) -> None:
        """Note how many partitions the topic has."""

    def finish(self, records: Range) -> None:
        """Note that records which were held are done or dead."""

    def drop(self, records: OffsetSet) -> None:
        """Forget records that are about to be settled, wherever they are."""

    @property
    def tick_ms(self) -> int | None:
        """The time of day at which `tick` has something to do without any other event."""
        return None

    @property
    def needs_tick(self) -> bool:
        """Whether a lease or an outcome may give `tick` or `sort` something to do."""
        return False

    @property
    def barrier(self) -> int:
        """The offset from which on no record may be leased."""
        return OFFSET_MAX

    def must_take_back(self, now_ms: int) -> bool:
        """Whether the owner of an ordered partition is to give back what it has not begun."""
        return False

    def count_blocked(self, end: int, now_ms: int) -> int:
        """Count the deferred records before `end` that are not due, or wait behind one that is not."""
        return sum(
            len(page) - page.count_due(now_ms)
            if len(rows) == len(page)
            else sum(due > now_ms for due in page.dues[: rows.stop])
            for _, page, rows in self._deferred.parts(0, end)
        )

    def is_blocked(self, key: int, now_ms: int) -> bool:
        """Whether the records of a key wait behind one that is not due."""
        return False

    def count_ordered_keys(self, unsorted: int) -> int | None:
        """Count the keys, of which each runs one record at a time. Each of the `unsorted` records may have
        another. None: there is no order, or only workers know the keys.
        """
        return None

    # --- new records, if there is a `source` ------------------------------------------------------------

    @property
    def unread(self) -> int | None:
        """The first record that has left the log's order, and whose key is to be passed to `learn`."""
        return None

    def learn(self, start: int, keys: Sequence[int], size_bytes: int, now_ms: int) -> None:
        """Take the keys of the records from `start` on, among which is `unread`."""

    def may_sort(self, room: int) -> bool:
        """Whether `sort` would take a record. `room`: how many more may be open."""
        return False

    def sort(self, records: Range, key: int, size_bytes: int, room: int, now_ms: int) -> int:
        """Admit or defer the first of these new records of one key, and return how many."""
        return 0

    def note_unsorted(self, count: int, now: float) -> None:
        """Note how many records of the log are not sorted yet."""

    @property
    def admitted(self) -> Collection[int]:
        """The sorted records that await a lease, and are not in `waiting`."""
        return ()

    def first_admitted(self) -> int | None:
        """The one of `admitted` that is leased next; None if none may be now."""
        return None

    def take_admitted(self, end: int) -> Range:
        """Remove `first_admitted`, and those before `end` that may share its lease."""
        raise AssertionError("there are none")
