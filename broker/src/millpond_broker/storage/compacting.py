"""The part of a log that decides what to compact, and takes the results (rules 34 and 43).

`cleaning` does the work while the log goes on. Only sealed segments are cleaned. A truncation makes the
results useless, so they are dropped.
"""

from __future__ import annotations

import errno

from millpond.wire.ranges import OffsetSet
from millpond_broker.core.storage.compaction import (
    DIRTY_BYTES_MIN,
    ERASURE_MS,
    Rules,
    is_due,
    is_full_compaction_due,
)
from millpond_broker.storage.appending import AppendingLog
from millpond_broker.storage.checkpoint import Compacted
from millpond_broker.storage.cleaning import CleanedSegment, CleaningJob, CleaningReport
from millpond_broker.storage.files import DISK_FULL
from millpond_broker.storage.options import CompactionOptions
from millpond_broker.storage.replacing import output_directory
from millpond_broker.storage.segment import segment_path


class CompactingLog(AppendingLog):
    """The base of `Log` that knows how far it is compacted."""

    copied_cleaned_to = 0
    """All batches were copied, since the log was opened, from leaders that had compacted this far (rule 43).
    """
    _owed_to = 0
    """What is below this offset is cleaned as soon as it may be, even if that is not worth a pass."""
    _swept_ms: int | None = None
    """When that offset was set."""

    @property
    def compacted(self) -> Compacted:
        """The compaction progress of this log, from its checkpoint."""
        return self._checkpoint.current.compacted

    @property
    def compacted_to(self) -> int:
        """Records may have been removed in favour of later ones below this offset, here or in a log that
        this one has copied (rule 24).
        """
        return min(self._checkpoint.current.compacted_to or 0, self.log_end)

    def plan_cleaning(
        self,
        *,
        below: int,
        settled_below: int,
        now_ms: int,
        unique: str,
        is_forced: bool = False,
        is_dry: bool = False,
    ) -> CleaningJob | None:
        """Return the next compaction job, or None if a pass is not worthwhile.

        `below` is the last stable offset, and all replicas have everything below `settled_below`. `unique`
        is a name for the pass. With `is_forced`, everything is cleaned that may be. Seals the last segment
        then, if `lag_ms_max` asks for it, or if much of the log is in it. The job may begin once
        its segments are durable. Raises StorageFailed, StorageFull, CorruptBatch.
        """
        options = self.options.compaction
        if options is None:
            return None
        self.check_writable()
        self.note_written()
        if self.is_replacing:
            return None
        if not is_dry:
            self._sweep_if_due(options, now_ms, is_forced=is_forced)
        compacted = self.compacted
        last = self._segments.last
        sealed = self._segments.sealed
        below = min(below, max(self.durable_end, last.base_offset))
        end = self._end_of_old_segments(below, now_ms - options.lag_ms_min)
        clean_bytes = sum(at.size_bytes for at in sealed if at.next_offset <= compacted.cleaned_to)
        # What cannot be cleaned yet does not count, or the next pass would begin where this one ends.
        dirty_bytes = sum(at.size_bytes for at in sealed if compacted.cleaned_to < at.next_offset <= end)
        last_bytes = last.size_bytes if last.base_offset < end else 0
        is_deletion_due = compacted.next_deletion_ms is not None and compacted.next_deletion_ms <= now_ms
        if not (
            is_forced
            or is_dry
            or is_deletion_due
            or compacted.cleaned_to < min(self._owed_to, end, last.base_offset)
            or is_due(clean_bytes, dirty_bytes + last_bytes, options.dirty_percent)
        ):
            return None
        if not is_dry and last_bytes >= DIRTY_BYTES_MIN:
            self._seal_last_segment()
        segments = self._segments.infos()
        if not is_dry:
            segments.pop()
            end = min(end, self._segments.last.base_offset)
        if end <= self._segments.first_offset:
            return None
        return CleaningJob(
            directory=self.directory,
            output=output_directory(self.directory, unique),
            segments=tuple(segments),
            dirty_from=min(compacted.cleaned_to, end),
            rules=Rules(
                clean_end=end,
                settled_below=min(settled_below, end),
                now_ms=now_ms,
                delete_retention_ms=options.delete_retention_ms,
                remembered=self.producers.remembered(end),
                keys_from=self.producers.keys.first_offset,
                aborted=tuple(self.producers.transactions.aborted.within(0, end)),
            ),
            segment_bytes=self.options.segment_bytes,
            index_interval_bytes=self.options.index_interval_bytes,
            is_dry=is_dry,
            generation=self.generation,
        )

    def plan_removal(self, unwanted: OffsetSet, unique: str) -> CleaningJob:
        """Return a job that removes some durable records from a log without replicas and transactions. Other
        batches keep their bounds. Raises as `plan_cleaning`.
        """
        assert unwanted, "without any, the job would compare keys"
        self.check_writable()
        if any(unwanted.within(self._segments.last.base_offset, self.log_end)):
            self._seal_last_segment()
        end = self._segments.last.base_offset
        return CleaningJob(
            directory=self.directory,
            output=output_directory(self.directory, unique),
            segments=tuple(
                info
                for info in self._segments.infos()[:-1]
                if any(unwanted.within(info.base_offset, info.next_offset))
                or info.size_bytes < DIRTY_BYTES_MIN  # to be joined
            ),
            dirty_from=end,
            rules=Rules(
                clean_end=end,
                settled_below=0,
                now_ms=0,
                delete_retention_ms=None,
                remembered=self.producers.remembered(end),
                unwanted=tuple(unwanted),
            ),
            segment_bytes=self.options.segment_bytes,
            index_interval_bytes=self.options.index_interval_bytes,
            generation=self.generation,
            spare_bytes=0,
        )

    def _sweep_if_due(self, options: CompactionOptions, now_ms: int, *, is_forced: bool) -> None:
        if is_forced or self._is_sweep_due(options, now_ms):
            if self._segments.last.size_bytes:
                self._seal_last_segment()
            self._owed_to = self.log_end
            self._swept_ms = now_ms

    def _is_sweep_due(self, options: CompactionOptions, now_ms: int) -> bool:
        lag_ms_max = options.lag_ms_max
        if lag_ms_max is None and options.erases:
            lag_ms_max = options.lag_ms_min + ERASURE_MS
            if self._swept_ms is None:  # a sweep at each start would rewrite every such log
                self._swept_ms = self._dirty_since_ms(now_ms)
        return is_full_compaction_due(self._swept_ms, now_ms, options.lag_ms_min, lag_ms_max)

    def _dirty_since_ms(self, now_ms: int) -> int:
        """Return when the first segment began that is not cleaned yet, or `now_ms` if there is none."""
        cleaned_to = self.compacted.cleaned_to
        dirty = next((each for each in self._segments.as_list() if each.next_offset > cleaned_to), None)
        with self.safely():
            began_ms = None if dirty is None else self._segments.first_timestamp(dirty)
        return now_ms if began_ms is None else began_ms

    def owes_erasure(self, now_ms: int) -> bool:
        """Whether a sweep is due or unfinished. Raises as `plan_cleaning`."""
        options = self.options.compaction
        if options is None or self.failure is not None or self.corruption is not None:
            return False
        return self.compacted.cleaned_to < self._owed_to or self._is_sweep_due(options, now_ms)

    def _end_of_old_segments(self, end: int, latest_ms: int) -> int:
        """Return the base offset of the first segment with a record or a write after `latest_ms`, at most
        `end`. Those that were cleaned before are not asked again.
        """
        if self.options.compaction is None or not self.options.compaction.lag_ms_min:
            return end
        with self.safely():
            for segment in self._segments.as_list():
                if segment.next_offset <= self.compacted.cleaned_to:
                    continue
                if segment.base_offset >= end:
                    break
                newest_ms = self._segments.newest_ms(segment, latest_ms)
                if newest_ms is not None and newest_ms > latest_ms:
                    return segment.base_offset
        return end

    def _seal_last_segment(self) -> None:
        """Seal the last segment, so that it can be cleaned or deleted. On a full disk it stays as it is."""
        with self.safely():
            try:
                self._checkpoint.mark_in_use()
                self._roll()
            except OSError as error:
                if error.errno not in DISK_FULL:
                    raise

    def is_current(self, job: CleaningJob, settled_below: int) -> bool:
        """Whether the results of a job may still be used: nothing was truncated, and all replicas have what
        they had when it began.
        """
        return (
            self.generation == job.generation
            and self.failure is None
            and self.corruption is None
            and settled_below >= job.rules.settled_below
        )

    def put_cleaned(self, job: CleaningJob, cleaned: CleanedSegment) -> bool:
        """Replace old segments by their compacted copy. Return False if the old ones are not there any more.

        Raises StorageFailed, StorageFull; if it was interrupted, `reopen` completes it.
        """
        compacted = self.compacted
        clean_end = job.rules.clean_end
        settled_below = max(compacted.settled_below, job.rules.settled_below)
        self._noted_high_watermark = max(self._noted_high_watermark, clean_end)
        compacted_to = self._checkpoint.current.compacted_to or 0
        with self.safely():
            if (
                settled_below != compacted.settled_below
                or not self._segments.may_have_gaps
                or self._checkpoint.current.high_watermark < clean_end
                or compacted_to < clean_end
            ):
                # On record first: rule 43 goes by it, recovery would take gaps for damage, and a truncation
                # below the high watermark must be recognized.
                compacted = compacted._replace(settled_below=settled_below)
                self._checkpoint.save(
                    durable_end=self.durable_end,
                    high_watermark=self.high_watermark,
                    may_have_gaps=True,
                    compacted=compacted,
                    compacted_to=max(compacted_to, clean_end),
                )
                self._segments.may_have_gaps = True
        try:
            with self.safely():
                new = segment_path(job.output, cleaned.base_offset)
                return self._segments.replace(new, cleaned.next_offset, cleaned.size_bytes)
        except BaseException as error:  # of any kind; re-raised
            if self.failure is None:
                self.fail(OSError(errno.EIO, f"the replacement of a segment is unfinished: {error}"))
            raise

    def note_cleaned(self, report: CleaningReport) -> None:
        """Store the progress of a compaction pass whose segments are all in place. Raises StorageFailed,
        StorageFull.
        """
        compacted = self.compacted._replace(
            cleaned_to=report.cleaned_to, next_deletion_ms=report.next_deletion_ms
        )
        with self.safely():
            self._checkpoint.save(compacted=compacted)
        self.producers.transactions.forget_before(report.cleaned_to)

    def adopt_compacted(self, compacted_to: int) -> None:
        """Take over the leader's `compacted_to` before copying batches from below it. Durable before the next
        `append_replica`. Raises StorageFailed, StorageFull.
        """
        if self.log_end < compacted_to > (self._checkpoint.current.compacted_to or 0):
            with self.safely():
                self._checkpoint.save(compacted_to=compacted_to)
            self._copy_after = self.postponed.added

    def adopt_settled(self, settled_below: int) -> None:
        """Record that tombstones may be missing below this offset, if this log ends before it and so copies
        that range from the leader (rule 43). It is durable, and raises, as `adopt_compacted`.
        """
        if self.log_end < settled_below > self.compacted.settled_below:
            with self.safely():
                self._checkpoint.save(compacted=self.compacted._replace(settled_below=settled_below))
            self._copy_after = self.postponed.added
