"""Reads batches that are not in the page cache, in another thread than the log's owner (rule 70).

The read has a descriptor of its own, and needs nothing of the open log, which may change meanwhile.
`Log.plan_cold_read` plans it, and `replication.cold_reads` runs it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from millpond.wire.errors import UnsupportedFormat
from millpond_broker.storage.page_cache import PROBE_BYTES, ColdFile, ColdIndex
from millpond_broker.storage.scan import BadBatch, ScanStopped, StoredBatch, scan
from millpond_broker.storage.segment import follows


@dataclass(frozen=True, kw_only=True)
class ColdRead:
    """A read from one segment, which `Log.plan_cold_read` has planned."""

    file: ColdFile
    """To be closed after `run`."""
    generation: int
    """The log's generation when the read was planned."""
    may_have_gaps: bool
    entry: tuple[int, int] | ColdIndex
    """The offset and position at which the scan begins, or the index that has them."""
    size_bytes: int
    """The size of the segment when the read was planned."""
    offsets: range
    bytes_max: int

    def run(self) -> list[StoredBatch]:
        """Return verified batches, in any thread. They count only if `Log.still_has` them afterwards. Any
        error ends the result: the log's own read then meets it again, and records the damage or failure.
        """
        batches: list[StoredBatch] = []
        entry = self.entry
        if isinstance(entry, ColdIndex):
            entry.run()
            if not entry.is_loaded:
                return batches
            entry = entry.twin.entry_before(self.offsets.start)
        end, position = entry
        with suppress(OSError, BadBatch, ScanStopped, UnsupportedFormat):
            file = self.file.open()
            chunk_bytes = self.bytes_max + PROBE_BYTES
            # Once there is a batch to return, no further chunk is read for one that is cut off.
            for stored in scan(file, position, self.size_bytes, chunk_bytes, lambda _: not batches):
                header = stored.batch.header
                is_at_index_entry = position > 0 and stored.position == position
                gap_ok = self.may_have_gaps and not is_at_index_entry
                if not follows(header, end, gap_ok=gap_ok) or header.base_offset >= self.offsets.stop:
                    break
                end = header.next_offset
                if end > self.offsets.start:
                    batches.append(stored)
                    if stored.end_position - position >= self.bytes_max:
                        break
        return batches
