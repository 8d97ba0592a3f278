"""Lets the keys of a fair queue take turns (rule Q19)."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection
from typing import Final

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.deferred.keys import KIND, ORDER, TIME, TURN, key_of_kind
from millpond_broker.core.queues.deferred.store import Row
from millpond_broker.core.queues.placement.basic import Places
from millpond_broker.core.queues.placement.deferring import Deferring
from millpond_broker.core.queues.waiting import among

ADMITTED_MAX: Final = 1000
"""New records are deferred while this many await their turn. Woken ones may double the number."""
CATCH_UP_SECONDS: Final = 10.0
"""How long leasing waits while over ADMITTED_MAX records are unread, any of which may have the next turn."""


class InTurns(Deferring):
    """The placement of a fair queue. Records that come again wait as in any other."""

    _by_time = (TIME, ORDER)

    def __init__(self, places: Places, source: str) -> None:
        super().__init__(places)
        self.source = source
        self._turns: Final[OrderedDict[int, deque[int]]] = OrderedDict()
        """The admitted records of each key. The first key is next."""
        self._keys: Final[dict[int, int]] = {}
        """The key of each admitted record."""
        self._topped_up = TURN
        """The key whose records were woken last."""
        self._until_round = 0
        """How many records are leased before more are woken."""
        self._behind_since: float | None = None
        self._is_catching_up = False

    def may_sort(self, room: int) -> bool:
        return True

    def sort(self, records: Range, key: int, size_bytes: int, room: int, now_ms: int) -> int:
        (start, end), key = records, key_of_kind(TURN, key)
        if not self._has_deferred(key):
            share = -(-(ADMITTED_MAX - len(self._keys)) // 2) - len(self._turns.get(key, ()))
            start += max(0, min(share, room, end - start))
            for offset in range(records.start, start):
                self._admit(offset, key)
        if start < end:
            self._defer(Range(start, end), key)
        return end - records.start

    def note_unsorted(self, count: int, now: float) -> None:
        if count <= ADMITTED_MAX:
            self._behind_since = None
        elif self._behind_since is None:
            self._behind_since = now
        self._is_catching_up = self._behind_since is not None and now - self._behind_since < CATCH_UP_SECONDS

    def _place_woken(self, row: Row, due_at: float) -> None:
        if row.key & KIND == TURN:
            self._admit(row.offset, row.key)
        else:
            super()._place_woken(row, due_at)

    def _admit(self, offset: int, key: int) -> None:
        if key not in self._turns:
            self._turns[key] = deque()
        self._turns[key].append(offset)
        self._keys[offset] = key

    def _wake_needed(self, now_ms: int, room: int) -> None:
        super()._wake_needed(now_ms, room)
        keys = self._index.distinct[TURN]
        if not keys or (self._until_round > 0 and self._keys):
            return
        room = min(room, 2 * ADMITTED_MAX) - len(self._keys)
        share = max(2, ADMITTED_MAX // 2 // keys)

        def room_for(row: Row) -> int:
            return min(room, share - len(self._turns.get(row.key, ())))

        for _ in range(keys):
            if room <= 0:
                break
            key = self._topped_up = self._index.after(self._topped_up)
            if len(self._turns.get(key, ())) <= share // 2:
                room -= len(self._wake_first(key, room_for, now_ms))
        self._until_round = min(keys, len(self._keys)) // 4

    @property
    def admitted(self) -> Collection[int]:
        return self._keys

    def first_admitted(self) -> int | None:
        return next(iter(self._turns.values()))[0] if self._turns and not self._is_catching_up else None

    def take_admitted(self, end: int) -> Range:
        key, offsets = self._turns.popitem(last=False)
        start = at = offsets[0]
        while offsets and offsets[0] == at < (start + 1 if self._turns else end):
            del self._keys[offsets.popleft()]
            at += 1
        if offsets:
            self._turns[key] = offsets
        self._until_round -= at - start
        return Range(start, at)

    def drop(self, records: OffsetSet) -> None:
        super().drop(records)
        for offset in among(self._keys, records):
            key = self._keys.pop(offset)
            self._turns[key].remove(offset)
            if not self._turns[key]:
                del self._turns[key]
