"""Keeps the backlog of each key of an ordered queue in the broker (rule Q18).

Only the first few records of each key are open, and `by_key` offers those to workers. The others are
deferred, and are woken as the key's open records finish. The invariant is that no record is offered while an
earlier one of its key is deferred or waking.

The key of two sorts of records is not known, so nothing is offered past them (`_barrier`):

- *Unread* records are open without having gone through `place_new`, as after a fail-over. Their keys are read
  from the log, and passed to `learn`.
- *Foreign* records were deferred by another placement, under a key that says nothing about this order. They
  are woken in the order of their offsets, and are then unread.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range
from millpond_broker.core.queues.deferred.keys import KIND, ORDER, SLOT, TIME, TURN, key_of_kind
from millpond_broker.core.queues.deferred.store import Row
from millpond_broker.core.queues.placement.basic import Places
from millpond_broker.core.queues.placement.by_key import ByKey, is_busy
from millpond_broker.core.queues.placement.deferring import SOON_MS, Deferring
from millpond_broker.core.queues.placement.open_records import KeyPace, KeyWindow, KeyWindows
from millpond_broker.core.queues.placement.record_keys import NO_RECORD, ONE_KEY, UNORDERED, own_key
from millpond_broker.core.queues.progress import NEVER_LEASED
from millpond_broker.core.queues.waiting import among

ROUND_KEYS: Final = 200
"""The most keys that are woken in one round. Their records have low offsets, and so are leased first. For new
records to get a turn too, the next round waits until one other record was leased for each woken key.
"""
PATIENCE_MS: Final = 500
"""While the open keys can keep all handlers busy, new records wait in the log instead of being deferred. That
ends once no record has finished for this long.
"""


class InOrder(Deferring):
    """The placement of a queue with an order.

    With the source ONE_KEY the placement is *keyless*: no record may pass an earlier one, so nothing is
    gained by deferring, and new records stay in the log until there is room for them.

    A record that waits for no other has the complement of its offset as its key, until it is deferred.
    """

    is_in_order = True
    _kinds_by_time = ()
    _kinds_by_key = (ORDER,)

    def __init__(self, places: Places, source: str, unread: OffsetSet, *, is_fair: bool) -> None:
        """`unread`: the open records that somebody may hold, or that will be passed to `place`."""
        super().__init__(places)
        self.source = source
        self.is_fair = is_fair
        self._is_keyless: Final = source == ONE_KEY
        self._windows: Final = KeyWindows()
        self._pace: Final = KeyPace()
        self._by_key: Final = ByKey(places, self._windows, self._pace, is_fair=is_fair)
        self._admitted: Final = self._by_key.admitted
        self._unread: Final = unread
        """The open records whose keys are not known."""
        self._foreign_kinds: Final = (TIME, TURN, SLOT, ORDER) if self._is_keyless else (TIME, TURN, SLOT)
        self._foreign_from = self._first_foreign()
        """The first foreign record that is deferred or waking, or OFFSET_MAX."""
        self._paused: Mapping[int, bytes] = {}
        """The keys whose records all stay deferred (rule Q25)."""
        self._stable_end = 0
        self._handlers = 0
        self._patient_until_ms = 0
        self._awaits_room = False
        """Whether the next new record stays in the log until the next tick; see PATIENCE_MS."""
        self._next_round = 0
        """The value of `ByKey.taken` from which on more keys are woken."""
        self._continue_ms = 0
        """When to continue with the wanted keys that the last tick has left; 0: that needs no tick."""

    def share_among(self, partitions: int, handlers: int) -> None:
        self._handlers = handlers
        self._windows.share_among(partitions)

    # --- paused keys ----------------------------------------------------------------------------------

    @property
    def has_windows(self) -> bool:
        return not self._is_keyless

    def pause(self, keys: Mapping[int, bytes]) -> Sequence[int]:
        before = self._paused
        if keys is before or self._is_keyless:
            return ()
        self._paused = keys
        for key in before.keys() - keys.keys():
            self._want(key)
        for key in [key for key in self._wanted[ORDER] if key in keys]:
            del self._wanted[ORDER][key]
        windows = [
            window for key, window in self._windows.by_key.items() if key in keys and key not in before
        ]
        for window in windows:
            self._offer_or_defer(window)
        return sorted(window.busy[0] for window in windows if window.busy)

    def _want(self, key: int) -> None:
        if key not in self._paused:
            super()._want(key)

    # --- leasing --------------------------------------------------------------------------------------

    @property
    def admitted(self) -> Collection[int]:
        return self._admitted

    def count_leasable(self) -> int:
        return 0 if self._is_catching_up else len(self._by_key.offered)

    def first_admitted(self) -> int | None:
        return None if self._is_catching_up else self._by_key.first()

    def turn_to(self, worker: str | None) -> None:
        self._by_key.turn_to(worker)

    def take_admitted(self, end: int, worker: str | None) -> Range:
        return self._by_key.take(end, worker)

    def note_leased(self, offset: int, worker: str | None) -> None:
        self._by_key.note_leased(offset, worker)

    def busy_behind(self, records: OffsetSet) -> Sequence[int]:
        return self._by_key.busy_behind(records)

    def key_of(self, offset: int) -> int:
        known = self._windows.records.get(offset)
        return ~offset if known is None else known[0].key

    def hold_from(self, stable_end: int) -> None:
        self._stable_end = stable_end
        self._by_key.offer_until(min(stable_end, self._barrier))

    @property
    def _barrier(self) -> int:
        """The offset from which on no record may be leased, since it might pass an earlier one of its key."""
        unread = self.unread
        return self._foreign_from if unread is None else min(unread, self._foreign_from)

    # --- records that come back, or end ---------------------------------------------------------------

    def place(self, offsets: Sequence[int], now: float, now_ms: int) -> None:
        self._by_key.now, self._by_key.now_ms = now, now_ms
        windows: dict[KeyWindow, None] = {}
        for offset in offsets:
            was_woken = self._waking.pop(offset, None) is not None
            known = self._windows.records.get(offset)
            if known is None:
                self._unread.add(offset, offset + 1)
            else:
                windows[known[0]] = None
            if known is None or was_woken:
                self._admitted.add(offset)
            else:
                self._by_key.readmit(known[0], offset)
        self._note_waking()
        if self._foreign_from < OFFSET_MAX:
            self._foreign_from = self._first_foreign()
        for window in windows:
            self._tidy(window)

    def _tidy(self, window: KeyWindow) -> None:
        """Defer the records of a window that wait behind a deferred one, and go on with the others."""
        if window.free and not self._is_keyless and self._has_deferred(window.key):
            behind = bisect_left(window.free, self._first_deferred(window.key))
            if behind < len(window.free):
                self._defer_from(window, behind)
                self._want(window.key)
        if slots := self._changes.progress.slots:  # an earlier record of the key may need the same slot
            for offset in [at for at in window.free[1:] if at in slots and at in self._admitted]:
                self._admitted.remove(offset)
                self._parked.give_up(offset)
        self._offer_or_defer(window)

    def _offer_or_defer(self, window: KeyWindow) -> None:
        """Offer a window's next records, or defer them all if it is paused or not due soon."""
        if not window.free:
            return
        if window.key in self._paused:
            self._defer_from(window, 0)
            return
        if not (window.busy or self._is_keyless):
            due_ms = self._redeliveries.get(window.free[0], NEVER_LEASED).due_ms
            if due_ms > self._by_key.now_ms + self._soon_ms:
                self._defer_from(window, 0)
                return
        self._by_key.offer(window)

    def _defer_from(self, window: KeyWindow, position: int) -> None:
        """Defer a window's free records from this position on. Those not admitted follow in `place`."""
        if position < window.offered:
            self._by_key.withdraw(window)
        for offset in window.free[position:]:
            if offset in self._admitted:
                self._admitted.remove(offset)
                _, size_bytes = self._windows.records[offset]
                self._windows.remove(offset, is_busy=False)
                self._defer(Range(offset, offset + 1), _stored_key(window.key), size_bytes)

    @property
    def unread(self) -> int | None:
        if not self._unread:
            return None
        return next(iter(self._unread)).start

    def learn(self, start: int, keys: Sequence[int], size_bytes: int, now_ms: int) -> None:
        windows: dict[KeyWindow, None] = {}
        for part in self._unread.pop(Range(start, start + len(keys))):
            for offset in range(*part):
                key = keys[offset - start]
                key = ~offset if key in (NO_RECORD, UNORDERED) else key_of_kind(ORDER, key)
                is_free = offset in self._admitted
                has_room = self._is_keyless or self._room_of(key, size_bytes) > 0
                if key in self._windows.by_key:
                    self._by_key.withdraw(self._windows.by_key[key])
                window = self._windows.add(offset, key, size_bytes, is_busy=not is_free)
                if is_free and not has_room and window.free[-1] == offset:
                    self._defer_from(window, len(window.free) - 1)
                windows[window] = None
        for window in windows:
            self._tidy(window)
        if not self._unread:
            self.hold_from(self._stable_end)

    def finish(self, records: Iterable[Range]) -> None:
        """Forget open records that have ended, which makes room for the next records of their keys."""
        ended = OffsetSet(records)
        for part in ended if self._unread else ():
            for unread in self._unread.pop(part):
                self._admitted.difference_update(range(*unread))
        windows = self._windows
        counts: dict[KeyWindow, int] = {}
        for offset in among(windows.records, ended):
            window, _ = windows.records[offset]
            was_busy = is_busy(window, offset)
            if not was_busy:
                self._by_key.withdraw(window)
                self._admitted.discard(offset)
            windows.remove(offset, is_busy=was_busy)
            counts[window] = counts.get(window, 0) + was_busy
        if counts:
            self._patient_until_ms = self._by_key.now_ms + PATIENCE_MS
        has_deferred = self._deferred.count > 0
        for window, count in counts.items():
            if window.busy or window.free or (has_deferred and window.key in self._index):
                self._pace.note(window.key, count)
                self._want(window.key)
                self._offer_or_defer(window)

    def drop(self, records: OffsetSet) -> None:
        super().drop(records)
        self.finish(records)

    # --- new records ----------------------------------------------------------------------------------

    def may_place_new(self, room: int) -> bool:
        if self._awaits_room or self._barrier < OFFSET_MAX:
            return False
        if self._is_keyless and any(not self._room_of(key, 0) for key in self._windows.by_key):
            return False
        return self.is_fair or self._room_for_new(room) > 0

    def _room_for_new(self, room: int) -> int:
        """New records make up only a part of the offered ones, which leaves room for woken ones."""
        return min(room, self._waiting_max * 2 // 5 - len(self._by_key.offered))

    def place_new(self, records: Range, key: int, size_bytes: int, room: int, now_ms: int) -> int:
        start, end = records
        if key == UNORDERED:
            for offset in range(start, end):
                if not self._open(Range(offset, offset + 1), ~offset, size_bytes, room + start - offset):
                    return offset - start
            return end - start
        return self._open(records, key_of_kind(ORDER, key), size_bytes, room)

    def _open(self, records: Range, key: int, size_bytes: int, room: int) -> int:
        """Open or defer some first ones of these new records, and return how many."""
        start, end = records
        room = self._room_for_new(room)
        is_behind = not self._is_keyless and (key in self._paused or self._has_deferred(key))
        if is_behind:
            count = 0
        elif end - start == 1 and key not in self._windows.by_key:
            count = 1  # a key's first record always has room
        else:
            count = self._room_of(key, size_bytes)
        if not (count or is_behind) and self._has_enough_keys():
            self._awaits_room = True
            return 0
        must_await_turn = self.is_fair and room <= 0
        if must_await_turn or not (count or self._is_keyless):
            self._defer(records, _stored_key(key), size_bytes)
            if count:
                self._want(_stored_key(key))
            return end - start
        end = min(end, start + count, start + room)
        if end <= start:
            return 0
        for offset in range(start, end):
            self._windows.add(offset, key, size_bytes)
            self._admitted.add(offset)
        window = self._windows.by_key[key]
        is_behind_unoffered = window.offered + end - start < len(window.free)
        if not is_behind_unoffered:
            self._by_key.offer(window)
        return end - start

    def _has_enough_keys(self) -> bool:
        """Whether no handler would gain from the keys that are still in the log."""
        if self.is_fair or self._by_key.now_ms >= self._patient_until_ms:
            return False
        return 0 < 2 * self._handlers <= len(self._windows.by_key) - len(self._waiting) - self._parked.count

    def _room_of(self, key: int, size_bytes: int) -> int:
        """Return how many more records of this size a key may open."""
        window = self._windows.by_key.get(key)
        by_pace = self._pace.open_max(key) - (0 if window is None else len(window.busy) + len(window.free))
        return max(0, min(by_pace, self._windows.room(window, size_bytes)))

    # --- waking ---------------------------------------------------------------------------------------

    def tick(self, now: float, now_ms: int, *, held: int, open_max: int) -> None:
        self._by_key.now, self._by_key.now_ms = now, now_ms
        # Many short waits would take all the room, so records are then woken only when they are due.
        self._soon_ms = SOON_MS if len(self._waiting) < self._waiting_max // 4 else 0
        if not self._windows.by_key or self._patient_until_ms > now_ms + PATIENCE_MS:  # the clock may go back
            self._patient_until_ms = now_ms + PATIENCE_MS
        self._awaits_room = False
        self._continue_ms = 0
        self._pace.tick(now_ms)
        super().tick(now, now_ms, held=held, open_max=open_max)
        if self._foreign_from < OFFSET_MAX:
            self._foreign_from = self._first_foreign()

    def _defer_paused_wait_lists(self) -> None:
        """A record that waits for a token stays open, and so keeps its place in its key's order."""
        self._parked.resumed.clear()

    def _wake_needed(self, now_ms: int, room: int) -> None:
        """Wake the next foreign records, and a round of wanted keys."""
        has_unread_first = self._barrier < self._foreign_from
        if has_unread_first:
            return
        offered = self._by_key.offered
        room = min(room, self._waiting_max - len(self._waiting) - len(offered))
        if not self._is_keyless:
            self._visit_pages(now_ms, room)
            if not offered or self._by_key.taken >= self._next_round:
                self._wake_keys(now_ms, room)
        if self._foreign_from < OFFSET_MAX and not offered:
            self._wake_foreign(min(room, self._waiting_max // 2))

    def _wake_foreign(self, room: int) -> None:
        if self._is_keyless:
            first = min(
                (window.free[0] for window in self._windows.by_key.values() if window.free),
                default=OFFSET_MAX,
            )
            if first < self._foreign_from:
                return  # none of them could be leased before that record
        self._wake(self._deferred.first_rows_of_kinds(self._foreign_kinds, max(0, room)))

    def _wake_keys(self, now_ms: int, room: int) -> None:
        """Wake the next records of one round of wanted keys, up to `room` records in all."""
        wanted = self._wanted[ORDER]
        woken_keys = 0
        woken_records = 0

        def room_for(row: Row) -> int:
            room_of_key = self._room_of(row.key, row.note.size_bytes)
            if room_of_key < len(self._windows.by_key.get(row.key, ())) // 2:
                return 0  # the key has enough to go on with, and few large moves are cheaper than many small
            return min(room_of_key, room - woken_records)

        for key in list(islice(wanted, 3 * ROUND_KEYS)):
            if woken_keys >= ROUND_KEYS or woken_records >= room:
                break
            del wanted[key]
            rows = self._wake_first(key, room_for, now_ms)
            for row in rows:
                self._windows.add(row.offset, key, row.note.size_bytes)
            if rows:
                woken_keys += 1
                woken_records += len(rows)
        self._next_round = self._by_key.taken + woken_keys + min(woken_keys, len(self._by_key.offered))
        has_more_to_try = bool(wanted) and room > 0
        if has_more_to_try and not woken_keys:  # no step follows that would bring the next tick
            self._continue_ms = now_ms + 1

    @property
    def tick_ms(self) -> int | None:
        times = [self._continue_ms or super().tick_ms]
        if self._windows.by_key and self._by_key.now_ms < self._patient_until_ms:
            times.append(self._patient_until_ms)
        return min(filter(None, times), default=None)

    def _first_foreign(self) -> int:
        """Return the first foreign record that is deferred or waking, or OFFSET_MAX."""
        waking = [offset for offset in self._waking if offset not in self._windows.records]
        deferred = [row.offset for row in self._deferred.first_rows_of_kinds(self._foreign_kinds, 1)]
        return min([*waking, *deferred], default=OFFSET_MAX)

    # --- for administrators ---------------------------------------------------------------------------

    def first_of_unknown_key(self) -> int:
        if self._is_keyless:
            return super().first_of_unknown_key()
        progress = self._changes.progress
        # The key of a reopened record is read only once its ticket is stored.
        return min(self._barrier, next((part.start for part in progress.reopened), OFFSET_MAX))

    def window_of(self, key: int) -> Sequence[int]:
        window = self._windows.by_key.get(key)
        return () if window is None else [*window.busy, *window.free]

    def is_blocked(self, key: int, now_ms: int) -> bool:
        if key in self._paused:
            return True
        window = self._windows.by_key.get(key)
        if window is not None:
            return not window.busy and self._redeliveries.get(window.free[0], NEVER_LEASED).due_ms > now_ms
        if key & KIND != ORDER or key not in self._index:
            return False
        return next(self._deferred.rows_of(key)).due_ms > now_ms

    def blocked_successors(self, now_ms: int) -> Iterator[int]:
        for key, window in self._windows.by_key.items():
            if len(window.free) > 1 and self.is_blocked(key, now_ms):
                yield from window.free[1:]

    def count_ordered_keys(self, unplaced: int) -> int | None:
        if self._is_keyless:
            return 1
        only_open = sum(key not in self._index for key in self._windows.by_key)
        # Each record whose key is not known counts as a key of its own.
        foreign = sum(self._index.count_records(kind) for kind in self._foreign_kinds)
        return only_open + self._index.count_keys(ORDER) + foreign + self._unread.count + unplaced

    def count_blocked(self, end: int, now_ms: int) -> int:
        """Count the deferred records that are not blocked, and subtract them, which avoids going through all
        keys: a key that is neither open nor wanted is blocked, unless the visit of its page is due.
        """
        if self._is_keyless or self._foreign_from < OFFSET_MAX:
            return super().count_blocked(end, now_ms)
        deferred = self._deferred
        total = deferred.count_in(0, end)
        if not total:
            return 0
        free = 0
        for page in deferred.pages_before(end):
            if self._visit_ms.get(page, OFFSET_MAX) <= now_ms:
                free += deferred.count_due_in_page(page, now_ms)
        keys = [*self._windows.by_key, *self._wanted[ORDER]]
        flowing = {key for key in keys if key in self._index and not self.is_blocked(key, now_ms)}
        last_page = deferred.page_of(end)  # the index cannot tell which of its records lie before `end`
        free += sum(self._index.count_of(key, before_page=last_page) for key in flowing)
        free += sum(row.key in flowing for row in deferred.rows(last_page, end))
        return max(0, total - free)


def _stored_key(key: int) -> int:
    """Return the key under which the records of a window are deferred."""
    return key if key >= 0 else key_of_kind(ORDER, own_key(~key))
