"""Counts what one partition adds to the demand of its queue (rule Q23).

The demand is the number of messages that workers have, plus those that could start now. `wire/demand.py` adds
up the shares of all partitions.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence

from millpond.wire.demand import KEY_SPACE, KEYS_MAX, DemandShare, LimitedKey
from millpond_broker.core.queues.administration import Description
from millpond_broker.core.queues.deferred.keys import KIND, ORDER, SLOT
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.progress import Limit


def share_of(table: LeaseTable, description: Description, now_ms: int) -> DemandShare:
    """Return a partition's share. `description` is that of the same table, at the same time."""
    limited = count_limited(table, now_ms)
    running = description.leased
    free = max(0, description.ready - limited)
    concurrency_max = _count_ordered_keys(table)
    if concurrency_max is not None:
        running = min(running, concurrency_max)
        free = min(free, concurrency_max - running)
    keys, listed_below = _limited_keys(table, now_ms)
    return DemandShare(
        partitions=1,
        running=running,
        free=free,
        limited=limited,
        rate=_rate_of(table),
        keys=keys,
        listed_below=listed_below,
    )


def count_limited(table: LeaseTable, now_ms: int) -> int:
    """Count the ready records that wait for a slot or a token of their key."""
    deferred = table.progress.deferred
    return table.parked.count + deferred.count_due_of_kind(SLOT, now_ms)


def _count_ordered_keys(table: LeaseTable) -> int | None:
    """Return how many records the order lets run side by side at most; None if no order is known.

    Keys are read only while the queue is served. Until then the answer is 1: that starts one worker, and the
    keys are read once it has come.
    """
    if table.settings.order == "strict":
        return 1
    if not table.is_served:
        deferred = table.progress.deferred
        had_ordered_workers = deferred.count > 0 and deferred.count_keys(ORDER) > 0
        if table.settings.order == "key" or had_ordered_workers:
            return 1
        return None
    return table.records.count_ordered_keys()


def _rate_of(table: LeaseTable) -> float:
    """Return the highest rate of any worker, or 0 if one has no rate. A worker's overrides the queue's."""
    of_queue = table.settings.rate or 0.0
    rates = [worker.terms.rate or of_queue for worker in table.workers.values()] or [of_queue]
    return max(rates) if all(rates) else 0.0


def _limited_keys(table: LeaseTable, now_ms: int) -> tuple[dict[int, LimitedKey], int]:
    """Return the limited keys with the lowest hashes, and the hash below which none is left out."""
    progress = table.progress
    parked = {key & ~KIND: it for key, it in table.parked.wait_lists()}
    taken = {key & ~KIND: count for key, count in progress.taken.items() if count}
    deferred_keys: Sequence[int] = ()
    if progress.deferred.count:
        deferred_keys = progress.deferred.first_keys(SLOT, KEYS_MAX + 1)
    # One key more than is listed: if there is such a key, its hash is where the list ends.
    lowest = heapq.nsmallest(KEYS_MAX + 1, {*parked, *taken, *(key & ~KIND for key in deferred_keys)})
    listed_below = KEY_SPACE
    if len(lowest) > KEYS_MAX:
        listed_below = lowest.pop()
    keys = {}
    for key in lowest:
        counts = LimitedKey(taken=taken.get(key, 0))
        if key in parked:
            counts = counts.plus(_waiting_key(*parked[key]))
        if progress.deferred.count:
            counts = counts.plus(_deferred_key(table, SLOT | key, now_ms))
        keys[key] = counts
    return keys, listed_below


def _deferred_key(table: LeaseTable, key: int, now_ms: int) -> LimitedKey:
    """Count the deferred records of a key. They all wait behind the first one, which may await a token."""
    deferred = table.progress.deferred
    first = next(deferred.rows_of(key), None)
    if first is None or first.due_ms > now_ms:
        return LimitedKey()
    return _waiting_key(Limit(*first.note.limit), deferred.count_of(key))


def _waiting_key(limit: Limit, count: int) -> LimitedKey:
    starts_in_a_second = math.ceil(limit.rate) if limit.rate else limit.slots
    return LimitedKey(waiting=count, slots=limit.slots, at_once=starts_in_a_second)
