"""Cleans sealed segments for a compaction or an erasure, and writes their surviving records to new files.

`clean` may run in any thread or process, since it changes nothing that others use. It reports each new file
once the file is durable, for the owner of the log to put it in place (`replacing`). Only the records written
since the last pass are compared; older ones already have distinct keys. If there are more keys than `KeyMap`
can hold, only a part of the log is cleaned, and the next pass continues there.

`cleaning_planner` plans the jobs.
"""

from __future__ import annotations

import errno
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from millpond.wire.erasures import Cause, Erasing, without_records
from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.ranges import OffsetSet
from millpond.wire.records.batch import Batch
from millpond.wire.records.compacted import keys_of
from millpond.wire.records.frame import FRAME_BYTES, pack_frame
from millpond.wire.records.header import CRC_START, BatchHeader
from millpond_broker.core.storage.compaction import SPAN_MAX, Compaction, Rules
from millpond_broker.core.storage.key_map import BUCKETS_MAX, KeyMap
from millpond_broker.core.storage.retention import segment_span_ms
from millpond_broker.storage.files import Buffer, Files
from millpond_broker.storage.scan import CHUNK_BYTES, BadBatch, LogDamaged, scan
from millpond_broker.storage.segment import Segment, segment_path
from millpond_broker.storage.segments import SegmentInfo

PIECE_BYTES: Final = 32 << 10
"""How much is read and compared between two calls of the `Pace`: a millisecond of work, or less."""
SYNC_BYTES: Final = 1 << 20
"""How much is written between two syncs, so that syncs of other files never wait for long."""

SPARE_BYTES: Final = 4 << 20
"""The space that a pass leaves free for other writers on a disk that is almost full."""
URGENT_SPARE_BYTES: Final = 256 << 10
"""The space that an urgent pass leaves free. It is less, since on a disk with a reserve the results of jobs
may have left less than SPARE_BYTES (rule 73).
"""
_LATER_MS: Final = 3_600_000
"""After how long a pass is due again that had to skip segments."""

Pace = Callable[[int], None]
"""Called with the number of bytes that were read or written. It may wait."""


def _no_pacing(_size_bytes: int) -> None:
    pass


@dataclass(frozen=True, kw_only=True)
class CleaningJob:
    """The input of one compaction pass over a log. `segments` are the sealed ones, in order; for a dry run
    also the last one.
    """

    directory: Path
    output: Path
    """The directory for new files. It exists only while a log is being cleaned."""
    segments: tuple[SegmentInfo, ...]
    dirty_from: int
    """Records below this offset were compared by an earlier pass."""
    rules: Rules
    segment_bytes: int
    """The size up to which small segments are joined."""
    index_interval_bytes: int
    retention_ms: int | None = None
    """The retention, which a joined segment must not prolong."""
    is_dry: bool = False
    """Only find out what could be removed: nothing is written."""
    slots_max: int = BUCKETS_MAX
    """The most buckets in the hash table of keys, 12 bytes each. The cleaner's process reads this name."""
    generation: int = 0
    """How often the log had been truncated when the job was planned."""
    is_urgent: bool = False
    """Whether the disk is short of space, so that the pass must not wait for an idle processor."""
    spare_bytes: int = SPARE_BYTES
    """The space that the pass leaves free on the disk."""
    erasing: Erasing | None = None
    """If set, the pass removes these records and nothing else. `dirty_from` is then the log start, and the
    segment at `rules.clean_end` is not sealed.
    """

    def as_urgent(self) -> CleaningJob:
        """Return this job for a disk that is near its reserve."""
        return replace(self, is_urgent=True, spare_bytes=URGENT_SPARE_BYTES)


class CleanedSegment(NamedTuple):
    """A new segment of `size_bytes` that replaces the segments from `base_offset` to `next_offset`."""

    base_offset: int
    next_offset: int
    size_bytes: int
    size_bytes_before: int
    erased: tuple[tuple[Cause, int], ...] = ()
    """How many records were erased for each cause."""


class CleaningReport(NamedTuple):
    """The summary of a compaction pass, yielded after all its segments."""

    cleaned_to: int
    """Below this offset, each key has one record; after an erasure, no erased record is left."""
    records_removed: int
    next_deletion_ms: int | None
    """When the next tombstones may be removed."""


