"""Stored batches for a client that takes messages from a queue. The batches sent last are not sent again.

Only batches whose transactions have ended are sent. Aborted batches are empty, and clients settle offsets
that have no message on their own (rule 21).
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Final

from millpond.wire.compacted import is_lost
from millpond.wire.ranges import Range
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Lease
from millpond_broker.replication.gaps import with_gaps_marked
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.warmth import Wake
from millpond_broker.storage.scan import StoredBatch

DUE_MAX: Final = 1000
"""The maximum number of messages that are redelivered at once."""
DUE_BYTES: Final = 1 << 20
"""The size limit for the batches of those messages, each of which may need its own batch. The last batch may
exceed it.
"""


def next_read(table: LeaseTable, now: float, bytes_max: int) -> tuple[int, int]:
    """Return the offset and the size of the read for the next lease."""
    if (first := table.first_due(now)) is not None:
        return first, 1
    return table.next_offset, bytes_max


class SentBatches:
    """Reads batches for one client and partition, and remembers which ones the client has."""

    def __init__(self, partition: Partition, on_lost: Callable[[Range], None]) -> None:
        """`on_lost` is called with offsets whose records are lost (rule 52), perhaps more than once."""
        self._partition = partition
        self._on_lost = on_lost
        self._sent = Range(0, 0)
        """The offsets of the batches that were sent last."""
        self._read = Range(0, 0)
        self._fresh = b""
        self._fresh_ms = 0
        self.sent_ms = 0
        """The timestamp of the first of the batches that were sent last."""

    def is_warm(self, table: LeaseTable, now: float, bytes_max: int, wake: Wake) -> bool:
        """Whether the next lease needs nothing from the disk. Ask before it is made; see `Warmth.is_warm`."""
        offset, bytes_max = next_read(table, now, bytes_max)
        return self._sent.start <= offset < self._sent.end or self._partition.is_warm(offset, bytes_max, wake)

    def read(self, table: LeaseTable, now: float, bytes_max: int) -> int:
        """Read messages that were never leased, and return the offset up to which they may be leased now."""
        first = end = table.next_offset
        self._fresh = b""
        if self._sent.start <= first < self._sent.end and not table.has_due(now):
            end = self._sent.end  # the caller has these batches
        elif table.available(now) and (stored := self._read_next(table, bytes_max)):
            first, end = table.next_offset, stored[-1].batch.header.next_offset
            self._fresh_ms = stored[0].batch.header.max_timestamp
            self._fresh = b"".join(self._partition.without_aborted(stored))
        self._read = Range(first, end)
        return end

    def _read_next(self, table: LeaseTable, bytes_max: int) -> list[StoredBatch]:
        """Return the batches up to the next loss. A loss before them is settled in one piece, since it may
        span millions of offsets.
        """
        partition = self._partition
        while True:  # each round passes a loss
            first = table.next_offset
            stored = partition.read(first, bytes_max, partition.stable_end)
            stored = with_gaps_marked(partition, first, stored)
            if not (lost := list(takewhile(lambda each: is_lost(each.batch.header), stored))):
                return list(takewhile(lambda each: not is_lost(each.batch.header), stored))
            end = lost[-1].batch.header.next_offset
            table.skip_to(end)
            self._on_lost(Range(first, end))

    def skip_read(self) -> None:
        """Skip `read`, because the next leases are redeliveries."""
        self._read, self._fresh = Range(-1, -1), b""

    def of(self, lease: Lease) -> bytes:
        """Return the batches that the client needs for a lease; empty if it has them. Call this after
        `read`.
        """
        start, end = lease.records
        if self._sent.start <= start and end <= self._sent.end:
            return b""
        if start == self._read.start:
            self._sent, self.sent_ms = self._read, self._fresh_ms
            return self._fresh
        stored = with_gaps_marked(self._partition, start, self._partition.read(start, 1))[:1]
        header = stored[0].batch.header
        if is_lost(header):
            self._on_lost(Range(start, header.next_offset))
        self._sent, self.sent_ms = Range(header.base_offset, header.next_offset), header.max_timestamp
        return b"".join(self._partition.without_aborted(stored))
