"""Which of its records a worker may have started (rule Q6).

Workers do not report when they start a record. So when a worker dies, the leader works out from the worker's
terms which records may have been running.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from millpond.wire.ranges import OffsetSet
from millpond_broker.core.queues.leases import Worker

SUSPECT_DEATHS: Final = 2
"""After this many workers have died with a message, it is a *suspect*: a worker begins it only when nothing
else runs, so that the next death shows whether it is the cause (rule Q6).
"""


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


def possibly_started_in_order(worker: Worker, key_of: Callable[[int], int]) -> OffsetSet:
    """Return the records that a worker in an ordered queue may have started: the first one of each key."""
    started = OffsetSet()
    keys = set()
    has_suspect = False
    for held in worker.held.values():
        is_suspect = held.lease.deaths >= SUSPECT_DEATHS
        for offset in (offset for part in held.left for offset in range(*part)):
            key = key_of(offset)
            if key not in keys and not (is_suspect and has_suspect):
                started.add(offset, offset + 1)
                has_suspect = has_suspect or is_suspect
                if started.count >= worker.terms.concurrency:
                    return started
            keys.add(key)
    return started
