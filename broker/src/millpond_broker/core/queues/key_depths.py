"""Counts the unsettled records of each key of an ordered queue, for `depth_per_key` (rule Q13).

The lease table knows the keys of the records that it has placed. `KeyDepths` remembers those of the later
records, as the leader accepts them. `queues/backlog.py` asks it for each batch.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from itertools import chain
from typing import Final

from millpond.wire.filters import parse_filter
from millpond.wire.ranges import OffsetSet
from millpond.wire.records.batch import Batch, decode_batch_parts
from millpond_broker.core.queues.deferred.keys import ORDER, key_of_kind
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.placement.record_keys import KEY, record_keys
from millpond_broker.core.queues.progress import Progress

UNPLACED_MAX: Final = 100_000
"""How many records are remembered. Older ones count again once workers have come, and they are placed."""


class KeyDepths:
    """The unplaced records of one queue in one partition, during one leadership."""

    def __init__(self) -> None:
        self._records = deque[tuple[int, int]]()
        """Each one's offset and key, in order."""
        self._offsets: dict[int, list[int]] = {}
        """The same by key. Those of a key that are found to be settled or aborted are left out."""

    def excess(
        self, table: LeaseTable, batch: Batch, log_end: int, depth: int, aborted: OffsetSet
    ) -> list[int]:
        """Return the positions of a batch's records for which their keys have no room. If there are none, the
        batch counts from now on, unless the log does not grow. Raises UnsupportedFormat and CorruptBatch.
        """
        self._forget(table.next_offset, log_end)
        keys = list(_counted_keys(table, batch))
        room = {}
        for key, wanted in Counter(key for _, key in keys).items():
            if self._count(table, key) + wanted > depth:
                self._forget_ended(table.progress, key, aborted)
            room[key] = depth - self._count(table, key)
        excess = []
        for position, key in keys:
            room[key] -= 1
            if room[key] < 0:
                excess.append(position)
        for position, key in () if excess else keys:
            self._records.append((log_end + position, key))
            self._offsets.setdefault(key, []).append(log_end + position)
        return excess

    def _count(self, table: LeaseTable, key: int) -> int:
        return table.records.count_of(key) + len(self._offsets.get(key, ()))

    def _forget_ended(self, progress: Progress, key: int, aborted: OffsetSet) -> None:
        """Forget a key's records that were purged, or whose transactions were aborted."""
        unplaced = self._offsets.get(key)
        if not unplaced:
            return
        span = unplaced[0], unplaced[-1] + 1
        if any(chain(progress.settled_in(*span), aborted.within(*span))):
            unplaced[:] = [at for at in unplaced if progress.is_open(at) and at not in aborted]

    def _forget(self, start: int, end: int) -> None:
        """Keep only the records from `start` up to `end`."""
        records = self._records
        while records and records[-1][0] >= end:
            self._remove(*records.pop(), at=-1)
        while records and (records[0][0] < start or len(records) > UNPLACED_MAX):
            self._remove(*records.popleft(), at=0)

    def _remove(self, offset: int, key: int, *, at: int) -> None:
        offsets = self._offsets.get(key)
        if offsets and offsets[at] == offset:
            del offsets[at]
        if not offsets:
            self._offsets.pop(key, None)


def _counted_keys(table: LeaseTable, batch: Batch) -> Iterator[tuple[int, int]]:
    """Yield the position and the key of each record that the queue's filter accepts."""
    keys = enumerate(key_of_kind(ORDER, hashed) for hashed in record_keys(batch, KEY).hashes)
    if not table.settings.filter:
        return keys
    accepts = parse_filter(table.settings.filter).accepts
    rows = (record for part in decode_batch_parts(batch) for record in part.records("", 0))
    return (it for it, record in zip(keys, rows, strict=True) if accepts([record.key], [record.headers])[0])
