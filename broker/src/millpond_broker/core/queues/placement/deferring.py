"""Defers the records that wait for their time or for a slot, and wakes them in time (rule Q17).

Deferred records are woken in two ways, by the kind of their key:

- *By time.* Each page is *visited* shortly before its next record is due, and the visit wakes the due
  records.
- *By key.* A key's records are woken in the order of their offsets, once the key is *wanted*. A key becomes
  wanted when one of its open records ends, and when a visit finds that one of its records has become due.

The records that wait for a slot of one key are that key's *wait list*. Wait lists are woken by key.

Nothing more is woken until the last moves are stored, and `place` has taken their records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range, ranges_of
from millpond_broker.core.queues.deferred.keys import KIND, ORDER, SLOT, TIME, TURN, key_of_kind
from millpond_broker.core.queues.deferred.store import Row
from millpond_broker.core.queues.key_rates import at_once
from millpond_broker.core.queues.placement.basic import Placement, Places
from millpond_broker.core.queues.progress import AT_ONCE_MS, NEVER_LEASED, Limit, Move, Redelivery

WAITING_MAX: Final = 2000
"""How many open records may await a lease. The other bounds are parts of this number:

- From a quarter on, records that are not due soon are deferred.
- Visits wake records only while at most half as many wait, and fill up to three quarters.
- Wait lists are deferred once half as many records are parked.
"""
SOON_MS: Final = 1500
"""Records that are due within this time are woken together. Later ones may be deferred."""
EARLY_MS: Final = 300
"""A record is woken at least this long before it is due, since the move has to be stored first."""
VISITS_MAX: Final = 4
"""How many pages one tick searches for due records, which takes up to a millisecond each."""
VISIT_KEYS: Final = 250
"""This many due keys in a page count as one more visit."""
PAUSE_MS: Final = 2
"""The pause before the next visits, for each visit of a tick."""
SPARE_PARKED: Final = 8
"""How many records of a deferred wait list stay open, besides two for each slot."""
GRANTS_PER_WAKE: Final = 4
"""While too many keys await their claims, one wait list is woken for this many grants, so that no wait list
starves.
"""
UNREAD_MAX: Final = 1000
CATCH_UP_SECONDS: Final = 10.0
"""While over UNREAD_MAX records of a fair queue are unread, any of them may have the next turn, so admitted
records wait. This is the longest such wait.
"""
_EVERYTHING: Final = 0
"""As the time of a visit: the visit reports all due keys, and happens even if there is no room to wake."""


class Deferring(Placement):
    """The placement of a queue without order or turns.

    `InOrder` and `InTurns` extend it. Besides members of `Placement`, they replace only the two `_kinds_*`
    attributes, `_defer_paused_wait_lists`, `_place_woken`, `_want` and `_wake_needed`.
    """

    _kinds_by_time: tuple[int, ...] = (TIME, ORDER, TURN)
    """The kinds of keys whose records are woken as soon as they are due. ORDER and TURN are here for the
    records that an earlier placement has deferred.
    """
    _kinds_by_key: tuple[int, ...] = (SLOT,)
    """The kinds of keys whose records are woken when the key is wanted."""

    def __init__(self, places: Places) -> None:
        super().__init__(places)
        self._index: Final = self._deferred.index
        self._waiting_max: Final = WAITING_MAX
        self._wanted: Final[dict[int, dict[int, None]]] = {kind: {} for kind in self._kinds_by_key}
        """The wanted keys of each kind, in the order in which they became wanted."""
        self._visit_ms: dict[int, int] = {}
        """For each page, the earliest due time that no visit has dealt with."""
        self._first_visit_ms = OFFSET_MAX
        """The least value in `_visit_ms`."""
        self._pause = range(0)
        """The times at which no page is visited."""
        self._soon_ms = SOON_MS
        """How far ahead of their due times records are woken."""
        self._earned_wait_lists = self._parked.grants // GRANTS_PER_WAKE
        """How many wait lists the grants had earned when wait lists were last woken; see GRANTS_PER_WAKE."""
        self._is_late = False
        """Whether a visit is due that the last tick has not made."""
        self._waking_from: dict[int, int] = {}
        """The first waking record of each key."""
        self._behind_since: float | None = None
        """Since when over UNREAD_MAX records are unread."""
        self._is_catching_up = False
        """Whether admitted records wait for that reason."""
        self._note_waking()
        self.plan_visits()

    def note_unplaced(self, count: int, now: float) -> None:
        if count <= UNREAD_MAX or not self.is_fair:
            self._behind_since = None
        elif self._behind_since is None:
            self._behind_since = now
        self._is_catching_up = self._behind_since is not None and now - self._behind_since < CATCH_UP_SECONDS

    def note_due(self, offset: int) -> None:
        self._visit_at(offset, AT_ONCE_MS)

    def plan_visits(self) -> None:
        self._visit_ms = self._deferred.first_due_by_page()
        self._first_visit_ms = min(self._visit_ms.values(), default=OFFSET_MAX)

    # --- deferring ------------------------------------------------------------------------------------

    def place(self, offsets: Sequence[int], now: float, now_ms: int) -> None:
        woken = {offset: self._waking.pop(offset) for offset in offsets if offset in self._waking}
        if woken:
            self._note_waking()
        first_deferred: dict[int, int] = {}
        for offset in offsets:
            entry = self._redeliveries.get(offset, NEVER_LEASED)
            if entry.limit is not None and entry.is_parked:
                self._park(offset, entry.limit, first_deferred)
                if entry.has_rate and entry.due_ms > now_ms:  # the key's next token comes only then
                    self._parked.pause(entry.limit.key, entry.due_ms - now_ms, now)
            elif offset in woken:
                self._place_woken(woken[offset], now + max(0, entry.due_ms - now_ms) / 1000)
            elif self._is_surplus(entry, now_ms):
                self._defer(Range(offset, offset + 1), TIME)
            else:
                self._waiting.add(offset, entry.due_at(now, now_ms))

    def _place_woken(self, row: Row, due_at: float) -> None:
        """Place a record whose waking is stored. It is not deferred again."""
        self._waiting.add(row.offset, due_at)

    def _is_surplus(self, entry: Redelivery, now_ms: int) -> bool:
        """Whether a record that comes again is to be deferred, because enough others wait already."""
        if entry.has_slot:
            return False  # it would lose the slot
        if entry.due_ms <= now_ms and not entry.failures:
            return False  # it was only given back
        if entry.due_ms > now_ms + SOON_MS:
            return len(self._waiting) >= WAITING_MAX // 4
        if self._is_late:  # deferred records are due, and need room to be woken
            return len(self._waiting) >= WAITING_MAX // 2
        return len(self._waiting) >= WAITING_MAX

    def _park(self, offset: int, limit: Limit, first_deferred: dict[int, int]) -> None:
        """Add a record to its wait list, open or deferred. `first_deferred` caches `_first_deferred`."""
        key = key_of_kind(SLOT, limit.key)
        if key not in first_deferred:
            first_deferred[key] = self._first_deferred(key)
        is_behind_deferred = first_deferred[key] < offset
        is_list_long = self._parked.count >= WAITING_MAX // 2 and self._room_in_wait_list(limit) <= 0
        if is_behind_deferred or is_list_long:
            self._defer(Range(offset, offset + 1), key)
            first_deferred[key] = min(first_deferred[key], offset)
            self._want(key)
        else:
            self._parked.add(offset, limit)

    def _room_in_wait_list(self, limit: Limit) -> int:
        """Return how many more records of a long wait list may be open."""
        return min(2 * at_once(limit), WAITING_MAX) + SPARE_PARKED - self._parked.count_of(limit.key)

    def _defer(self, records: Range, key: int, size_bytes: int = 0, least_ms: int = 0) -> None:
        """Defer one record, or several that were never leased. `least_ms`: the earliest due time
        to give it.
        """
        entry = self._redeliveries.get(records.start, NEVER_LEASED)
        is_fresh = entry.is_fresh and entry is not NEVER_LEASED
        self._changes.move(Move(*records, key, size_bytes, due_ms=least_ms, is_fresh=is_fresh))
        due_ms = max(least_ms, entry.due_ms)
        if due_ms or key & KIND in self._kinds_by_time:
            self._visit_at(records.start, due_ms)

    def _visit_at(self, offset: int, due_ms: int) -> None:
        """Have the page of this offset visited for a record that is due at `due_ms`."""
        page = self._deferred.page_of(offset)
        due_ms = max(1, due_ms)  # 0 is _EVERYTHING
        self._visit_ms[page] = min(due_ms, self._visit_ms.get(page, due_ms))
        self._first_visit_ms = min(self._first_visit_ms, due_ms)

    def _first_deferred(self, key: int) -> int:
        """Return a key's first record that is deferred or waking, or OFFSET_MAX."""
        first = OFFSET_MAX
        if key in self._index:
            first = next(self._deferred.rows_of(key)).offset
        return min(first, self._waking_from.get(key, OFFSET_MAX))

    def _has_deferred(self, key: int) -> bool:
        """Whether a key has records that are deferred or waking."""
        return key in self._waking_from or key in self._index

    def _note_waking(self) -> None:
        """Update `_waking_from`. Offsets are taken in descending order, so each key keeps its lowest."""
        self._waking_from = {self._waking[at].key: at for at in sorted(self._waking, reverse=True)}

    def drop(self, records: OffsetSet) -> None:
        # The next records of the same keys may have waited for the dropped ones.
        if sum(self._deferred.count_in(*part) for part in records) > WAITING_MAX:
            # These are too many to go through now. Visits will find the keys.
            self._visit_ms = dict.fromkeys(self._deferred.page_starts, _EVERYTHING)
            self._first_visit_ms = _EVERYTHING
        else:
            for part in records:
                for row in self._deferred.rows(*part):
                    self._want(row.key)
        for key in self._waking_from:
            self._want(key)
        self._note_waking()

    # --- waking ---------------------------------------------------------------------------------------

    def _want(self, key: int) -> None:
        """Make a key wanted, if it has deferred records that are woken by key."""
        if key & KIND in self._wanted and key in self._index:
            self._wanted[key & KIND][key] = None

    def _defer_paused_wait_lists(self) -> None:
        for key, offsets, token_ms in self._parked.take_to_defer():
            for offset in offsets:
                # Only the first record gets the time of the next token. The others wait behind it (rule Q20).
                least_ms = token_ms if offset == offsets[0] else 0
                self._defer(Range(offset, offset + 1), key_of_kind(SLOT, key), 0, least_ms)

    def tick(self, now: float, now_ms: int, *, held: int, open_max: int) -> None:
        self._defer_paused_wait_lists()
        for key in self._parked.take_shortened():
            self._want(key_of_kind(SLOT, key))
        if not self._deferred.count:
            self._visit_ms = {}
            self._first_visit_ms = OFFSET_MAX
            self._parked.resumed.clear()
            for wanted in self._wanted.values():
                wanted.clear()
        elif not self._waking:
            # Woken records may exceed the bound by a tenth, so that new records cannot take all the room.
            self._wake_needed(now_ms, open_max + open_max // 10 - held)
            self._note_waking()
        self._is_late = self._first_visit_ms <= now_ms + min(EARLY_MS, self._soon_ms)

    def _wake_needed(self, now_ms: int, room: int) -> None:
        """Wake what is needed soon. `room`: how many open records may await a lease (rule Q13)."""
        self._wake_resumed_wait_lists(now_ms)
        if len(self._waiting) <= WAITING_MAX // 2:
            self._visit_pages(now_ms, min(room, WAITING_MAX * 3 // 4 - len(self._waiting)))
        else:
            self._visit_pages(now_ms, 0)
        self._wake_wanted_wait_lists(now_ms)

    def _wake_resumed_wait_lists(self, now_ms: int) -> None:
        """Wake the first record of each wait list that got a token back, if it waits for a later one."""
        while self._parked.resumed:
            limit_key, _ = self._parked.resumed.popitem()
            key = key_of_kind(SLOT, limit_key)
            first = next(self._deferred.rows_of(key), None)
            if first is not None and first.due_ms > now_ms:
                self._wake([first], now_ms)
            self._want(key)

    def _wake_wanted_wait_lists(self, now_ms: int) -> None:
        """Top up the open records of the wanted wait lists."""
        wanted = self._wanted[SLOT]
        waking_max = len(self._waking) + WAITING_MAX // 2
        earned_before = self._earned_wait_lists
        self._earned_wait_lists = self._parked.grants // GRANTS_PER_WAKE
        lists_max = max(self._earned_wait_lists - earned_before, WAITING_MAX - self._parked.unasked)
        for key in list(islice(wanted, lists_max)):
            if len(self._waking) >= waking_max:
                break
            del wanted[key]
            self._wake_first(key, lambda row: self._room_in_wait_list(Limit(*row.note.limit)), now_ms)

    def _visit_pages(self, now_ms: int, room: int) -> None:
        """Visit the most overdue pages: wake up to `room` due records, and make the keys of others wanted."""
        visit_until_ms = now_ms + min(EARLY_MS, self._soon_ms)
        if now_ms in self._pause or self._first_visit_ms > visit_until_ms:
            return
        visits = 0
        for due_ms, page in sorted((due_ms, page) for page, due_ms in self._visit_ms.items()):
            if visits >= VISITS_MAX or due_ms > visit_until_ms:
                break
            room_left = max(0, room - len(self._waking))
            if not room_left and due_ms != _EVERYTHING:
                break
            if sum(map(len, self._wanted.values())) > WAITING_MAX and not (self.is_fair and self.is_in_order):
                break  # the keys that are wanted already have to be woken first, unless all take turns
            del self._visit_ms[page]
            if page in self._deferred.page_starts:
                visits += self._visit(page, due_ms, now_ms + self._soon_ms, room_left)
        self._first_visit_ms = min(self._visit_ms.values(), default=OFFSET_MAX)
        self._pause = range(now_ms, now_ms + visits * PAUSE_MS)

    def _visit(self, page: int, since_ms: int, until_ms: int, room: int) -> int:
        """Deal with the records of one page that are due by `until_ms`. Return how many visits this
        counts as.
        """
        due = self._deferred.find_due(
            page, since_ms=since_ms, until_ms=until_ms, kinds=self._kinds_by_time, count_max=room
        )
        for key in due.keys:
            # If the key has records in an earlier page, those decide when it is wanted.
            if key & KIND == SLOT or self._index.pages_of(key)[0] == page:
                self._want(key)
        if due.next_due_ms is not None:
            self._visit_at(page, due.next_due_ms)
        self._wake([row for part in ranges_of(due.offsets) for row in self._deferred.rows(*part)])
        return 1 + len(due.keys) // VISIT_KEYS

    def _wake_first(self, key: int, room_for: Callable[[Row], int], now_ms: int) -> list[Row]:
        """Wake a key's first records, and return them. This stops at a record that is not due soon.

        `room_for`: returns how many records may be woken, if all were like the given one.
        """
        rows: list[Row] = []
        count_max = OFFSET_MAX
        note = None
        for row in self._deferred.rows_of(key):
            if row.note != note:  # the record may have another size or limit than the last
                count_max = min(count_max, room_for(row))
                note = row.note
            if len(rows) >= count_max:
                break
            if row.due_ms > now_ms + self._soon_ms:
                self._visit_at(row.offset, row.due_ms)
                break
            rows.append(row)
        self._wake(rows)
        return rows

    def _wake(self, rows: Iterable[Row], due_ms: int = 0) -> None:
        """Wake records, with a new due time unless `due_ms` is 0. `place` gets them once the move
        is stored.
        """
        woken = {row.offset: row for row in rows}
        self._waking.update(woken)
        for start, end in ranges_of(woken):
            self._changes.move(Move(start, end, ticket=self._changes.new_ticket(), due_ms=due_ms))

    @property
    def tick_ms(self) -> int | None:
        if self._first_visit_ms >= OFFSET_MAX:
            return None
        if self._is_late:
            return self._pause.stop
        return self._first_visit_ms - min(EARLY_MS, self._soon_ms)

    @property
    def needs_tick(self) -> bool:
        return self._is_late or bool(self.source)
