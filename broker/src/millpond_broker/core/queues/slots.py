"""Limits by key: leaders park the records that wait for a slot, and the coordinator grants slots (rule Q16).

All partitions of a group store their progress with one coordinator, so it sees every slot of the group. A
slot is part of a record's `Redelivery`, and is free once that is replaced or the record is settled.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import Change, Limit, Redelivery
from millpond_broker.core.queues.waiting import Waiting, among

PARKED_MAX: Final = 40_000
"""How many parked records do not count as open (rule Q13), if none can be shelved."""
CLAIMS_MAX: Final = 1000
"""The most claims in one step."""
ASK_SECONDS: Final = 0.1
"""The time after which a leader claims again. It does not hear when another partition frees a slot."""
HEARD_MS: Final = 400
"""A slot is kept free only for a partition that has claimed it this recently."""
TURN_MS: Final = 250
"""How long a partition may pass a slot among its own records while another waits. Each hand-over leaves the
slot idle for up to ASK_SECONDS.
"""
FORGOTTEN_MS: Final = 10_000
"""A partition that has not claimed for this long loses its place in the line."""


class Parked:
    """The records of one partition that wait for a slot, by key and in the order of their offsets."""

    def __init__(self, changes: PendingChanges, waiting: Waiting) -> None:
        self._changes = changes
        self._waiting = waiting
        self._limits: dict[int, Limit] = {}
        self._offsets: dict[int, list[int]] = {}
        """By key, the one that was claimed for least recently first."""
        self._shortened: dict[int, None] = {}
        self.count = 0
        self.ask_at = 0.0
        """When to store a step only for its claims."""
        for offset, entry in sorted(changes.progress.again.items()):
            if entry.limit is not None and entry.is_parked:
                self.add(offset, entry.limit)

    def __contains__(self, offset: int) -> bool:
        return offset in self._limits

    def count_of(self, key: int) -> int:
        """Count the records that wait for this key."""
        return len(self._offsets.get(key, ()))

    def take_shortened(self) -> Iterable[int]:
        """Return the keys that have lost records since the last call, while others were shelved."""
        keys, self._shortened = self._shortened, {}
        return keys

    def take_all(self) -> list[int]:
        """Remove all records, and return them."""
        offsets, self._limits, self._offsets, self.count = list(self._limits), {}, {}, 0
        return offsets

    def add(self, offset: int, limit: Limit) -> None:
        """Park a record, once that is stored."""
        self._limits[offset] = limit
        insort(self._offsets.setdefault(limit.key, []), offset)
        self.count, self.ask_at = len(self._limits), 0.0

    def discard(self, records: OffsetSet) -> None:
        """Remove records that are settled."""
        for offset in among(self._limits, records):
            self._remove(offset)

    def _remove(self, offset: int) -> None:
        key = self._limits.pop(offset).key
        offsets = self._offsets[key]
        del offsets[bisect_left(offsets, offset)]
        if not offsets:
            del self._offsets[key]
        self.count -= 1
        if self._changes.progress.shelf.count:
            self._shortened[key] = None

    def tick(self, now: float, *, has_workers: bool) -> None:
        """Ask for slots if it is time. Without workers, give up those that other partitions could use."""
        changes = self._changes
        if has_workers and self.count and now >= self.ask_at:
            self.ask_at = now + ASK_SECONDS
            changes.pending.has_claims |= changes.storing is None and bool(self.claims(Change()))
        elif not has_workers and (idle := [at for at in changes.progress.slots if at in self._waiting]):
            self._waiting.discard(OffsetSet((offset, offset + 1) for offset in idle))
            for offset in idle:
                entry = changes.progress.again[offset]._replace(has_slot=False)
                changes.set_redelivery(Range(offset, offset + 1), entry)

    def claims(self, change: Change) -> list[int]:
        """Return the first records of each key, as many as have room beside this partition's own slots."""
        taken, found = self._changes.progress.slots_after(change), list[int]()
        for key, offsets in self._offsets.items():
            for offset in offsets:
                if taken[key] >= self._limits[offset].slots or len(found) >= CLAIMS_MAX:
                    break
                taken[key] += 1
                found.append(offset)
        return found

    def answered(self, claims: Sequence[int], granted: Sequence[int], now: float) -> None:
        """Make the records that have got a slot available to workers."""
        progress = self._changes.progress
        for key in {self._limits[offset].key: None for offset in claims if offset in self._limits}:
            self._offsets[key] = self._offsets.pop(key)  # other keys come first in the next step
        for offset in granted:
            if offset in self._limits:  # it was not settled meanwhile
                self._remove(offset)
                progress.apply(Change(again=[(offset, progress.again[offset]._replace(has_slot=True))]))
                self._waiting.add(offset, -math.inf)  # its slot is idle until it is leased
        if len(claims) >= CLAIMS_MAX and granted:
            self.ask_at = now


class _Waiter(NamedTuple):
    since_ms: int
    heard_ms: int
    weight: int


class Line:
    """At a coordinator, the partitions whose claims were refused. They get the next free slots, so that one
    partition cannot keep a key to itself. The line is not stored: losing it breaks no limit.
    """

    def __init__(self) -> None:
        self._waiters: dict[tuple[str, int], dict[tuple[str, str, int], _Waiter]] = {}
        """By group and key, and then by partition."""
        self._swept_ms = 0

    def grant(
        self,
        place: tuple[str, str, int],
        claims: Mapping[int, Redelivery],
        taken: Counter[int],
        *,
        weight: int,
        now_ms: int,
    ) -> list[int]:
        """Return the claims of a group's partition that get a slot. `taken`: the group's slots, by key.
        `weight`: that of the partition's priority, by which its time of waiting is multiplied.
        """
        self._sweep(now_ms)
        by_key: dict[int, list[tuple[int, int]]] = {}
        for offset, entry in claims.items():
            if entry.limit is not None and entry.is_parked:
                by_key.setdefault(entry.limit.key, []).append((offset, entry.limit.slots))
        granted: list[int] = []
        for key, wanted in by_key.items():
            waiters = self._waiters.pop((place[0], key), {})
            own = waiters.pop(place, _Waiter(now_ms, now_ms, weight))
            ahead = sum(
                abs(now_ms - other.heard_ms) <= HEARD_MS
                and (now_ms - other.since_ms - TURN_MS) * other.weight > (now_ms - own.since_ms) * weight
                for other in waiters.values()
            )
            served = [at for used, (at, slots) in enumerate(wanted, taken[key] + ahead) if used < slots]
            if len(served) < len(wanted):
                waiters[place] = _Waiter(now_ms if served else min(own.since_ms, now_ms), now_ms, weight)
            if waiters:
                self._waiters[place[0], key] = waiters
            granted += served
        return granted

    def _sweep(self, now_ms: int) -> None:
        if abs(now_ms - self._swept_ms) >= FORGOTTEN_MS:
            self._swept_ms = now_ms
            for name, waiters in list(self._waiters.items()):
                for place in [
                    at for at, each in waiters.items() if abs(now_ms - each.heard_ms) > FORGOTTEN_MS
                ]:
                    del waiters[place]
                if not waiters:
                    del self._waiters[name]
