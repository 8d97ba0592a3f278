"""Reads batches that are not in the page cache, in a way that needs nothing of the open log."""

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
    may_have_gaps: bool
    entry: tuple[int, int] | ColdIndex
    """The offset and position at which the scan begins, or the index that has them."""
    size_bytes: int
    """Of the segment."""
    offsets: range
    bytes_max: int

    def run(self) -> list[StoredBatch]:
        """Return verified batches, in any thread. They count only if `Log.still_has` them afterwards. Any
        error ends the result: the log's own read then finds it, and draws the consequences.
        """
        found: list[StoredBatch] = []
        if isinstance(entry := self.entry, ColdIndex):
            entry.run()
            if not entry.is_loaded:
                return found
            entry = entry.twin.entry_before(self.offsets.start)
        end, position = entry
        errors = OSError, BadBatch, ScanStopped, UnsupportedFormat
        with suppress(*errors):
            file = self.file.open()
            chunk_bytes = self.bytes_max + PROBE_BYTES
            for stored in scan(file, position, self.size_bytes, chunk_bytes, lambda _: not found):
                header = stored.batch.header
                gap_ok = self.may_have_gaps and not stored.position == position > 0
                if not follows(header, end, gap_ok=gap_ok) or header.base_offset >= self.offsets.stop:
                    break
                if (end := header.next_offset) > self.offsets.start:
                    found.append(stored)
                    if stored.end_position - position >= self.bytes_max:
                        break
        return found
