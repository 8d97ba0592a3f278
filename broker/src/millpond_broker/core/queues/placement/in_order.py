"""Keeps the backlog of each key of an ordered queue in the broker (rule Q18)."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from itertools import islice, takewhile
from typing import Final

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.deferred.keys import KIND, ORDER, SLOT, TIME, TURN, key_of_kind
from millpond_broker.core.queues.deferred.store import Row
from millpond_broker.core.queues.placement.basic import Places
from millpond_broker.core.queues.placement.deferring import SOON_MS, Deferring
from millpond_broker.core.queues.placement.record_keys import NO_RECORD, ONE_KEY, UNKNOWN
from millpond_broker.core.queues.placement.successors import KeyThroughput, Successors
from millpond_broker.core.queues.progress import NEVER_LEASED, Redelivery
from millpond_broker.core.queues.waiting import among

ROUND_KEYS: Final = 200
"""The most keys that are woken together. Their records go first, so as many others are leased between two
rounds.
"""
TAKE_BACK_CHECK_MS: Final = 5000
"""The time between two checks for successors that cannot start."""


class InOrder(Deferring):
    """The placement of a queue with an order. All admitted records are in `waiting`, which is sorted by
    offset.

    With the sources ONE_KEY and UNKNOWN nothing is deferred, since no later record may pass.
    """

    _by_time = ()

    def __init__(self, places: Places, source: str) -> None:
        self._is_keyless: Final = source in (ONE_KEY, UNKNOWN)
        self._by_key = (SLOT,) if self._is_keyless else (SLOT, ORDER)
        super().__init__(places)
        self.source = source
        self._open: Final = Successors()
        self._throughput: Final = KeyThroughput()
        self._unread: Final = OffsetSet()
        """The records in `waiting` whose keys are not known."""
        self._foreign: Final = (TIME, TURN, ORDER) if self._is_keyless else (TIME, TURN)
        """The kinds of keys that say nothing about this order."""
        self._foreign_from = self._first_foreign()
        self._next_round = 0
        """The value of `Waiting.taken` from which on more keys are woken."""
        self._checked_ms = self._go_on_ms = 0

    def share_among(self, partitions: int) -> None:
        self._open.share_among(partitions)

    # --- records that come back -----------------------------------------------------------------------

    def place(self, offsets: Sequence[int], now: float, now_ms: int) -> None:
        woken = {offset for offset in offsets if offset in self._waking}
        super().place(offsets, now, now_ms)
        if self._foreign_from < OFFSET_MAX:
            self._foreign_from = self._first_foreign()
        firsts: dict[int, int] = {}
        for offset in () if self._is_keyless else offsets:
            if offset not in self._waiting:
                continue
            if offset in self._open.known:
                is_surplus = offset not in woken and self._is_far(offset, now_ms)
                self._check(offset, firsts, is_surplus=is_surplus)
            else:
                self._unread.add(offset, offset + 1)

    def _is_surplus(self, entry: Redelivery, now_ms: int) -> bool:
        return False  # `_check` decides, once all records of the step are in `waiting`

    def _is_far(self, offset: int, now_ms: int) -> bool:
        return self._redeliveries.get(offset, NEVER_LEASED).due_ms > now_ms + self._soon_ms

    def _check(self, offset: int, firsts: dict[int, int], *, is_surplus: bool) -> None:
        """Defer a waiting record with its successors if the order demands it, or if it is surplus and no
        worker waits for it. `firsts` caches `_first_deferred`.
        """
        key = self._open.known[offset][0]
        if key not in firsts:
            firsts[key] = self._first_deferred(key)
        is_behind = firsts[key] < offset
        if not (is_behind or is_surplus):
            return
        offsets = self._open.offsets[key]
        later = offsets[bisect_left(offsets, offset) :]
        if is_behind or all(at in self._waiting for at in later):
            for at in later:
                if at in self._waiting:
                    self._waiting.remove(at)
                    self._defer(Range(at, at + 1), *self._open.known[at])
                    self._open.remove(at)
            firsts[key] = min(firsts[key], offset)
            if is_behind:
                self._want(key)

    @property
    def unread(self) -> int | None:
        return next(iter(self._unread)).start if self._unread else None

    def learn(self, start: int, keys: Sequence[int], size_bytes: int, now_ms: int) -> None:
        firsts: dict[int, int] = {}
        for part in self._unread.pop(Range(start, start + len(keys))):
            for offset in range(*part):
                if offset in self._waiting and keys[offset - start] != NO_RECORD:
                    key = key_of_kind(ORDER, keys[offset - start])
                    has_room = self._room_of(key, offset, size_bytes, now_ms) > 0
                    self._open.add(offset, key, size_bytes)
                    self._check(offset, firsts, is_surplus=not has_room or self._is_far(offset, now_ms))

    @property
    def barrier(self) -> int:
        unread = self.unread
        return self._foreign_from if unread is None else min(unread, self._foreign_from)

    def finish(self, records: Range) -> None:
        self._close(OffsetSet([records]))

    def _close(self, records: OffsetSet) -> None:
        for key, count in Counter(map(self._open.remove, among(self._open.known, records))).items():
            if key in self._open.offsets or key in self._index:
                self._throughput.note(key, count)
                self._want(key)

    def drop(self, records: OffsetSet) -> None:
        super().drop(records)
        self._close(records)
        for part in records:
            self._unread.discard(*part)

    # --- new records ----------------------------------------------------------------------------------

    def may_sort(self, room: int) -> bool:
        if self._is_keyless and not self._room_without_keys(OFFSET_MAX, 0):
            return False
        return self._room_for_new(room) > 0 and self.barrier == OFFSET_MAX

    def _room_for_new(self, room: int) -> int:
        return min(room, self._waiting_max * 2 // 5 - len(self._waiting))

    def sort(self, records: Range, key: int, size_bytes: int, room: int, now_ms: int) -> int:
        (start, end), key = records, key_of_kind(ORDER, 0 if self._is_keyless else key)
        if self._is_keyless:
            count = self._room_without_keys(start, size_bytes)
        else:
            count = 0 if self._has_deferred(key) else self._room_of(key, start, size_bytes, now_ms)
            if not count:
                self._defer(records, key, size_bytes)
                return end - start
        count = max(0, min(count, end - start, self._room_for_new(room)))
        for offset in range(start, start + count):
            self._open.add(offset, key, size_bytes)
            self._waiting.add(offset, -math.inf)
        return count

    def _room_without_keys(self, offset: int, size_bytes: int) -> int:
        return self._open.room(ORDER, offset, size_bytes) if self.source == ONE_KEY else OFFSET_MAX

    def _room_of(self, key: int, offset: int, size_bytes: int, now_ms: int) -> int:
        offsets = self._open.offsets.get(key, [])
        if (earlier := bisect_left(offsets, offset)) and self._is_far(offsets[0], now_ms):
            return 0
        return max(0, min(self._open.room(key, offset, size_bytes), self._throughput.open_max(key) - earlier))

    # --- waking ---------------------------------------------------------------------------------------

    def tick(self, now_ms: int, *, held: int, open_max: int) -> None:
        # A worker holds what is due soon. With many short waits, that would take all the room.
        self._soon_ms = SOON_MS if held < open_max // 2 else 0
        self._go_on_ms = 0
        self._throughput.tick(now_ms)
        super().tick(now_ms, held=held, open_max=open_max)
        if self._foreign_from < OFFSET_MAX:
            self._foreign_from = self._first_foreign()

    def _wake_needed(self, now_ms: int, room: int) -> None:
        super()._wake_needed(now_ms, room)
        first = self._waiting.first()
        if self._unread and self.barrier < self._foreign_from:
            return
        if self._foreign_from < OFFSET_MAX and (first is None or first[0] > self._foreign_from):
            self._wake(takewhile(self._admit_foreign, self._foreign_rows(min(room, self._waiting_max // 2))))
        if not self._is_keyless and (first is None or self._waiting.taken >= self._next_round):
            self._wake_keys(now_ms, min(room, self._waiting_max - len(self._waiting)))

    def _wake_keys(self, now_ms: int, room: int) -> None:
        wanted = self._wanted[ORDER]
        keys = 0
        count = 0

        def room_for(row: Row) -> int:
            found = self._room_of(row.key, row.offset, row.note.size_bytes, now_ms)
            offsets = self._open.offsets.get(row.key, [OFFSET_MAX])
            is_early = offsets[0] < row.offset and found < len(offsets) // 2  # few large moves are cheaper
            return 0 if is_early else min(found, room - count)

        for key in list(islice(wanted, 3 * ROUND_KEYS)):
            if keys >= ROUND_KEYS or count >= room:
                break
            del wanted[key]
            rows = self._wake_first(key, room_for, now_ms)
            for row in rows:
                self._open.add(row.offset, key, row.note.size_bytes)
            keys = keys + bool(rows)
            count = count + len(rows)
        self._next_round = self._waiting.taken + count + min(keys, len(self._waiting))
        if wanted and room > 0 and not keys:  # no step follows that would bring the next tick
            self._go_on_ms = now_ms + 1

    @property
    def tick_ms(self) -> int | None:
        return self._go_on_ms or super().tick_ms

    def _admit_foreign(self, row: Row) -> bool:
        if self._is_keyless:
            if not self._room_without_keys(row.offset, row.note.size_bytes):
                return False
            self._open.add(row.offset, ORDER, row.note.size_bytes)
        return True

    def _foreign_rows(self, count: int) -> list[Row]:
        """Return the first deferred records that may belong to any key."""
        first = min((page for kind in self._foreign for page in self._index.rows[kind]), default=None)
        if first is None or count <= 0:
            return []
        count = min(count, sum(self._index.rows[kind][first] for kind in self._foreign))
        return list(
            islice((row for row in self._deferred.rows(first) if row.key & KIND in self._foreign), count)
        )

    def _first_foreign(self) -> int:
        waking = [offset for offset in self._waking if self._is_keyless or offset not in self._open.known]
        return min([*waking, *(row.offset for row in self._foreign_rows(1))], default=OFFSET_MAX)

    def must_take_back(self, now_ms: int) -> bool:
        if not self._open.is_much(self._open.bytes) or abs(now_ms - self._checked_ms) < TAKE_BACK_CHECK_MS:
            return False
        self._checked_ms = now_ms
        blocked = (key for key, offsets in self._open.offsets.items() if self._is_far(offsets[0], now_ms))
        return not self._is_keyless and self._open.is_much(sum(self._open.bytes_of[key] for key in blocked))

    # --- for administrators ---------------------------------------------------------------------------

    def is_blocked(self, key: int, now_ms: int) -> bool:
        if key in self._open.offsets:
            return self._redeliveries.get(self._open.offsets[key][0], NEVER_LEASED).due_ms > now_ms
        return (
            key & KIND == ORDER and key in self._index and next(self._deferred.rows_of(key)).due_ms > now_ms
        )

    def count_ordered_keys(self, unsorted: int) -> int | None:
        if self._is_keyless:
            return 1 if self.source == ONE_KEY else None
        only_open = sum(key not in self._index for key in self._open.offsets)
        foreign = sum(self._index.rows[kind].total() for kind in (*self._foreign, SLOT))
        return only_open + self._index.distinct[ORDER] + foreign + self._unread.count + unsorted

    def count_blocked(self, end: int, now_ms: int) -> int:
        """Keys that are neither open nor wanted are blocked, unless a visit is due. So this needs no look at
        each key.
        """
        if self._is_keyless or self._foreign_from < OFFSET_MAX:
            return super().count_blocked(end, now_ms)
        total = free = 0
        last = self._deferred.page_of(end)
        for first, page, rows in self._deferred.parts(0, end):
            total += len(rows)
            if self._index.rows[SLOT][first]:
                free += sum(page.keys[at] & KIND == SLOT and page.dues[at] <= now_ms for at in rows)
            free += page.count_due(now_ms) if self._visit_ms.get(first, OFFSET_MAX) <= now_ms else 0
        keys = [*self._open.offsets, *self._wanted[ORDER]] if total else []
        flowing = {key for key in keys if key in self._index and not self.is_blocked(key, now_ms)}
        for pages, counts in map(self._index.find, flowing):
            free += sum(counts[: bisect_left(pages, last)])
        free += sum(row.key in flowing for row in self._deferred.rows(last, end))
        return max(0, total - free)
