"""Limits by key: leaders park the records that wait for a slot, and the coordinator grants slots (rule Q16).

All partitions of a group store their progress with one coordinator, so it sees every slot of the group. A
slot is part of a record's `Redelivery`, and is free once that is replaced or the record is settled.

`Parked` is the leader's side, and is part of the lease table. `SlotWaitList` is the coordinator's side, and
is part of `machine.py`. A limit may have a rate, and each of its slots then takes a token too (rule Q20).
The parked records of one key are called its *wait list*.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.key_rates import at_once
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.progress import Change, Limit, Redelivery
from millpond_broker.core.queues.waiting import Waiting, among

PARKED_MAX: Final = 40_000
"""If records cannot be deferred, this many parked ones do not count towards the bound of rule Q13."""
CLAIMS_MAX: Final = 1000
"""The most claims in one step."""
ASK_SECONDS: Final = 0.1
"""The time after which a leader claims again. It does not hear when another partition frees a slot."""
HEARD_MS: Final = 400
"""A slot is kept free only for a partition that has claimed it this recently."""
TURN_MS: Final = 250
"""How long a partition may pass a slot among its own records while another partition waits for it. Each
hand-over to another partition leaves the slot idle for up to ASK_SECONDS.
"""
FORGOTTEN_MS: Final = 10_000
"""A partition that has not claimed for this long loses its place on the wait list."""
LONG_MS: Final = 3000
"""A wait list that waits longer than this for a token is deferred. Deferred wait lists are woken a little
before they are due, and this is well above that lead.
"""
UNUSED_SECONDS: Final = 0.3
"""If a record with a token is not leased for this long, the coordinator is told that no worker takes it."""
UNUSED_MAX: Final = 500
"""How many keys may have tokens that are not leased yet."""


class Parked:
    """The records of one partition that wait for a slot, by key and in the order of their offsets.

    A step claims slots only for the keys in `_asking`, so keys that have to wait cost no work. A key returns
    to `_asking` when its wait may be over: a slot was freed, its pause has ended, its token was used, or it
    is time to repeat a refused claim.
    """

    def __init__(self, changes: PendingChanges, waiting: Waiting) -> None:
        self._changes = changes
        self._waiting = waiting
        self._limits: dict[int, Limit] = {}
        """The limit of each parked record, by offset."""
        self._offsets: dict[int, list[int]] = {}
        """The wait list of each key: the sorted offsets of its parked records."""
        self._asking: OrderedDict[int, None] = OrderedDict()
        """The keys for which the next steps claim slots, in the order of their turns."""
        self._refused: dict[int, None] = {}
        """The keys whose last claim was refused, for example because other partitions have their slots."""
        self._paused: dict[int, float] = {}
        """The keys that wait for a token, and until when."""
        self._pause_ends: list[tuple[float, int]] = []
        """A heap of (time, key) for the ends of the pauses. It may have entries of pauses that are over."""
        self._to_defer: dict[int, int] = {}
        """The paused keys whose wait lists are to be deferred, each with the time of its next token (ms since
        1970).
        """
        self._unused: dict[int, tuple[int, float]] = {}
        """By key, the last record that has got a token and is not leased yet, and when it got the token."""
        self._reports: list[int] = []
        """The records in `_unused` that the next step reports to the coordinator."""
        self._refunds: dict[int, int] = {}
        """The key of each record whose token is to be refunded, by offset, until the coordinator knows."""
        self.resumed: Final[dict[int, None]] = {}
        """The keys that have got a token back, until their deferred wait lists are woken."""
        self._freed = changes.progress.freed = dict[int, None]()
        """The keys that have lost a slot since the last `tick`. The progress adds them."""
        self._shortened: dict[int, None] = {}
        """The keys for `take_shortened`."""
        self.count = 0
        self.grants = 0
        """How many records have got a slot so far."""
        self._repeat_at = 0.0
        """When refused claims are repeated, and unused tokens are reported, the next time."""
        for offset, entry in sorted(changes.progress.redeliveries.items()):
            if entry.limit is not None and entry.is_parked:
                self.add(offset, entry.limit)

    def __contains__(self, offset: int) -> bool:
        return offset in self._limits

    def count_of(self, key: int) -> int:
        """Count the records that wait for this key."""
        return len(self._offsets.get(key, ()))

    def wait_lists(self) -> Iterator[tuple[int, tuple[Limit, int]]]:
        """Yield each key, with the limit of its first record and the number of its records."""
        for key, offsets in self._offsets.items():
            yield key, (self._limits[offsets[0]], len(offsets))

    @property
    def unasked(self) -> int:
        """The number of keys whose claims wait only for the next step."""
        return len(self._asking)

    @property
    def ask_at(self) -> float | None:
        """When `tick` may have to store a step only for its claims."""
        needs_repeat = self._refused or self._unused or self._asking
        times = [self._repeat_at] if needs_repeat else []
        if self._pause_ends:
            first_pause_end, _ = self._pause_ends[0]
            times.append(first_pause_end)
        return min(times, default=None)

    def take_to_defer(self) -> list[tuple[int, list[int], int]]:
        """Remove the wait lists that wait long for a token. Return each one's key, records and due time."""
        if not self._to_defer:
            return []
        lists = [(key, self._offsets.pop(key, []), due_ms) for key, due_ms in self._to_defer.items()]
        for _, offsets, _ in lists:
            for offset in offsets:
                del self._limits[offset]
        self._to_defer = {}
        self.count = len(self._limits)
        return lists

    def take_shortened(self) -> Iterable[int]:
        """Return the keys whose wait lists have lost records since the last call.

        They are noted only while the queue has deferred records, from which such a wait list may be refilled.
        """
        keys = self._shortened
        self._shortened = {}
        return keys

    def take_all(self) -> list[int]:
        """Remove all records, and return them."""
        offsets = list(self._limits)
        self._limits = {}
        self._offsets = {}
        self.count = 0
        return offsets

    def add(self, offset: int, limit: Limit) -> None:
        """Park a record. Call this once the record's `Redelivery` with the limit is stored."""
        self._limits[offset] = limit
        insort(self._offsets.setdefault(limit.key, []), offset)
        self.count = len(self._limits)
        if limit.key not in self._refused:
            self._ask(limit.key)

    def _ask(self, key: int) -> None:
        """Claim slots for a key, unless it has no wait list, waits for a token, or has an unused one."""
        if key not in self._offsets:
            return
        if key not in self._paused and key not in self._unused:
            self._asking[key] = None

    def pause(self, key: int, wait_ms: int, now: float) -> None:
        """Claim nothing for a key for `wait_ms`, but for at most LONG_MS. A pause that is under way stays."""
        if key not in self._paused:
            self._paused[key] = now + min(wait_ms, LONG_MS) / 1000
            self._asking.pop(key, None)
            heapq.heappush(self._pause_ends, (self._paused[key], key))

    def refund(self, offset: int) -> None:
        """Have a record's token refunded, if it has one, in the step that frees the record's slot."""
        entry = self._changes.progress.redeliveries.get(offset)
        if entry is None or entry.limit is None:
            return
        if entry.has_rate:
            self._refunds[offset] = entry.limit.key
            self._changes.request_step()

    def take_back(self, offset: int, now: float) -> bool:
        """Return whether a record that a worker has given back may keep its token.

        Only one record of a key may, or they would all begin together. The others are parked again.
        """
        progress = self._changes.progress
        key = progress.slots[offset]
        if key in self._unused:
            self.give_up(offset)
            return False
        self._unused[key] = offset, now - UNUSED_SECONDS  # so that the next repeat reports it
        self._asking.pop(key, None)
        return True

    def give_up(self, offset: int) -> None:
        """Give up a record's slot, which parks the record again."""
        entry = self._changes.progress.redeliveries[offset]._replace(has_slot=False)
        self._changes.set_redelivery(Range(offset, offset + 1), entry)

    def note_leased(self, offset: int) -> None:
        """Note that a record with a token has left `waiting`."""
        key = self._changes.progress.slots.get(offset)
        if key is None or key not in self._unused:
            return
        unused_offset, _ = self._unused[key]
        if unused_offset == offset:
            del self._unused[key]
            self._ask(key)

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
        self._ask(key)  # its next record may have another limit
        if self._changes.progress.deferred.count:
            self._shortened[key] = None

    def tick(self, now: float, *, may_claim: bool) -> None:
        """End pauses that are over, and ask for a step with claims if there are any.

        Without `may_claim`, nothing can be leased here. The partition then gives up the slots that it has not
        leased, so that other partitions can use them.
        """
        changes = self._changes
        while self._pause_ends and self._pause_ends[0][0] <= now:
            at, key = heapq.heappop(self._pause_ends)
            if self._paused.get(key) == at:  # otherwise a refund has ended this pause early
                self._resume(key)
        if now >= self._repeat_at:
            self._repeat(now)
        while self._freed:
            key, _ = self._freed.popitem()
            self._ask(key)
        if may_claim:
            if changes.storing is None and (self._reports or (self._asking and self._has_claims())):
                changes.request_step()
        elif idle := [at for at in changes.progress.slots if at in self._waiting]:
            self._waiting.discard(OffsetSet((offset, offset + 1) for offset in idle))
            for offset in idle:
                self.give_up(offset)

    def _resume(self, key: int) -> None:
        self._paused.pop(key, None)
        self._to_defer.pop(key, None)
        self._ask(key)

    def _repeat(self, now: float) -> None:
        """Ask again for the refused keys, and choose the unused tokens to report."""
        keys = [*self._refused, *self._unused]
        self._refused = {}
        self._unused = {
            key: (offset, since) for key, (offset, since) in self._unused.items() if offset in self._waiting
        }
        self._reports = [offset for offset, since in self._unused.values() if now - since >= UNUSED_SECONDS]
        self._repeat_at = now + ASK_SECONDS
        for key in keys:
            self._ask(key)

    def _has_claims(self) -> bool:
        """Whether a step would have claims. Drops the keys at the front of `_asking` that have no room."""
        while self._asking and not self._first_of(next(iter(self._asking)), 0, 1):
            self._asking.popitem(last=False)
        return bool(self._asking) and len(self._unused) < UNUSED_MAX

    def _first_of(self, key: int, freed: int, count: int) -> list[int]:
        """Return the first records of a key's wait list for which a claim could succeed, at most `count`.

        They must have room beside the slots that this partition has already, of which the step frees `freed`.
        All have the same rate.
        """
        taken = self._changes.progress.taken[key] - freed
        first = list[int]()
        for offset in self._offsets.get(key, ()):
            limit = self._limits[offset]
            if len(first) >= min(count, limit.slots - taken, at_once(limit)):
                break
            if first and limit.rate != self._limits[first[0]].rate:
                break
            first.append(offset)
        return first

    def claims(self, change: Change) -> Sequence[int]:
        """Return the claims for the step with this change. If there are any, `answered` has to follow.

        Reports of unused tokens and refunds come first, and then the first records of the keys in `_asking`.
        """
        if not (self.count or self._reports or self._refunds):
            return ()
        freed = self._changes.progress.freed_by(change)
        tokens_left = UNUSED_MAX - len(self._unused)
        for key in freed:
            self._ask(key)
        claims = [offset for offset in self._reports if offset in self._waiting]
        self._reports = []
        if self._refunds:
            progress = self._changes.progress
            self._refunds = {at: key for at, key in self._refunds.items() if at in progress.slots}
            claims += sorted(self._refunds.keys() & progress.losing_slots(change))
        while self._asking and len(claims) < CLAIMS_MAX and tokens_left > 0:
            key, _ = self._asking.popitem(last=False)
            first = self._first_of(key, freed[key], CLAIMS_MAX - len(claims))
            if first:
                if self._limits[first[0]].rate > 0:
                    tokens_left -= 1
                claims += first
        return claims

    def answered(
        self, claims: Sequence[int], granted: Sequence[int], waits_ms: Sequence[int], now: float, now_ms: int
    ) -> None:
        """Make the records that have got a slot available to workers, and note what the others wait for."""
        progress = self._changes.progress
        limits = self._limits
        waits = {
            limits[offset].key: wait_ms
            for offset, wait_ms in zip(claims, waits_ms, strict=False)
            if wait_ms and offset in limits
        }
        for key, wait_ms in waits.items():
            self.pause(key, wait_ms, now)
            if wait_ms > LONG_MS:
                self._to_defer[key] = now_ms + wait_ms
        granted = [offset for offset in granted if offset in limits]  # the others were settled meanwhile
        progress.apply(
            Change(redeliveries=[(at, progress.redeliveries[at]._replace(has_slot=True)) for at in granted])
        )
        self.grants += len(granted)
        for offset in granted:
            key, _, rate = limits[offset]
            if rate:
                self._unused[key] = offset, now
                self._asking.pop(key, None)
            self._remove(offset)
            # A slot is wasted until its record is leased, so the record goes before all others. But a rate
            # may allow more than the workers can do, so a record with a token waits for its turn.
            due_at = now if rate else -math.inf
            self._waiting.add(offset, due_at)
        # The granted records have left `limits`. Those that are still there were refused.
        for key in (limits[offset].key for offset in claims if offset in limits):
            self._refused[key] = None
            self._asking.pop(key, None)
            self._freed.pop(key, None)
        refunded_keys = [self._refunds.pop(offset) for offset in claims if offset in self._refunds]
        for key in refunded_keys:
            self._resume(key)
            self.resumed[key] = None


