"""The part of a log that has it cleaned: decides when and what, and takes the results (rules 34 and 43).

The work itself is done by `cleaning`, elsewhere, while the log goes on. Only sealed segments are cleaned, and
nothing that may still change: a truncation makes the results useless, so that they are dropped.
"""

from __future__ import annotations

import errno

from millpond_broker.core.storage.compaction import DIRTY_BYTES_MIN, Rules, is_due, is_sweep_due
from millpond_broker.storage.checkpoint import Compacted
from millpond_broker.storage.cleaning import CleanedSegment, CleaningJob, CleaningReport
from millpond_broker.storage.files import DISK_FULL
from millpond_broker.storage.log_state import LogState
from millpond_broker.storage.replacing import output_directory
from millpond_broker.storage.segment import segment_path


class LogCleaning(LogState):
    """See the module."""

    _owed_to = 0
    """What is below this offset is cleaned as soon as it may be, even if that is not worth a pass."""
    _swept_ms: int | None = None
    """When that offset was set."""

    @property
    def compacted(self) -> Compacted:
        """How far compaction has got in this log."""
        return self._checkpoint.current.compacted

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
        """Return what to clean now, or None if it is not worth it.

        `below` is the last stable offset, and all replicas have everything below `settled_below`. `unique`
        is a name for the pass. With `is_forced`, everything is cleaned that may be. Seals the last segment
        then, if `lag_ms_max` asks for it, or if much of the log is in it.

        Raises StorageFailed, StorageFull, CorruptBatch.
        """
        options = self.options.compaction
        if options is None:
            return None
        self.check_writable()
        is_swept = is_forced or is_sweep_due(self._swept_ms, now_ms, options.lag_ms_min, options.lag_ms_max)
        if is_swept and not is_dry:
            if self._segments.last.size_bytes:
                self._seal()
            self._owed_to, self._swept_ms = self.log_end, now_ms
        compacted, last, sealed = self.compacted, self._segments.last, self._segments.sealed
        end = self._old_enough(min(below, self.durable_end), now_ms - options.lag_ms_min)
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
            self._seal()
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
                aborted=tuple(self.producers.transactions.aborted.within(0, end)),
            ),
            segment_bytes=self.options.segment_bytes,
            index_interval_bytes=self.options.index_interval_bytes,
            is_dry=is_dry,
            generation=self.generation,
        )

    def _old_enough(self, end: int, latest_ms: int) -> int:
        """Return where the first segment begins that has newer records, or was written to later, at most
        `end`. Those that were cleaned before are not asked again.
        """
        if self.options.compaction is None or not self.options.compaction.lag_ms_min:
            return end
        with self._health.safely():
            for segment in self._segments.as_list():
                if segment.next_offset <= self.compacted.cleaned_to:
                    continue
                if segment.base_offset >= end:
                    break
                newest_ms = self._segments.newest_ms(segment, latest_ms)
                if newest_ms is not None and newest_ms > latest_ms:
                    return segment.base_offset
        return end

    def _seal(self) -> None:
        """Seal the last segment, so that it can be cleaned. On a full disk it stays as it is."""
        with self._health.safely():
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
        """Put a cleaned segment in its place. Return False if the old ones are not there any more. Durable
        when it returns.

        Raises StorageFailed, StorageFull; if it was interrupted, `reopen` completes it.
        """
        compacted, clean_end = self.compacted, job.rules.clean_end
        settled_below = max(compacted.settled_below, job.rules.settled_below)
        self._noted_high_watermark = max(self._noted_high_watermark, clean_end)
        self.compacted_to = max(self.compacted_to, clean_end)
        with self._health.safely():
            if (
                settled_below != compacted.settled_below
                or not self._segments.may_have_gaps
                or self._checkpoint.current.high_watermark < clean_end
            ):
                # On record first: rule 43 goes by it, recovery would take gaps for damage, and a truncation
                # below the high watermark must be recognized.
                compacted = compacted._replace(settled_below=settled_below)
                self._checkpoint.save(
                    durable_end=self.durable_end,
                    high_watermark=self.high_watermark,
                    may_have_gaps=True,
                    compacted=compacted,
                )
                self._segments.may_have_gaps = True
        try:
            with self._health.safely():
                new = segment_path(job.output, cleaned.base_offset)
                return self._segments.replace(new, cleaned.next_offset, cleaned.size_bytes)
        except BaseException as error:  # of any kind; re-raised
            if self.failure is None:
                self._health.fail(OSError(errno.EIO, f"the replacement of a segment is unfinished: {error}"))
            raise

    def note_cleaned(self, report: CleaningReport) -> None:
        """A pass has ended, and all its results are in place. Raises StorageFailed, StorageFull."""
        compacted = self.compacted._replace(
            cleaned_to=report.cleaned_to, next_deletion_ms=report.next_deletion_ms
        )
        with self._health.safely():
            self._checkpoint.save(compacted=compacted)
        self.producers.transactions.forget_before(report.cleaned_to)

    def adopt_settled(self, settled_below: int) -> None:
        """The leader's log may lack tombstones below this offset, and this log ends before it: so may this
        one from now on (rule 43). Durable when it returns. Raises StorageFailed, StorageFull.
        """
        if self.log_end < settled_below > self.compacted.settled_below:
            with self._health.safely():
                self._checkpoint.save(compacted=self.compacted._replace(settled_below=settled_below))
