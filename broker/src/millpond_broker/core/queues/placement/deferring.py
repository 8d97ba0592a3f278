"""Defers the records that wait for their time or for a slot, and wakes them in time (rule Q17)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import compress, islice
from typing import Final

from millpond.wire.ranges import OFFSET_MAX, OffsetSet, Range, ranges_of
from millpond_broker.core.queues.deferred.keys import KIND, ORDER, SLOT, TIME, TURN, key_of_kind
from millpond_broker.core.queues.deferred.store import Row
from millpond_broker.core.queues.key_rates import at_once
from millpond_broker.core.queues.placement.basic import Placement, Places
from millpond_broker.core.queues.progress import NEVER_LEASED, Limit, Move, Redelivery

WAITING_MAX: Final = 2000
"""How many open records may await a lease. A quarter of them may be due much later, waking fills three
quarters, and half as many may be parked before lines are deferred.
"""
SOON_MS: Final = 1500
"""Records that are due within this time are woken together. Later ones may be deferred."""
EARLY_MS: Final = 300
"""How long before it is due a record is woken at the latest, since the move has to be stored."""
VISITS_MAX: Final = 4
"""How many pages one tick searches for due records, which takes up to a millisecond each."""
VISIT_KEYS: Final = 250
"""This many keys in a page cost as much as another page."""
PAUSE_MS: Final = 2
"""The pause for each page that was searched."""
SPARE_PARKED: Final = 8
"""How many records of a deferred line stay open, besides two for each slot."""
GRANTS_FOR_LINE: Final = 4
"""While too many keys await their claims, one line is woken for this many grants, so that none starves."""


class Deferring(Placement):
    """The placement of a queue without order or turns.

    A key's deferred records are woken when it is `_wanted`. That happens when one of its open records ends,
    and when a visit of a page finds one that has become due.
    """

    _by_time: tuple[int, ...] = (TIME, ORDER, TURN)
    """The kinds of keys whose records are woken as soon as they are due."""
    _by_key: tuple[int, ...] = (SLOT,)

    def __init__(self, places: Places) -> None:
        super().__init__(places)
        self._index: Final = self._deferred.index
        self._waiting_max: Final = WAITING_MAX
        self._wanted: Final[dict[int, dict[int, None]]] = {kind: {} for kind in self._by_key}
        self._visit_ms: dict[int, int] = {}
        """For each page, the earliest due time that no visit has dealt with. Only a first visit has 0."""
        self._first_visit_ms = OFFSET_MAX
        self._pause = range(0)
        """The times at which no page is visited."""
        self._soon_ms = SOON_MS
        self._earned_lines = self._parked.grants // GRANTS_FOR_LINE
        self._is_late = False
        """Whether a visit is due."""
        self._waking_from: dict[int, int] = {}
        """The first waking record of each key."""
        self._note_waking()
        self.plan_visits()

    def plan_visits(self) -> None:
        self._visit_ms = {first: page.first_due_ms for first, page in self._deferred.pages.items()}
        self._first_visit_ms = min(self._visit_ms.values(), default=OFFSET_MAX)

    # --- deferring ------------------------------------------------------------------------------------

    def place(self, offsets: Sequence[int], now: float, now_ms: int) -> None:
        woken = {offset: self._waking.pop(offset) for offset in offsets if offset in self._waking}
        if woken:
            self._note_waking()
        firsts: dict[int, int] = {}
        for offset in offsets:
            entry = self._redeliveries.get(offset, NEVER_LEASED)
            if entry.limit is not None and entry.is_parked:
                self._park(offset, entry.limit, firsts)
                if entry.has_rate and entry.due_ms > now_ms:
                    self._parked.pause(entry.limit.key, entry.due_ms - now_ms, now)
            elif offset in woken:
                self._place_woken(woken[offset], now + max(0, entry.due_ms - now_ms) / 1000)
            elif self._is_surplus(entry, now_ms):
                self._defer(Range(offset, offset + 1), TIME)
            else:
                self._waiting.add(offset, entry.due_at(now, now_ms))

    def _place_woken(self, row: Row, due_at: float) -> None:
        self._waiting.add(row.offset, due_at)

    def _is_surplus(self, entry: Redelivery, now_ms: int) -> bool:
        if entry.has_slot or (entry.due_ms <= now_ms and not entry.failures):
            return False  # it was only given back
        if entry.due_ms > now_ms + SOON_MS:
            return len(self._waiting) >= WAITING_MAX // 4
        return len(self._waiting) >= (WAITING_MAX // 2 if self._is_late else WAITING_MAX)

    def _park(self, offset: int, limit: Limit, firsts: dict[int, int]) -> None:
        key = key_of_kind(SLOT, limit.key)
        if key not in firsts:
            firsts[key] = self._first_deferred(key)
        is_long = self._parked.count >= WAITING_MAX // 2 and self._room_in_line(limit) <= 0
        if firsts[key] < offset or is_long:
            self._defer(Range(offset, offset + 1), key)
            firsts[key] = min(firsts[key], offset)
            self._want(key)
        else:
            self._parked.add(offset, limit)

    def _room_in_line(self, limit: Limit) -> int:
        return min(2 * at_once(limit), WAITING_MAX) + SPARE_PARKED - self._parked.count_of(limit.key)

    def _defer(self, records: Range, key: int, size_bytes: int = 0, least_ms: int = 0) -> None:
        """Defer one record, or several that were never leased."""
        entry = self._redeliveries.get(records.start, NEVER_LEASED)
        due_ms = max(least_ms, entry.due_ms)
        self._changes.move(
            Move(
                *records,
                key,
                size_bytes,
                due_ms=least_ms,
                is_fresh=entry.is_fresh and entry is not NEVER_LEASED,
            )
        )
        if due_ms or key & KIND in self._by_time:
            self._visit_at(records.start, due_ms)

    def _visit_at(self, offset: int, due_ms: int) -> None:
        first = self._deferred.page_of(offset)
        due_ms = max(1, due_ms)
        self._visit_ms[first] = min(due_ms, self._visit_ms.get(first, due_ms))
        self._first_visit_ms = min(self._first_visit_ms, due_ms)

    def _first_deferred(self, key: int) -> int:
        """Return a key's first record that is deferred or waking, or OFFSET_MAX."""
        first = next(self._deferred.rows_of(key)).offset if key in self._index else OFFSET_MAX
        return min(first, self._waking_from.get(key, OFFSET_MAX))

    def _has_deferred(self, key: int) -> bool:
        return key in self._waking_from or key in self._index

    def _note_waking(self) -> None:
        self._waking_from = {self._waking[at].key: at for at in sorted(self._waking, reverse=True)}

    def drop(self, records: OffsetSet) -> None:
        if sum(self._deferred.count_in(*part) for part in records) > WAITING_MAX:
            self._visit_ms = dict.fromkeys(self._deferred.pages, 0)
            self._first_visit_ms = 0
        else:
            for row in (row for part in records for row in self._deferred.rows(*part)):
                self._want(row.key)
        for key in self._waking_from:
            self._want(key)
        self._note_waking()

    # --- waking ---------------------------------------------------------------------------------------

    def _want(self, key: int) -> None:
        if key & KIND in self._wanted and key in self._index:
            self._wanted[key & KIND][key] = None

    def tick(self, now_ms: int, *, held: int, open_max: int) -> None:
        for key, offsets, due_ms in self._parked.take_to_defer():
            for at in offsets:
                self._defer(Range(at, at + 1), key_of_kind(SLOT, key), 0, due_ms if at == offsets[0] else 0)
        for key in self._parked.take_shortened():
            self._want(key_of_kind(SLOT, key))
        if not self._deferred.count:
            self._visit_ms = {}
            self._first_visit_ms = OFFSET_MAX
            self._parked.resumed.clear()
            for wanted in self._wanted.values():
                wanted.clear()
        elif not self._waking:
            # A tenth more, so that new records cannot take all the room.
            self._wake_needed(now_ms, open_max + open_max // 10 - held)
            self._note_waking()
        self._is_late = self._first_visit_ms <= now_ms + min(EARLY_MS, self._soon_ms)

    def _wake_needed(self, now_ms: int, room: int) -> None:
        while self._parked.resumed:
            key = key_of_kind(SLOT, self._parked.resumed.popitem()[0])
            self._wake([row for row in islice(self._deferred.rows_of(key), 1) if row.due_ms > now_ms], now_ms)
            self._want(key)
        room = min(room, WAITING_MAX * 3 // 4 - len(self._waiting))
        self._visit_pages(now_ms, room if len(self._waiting) <= WAITING_MAX // 2 else 0)
        wanted = self._wanted[SLOT]
        waking_max = len(self._waking) + WAITING_MAX // 2
        before = self._earned_lines
        self._earned_lines = self._parked.grants // GRANTS_FOR_LINE
        for key in list(islice(wanted, max(self._earned_lines - before, WAITING_MAX - self._parked.unasked))):
            if len(self._waking) >= waking_max:
                break
            del wanted[key]
            self._wake_first(key, lambda row: self._room_in_line(Limit(*row.note.limit)), now_ms)

    def _visit_pages(self, now_ms: int, room: int) -> None:
        """Wake up to `room` due records, and note the keys of others as wanted."""
        if now_ms in self._pause or self._first_visit_ms > now_ms + min(EARLY_MS, self._soon_ms):
            return
        visits = 0
        for at_ms, first in sorted((at_ms, first) for first, at_ms in self._visit_ms.items()):
            if visits >= VISITS_MAX or at_ms > now_ms + min(EARLY_MS, self._soon_ms):
                break
            if (at_ms and room <= len(self._waking)) or sum(map(len, self._wanted.values())) > WAITING_MAX:
                break
            del self._visit_ms[first]
            if first in self._deferred.pages:
                visits += self._visit(first, at_ms, now_ms + self._soon_ms, max(0, room - len(self._waking)))
        self._first_visit_ms = min(self._visit_ms.values(), default=OFFSET_MAX)
        self._pause = range(now_ms, now_ms + visits * PAUSE_MS)

    def _visit(self, first: int, since_ms: int, until_ms: int, room: int) -> int:
        """Return how many visits this counts as."""
        page = self._deferred.pages[first]
        dues = page.dues
        keys = page.keys
        due = list(compress(range(len(page)), map(until_ms.__ge__, dues)))
        found = {keys[at]: None for at in due if dues[at] >= since_ms}
        for key in found:
            if key & KIND == SLOT or self._index.find(key)[0][0] == first:  # or an earlier record decides
                self._want(key)
        due = sorted((at for at in due if keys[at] & KIND in self._by_time), key=dues.__getitem__)
        later = dues[due[room]] if len(due) > room else min(filter(until_ms.__lt__, dues), default=None)
        if later is not None:
            self._visit_at(first, later)
        parts = ranges_of(first + page.places[at] for at in due[:room])
        self._wake([row for part in parts for row in self._deferred.rows(*part)])
        return 1 + len(found) // VISIT_KEYS

    def _wake_first(self, key: int, room: Callable[[Row], int], now_ms: int) -> list[Row]:
        """Wake a key's first records, up to one that is not due soon. `room` returns how many there may be,
        if all were like this one.
        """
        rows: list[Row] = []
        count = OFFSET_MAX
        note = None
        for row in self._deferred.rows_of(key):
            if row.note != note:
                count = min(count, room(row))
                note = row.note
            if len(rows) >= count:
                break
            if row.due_ms > now_ms + self._soon_ms:
                self._visit_at(row.offset, row.due_ms)
                break
            rows.append(row)
        self._wake(rows)
        return rows

    def _wake(self, rows: Iterable[Row], due_ms: int = 0) -> None:
        woken = {row.offset: row for row in rows}
        self._waking.update(woken)
        for start, end in ranges_of(woken):
            self._changes.move(Move(start, end, ticket=self._changes.new_ticket(), due_ms=due_ms))

    @property
    def tick_ms(self) -> int | None:
        if self._first_visit_ms >= OFFSET_MAX:
            return None
        return self._pause.stop if self._is_late else self._first_visit_ms - min(EARLY_MS, self._soon_ms)

    @property
    def needs_tick(self) -> bool:
        return self._is_late or bool(self.source)