class _Waiter(NamedTuple):
    """A partition that waits for a slot of one key."""

    since_ms: int
    """Since when the partition has got no slot."""
    heard_ms: int
    """When the partition last claimed one."""
    weight: int


class SlotWaitList:
    """At a coordinator, the partitions whose claims were refused.

    They get the next free slots, so that one partition cannot keep a key to itself. The list is not stored:
    losing it breaks no limit.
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
        """Return the claims of a group's partition that get a slot.

        `place`: the group, topic id and partition. `taken`: how many slots the group has, by key. `weight`:
        that of the partition's priority, by which its time of waiting is multiplied. One slot is kept free
        for each partition that is ahead of this one on the wait list.
        """
        self._sweep(now_ms)
        by_key: dict[int, list[tuple[int, int]]] = {}  # each claim's offset, and the slots of its limit
        for offset, entry in claims.items():
            if entry.limit is not None and entry.is_parked:
                by_key.setdefault(entry.limit.key, []).append((offset, entry.limit.slots))
        granted: list[int] = []
        group, _, _ = place
        for key, wanted in by_key.items():
            waiters = self._waiters.pop((group, key), {})
            own = waiters.pop(place, _Waiter(now_ms, now_ms, weight))
            own_wait = (now_ms - own.since_ms) * weight
            used = taken[key]
            for other in waiters.values():
                is_still_claiming = abs(now_ms - other.heard_ms) <= HEARD_MS
                if is_still_claiming and (now_ms - other.since_ms - TURN_MS) * other.weight > own_wait:
                    used += 1
            served = [offset for before, (offset, slots) in enumerate(wanted) if used + before < slots]
            if len(served) < len(wanted):
                since_ms = now_ms if served else min(own.since_ms, now_ms)
                waiters[place] = _Waiter(since_ms, now_ms, weight)
            if waiters:
                self._waiters[group, key] = waiters
            granted += served
        return granted

    def _sweep(self, now_ms: int) -> None:
        """Now and then, forget the partitions that have stopped claiming. The clock may also go back."""
        if abs(now_ms - self._swept_ms) < FORGOTTEN_MS:
            return
        self._swept_ms = now_ms
        for name, waiters in list(self._waiters.items()):
            for place, waiter in list(waiters.items()):
                if abs(now_ms - waiter.heard_ms) > FORGOTTEN_MS:
                    del waiters[place]
            if not waiters:
                del self._waiters[name]
