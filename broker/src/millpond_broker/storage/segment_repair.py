"""Rebuilds a damaged segment from its own intact batches, with other replicas' batches in the holes
(rule 48).

The damaged file is only read. The new one is written beside it, and takes its place when it is complete and
durable, in the steps of `replacing`. So a crash, or a hole that nobody can fill, loses no data.

`core.storage.segment_repair` decides which batches fit. `replication.segment_repairer` fetches them and
drives the repair, and `replication.log_tasks` puts the result in place.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import replace

from millpond.wire.erasures import Erasing
from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.ranges import OffsetSet
from millpond.wire.records.batch import Batch
from millpond.wire.records.compacted import is_lost
from millpond.wire.records.frame import FRAME_BYTES
from millpond.wire.records.header import Attributes
from millpond_broker.core.storage.compaction import batch_without_records
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.core.storage.segment_repair import DamagedLog, FetchedBatches, Filling, Hole
from millpond_broker.storage import replacing
from millpond_broker.storage.checkpoint import Checkpoint
from millpond_broker.storage.cleaning import SegmentWriter
from millpond_broker.storage.epoch_file import stored_epochs
from millpond_broker.storage.files import File, Files
from millpond_broker.storage.log import Log
from millpond_broker.storage.producer_files import ProducerFiles
from millpond_broker.storage.replica import parse_push
from millpond_broker.storage.salvage import marks_of, walk
from millpond_broker.storage.scan import StoredBatch
from millpond_broker.storage.segment import (
    APPEND_BYTES_MAX,
    RELATIVE_OFFSET_MAX,
    Segment,
    segment_bases,
    segment_path,
)


class Unrepairable(Exception):
    """The segment cannot be repaired now. The message gives the reason."""


class SegmentRepair:
    """Repairs the segment that has a log's first damage.

    Call `begin`; then `fill` or `give_up` for as long as `wanted` returns an offset; `close` in any case; and
    `put_in_place` once the log is closed.

    All methods but the constructor block, may run in any thread, and raise OSError. A damaged log accepts no
    changes, so its files stay as they are meanwhile.
    """

    def __init__(self, files: Files, log: Log, unique: str) -> None:
        """`unique` is a name that no other repair has."""
        assert log.corruption is not None, "only a damaged log is repaired"
        self._files = files
        self._directory = log.directory
        self._postponed = log.postponed
        self._output = replacing.output_directory(log.directory, unique)
        self._durable_end = log.durable_end
        offset = log.corruption.offset
        self._damaged_at = offset
        # After a start that found damage, the log ends at the damage, so the end of the segment is not known.
        self._is_cut_short = log.recovery.corruption is not None
        segments = log.segments()
        if log.recovery.corruption != log.corruption:
            # A read has found this damage later, so it may lie in any segment. Only the last can be cut
            # short.
            self._is_cut_short &= offset >= segments[-1].base_offset
            segments = [info for info in segments if info.base_offset <= offset] or segments
        self._base_offset = segments[-1].base_offset
        self._next_offset: int | None = segments[-1].next_offset
        """Where the segment ends. None if it is the last one and was cut short."""
        self._segment = Segment.planned(
            files, self._output, self._base_offset, log.options.index_interval_bytes
        )
        self._writer = SegmentWriter(self._segment)
        self._old: File | None = None
        self._old_content: Iterator[StoredBatch | Hole] = iter(())
        """The intact batches and the holes of the damaged file that are still to come."""
        self._hole: Hole | None = None
        """The latest hole, until an intact batch follows it."""
        self._offset = self._base_offset
        """The offset up to which the new segment is complete."""
        self._written_to = self._base_offset
        """Where the last batch of the new segment ends. A gap of compaction may follow, up to `_offset`."""
        self._filled_bytes = 0
        """The size of the batches that were written into the present hole."""
        self._size_bytes = 0
        self._has_fetched_transactions = False
        self._has_lost_batches = False
        self.fetched_batches = 0
        self.given_up = OffsetSet()

    def begin(self) -> None:
        """Open the damaged file, and create the new one. Raises Unrepairable."""
        files = self._files
        directory = self._directory
        self._postponed.catch_up()
        if self._postponed.is_due:
            raise Unrepairable("its small files are not written yet")
        checkpoint = Checkpoint.read(files, directory)
        epochs = stored_epochs(files, directory)
        if checkpoint is not None and self._is_cut_short:
            # Past the checkpoint, the file may lack epochs. Recovery has added them only up to the damage.
            may_lack_epochs = checkpoint.durable_end <= self._damaged_at
            if may_lack_epochs:
                epochs = self._with_late_epochs(
                    epochs or LeaderEpochs(), may_have_gaps=checkpoint.may_have_gaps
                )
        if checkpoint is None or epochs is None:
            raise Unrepairable("its checkpoint or its leader epochs are damaged, too")
        if self._base_offset > self._damaged_at:
            raise Unrepairable("its first segment is missing")
        self._checkpoint = replace(checkpoint, durable_end=max(checkpoint.durable_end, self._durable_end))
        self._damaged_log = DamagedLog(
            log_start=checkpoint.log_start,
            epochs=epochs,
            marks=marks_of(checkpoint),
            may_have_gaps=checkpoint.may_have_gaps,
        )
        if self._is_cut_short:
            self._next_offset = self._end_by_later_files(checkpoint)
        files.make_directory(self._output)
        self._segment.make()
        try:
            self._old = files.open(segment_path(directory, self._base_offset))
        except FileNotFoundError:
            self._old_content = iter([Hole(self._base_offset, self._next_offset or self._base_offset, 0)])
        else:
            self._old_content = walk(
                self._old, self._base_offset, self._next_offset, may_have_gaps=checkpoint.may_have_gaps
            )

    def _end_by_later_files(self, checkpoint: Checkpoint) -> int | None:
        """Return where the next segment begins, or the known hole before it. None if no segment follows."""
        for base, size in segment_bases(self._files, self._directory).items():
            if size and base > self._base_offset:
                hole_start_by_end = {end: first for first, end in checkpoint.holes}
                return hole_start_by_end.get(base, base)
        return None

    def _with_late_epochs(self, epochs: LeaderEpochs, *, may_have_gaps: bool) -> LeaderEpochs:
        """Add the epochs of the intact batches, which a crash may have kept out of their file (rule 70)."""
        end = self._base_offset
        path = segment_path(self._directory, self._base_offset)
        with suppress(FileNotFoundError), closing(self._files.open(path)) as file:
            for batch_or_hole in walk(file, end, None, may_have_gaps=may_have_gaps):
                if not isinstance(batch_or_hole, Hole):
                    header = batch_or_hole.batch.header
                    if epochs.latest is None or header.leader_epoch > epochs.latest:
                        epochs.begin(header.leader_epoch, end)
                    end = header.next_offset
        return epochs

    def wanted(self) -> int | None:
        """Copy intact batches up to the next hole, and return the offset to fetch from. None means that the
        new segment is complete and durable. Raises Unrepairable, UnsupportedFormat.
        """
        while self._hole is None or self._offset >= self._hole.next_offset:
            batch_or_hole = next(self._old_content, None)
            lacks_end = self._next_offset is None and self._offset < self._checkpoint.durable_end
            if batch_or_hole is None and lacks_end:
                batch_or_hole = Hole(
                    self._offset, self._offset, 0
                )  # the disk has forgotten the end of the log
            if batch_or_hole is None:
                self._finish()
                return None
            if isinstance(batch_or_hole, Hole):
                self._begin_hole(batch_or_hole)
            else:
                self._check_filled()
                self._add(batch_or_hole.batch)
                self._offset = self._written_to
        return max(self._offset, self._damaged_log.log_start)

    def _begin_hole(self, hole: Hole) -> None:
        self._hole = hole
        self._filled_bytes = 0
        if self._next_offset is None and hole.first_offset == hole.next_offset:
            # Damaged bytes without offsets can only be the end of the log. The checkpoint says how far it
            # went.
            self._hole = hole._replace(next_offset=max(hole.first_offset, self._checkpoint.durable_end))
            if next(self._old_content, None) is not None:
                raise Unrepairable(f"there are foreign bytes before offset {hole.next_offset}")
        if self._hole.first_offset < self._hole.next_offset:
            filling = self._damaged_log.trimmed(self._hole)
            if filling is not None:
                self._add_filling(filling)

    def _check_filled(self) -> None:
        """Raise Unrepairable if the batches that have filled a hole are larger than the hole, unless the log
        is compacted.

        In that case, the batch at which the hole seemed to end is not part of this log. It lies within the
        value of one of the log's records.
        """
        hole = self._hole
        self._hole = None
        if hole is None or self._damaged_log.may_have_gaps:
            return
        if self._filled_bytes > hole.size_bytes:
            raise Unrepairable(f"the damage from offset {hole.first_offset} on has no certain end")

    def fill(self, fetched: FetchedBatches, erasing: Erasing | None = None) -> bool:
        """Write the usable ones of the fetched batches, which start at the `wanted` offset, without the
        records that `erasing` covers. Return whether there were any.
        """
        assert self._hole is not None, "something is wanted"
        try:
            pushed = parse_push(fetched.framed)
            offered = [Batch(header, view) for header, view in zip(pushed.headers, pushed.views, strict=True)]
            filling = self._damaged_log.filling(self._hole, self._offset, offered, fetched.marks, erasing)
        except (CorruptBatch, UnsupportedFormat):
            return False
        if filling is None:
            return False
        self._add_filling(filling)
        self.fetched_batches += len(filling.batches)
        self._has_fetched_transactions |= any(
            batch.header.attributes & Attributes.TRANSACTIONAL for batch in filling.batches
        )
        # A source's marks omit a pass that is under way, so all of this log counts as compacted (rule 24).
        bound = max(
            self._checkpoint.compacted_to or 0,
            self._checkpoint.durable_end,
            filling.next_offset,
            *fetched.marks,
        )
        self._checkpoint = replace(self._checkpoint, compacted_to=bound)
        if any(fetched.marks):  # this log is now compacted as far as these batches are (rule 43)
            compacted = self._checkpoint.compacted
            settled_below = max(
                compacted.settled_below, min(fetched.marks.settled_below, filling.next_offset)
            )
            compacted = compacted._replace(settled_below=settled_below)
            self._checkpoint = replace(self._checkpoint, may_have_gaps=True, compacted=compacted)
        if filling.dirty_from is not None:
            compacted = self._checkpoint.compacted._replace(cleaned_to=filling.dirty_from)
            self._checkpoint = replace(self._checkpoint, compacted=compacted)
            self._damaged_log = replace(self._damaged_log, marks=marks_of(self._checkpoint))
        return True

    def give_up(self, later: Iterable[FetchedBatches]) -> None:
        """Give up the records from the `wanted` offset on, until the next batch in `later` (rule 52)."""
        assert self._hole is not None, "something is wanted"
        resumes_at: list[int] = []
        for fetched in later:
            with suppress(CorruptBatch, UnsupportedFormat):
                resumes_at += (header.base_offset for header in parse_push(fetched.framed).headers)
        filling = self._damaged_log.given_up(self._hole, self._offset, resumes_at)
        self.given_up.add(max(self._offset, self._damaged_log.log_start), filling.next_offset)
        self._add_filling(filling)

    def _add_filling(self, filling: Filling) -> None:
        for batch in filling.batches:
            self._add(batch)
            header = batch.header
            self._has_lost_batches |= is_lost(header)
            # An erasure can make a batch larger, and may have reached only one of the two replicas.
            is_erased = header.attributes & Attributes.OFFSET_DELTAS and header.record_count
            if self._damaged_log.may_have_gaps or not is_erased:
                self._filled_bytes += FRAME_BYTES + header.size_bytes
        self._offset = filling.next_offset

    def _add(self, batch: Batch) -> None:
        if (
            batch.header.base_offset - self._base_offset > RELATIVE_OFFSET_MAX
            or self._size_bytes > 2 * APPEND_BYTES_MAX
        ):
            raise Unrepairable("too many offsets are missing for one segment")
        self._writer.add(batch)
        self._written_to = batch.header.next_offset
        self._size_bytes += FRAME_BYTES + batch.header.size_bytes

    def _finish(self) -> None:
        if self._written_to < self._offset:  # a segment must end with a batch, where the next one begins
            epoch = self._damaged_log.epochs.at(self._offset - 1)
            self._add(batch_without_records(self._offset - 1, self._offset, epoch or 0))
        self._writer.finish()
        if self._old is not None:
            written_ms = self._files.written_ms(segment_path(self._directory, self._base_offset))
            self._files.set_written_ms(self._segment.path, written_ms)  # retention depends on it (rule 35)
        if self._next_offset is None and self._hole is not None:  # the log has ended in a hole
            is_explained = self._filled_bytes == self._hole.size_bytes or bool(self.given_up)
            if not is_explained:
                # Nobody knows what the last bytes were, as after a crash in an append (rule 15).
                self._checkpoint = replace(self._checkpoint, has_lost=True)

    def close(self) -> None:
        """Close both files."""
        self._segment.close()
        if self._old is not None:
            self._old.close()

    def discard(self) -> None:
        """Delete the new file, unless it is in place. Never raises: the next start deletes what is left."""
        with suppress(OSError):
            replacing.remove_outputs(self._files, self._directory)

    def put_in_place(self) -> None:
        """Replace the damaged segment. Durable when it returns. The damage stays on record until then, so a
        start after a crash verifies whichever file it finds.
        """
        files = self._files
        directory = self._directory
        checkpoint = replace(self._checkpoint, clean=None, corrupt_at=self._damaged_at)
        checkpoint.write(files, directory)
        # In two cases, the producer state must be rebuilt from the new segment. Compaction may have removed
        # the fetched transactional batches here and forgotten their abort, which the markers still tell. And
        # after a loss, all replicas must go by what is left.
        may_have_forgotten_aborts = self._has_fetched_transactions and any(self._damaged_log.marks)
        if may_have_forgotten_aborts or self._has_lost_batches:
            ProducerFiles(files, directory).forget_from(self._base_offset + 1)
        replacing.begin(files, self._segment.path, directory, self._offset)
        replacing.complete(files, directory)
        with suppress(OSError):  # an index is a cache and can be rebuilt later
            replacing.keep_indexes(files, self._segment.path, directory)
        replace(checkpoint, corrupt_at=None).write(files, directory)
