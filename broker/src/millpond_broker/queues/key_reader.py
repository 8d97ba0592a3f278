"""Reads the keys that a queue with an order or with turns needs before it leases (rules Q18 and Q19).

The lease table says from which offset it wants keys, and the dispatcher calls `KeyReader.feed` to supply
them. A call does a bounded amount of work, and never waits for the disk.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from typing import Final

from millpond.wire.errors import MillpondError, UnsupportedFormat
from millpond.wire.ranges import Range
from millpond.wire.records.compacted import is_lost
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.queues.available_records import AvailableRecords
from millpond_broker.core.queues.placement.record_keys import (
    NO_RECORD,
    ONE_KEY,
    RecordKeys,
    has_records,
    record_keys,
)
from millpond_broker.observe.logs import event
from millpond_broker.replication.gaps import with_gaps_marked
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.preloader import Wake
from millpond_broker.storage.scan import StoredBatch

_log: Final = logging.getLogger(__name__)

READ_BACKOFF: Final = Backoff.fixed(1.0)
"""The pause after a read of the log failed, so that not every turn of the dispatcher repeats the failure."""
READ_BYTES: Final = 128 << 10
"""How much of the log is read at a time."""
WORK_MAX: Final = 8000
"""How many records one call decodes or places before the event loop gets its turn."""
BATCH_WORK: Final = 20
"""The fixed cost of a batch, counted in records. Its own records and its size in KiB add to that."""


class KeyReader:
    """Passes the keys of a partition's records to one lease table."""

    def __init__(self, partition: Partition, wake: Wake, on_lost: Callable[[Range], None]) -> None:
        """`wake` is called when `feed` can go on. `on_lost` gets the offsets that the log has given up."""
        self._partition = partition
        self._wake = wake
        self._on_lost = on_lost
        self._source = ""
        """What `_keys` were taken from, such as the records' keys or a header."""
        self._keys = RecordKeys(0, ())
        """The keys of the batch that was decoded last."""
        self._has_warned = False
        self.retry_at = -math.inf
        """When to read again after an error."""

    def feed(self, records: AvailableRecords, now: float, now_ms: int) -> None:
        """Pass keys while the table wants them, without waiting for the disk. Raises the errors of reads."""
        try:
            if now >= self.retry_at:
                self._feed(records, now, now_ms)
        except MillpondError:
            self.retry_at = now + READ_BACKOFF.fixed_s
            raise

    def _feed(self, records: AvailableRecords, now: float, now_ms: int) -> None:
        """Repeat the first of three steps that applies: pass decoded keys, read batches, or decode one."""
        partition = self._partition
        work = 0
        undecoded: deque[StoredBatch] = deque()
        while (offset := records.wanted_key) is not None and offset < partition.stable_end:
            if work >= WORK_MAX:
                self._wake()
                return
            has_same_source = self._source == records.key_source
            if has_same_source and self._keys.start <= offset < self._keys.end:
                work += BATCH_WORK + records.take_keys(self._keys, now, now_ms)
            elif not undecoded or undecoded[0].batch.header.base_offset > offset:
                if not partition.is_cached(offset, READ_BYTES, self._wake):
                    return
                stored = partition.read(offset, READ_BYTES, partition.stable_end)
                undecoded = deque(with_gaps_marked(partition, offset, stored))
                if not undecoded:
                    return
                work += BATCH_WORK
            else:
                next_batch = undecoded.popleft()
                header = next_batch.batch.header
                if header.next_offset > offset:
                    self._decode(records, next_batch, offset)
                    work += 1 + len(self._keys.hashes) // 2 + (header.size_bytes >> 10)

    def _decode(self, records: AvailableRecords, stored: StoredBatch, offset: int) -> None:
        """Decode the keys of a batch into `_keys`. Markers, aborted batches and gaps have NO_RECORD."""
        header = stored.batch.header
        self._source = records.key_source
        if not has_records(stored.batch) or self._partition.aborted_among([stored]):
            self._keys = RecordKeys(offset, [NO_RECORD] * min(header.next_offset - offset, WORK_MAX))
            if is_lost(header) and offset == records.next_offset:
                records.skip_to(header.next_offset)
                self._on_lost(Range(offset, header.next_offset))
            return
        try:
            self._keys = record_keys(stored.batch, self._source)
        except UnsupportedFormat as error:
            if not self._has_warned:
                self._has_warned = True
                event(
                    _log, logging.WARNING, "keys_unreadable", log=str(self._partition.name), error=str(error)
                )
            # This broker cannot decompress the batch, so the queue goes on without keys (rule Q18).
            records.give_up_keys()
            self._keys = record_keys(stored.batch, ONE_KEY)
