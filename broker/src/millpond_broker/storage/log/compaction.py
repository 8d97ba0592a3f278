"""Plans a log's compaction jobs, swaps in their cleaned segments, and stores the progress (rules 24 and 43).

`cleaning_planner` decides when to compact, and `cleaning` runs the job.
"""

from __future__ import annotations

import errno

from millpond.wire.erasures import Erasing
from millpond.wire.ranges import OffsetSet
from millpond_broker.storage.checkpoint import Compacted
from millpond_broker.storage.cleaning import CleanedSegment, CleaningJob, CleaningReport
from millpond_broker.storage.cleaning_planner import CleaningPlanner
from millpond_broker.storage.log.durability import LogDurability
from millpond_broker.storage.segment import segment_path


class LogCompaction(LogDurability):
    """The methods of `Log` that compact."""

    _planner: CleaningPlanner

    @property
    def compacted(self) -> Compacted:
        """The compaction progress of this log, from its checkpoint."""
        return self._checkpoint.current.compacted

    @property
    def compacted_to(self) -> int:
        """The offset below which compaction may have removed records in favour of later ones, here or in a
        log that this one has copied (rule 24).
        """
        compacted_to = self._checkpoint.current.compacted_to or 0
        return compacted_to if compacted_to < self.log_end else self.log_end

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
        """Return the next compaction job, or None if a pass is not worthwhile. The job may begin once its
        segments are durable.

        `below` is the last stable offset. All replicas have everything below `settled_below`, the tombstone
        removal offset. `unique` names the pass. With `is_forced`, everything eligible is cleaned. With
        `is_dry`, the job only finds out what could be removed.

        Unless the job is dry, the last segment is sealed if the pass is forced, if `lag_ms_max` asks for it,
        or if the segment has enough bytes to be worth cleaning. Raises StorageFailed, StorageFull,
        CorruptBatch.
        """
        options = self.options.compaction
        if options is None:
            return None
        self.check_writable()
        self.note_written()
        if self.is_replacing:
            return None
        return self._planner.plan_cleaning(
            options,
            below=below,
            settled_below=settled_below,
            now_ms=now_ms,
            unique=unique,
            is_forced=is_forced,
            is_dry=is_dry,
        )

    def plan_removal(self, unwanted: OffsetSet, unique: str) -> CleaningJob:
        """Return a job that removes the durable records at the `unwanted` offsets. The log must have no
        replicas and no transactions. Other batches keep their bounds. Raises as `plan_cleaning`.
        """
        assert unwanted, "without any, the job would compare keys"
        self.check_writable()
        return self._planner.plan_removal(unwanted, unique)

    def plan_erasure(
        self, erasing: Erasing, unique: str, *, found_in: int | None = None, is_dry: bool = False
    ) -> CleaningJob | None:
        """Return a job that erases records (rule E3), or None while segments are being replaced.

        The first job leaves the last segment open, and only searches it. If it finds records there, pass that
        segment's base offset as `found_in`, for a job that rewrites it. Raises as `plan_cleaning`.
        """
        self.check_writable()
        self.note_written()
        if self.is_replacing:
            return None
        if found_in == self._segments.last.base_offset:
            self._seal_last_segment()
        return self._planner.plan_erasure(erasing, found_in or 0, unique, is_dry=is_dry)

    def owes_erasure(self, now_ms: int) -> bool:
        """Whether replaced values have to be erased in time, and a sweep for that is due or unfinished (see
        `cleaning_planner`). Raises as `plan_cleaning`.
        """
        options = self.options.compaction
        if options is None or not self._is_writable:
            return False
        return self._planner.owes_sweep(options, now_ms)

    def is_current(self, job: CleaningJob, settled_below: int) -> bool:
        """Whether the results of a job may still be used: the log is writable and was not truncated, and all
        replicas still have what they had when the job was planned.
        """
        if self.generation != job.generation or not self._is_writable:
            return False
        return settled_below >= job.rules.settled_below

    def put_cleaned(self, job: CleaningJob, cleaned: CleanedSegment) -> bool:
        """Replace old segments by their compacted copy. Return False if the old ones no longer exist.

        Raises StorageFailed, StorageFull; if it was interrupted, `reopen` completes it.
        """
        if job.erasing is None:  # an erasure leaves no gaps, and compares no keys
            self._record_compaction(job)
        try:
            with self.safely():
                new = segment_path(job.output, cleaned.base_offset)
                return self._segments.replace(new, cleaned.next_offset, cleaned.size_bytes)
        except BaseException as error:  # of any kind; re-raised
            if self.failure is None:
                self.fail(OSError(errno.EIO, f"the replacement of a segment is unfinished: {error}"))
            raise

    def _record_compaction(self, job: CleaningJob) -> None:
        """Checkpoint what must be stored before a job's first segment is replaced.

        - `settled_below`, since a replica whose log ends before it has to start over (rule 43)
        - `may_have_gaps`, or recovery would mistake the gaps for damage
        - the high watermark, so that a truncation below it is recognized (rule 5)
        - `compacted_to`, which readers are told (rule 24)
        """
        compacted = self.compacted
        clean_end = job.rules.clean_end
        settled_below = max(compacted.settled_below, job.rules.settled_below)
        self._noted_high_watermark = max(self._noted_high_watermark, clean_end)
        compacted_to = self._checkpoint.current.compacted_to or 0
        allows_removals = settled_below == compacted.settled_below and self._segments.may_have_gaps
        covers_job = min(self._checkpoint.current.high_watermark, compacted_to) >= clean_end
        if allows_removals and covers_job:
            return
        with self.safely():
            self._epochs.save_new()
            self._checkpoint.save(
                durable_end=self.durable_end,
                high_watermark=self.high_watermark,
                may_have_gaps=True,
                compacted=compacted._replace(settled_below=settled_below),
                compacted_to=max(compacted_to, clean_end),
            )
            self._segments.may_have_gaps = True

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
        """Adopt the leader's `compacted_to`, before this replica copies batches from below it (rule 24).
        Durable before the next `append_replica`. Raises StorageFailed, StorageFull.
        """
        if compacted_to <= self.log_end:
            return
        if compacted_to > (self._checkpoint.current.compacted_to or 0):
            with self.safely():
                self._checkpoint.save(compacted_to=compacted_to)
            self._copy_after = self.postponed.added

    def adopt_settled(self, settled_below: int) -> None:
        """Adopt the leader's `settled_below`, if this log ends before it. The batches that this replica
        is about to copy may lack tombstones (rule 43). Durable before the next `append_replica`. Raises
        StorageFailed, StorageFull.
        """
        if settled_below > self.log_end and settled_below > self.compacted.settled_below:
            with self.safely():
                self._checkpoint.save(compacted=self.compacted._replace(settled_below=settled_below))
            self._copy_after = self.postponed.added
