"""Deletes a log's oldest records, up to a given offset or by age and size (rule 35).

`core.storage.retention` decides which segments have expired.
"""

from __future__ import annotations

from millpond.wire.uptime import Uptime
from millpond_broker.core.storage.retention import (
    SEGMENTS_MAX,
    IsNeeded,
    is_far_ahead,
    nothing_needed,
    segment_span_ms,
)
from millpond_broker.storage.log.durability import LogDurability


class LogRetention(LogDurability):
    """The methods of `Log` that advance its start."""

    def trim(self, log_start: int) -> None:
        """Delete records below `log_start`, which is at most the durable end. Whole segments are removed,
        including the last one if it has no other records.

        The new start is durable before any file is removed, so recovery never finds records missing.
        Raises StorageFailed, StorageFull.
        """
        assert log_start <= self.durable_end, "only durable records can be trimmed"
        log_start = max(log_start, self.log_start)
        drops_last_segment = log_start == self.log_end and self._segments.last.size_bytes > 0
        is_unchanged = log_start == self.log_start and not drops_last_segment
        if is_unchanged and not self._segments.has_segments_below(log_start):
            return
        self.check_writable()
        if drops_last_segment and self.options.postpones_files:
            # Sealing comes first, since it stores the producer state. Once the new log start is stored,
            # crash recovery deletes the batches from which that state could be rebuilt.
            self._seal_last_segment()
        with self.safely():
            if log_start > self.log_start:
                self._save_checkpoint(log_start=log_start)
            self._segments.drop_segments_below(log_start)
            if drops_last_segment and not self.options.postpones_files:
                self._seal_last_segment()  # on a full disk, the next `retain` does it
                self._segments.drop_segments_below(log_start)
            if not self.size_bytes:
                self.last_epoch = None  # the last batch was deleted, and a restart would find none either
            self._epochs.truncate_from_start(log_start)

    def trim_segments(self, end: int) -> None:
        """Delete the segments that have only records below this offset. Raises as `trim`."""
        ends = (info.next_offset for info in self.segments() if info.next_offset <= end)
        self.trim(max(ends, default=self.log_start))

    def redate(self, wrong_ms: range, now_ms: int) -> None:
        """Set the modification time to `now_ms` for the segment files whose time is in `wrong_ms`, because a
        wrong clock has dated them. Retention uses that time (rule 35). Raises OSError.
        """
        for segment in self._segments.as_list():
            if self._files.written_ms(segment.path) in wrong_ms:
                self._files.set_written_ms(segment.path, now_ms)

    def seal_if_ahead(self, now_ms: int) -> None:
        """Seal the last segment if a clock that was far ahead has dated its first batch. The segment would
        never be old enough to be sealed by age, and so would keep later records from retention too (rule 35).
        Raises StorageFailed.
        """
        last = self._segments.last
        if not self._is_writable or not last.knows_first_timestamp:
            return
        if is_far_ahead(last.first_timestamp(), now_ms):
            self._seal_last_segment()

    def seal_if_old(self, now_ms: int, *, may_read: bool = False) -> None:
        """Seal the last segment once it has taken records for a quarter of the retention, so that later ones
        do not keep its first (rule 35). Raises StorageFailed, CorruptBatch.

        Without `may_read`, a segment whose first timestamp is not in memory goes by its newest one.
        """
        retention_ms = self.options.retention_ms
        if retention_ms is None or not self._is_writable or self._segments.count >= SEGMENTS_MAX:
            return
        last = self._segments.last
        has_first = may_read or last.knows_first_timestamp
        if not (has_first or last.knows_max_timestamp):
            return
        old_ms = now_ms - segment_span_ms(retention_ms)
        with self.safely():
            first_ms = last.first_timestamp() if has_first else last.max_timestamp()
            if first_ms is None or first_ms >= old_ms:
                return
            # Records may come with old timestamps, but were not written before the previous segment's last.
            if any(self._files.written_ms(each.path) >= old_ms for each in self._segments.as_list()[-2:-1]):
                return
        self._seal_last_segment()

    def retain(
        self, now_ms: int, below: int, is_needed: IsNeeded = nothing_needed, uptime: Uptime | None = None
    ) -> None:
        """Apply the retention below offset `below`, the high watermark (rule 35). Without `uptime`, a segment
        that is dated ahead stays until its date. Raises as `trim`.
        """
        options = self.options
        if options.retention_ms is None and options.retention_bytes is None:
            if self._is_writable:
                self.trim(self.log_start)  # completes an earlier trim that a full disk has blocked
            return
        self.check_writable()
        with self.safely():
            start = self._segments.log_start_after_retention(
                self.log_start, options, now_ms, below, is_needed, uptime=uptime
            )
        self.trim(start)

    def has_outlived_segment(self, now_ms: int) -> bool:
        """Whether the first segment began more than `segment_ms` ago, and so accepts no more records.

        This is for an owner that trims its log itself, such as a coordinator. The owner then appends again
        what it still needs, and trims the rest. That removes the segment's file, with all that was obsolete
        in it (rule H7). Raises StorageFailed, CorruptBatch.
        """
        span_ms = self.options.segment_ms
        if span_ms is None or self.log_start == self.log_end:
            return False
        first = next(segment for segment in self._segments.as_list() if segment.next_offset > self.log_start)
        with self.safely():
            began_ms = self._segments.plausible_ms(first, self._segments.first_timestamp, now_ms)
        return began_ms is not None and now_ms - began_ms > span_ms
