"""Remembers when producers' latest batches were written and acknowledged, for queries about one record.

`serving.produce` adds the batches, and `rpc.offsets` looks them up.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final, NamedTuple

BATCHES_MAX: Final = 10_000
"""How many batches are remembered: the last seconds of a busy broker. They take 2.5 MB, and up to twice that
once there has been a query.
"""
SEARCHED_MAX: Final = 1000
"""How many batches of one partition a query searches: about 50 µs of work."""


class WrittenBatch(NamedTuple):
    """A batch of a partition, with the offsets from `base_offset` to `next_offset` (exclusive).

    `received_ms` is ms since 1970. The other times are seconds from then on: until the batch was in the log,
    and until it was acknowledged.
    """

    partition: tuple[bytes, int]
    base_offset: int
    next_offset: int
    received_ms: int
    appended_s: float
    acknowledged_s: float


class RecentBatches:
    """A bounded history of acknowledged batches, searchable by partition and offset."""

    def __init__(self) -> None:
        self._new: deque[WrittenBatch] = deque(maxlen=BATCHES_MAX)
        """The batches that were added since the last query. The next query moves them to `_known`."""
        self._known: deque[WrittenBatch] = deque()
        """The batches in `_by_partition`, oldest first."""
        self._by_partition: dict[tuple[bytes, int], deque[WrittenBatch]] = {}
        self.add = self._new.append
        """Adds an acknowledged batch. It is called for every batch, so it is a bare `deque.append`."""

    def find(self, partition: tuple[bytes, int], offset: int) -> WrittenBatch | None:
        """Return the batch with this offset; None: it is not known, or was lost in a fail-over."""
        while self._new:
            batch = self._new.popleft()
            self._known.append(batch)
            self._by_partition.setdefault(batch.partition, deque()).append(batch)
            if len(self._known) > BATCHES_MAX:
                self._forget_oldest()
        latest = islice(reversed(self._by_partition.get(partition, ())), SEARCHED_MAX)
        last = next((each for each in latest if each.base_offset <= offset), None)
        return last if last is not None and offset < last.next_offset else None

    def _forget_oldest(self) -> None:
        partition = self._known.popleft().partition
        batches = self._by_partition[partition]
        batches.popleft()
        if not batches:
            del self._by_partition[partition]
