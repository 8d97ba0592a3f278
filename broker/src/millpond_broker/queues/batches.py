"""Stored batches for a client that takes messages from a queue. The batches sent last are not sent again.

Only batches whose transactions have ended are sent. Aborted batches are empty, and clients settle offsets
that have no message on their own (rule 21).
"""

from __future__ import annotations

from typing import Final

from millpond.wire.batch import decode_batch
from millpond.wire.errors import MillpondError
from millpond.wire.ranges import Range
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Lease
from millpond_broker.replication.partition import Partition

DUE_MAX: Final = 1000
"""The maximum number of messages that are redelivered at once."""
DUE_BYTES: Final = 1 << 20
"""The size limit for the batches of those messages, each of which may need its own batch. The last batch may
exceed it.
"""


class SentBatches:
    """Reads batches for one client and partition, and remembers which ones the client has."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self._sent = Range(0, 0)
        """The offsets of the batches that were sent last."""
        self._read = Range(0, 0)
        self._fresh = b""
        self._fresh_ms = 0
        self.sent_ms = 0
        """The timestamp of the first of the batches that were sent last."""

    def read(self, table: LeaseTable, now: float, bytes_max: int) -> int:
        """Read messages that were never leased, and return the offset up to which they may be leased now."""
        first = end = table.next_offset
        self._fresh = b""
        if self._sent.start <= first < self._sent.end and not table.has_due(now):
            end = self._sent.end  # the caller has these batches
        elif table.available(now) and (
            stored := self._partition.read(first, bytes_max, self._partition.stable_end)
        ):
            end = stored[-1].batch.header.next_offset
            self._fresh_ms = stored[0].batch.header.max_timestamp
            self._fresh = b"".join(self._partition.without_aborted(stored))
        self._read = Range(first, end)
        return end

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
        stored = self._partition.read(start, 1)[:1]
        header = stored[0].batch.header
        self._sent, self.sent_ms = Range(header.base_offset, header.next_offset), header.max_timestamp
        return b"".join(self._partition.without_aborted(stored))


class Keys:
    """Looks up the keys of a partition's records. The last decoded batch is cached."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self._known: dict[int, bytes | None] = {}

    def find(self, offset: int) -> bytes | None:
        """Return the key of a record; None if it has none or cannot be read."""
        if offset not in self._known:
            self._known = {offset: None}
            try:
                batch = decode_batch(self._partition.read(offset, 1)[0].batch)
            except (MillpondError, IndexError):
                return None
            if batch.keys is not None:
                self._known |= dict(zip(batch.offsets, batch.keys, strict=True))
        return self._known[offset]