def clean(
    files: Files, job: CleaningJob, pace: Pace = _no_pacing
) -> Iterator[CleanedSegment | CleaningReport]:
    """Run a cleaning job, and yield each new segment and finally the report. A segment that was cleaned
    before, and that this pass would not change, is not reported and stays as it is.

    On a disk that is almost full, segments whose new files do not fit are skipped until the cleaning of
    others has made room. Raises LogDamaged, and OSError: ENOSPC if there is no room for any, ENOENT if a
    segment was deleted meanwhile.
    """
    if job.erasing is not None:
        yield from _erase(files, job, job.erasing, pace)
        return
    latest, end = _latest_by_key(files, job, pace)
    rules = replace(job.rules, clean_end=end)
    records_removed = 0
    deletion_times_ms = []
    is_short_of_space = False
    has_skipped = False
    has_cleaned = False
    if not job.is_dry:
        files.make_directory(job.output)
        is_short_of_space = files.free_bytes(job.output) < 2 * job.segment_bytes + job.spare_bytes
    if is_short_of_space:
        rules = rules_keeping_tombstones(rules)
    for group in _segment_groups(files, job, end):
        start = group[0].base_offset
        next_offset = group[-1].next_offset
        # Each reading of the group needs a `Compaction` of its own. The counts of the last one are reported.
        compaction = Compaction(latest, rules, start)
        if _needs_rewrite(files, job, group, compaction, pace):
            if not job.is_dry and not _has_room(files, job, group, Compaction(latest, rules, start), pace):
                # Segments may be skipped only by a pass that has kept all tombstones.
                if not is_short_of_space:
                    raise OSError(errno.ENOSPC, "no room for another segment", str(job.output))
                has_skipped = True
                deletion_times_ms.append(rules.now_ms + _LATER_MS)
                continue
            has_cleaned = True
            compaction = Compaction(latest, rules, start)
            survivors = _surviving_batches(_read_batches(files, job, group, pace), compaction, next_offset)
            if job.is_dry:
                size_bytes = _stored_bytes(survivors)
            else:
                size_bytes = _write_segment(files, job, group, survivors, pace)
            size_bytes_before = sum(info.size_bytes for info in group)
            yield CleanedSegment(start, next_offset, size_bytes, size_bytes_before)
        records_removed += compaction.records_removed
        if compaction.next_deletion_ms is not None:
            deletion_times_ms.append(compaction.next_deletion_ms)
    cleaned_to = end
    if has_skipped:
        if not has_cleaned:
            raise OSError(errno.ENOSPC, "no room for any segment", str(job.output))
        cleaned_to = job.dirty_from
    yield CleaningReport(cleaned_to, records_removed, min(deletion_times_ms, default=None))


def _erase(
    files: Files, job: CleaningJob, erasing: Erasing, pace: Pace
) -> Iterator[CleanedSegment | CleaningReport]:
    """Rewrite each segment that has erased records (rule E3). End early at such a segment if it is not
    sealed.
    """
    counts = Counter[Cause]()

    def filtered(batch: Batch) -> Batch:
        erased = erasing.erased_in(batch, job.dirty_from)
        counts.update(erased.values())
        return without_records(batch, erased) if erased and not job.is_dry else batch

    for info in job.segments:
        if not info.size_bytes:  # its file may be gone, since nothing repairs a log that has lost no record
            continue
        counts.clear()
        batches = partial(_read_batches, files, job, [info], pace)
        if job.is_dry:
            size_bytes = _stored_bytes(map(filtered, batches()))
        elif not any(erasing.erased_in(batch, job.dirty_from) for batch in batches()):
            continue
        elif info.base_offset >= job.rules.clean_end:
            yield CleaningReport(info.base_offset, 0, None)
            return
        else:
            if not files.exists(job.output):
                files.make_directory(job.output)
            if files.free_bytes(job.output) < info.size_bytes + job.spare_bytes:
                raise OSError(errno.ENOSPC, "no room for another segment", str(job.output))
            size_bytes = _write_segment(files, job, [info], map(filtered, batches()), pace)
        yield CleanedSegment(*info[:2], size_bytes, info.size_bytes, tuple(counts.items()))
    yield CleaningReport(erasing.end, 0, None)


