"""Decides when one log is compacted, and plans each pass as a `CleaningJob` (rules 34 and 43).

A *pass* compacts sealed segments. It is normally due once enough of the log is *dirty*, that is, written
since the last pass. A *sweep* bounds how long a replaced value stays on disk: it seals the last segment, and
makes passes due until all records up to there are cleaned, however few they are.

The time between two sweeps is half the difference of `compaction_lag_ms_max` and `compaction_lag_ms_min`.

The planner changes the log only by having its last segment sealed. `cleaning` runs a job while the log goes
on, and `Log.put_cleaned` takes the results.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from millpond.wire.erasures import Erasing
from millpond.wire.ranges import OffsetSet
from millpond_broker.core.storage.compaction import (
    DIRTY_BYTES_MIN,
    ERASURE_MS,
    Rules,
    is_due,
    is_full_compaction_due,
)
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.storage.checkpoint import Compacted
from millpond_broker.storage.cleaning import CleaningJob
from millpond_broker.storage.options import CompactionOptions, LogOptions
from millpond_broker.storage.replacing import output_directory
from millpond_broker.storage.segments import SegmentInfo, Segments


class PlannedLog(Protocol):
    """What the planner reads of its `Log`."""

    directory: Path
    options: LogOptions
    producers: Producers
    generation: int
    log_start: int
    durable_end: int
    log_end: int

    @property
    def compacted(self) -> Compacted: ...

    def safely(self) -> AbstractContextManager[None]: ...


class CleaningPlanner:
    """Plans the passes of one log. Its state is not stored: a log that is opened has had no sweep.

    The methods may read or seal segments, and so raise StorageFailed, StorageFull and CorruptBatch.
    """

    def __init__(self, log: PlannedLog, segments: Segments, seal_last_segment: Callable[[], None]) -> None:
        self._log = log
        self._segments = segments
        self._seal_last_segment = seal_last_segment
        # The log end at the latest sweep. Records below it are cleaned as soon as they may be, even if they
        # are too few to be worth a pass.
        self._sweep_end = 0
        # The time from which the wait for the next sweep counts; normally that of the latest sweep.
        self._swept_ms: int | None = None

    def plan_cleaning(
        self,
        options: CompactionOptions,
        *,
        below: int,
        settled_below: int,
        now_ms: int,
        unique: str,
        is_forced: bool,
        is_dry: bool,
    ) -> CleaningJob | None:
        """Return the next job, or None if a pass is not worthwhile. See `Log.plan_cleaning`."""
        log = self._log
        if not is_dry:
            self._sweep_if_due(options, now_ms, is_forced=is_forced)
        compacted = log.compacted
        last = self._segments.last
        # Records of the last segment count only as far as they are durable.
        below = min(below, max(log.durable_end, last.base_offset))
        end = self._end_of_old_segments(options, below, now_ms)
        last_bytes = last.size_bytes if last.base_offset < end else 0
        is_requested = is_forced or is_dry
        if not is_requested and not self._is_pass_due(options, end, last_bytes, now_ms):
            return None
        if not is_dry and last_bytes >= DIRTY_BYTES_MIN:
            self._seal_last_segment()
        segments = self._segments.infos()
        if not is_dry:  # a dry run replaces nothing, and so may read the last segment too
            segments.pop()
            end = min(end, self._segments.last.base_offset)
        if end <= self._segments.first_offset:
            return None
        return CleaningJob(
            directory=log.directory,
            output=output_directory(log.directory, unique),
            segments=tuple(segments),
            dirty_from=min(compacted.cleaned_to, end),
            rules=Rules(
                clean_end=end,
                settled_below=min(settled_below, end),
                now_ms=now_ms,
                delete_retention_ms=options.delete_retention_ms,
                remembered=log.producers.remembered(end),
                keys_from=log.producers.keys.first_offset,
                aborted=tuple(log.producers.transactions.aborted.within(0, end)),
            ),
            segment_bytes=log.options.segment_bytes,
            index_interval_bytes=log.options.index_interval_bytes,
            retention_ms=log.options.retention_ms,
            is_dry=is_dry,
            generation=log.generation,
        )

    def _is_pass_due(self, options: CompactionOptions, end: int, last_bytes: int, now_ms: int) -> bool:
        """Whether a pass up to offset `end` is worthwhile: tombstones have expired, a sweep is unfinished, or
        enough is dirty. `last_bytes` of the last segment count as dirty.
        """
        compacted = self._log.compacted
        if compacted.next_deletion_ms is not None and compacted.next_deletion_ms <= now_ms:
            return True
        if compacted.cleaned_to < min(self._sweep_end, end, self._segments.last.base_offset):
            return True
        clean_bytes = 0
        dirty_bytes = last_bytes
        for segment in self._segments.sealed:
            if segment.next_offset <= compacted.cleaned_to:
                clean_bytes += segment.size_bytes
            elif segment.next_offset <= end:
                # What cannot be cleaned yet does not count, or the next pass would be due when this one ends.
                dirty_bytes += segment.size_bytes
        return is_due(clean_bytes, dirty_bytes, options.dirty_percent)

    def _end_of_old_segments(self, options: CompactionOptions, end: int, now_ms: int) -> int:
        """Return the base offset of the first segment with a record or a write that is younger than
        `lag_ms_min`, but at most `end`. Segments that were cleaned before count as old.
        """
        if not options.lag_ms_min:
            return end
        latest_ms = now_ms - options.lag_ms_min
        with self._log.safely():
            for segment in self._segments.as_list():
                if segment.next_offset <= self._log.compacted.cleaned_to:
                    continue
                if segment.base_offset >= end:
                    break
                newest_ms = self._segments.newest_ms(segment, latest_ms)
                if newest_ms is not None and newest_ms > latest_ms:
                    return segment.base_offset
        return end

    def plan_removal(self, unwanted: OffsetSet, unique: str) -> CleaningJob:
        """Return a job that removes the records at these offsets. See `Log.plan_removal`."""
        log = self._log
        if any(unwanted.within(self._segments.last.base_offset, log.log_end)):
            self._seal_last_segment()
        end = self._segments.last.base_offset

        def is_rewritten(info: SegmentInfo) -> bool:
            if any(unwanted.within(info.base_offset, info.next_offset)):
                return True
            return info.size_bytes < DIRTY_BYTES_MIN  # small segments are joined on this occasion

        sealed = self._segments.infos()[:-1]
        return CleaningJob(
            directory=log.directory,
            output=output_directory(log.directory, unique),
            segments=tuple(filter(is_rewritten, sealed)),
            dirty_from=end,
            rules=Rules(
                clean_end=end,
                settled_below=0,
                now_ms=0,
                delete_retention_ms=None,
                remembered=log.producers.remembered(end),
                unwanted=tuple(unwanted),
            ),
            segment_bytes=log.options.segment_bytes,
            index_interval_bytes=log.options.index_interval_bytes,
            generation=log.generation,
            spare_bytes=0,
        )

    def plan_erasure(self, erasing: Erasing, start: int, unique: str, *, is_dry: bool) -> CleaningJob:
        """Return a job that erases records from offset `start` on. See `Log.plan_erasure`."""
        log = self._log
        first, *later = [
            info for info in self._segments.infos() if info.base_offset >= start
        ] or self._segments.infos()[-1:]
        return CleaningJob(
            directory=log.directory,
            output=output_directory(log.directory, unique),
            segments=(first, *(info for info in later if info.base_offset < erasing.end)),
            dirty_from=log.log_start,
            rules=Rules(
                clean_end=self._segments.last.base_offset, settled_below=0, now_ms=0, delete_retention_ms=None
            ),
            segment_bytes=log.options.segment_bytes,
            index_interval_bytes=log.options.index_interval_bytes,
            is_dry=is_dry,
            generation=log.generation,
            erasing=erasing,
        )

    # --- sweeps ---------------------------------------------------------------------------------------

    def owes_sweep(self, options: CompactionOptions, now_ms: int) -> bool:
        """Whether a sweep is unfinished or due."""
        return self._log.compacted.cleaned_to < self._sweep_end or self._is_sweep_due(options, now_ms)

    def _sweep_if_due(self, options: CompactionOptions, now_ms: int, *, is_forced: bool) -> None:
        if is_forced or self._is_sweep_due(options, now_ms):
            if self._segments.last.size_bytes:
                self._seal_last_segment()
            self._sweep_end = self._log.log_end
            self._swept_ms = now_ms

    def _is_sweep_due(self, options: CompactionOptions, now_ms: int) -> bool:
        lag_ms_max = options.lag_ms_max
        if lag_ms_max is None and options.erases:
            lag_ms_max = options.lag_ms_min + ERASURE_MS
            # A log with a `lag_ms_max` of its own is swept at every start. That would rewrite all the tables
            # that only have the default, so their time counts from their first dirty segment.
            if self._swept_ms is None:
                self._swept_ms = self._dirty_since_ms(now_ms)
        return is_full_compaction_due(self._swept_ms, now_ms, options.lag_ms_min, lag_ms_max)

    def _dirty_since_ms(self, now_ms: int) -> int:
        """Return when the first segment began that is not cleaned yet, or `now_ms` if there is none."""
        cleaned_to = self._log.compacted.cleaned_to
        for segment in self._segments.as_list():
            if segment.next_offset > cleaned_to:
                with self._log.safely():
                    began_ms = self._segments.first_timestamp(segment)
                return now_ms if began_ms is None else began_ms
        return now_ms
