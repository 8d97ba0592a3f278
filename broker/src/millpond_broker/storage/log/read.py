"""Reads a log by offset or by timestamp, and plans the zero-copy reads and cold reads that run elsewhere."""

from __future__ import annotations

from contextlib import suppress

from millpond.wire.errors import (
    UnsupportedFormat,
)
from millpond_broker.storage.cold import ColdRead
from millpond_broker.storage.log.state import LogState
from millpond_broker.storage.page_cache import ColdFile, ColdIndex
from millpond_broker.storage.reading import Framed, LogReader, Readable
from millpond_broker.storage.salvage import IndexEntry
from millpond_broker.storage.scan import BadBatch, LogDamaged, StoredBatch
from millpond_broker.storage.time_order import TimeScan
from millpond_broker.storage.zero_copy import ZeroCopyBatches, find_zero_copy


class LogRead(LogState):
    """The methods of `Log` that read."""

    _reader: LogReader

    def _readable_range(self) -> Readable:
        if self.failure is None:
            served_end = self.log_end
        else:  # after a failure, the content beyond the durable end is unknown
            served_end = self.durable_end
        # If the end of the log was lost, readers may be beyond it. They are not out of range.
        end = max(self.log_end, self._checkpoint.current.next_offset_min)
        return Readable(self.first_offset, self.log_start, end, served_end)

    def read(self, offset: int, bytes_max: int, below: int) -> list[StoredBatch]:
        """Return whole batches from the one that contains `offset`: up to `bytes_max`, but at least one, and
        none that begins at or after `below`. Empty if there is nothing to read yet.

        Every batch is verified. Raises OffsetOutOfRange, CorruptBatch if the batch at `offset` is damaged (a
        later one ends the result), StorageFailed if the disk cannot be read.
        """
        if offset == self.log_end and self.corruption is None:
            return []
        return self._reader.read(offset, bytes_max, below)

    def read_framed(self, offset: int, bytes_max: int, below: int) -> Framed:
        """Read batches for a push, as `read`, but from `first_offset` on. Return the batches with their
        frames as one object, and the offset after them; no bytes and `offset` if there is nothing.
        `bytes_max` includes the frames. Raises as `read`: batches are verified before they are pushed (rule
        15).
        """
        return self._reader.read_framed(offset, bytes_max, below)

    def written_after_ms(self, offset: int) -> int:
        """Return a time before which a record was not written, as far as the segments tell without a read:
        the last write to the previous segment, or the first timestamp of its own. 0 if neither is known.
        """
        segment = self._segments.at(offset)
        previous = self._segments.at(segment.base_offset - 1)
        first_ms = (segment.first_timestamp() if segment.knows_first_timestamp else None) or 0
        if previous is not segment:
            with suppress(OSError):  # compaction may be replacing the file
                return max(first_ms, self._files.written_ms(previous.path))
        return first_ms

    def indexed_offset_after(self, offset: int) -> int:
        """Return the offset of the next index entry. A read of one batch between `offset` and there needs the
        same pages as one at `offset`.
        """
        return self._segments.at(offset).indexed_offset_after(offset)

    def find_zero_copy(self, offsets: range, bytes_max: int) -> ZeroCopyBatches | None:
        """Return large batches of one segment that can be sent straight from its file, as
        `zero_copy.find_zero_copy`. They are not verified, and none is aborted. After None, the caller uses
        `read`. Raises NotResident.
        """
        if offsets and self._is_intact_at(offsets.start):
            segment = self._segments.at(offsets.start)
            if segment.open_file is not None and self._segments.has_indexes(segment):
                with suppress(OSError):
                    return find_zero_copy(segment, offsets, bytes_max, self.producers.transactions.aborted)
        return None

    def plan_cold_read(
        self, offsets: range, bytes_max: int, now: float, *, is_cold: bool = False
    ) -> ColdRead | None:
        """Return a read for another thread if `read` would wait for the disk, or if the caller already knows
        that the batches are cold (`is_cold`).

        None means that the caller uses `read`, which either need not wait or will report an error. `now` is a
        monotonic time in seconds.
        """
        if not offsets or not self._is_intact_at(offsets.start):
            return None
        segment = self._segments.at(offsets.start)
        try:
            if segment in self._segments.replacing:
                return None
            # The probe is made even with `is_cold`, since it keeps the kernel reading ahead.
            if self.page_cache.lacks(offsets, bytes_max, now) is None and not is_cold:
                return None
            entry: tuple[int, int] | ColdIndex
            if self._segments.has_indexes(segment):
                entry = segment.entry_before(offsets.start)
            else:
                entry = ColdIndex(segment)
        except (BadBatch, OSError):
            return None
        return ColdRead(
            file=ColdFile(self._files, segment),
            generation=self.generation,
            may_have_gaps=self._segments.may_have_gaps,
            entry=entry,
            size_bytes=segment.size_bytes,
            offsets=offsets,
            bytes_max=bytes_max,
        )

    def still_has(self, read: ColdRead, offset: int) -> bool:
        """Whether the batches of a cold read from this offset on were not truncated, trimmed or compacted."""
        is_same = read.generation == self.generation and self._segments.at(offset) is read.file.segment
        return is_same and self._is_intact_at(offset)

    def _is_intact_at(self, offset: int) -> bool:
        if self.failure is not None or self.corruption is not None:
            return False
        return self.log_start <= offset < self.log_end

    def read_ahead(self) -> None:
        """Read the first timestamp of the last segment now, so that the first append need not. Errors are
        ignored, since that append hits them again.
        """
        last = self._segments.last
        if last.size_bytes and self.corruption is None:
            was_open = last.open_file is not None
            with suppress(LogDamaged, OSError, UnsupportedFormat):
                last.first_timestamp()
            if not was_open:
                last.close()

    def verify_at(self, offset: int) -> None:
        """Read at an offset where another reader has found damage, so that the log records the damage. Files
        are reopened, because an open file can still be read after it was removed. Raises as `read`.
        """
        self.rest()
        self.read_framed(max(offset, self.first_offset), 1, self.log_end)

    def find_time(self, timestamp: int, below: int | None = None) -> tuple[int, int] | None:
        """Return (offset, timestamp) of the first record at or after `timestamp` (ms) and before offset
        `below`, by default the log end; None if there is none.

        Decodes at most two batches. Raises CorruptBatch, also for invalid content with a valid checksum;
        UnsupportedFormat if the compression is not installed; StorageFailed.
        """
        return self._reader.find_time(timestamp, below)

    def end_of_earlier(self, timestamp: int, below: int) -> int | TimeScan:
        """Return an offset from which no record before offset `below` is older than `timestamp` (ms). If
        timestamps are in order, it is that of `find_time`.

        If a scan is returned, run it and ask again. Raises as `find_time`.
        """
        for segment in reversed(self._segments.as_list()):
            start, end = max(segment.base_offset, self.log_start), min(segment.next_offset, below)
            if start >= end or not segment.size_bytes:
                continue
            is_all_earlier = segment.knows_max_timestamp and (segment.max_timestamp() or 0) < timestamp
            if is_all_earlier or segment in self._segments.replacing:
                return end
            order = segment.time_order
            if order.position < segment.size_bytes and order.next_offset < end:
                return TimeScan(self._files, segment)
            if order.earliest_ms < timestamp:
                # An older record after this one would exceed the segment's lateness.
                found = self._reader.find_time(timestamp + order.lateness_ms, end, start)
                return end if found is None else found[0]
        return min(self.log_start, below)

    def index_entry_before(self, offset: int) -> IndexEntry | None:
        """Return where the index places a batch shortly before `offset`; None if it cannot be read."""
        try:
            return IndexEntry(*self._segments.entry_before(offset))
        except (BadBatch, OSError):
            return None
