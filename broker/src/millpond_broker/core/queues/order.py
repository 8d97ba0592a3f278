"""Ordered delivery: which worker gets a partition, and which records it may have started (rule Q7)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from millpond.wire.partitioner import partition_for
from millpond_broker.core.queues.leases import Worker
from millpond_broker.core.queues.progress import Redelivery

SUSPECT_DEATHS: Final = 2
"""A message that this many workers have died with runs when nothing else does, one at a time (rule Q6)."""
CHOICES_MAX: Final = 2000
"""Above this product of workers and partitions, `preferred` uses plain hashing, without even shares."""
COLD_KEY: Final = object()
"""In place of a record's key that is on its way from the disk (rule 70)."""


def preferred(workers: Iterable[str], partition: int, partitions: int) -> str | None:
    """Return the worker that should own a partition of an ordered queue. All leaders choose the same one.
    Workers get even shares, and most partitions stay where they are when a worker joins or leaves.
    """
    names = sorted(workers)
    if not names:
        return None
    if len(names) * partitions > CHOICES_MAX:  # with this many, hashing alone is even enough
        return max(names, key=partial(_rendezvous_weight, partition))
    left = dict.fromkeys(names, -(-partitions // len(names)))
    chosen = names[0]
    for number in range(partition + 1):
        chosen = max(
            (name for name in names if left[name] > 0),
            key=partial(_rendezvous_weight, number),
            default=chosen,
        )
        left[chosen] -= 1
    return chosen


def _rendezvous_weight(partition: int, name: str) -> int:
    return partition_for(f"{name}/{partition}".encode(), 1 << 32)


def begun(
    worker: Worker,
    latest: Callable[[int], Redelivery | None],
    key_of: Callable[[int], object],
    *,
    is_strict: bool,
    now_ms: int,
) -> list[int] | None:
    """The records that a worker may have started: the first one of each key, unless it is not due yet. None
    if that depends on a cold key.
    """
    offsets = sorted(offset for held in worker.held.values() for part in held.left for offset in range(*part))
    found = []
    keys = set()
    has_suspect = False
    for offset in offsets:
        key = None if is_strict else key_of(offset)
        if key in keys:
            continue
        keys.add(key)
        known = latest(offset)
        is_suspect = known is not None and known.deaths >= SUSPECT_DEATHS
        if (known is None or known.due_ms <= now_ms) and not (is_suspect and has_suspect):
            found.append(offset)
            has_suspect = has_suspect or is_suspect
        if is_strict or len(found) >= worker.terms.concurrency:
            break
    return None if COLD_KEY in keys else found