def _needs_rewrite(
    files: Files, job: CleaningJob, group: Sequence[SegmentInfo], compaction: Compaction, pace: Pace
) -> bool:
    """Whether a group of segments gets a new file. A single segment that was cleaned before is read first,
    and stays if nothing would change. `compaction` has then seen all its batches.
    """
    next_offset = group[-1].next_offset
    if len(group) > 1 or next_offset > job.dirty_from:
        return True
    return _would_change(_read_batches(files, job, group, pace), compaction, next_offset)


def rules_keeping_tombstones(rules: Rules) -> Rules:
    """Return the rules for a pass that may skip segments: tombstones stay, since the values that they delete
    may be in the skipped segments.
    """
    return replace(rules, settled_below=0, delete_retention_ms=None)


def _has_room(
    files: Files, job: CleaningJob, group: Sequence[SegmentInfo], compaction: Compaction, pace: Pace
) -> bool:
    """Whether the cleaned copy of these segments fits on the disk beside them."""
    room_bytes = files.free_bytes(job.output) - job.spare_bytes
    if room_bytes >= sum(info.size_bytes for info in group):
        return True
    return room_bytes >= _stored_bytes(
        _surviving_batches(_read_batches(files, job, group, pace), compaction, group[-1].next_offset)
    )


def _latest_by_key(files: Files, job: CleaningJob, pace: Pace) -> tuple[KeyMap, int]:
    """Return the latest record of each key among those that were not compared yet, and the offset up to which
    they are in the map.
    """
    end = job.rules.clean_end
    dirty = [info for info in job.segments if info.next_offset > job.dirty_from and info.base_offset < end]
    if dirty:
        start = dirty[0].base_offset
    else:
        start = min(job.dirty_from, end)
    latest = KeyMap(start, end - start, job.slots_max)
    aborted = OffsetSet(job.rules.aborted)
    for batch in _read_batches(files, job, dirty, pace):
        header = batch.header
        if header.next_offset > end:
            return latest, header.base_offset
        if header.next_offset <= job.dirty_from or header.base_offset in aborted:
            continue
        try:
            keys, _, offsets = keys_of(batch)
        except (CorruptBatch, UnsupportedFormat):  # its producer wrote it so; it supersedes no record
            continue
        if keys is None:
            continue
        if None in keys:
            pairs = [(key, offset) for key, offset in zip(keys, offsets, strict=True) if key is not None]
            keys = [key for key, _ in pairs]
            offsets = [offset for _, offset in pairs]
        if not latest.note(keys, offsets):  # type: ignore[arg-type]  # there is no None left
            return latest, header.base_offset
    return latest, end


def _segment_groups(files: Files, job: CleaningJob, end: int) -> Iterator[list[SegmentInfo]]:
    """Yield the segments that are to be cleaned, small neighbours together."""
    group: list[SegmentInfo] = []
    size_bytes = 0
    period = previous_period = 0
    for info in job.segments:
        if info.base_offset >= end:
            break
        if job.retention_ms is not None:
            # A joined segment expires with its newest part. With fixed periods, no later pass extends it.
            written_ms = files.written_ms(segment_path(job.directory, info.base_offset))
            previous_period, period = period, written_ms // segment_span_ms(job.retention_ms)
        if group and (period != previous_period or not _may_join(group, size_bytes, info, job.segment_bytes)):
            yield group
            group = []
            size_bytes = 0
        group.append(info)
        size_bytes += info.size_bytes
    if group:
        yield group


def _may_join(group: Sequence[SegmentInfo], group_bytes: int, info: SegmentInfo, segment_bytes: int) -> bool:
    """Whether the next segment may become one segment with a group."""
    if group[-1].next_offset != info.base_offset:  # the records between them are lost
        return False
    if info.next_offset - group[0].base_offset > SPAN_MAX:
        return False
    return group_bytes + info.size_bytes <= segment_bytes


