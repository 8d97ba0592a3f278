"""Lets the keys of a fair queue take turns (rule Q19).

The key of every new record is read at once, however long the backlog is. The first few records of a key are
*admitted*: they stay open, and the keys lease one each in turn. The key's other records are deferred, and are
woken as its admitted ones run low.
"""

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


class InTurns(Deferring):
    """The placement of a fair queue. Records that come again take no turns: they wait as in `Deferring`."""

    is_fair = True
    _kinds_by_time = (TIME, ORDER)

    def __init__(self, places: Places, source: str) -> None:
        super().__init__(places)
        self.source = source
        self._turns: Final[OrderedDict[int, deque[int]]] = OrderedDict()
        """The admitted records of each key. The first key has the next turn."""
        self._admitted: Final[dict[int, int]] = {}
        """The key of each admitted record, by offset."""
        self._topped_up = TURN
        """The deferred key that was considered last. The next round of waking goes on behind it."""
        self._leases_until_round = 0
        """How many admitted records are to be leased before the next round of waking."""

    # --- new records ----------------------------------------------------------------------------------

    def may_place_new(self, room: int) -> bool:
        return True  # what has no room is deferred

    def place_new(self, records: Range, key: int, size_bytes: int, room: int, now_ms: int) -> int:
        start, end = records
        key = key_of_kind(TURN, key)
        admitted_end = start
        if not self._has_deferred(key):  # otherwise the key's deferred records go first
            # One key fills at most half of the free places, so that some are left for the next key.
            half_of_free = -(-(ADMITTED_MAX - len(self._admitted)) // 2)
            share = half_of_free - len(self._turns.get(key, ()))
            admitted_end += max(0, min(share, room, end - start))
            for offset in range(start, admitted_end):
                self._admit(offset, key)
        if admitted_end < end:
            self._defer(Range(admitted_end, end), key)
        return end - start

    def _admit(self, offset: int, key: int) -> None:
        if key not in self._turns:
            self._turns[key] = deque()
        self._turns[key].append(offset)
        self._admitted[offset] = key

    # --- waking ---------------------------------------------------------------------------------------

    def _place_woken(self, row: Row, due_at: float) -> None:
        if row.key & KIND == TURN:
            self._admit(row.offset, row.key)
        else:
            super()._place_woken(row, due_at)

    def _wake_needed(self, now_ms: int, room: int) -> None:
        """Also top up the keys whose admitted records run low, going round the deferred keys in a circle."""
        super()._wake_needed(now_ms, room)
        key_count = self._index.count_keys(TURN)
        if not key_count:
            return
        if self._leases_until_round > 0 and self._admitted:
            return
        room = min(room, 2 * ADMITTED_MAX) - len(self._admitted)
        share = max(2, ADMITTED_MAX // 2 // key_count)

        def room_for(row: Row) -> int:
            return min(room, share - len(self._turns.get(row.key, ())))

        for _ in range(key_count):
            if room <= 0:
                break
            key = self._topped_up = self._index.after(self._topped_up)
            if len(self._turns.get(key, ())) <= share // 2:
                room -= len(self._wake_first(key, room_for, now_ms))
        self._leases_until_round = min(key_count, len(self._admitted)) // 4

    # --- turns ----------------------------------------------------------------------------------------

    @property
    def admitted(self) -> Collection[int]:
        return self._admitted

    def count_leasable(self) -> int:
        return 0 if self._is_catching_up else len(self._admitted)

    def first_admitted(self) -> int | None:
        if not self._turns or self._is_catching_up:
            return None
        offsets = next(iter(self._turns.values()))
        return offsets[0]

    def take_admitted(self, end: int, worker: str | None) -> Range:
        key, offsets = self._turns.popitem(last=False)
        start = at = offsets[0]
        if self._turns:  # other keys wait, so this turn is one record
            end = start + 1
        while offsets and offsets[0] == at < end:
            del self._admitted[offsets.popleft()]
            at += 1
        if offsets:
            self._turns[key] = offsets  # behind all other keys
        self._leases_until_round -= at - start
        return Range(start, at)

    def drop(self, records: OffsetSet) -> None:
        super().drop(records)
        for offset in among(self._admitted, records):
            key = self._admitted.pop(offset)
            self._turns[key].remove(offset)
            if not self._turns[key]:
                del self._turns[key]
