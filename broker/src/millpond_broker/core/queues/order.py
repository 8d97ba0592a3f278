"""Which worker gets a partition of an ordered queue, and which of its records a worker may have started
(rules Q6 and Q7).

Workers do not report when they start a record. So when a worker dies, the leader works out from the worker's
terms which records may have been running.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from millpond.wire.partitioner import partition_for
from millpond.wire.ranges import OffsetSet
from millpond_broker.core.queues.leases import Worker
from millpond_broker.core.queues.progress import Redelivery

SUSPECT_DEATHS: Final = 2
"""After this many workers have died with a message, it is a *suspect*: a worker begins it only when nothing
else runs, so that the next death shows whether it is the cause (rule Q6).
"""
CHOICES_MAX: Final = 2000
"""Above this product of workers and partitions, `preferred` uses plain hashing, without even shares."""
COLD_KEY: Final = object()
"""Stands for the key of a record that has yet to be read from the disk (rule 70)."""


def preferred(workers: Iterable[str], partition: int, partitions: int) -> str | None:
    """Return the worker that should own a partition of an ordered queue. All leaders choose the same one.
    Workers get even shares, and most partitions stay where they are when a worker joins or leaves.
    """
    names = sorted(workers)
    if not names:
        return None
    if len(names) * partitions > CHOICES_MAX:  # with this many, hashing alone is even enough
        return max(names, key=partial(_rendezvous_weight, partition))
    # Deal out the partitions up to this one. Each goes to the heaviest worker that lacks its share.
    share = -(-partitions // len(names))
    room = dict.fromkeys(names, share)
    chosen = names[0]
    for number in range(partition + 1):
        with_room = (name for name in names if room[name] > 0)
        chosen = max(with_room, key=partial(_rendezvous_weight, number), default=chosen)
        room[chosen] -= 1
    return chosen


def _rendezvous_weight(partition: int, name: str) -> int:
    return partition_for(f"{name}/{partition}".encode(), 1 << 32)


def possibly_started(worker: Worker) -> OffsetSet:
    """Return the records that a worker without an order may have started: as many as it handles at once, in
    the order of their leases.
    """
    started = OffsetSet()
    room = worker.terms.concurrency
    has_suspect = False
    for held in worker.held.values():
        for start, end in held.left:
            may_run_to = end
            if held.lease.deaths >= SUSPECT_DEATHS:  # suspects run one at a time, so only the first counts
                may_run_to = start if has_suspect else start + 1
                has_suspect = True
            started_to = min(may_run_to, start + room)
            started.add(start, started_to)
            room -= max(0, started_to - start)
    return started


def possibly_started_in_order(
    worker: Worker,
    latest_redelivery: Callable[[int], Redelivery | None],
    key_of: Callable[[int], object],
    *,
    is_strict: bool,
    now_ms: int,
) -> OffsetSet | None:
    """Return the records that a worker with an order may have started: the first one of each key, if that is
    due. Return None if the answer depends on a key that is COLD_KEY.

    `is_strict`: all records count as having the same key.
    """
    offsets = sorted(offset for held in worker.held.values() for part in held.left for offset in range(*part))
    started = []
    keys = set()
    has_suspect = False
    for offset in offsets:
        key = None if is_strict else key_of(offset)
        if key in keys:
            continue
        keys.add(key)
        entry = latest_redelivery(offset)
        is_due = entry is None or entry.due_ms <= now_ms
        is_suspect = entry is not None and entry.deaths >= SUSPECT_DEATHS
        waits_for_suspect = is_suspect and has_suspect
        if is_due and not waits_for_suspect:
            started.append(offset)
            has_suspect = has_suspect or is_suspect
        if is_strict or len(started) >= worker.terms.concurrency:
            break
    if COLD_KEY in keys:
        return None
    return OffsetSet((offset, offset + 1) for offset in started)