def _read_batches(
    files: Files, job: CleaningJob, segments: Sequence[SegmentInfo], pace: Pace
) -> Iterator[Batch]:
    """Yield all batches. Raises LogDamaged, OSError."""
    for info in segments:
        file = files.open(segment_path(job.directory, info.base_offset))
        intact_end = info.base_offset
        unpaced_bytes = 0
        try:
            for stored in scan(file, 0, info.size_bytes):
                yield stored.batch
                intact_end = stored.batch.header.next_offset
                unpaced_bytes += stored.batch.header.size_bytes
                if unpaced_bytes >= PIECE_BYTES:
                    pace(unpaced_bytes)
                    unpaced_bytes = 0
        except BadBatch as bad:
            raise LogDamaged(intact_end, str(bad)) from None
        finally:
            file.close()
        if intact_end != info.next_offset:  # the new segment would hide that a file is missing
            raise LogDamaged(
                intact_end, f"no segment holds {intact_end} to {info.next_offset}", info.next_offset
            )


def _surviving_batches(batches: Iterator[Batch], compaction: Compaction, next_offset: int) -> Iterator[Batch]:
    for batch in batches:
        yield from compaction.take(batch)
    yield from compaction.finish(next_offset)


def _would_change(batches: Iterator[Batch], compaction: Compaction, next_offset: int) -> bool:
    """Whether compaction changes anything. If not, `compaction` has seen all batches."""
    taken: deque[Batch] = deque()

    def remember_batches() -> Iterator[Batch]:
        for batch in batches:
            taken.append(batch)
            yield batch

    # `Compaction` yields an unchanged batch as the same object.
    for survivor in _surviving_batches(remember_batches(), compaction, next_offset):
        if not taken or survivor is not taken.popleft():
            return True
    return bool(taken)


def _stored_bytes(batches: Iterator[Batch]) -> int:
    return sum(FRAME_BYTES + batch.header.size_bytes for batch in batches)


def _write_segment(
    files: Files, job: CleaningJob, group: Sequence[SegmentInfo], batches: Iterator[Batch], pace: Pace
) -> int:
    """Write a segment with its indexes. Return its size. Its content is then durable, but its name is not."""
    segment = Segment.planned(files, job.output, group[0].base_offset, job.index_interval_bytes).make()
    try:
        output = SegmentWriter(segment, pace)
        for batch in batches:
            output.add(batch)
        output.finish()
    finally:
        segment.close()
    written = [files.written_ms(segment_path(job.directory, info.base_offset)) for info in group]
    files.set_written_ms(segment.path, max(written))  # retention by age depends on it (rule 35)
    return segment.size_bytes


class SegmentWriter:
    """Fills a new segment, and gathers batches for larger writes."""

    def __init__(self, segment: Segment, pace: Pace = _no_pacing) -> None:
        self._segment = segment
        self._pace = pace
        self._headers: list[BatchHeader] = []
        self._buffers: list[Buffer] = []
        self._gathered_bytes = 0
        self._unsynced_bytes = 0

    def add(self, batch: Batch) -> None:
        """Add the next batch. Its frame says that everything before it was durable."""
        header = batch.header
        packed = header.pack()
        frame = pack_frame(packed, header.base_offset, header.base_offset)
        self._headers.append(header)
        self._buffers += (frame + packed[:CRC_START], memoryview(batch.data)[CRC_START:])
        self._gathered_bytes += FRAME_BYTES + header.size_bytes
        if self._gathered_bytes >= CHUNK_BYTES:
            self.flush()

    def finish(self) -> None:
        """Make the segment and its indexes durable, but not their names. Raises OSError."""
        self.flush()
        self._segment.file.sync()
        self._segment.flush_indexes()

    def flush(self) -> None:
        """Write the buffered batches to the segment. Raises OSError."""
        if self._segment.write(self._buffers) < self._gathered_bytes:
            raise OSError(errno.ENOSPC, "the disk is full", str(self._segment.path))
        for header in self._headers:
            self._segment.note(header)
        self._pace(self._gathered_bytes)
        self._unsynced_bytes += self._gathered_bytes
        self._headers = []
        self._buffers = []
        self._gathered_bytes = 0
        if self._unsynced_bytes >= SYNC_BYTES:
            self._segment.file.sync()
            self._unsynced_bytes = 0
