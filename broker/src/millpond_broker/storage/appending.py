"""The part of a log that takes batches, begins new segments, and keeps track of what is durable."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, Self

from millpond.wire.batch import Batch
from millpond.wire.errors import (
    Outcome,
    RecordTooLarge,
    StorageFailed,
    StorageFull,
    UnsupportedFormat,
)
from millpond.wire.frame import FRAME_BYTES, pack_frame
from millpond.wire.header import CRC_START, BatchHeader
from millpond.wire.record import TopicPartition
from millpond_broker.core.replication.messages import Position
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.storage.checkpoint import CheckpointFile, CleanClose
from millpond_broker.storage.epoch_file import EpochFile
from millpond_broker.storage.files import (
    BUFFERS_PER_WRITE_MAX,
    DISK_FULL,
    NO_DESCRIPTORS,
    Buffer,
    Files,
    removed,
)
from millpond_broker.storage.group_commit import NotJournaled, PendingSync
from millpond_broker.storage.health import Health
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.page_cache import PageCache
from millpond_broker.storage.postponed import Postponed, Write
from millpond_broker.storage.prepared import FILLER, PAGE_BYTES, Demand
from millpond_broker.storage.producer_files import ProducerFiles
from millpond_broker.storage.reading import LogReader, Readable
from millpond_broker.storage.recovery import Recovery, recover
from millpond_broker.storage.replica import PushedBatches
from millpond_broker.storage.salvage import has_asides
from millpond_broker.storage.scan import UNCOUNTED_BYTES, LogDamaged, StoredBatch
from millpond_broker.storage.sealing import Sealing
from millpond_broker.storage.segment import APPEND_BYTES_MAX, RELATIVE_OFFSET_MAX, Segment
from millpond_broker.storage.segments import Appended, SegmentInfo, Segments

LAST_APPEND_BYTES_MAX: Final = 16 << 10
"""Above this, a copy would cost more than a read."""
JOURNALED_BYTES_MAX: Final = 16 << 10
"""A log with more unsynced bytes syncs its own file, since the journal would write them twice (rule 72)."""
REPLAYED_BATCHES: Final = 50_000
"""After so many batches, a checkpoint also stores the producer state. A start or a truncation reads all
batches since then, and a segment can have ten times as many."""


class AppendingLog(Health):
    """The base of `Log`: its segments, its checkpoint, and how much of it is durable."""

    last_append: StoredBatch | None = None
    """What `append` wrote last, if it was a single batch of at most LAST_APPEND_BYTES_MAX."""
    _idle_at: int | None = None
    """The log end at the last `release_idle_space`."""
    _append_after = _copy_after = 0
    """The numbers of the postponed writes that must be done before any append, and before `append_replica`.
    """
    _unsaved_batches = 0
    """How many batches were appended since the producer state was last taken for a snapshot."""
    _full_until = 0
    """The number of the postponed sync that makes the removal of a partial write durable."""

    def __init__(self, files: Files, directory: Path, partition: TopicPartition, options: LogOptions) -> None:
        """Open the log in an existing directory. Use `open`, which creates it and translates errors."""
        # Whether segments of a damaged copy wait until this one has passed them (rule 48).
        self.has_asides = has_asides(files, directory)
        found = recover(files, directory, options.index_interval_bytes)
        self.postponed: Final = Postponed(lambda: self.options.postpones_files)
        checkpoint = CheckpointFile(files, directory, found.checkpoint, self.postponed)
        super().__init__(partition, directory, checkpoint, found.durable_end)
        self.corruption = found.report.corruption
        self.options = options
        self.recovery: Recovery = found.report
        # The first offset that may be read, as in the checkpoint.
        self.log_start = found.checkpoint.log_start
        # The offset of the next record, where the last segment ends.
        self.log_end = found.segments[-1].next_offset
        # The leader epoch of the last batch, or None. It is taken from the log, not from the cache of epochs
        # (rule 4).
        self.last_epoch = found.report.last_epoch
        # Incremented by every truncation: syncs that began earlier confirm nothing after it (rule 41).
        self.generation = 0
        # The log end after the latest truncation: of the batches appended before, only those below it were
        # kept.
        self.generation_start = 0
        if found.checkpoint.compacted_to is None:
            checkpoint.assume_compacted_to(max(self.log_end, found.checkpoint.durable_end))
        self._epochs = EpochFile(files, directory, self.postponed, found.epochs, is_due=found.are_epochs_due)
        self.producers = found.producers
        self._producer_files = ProducerFiles(files, directory)
        self._files = files
        self._segments = Segments(
            files,
            directory,
            found.segments,
            postponed=self.postponed,
            index_interval_bytes=options.index_interval_bytes,
            open_max=options.sealed_segments_open_max,
            may_have_gaps=found.checkpoint.may_have_gaps,
        )
        self._sealing = Sealing(files, directory, self._segments, self.postponed)
        self.page_cache = PageCache(self._files, self._segments)
        self._reader = LogReader(self._segments, self, self._readable_range)
        # The latest `note_high_watermark`, limited to the durable end at that time and lowered by
        # truncations.
        self._noted_high_watermark = found.checkpoint.high_watermark
        # The offset of an unfinished restart, which `reopen` has to complete.
        self._restarting_at: int | None = None
        self._demand = Demand()
        # A copy of what was appended since the last sync began, and the generation and log end at that time.
        # None if that is too much.
        self._unsynced: bytes | None = b""
        self._unsynced_from = self.generation, self.log_end
        self._check_invariants()

    @classmethod
    def open(cls, files: Files, directory: Path, partition: TopicPartition, options: LogOptions) -> Self:
        """Open the log in `directory`, creating it if it is missing. `recovery` repairs it after a crash.

        Everything below the log end is durable when this returns. Raises UnsupportedFormat, StorageFull,
        StorageFailed, and CorruptBatch if not even the part before the damage can be opened.
        """
        try:
            if not files.exists(directory):
                files.make_directory(directory)
                files.sync_directory(directory.parent)
            return cls(files, directory, partition, options)
        except OSError as error:
            if error.errno in DISK_FULL:
                raise StorageFull(path=str(directory)) from error
            raise StorageFailed(path=str(directory), reason=str(error)) from error

    def call(self, partition: TopicPartition) -> None:
        """Set the name that errors use, since the name of the directory may be shortened."""
        self.partition = partition

    # --- state ----------------------------------------------------------------------------------------

    @property
    def first_offset(self) -> int:
        """The offset of the first existing batch, which is at or before the log start."""
        first = self._segments.first_offset
        start = self.log_start
        return first if first < start else start

    def position(self) -> Position:
        """Return the position for replication. A log that is corrupt before its start ends at its start."""
        start = self.log_start
        if self.durable_end < start:
            return Position(start, max(start, self.log_end), start, self.last_epoch)
        return Position(start, self.log_end, self.durable_end, self.last_epoch)

    @property
    def high_watermark(self) -> int:
        """The high watermark of the last `note_high_watermark`, or of the checkpoint after a start. Unless
        the log is corrupt, log_start <= high_watermark <= durable_end (rule 7).
        """
        return max(self.log_start, min(self._noted_high_watermark, self.durable_end))

    @property
    def hole_ends(self) -> list[int]:
        """The offsets at which the log goes on after segments that went missing from its middle."""
        return [end for _, end in self._checkpoint.current.holes if self.log_start < end <= self.log_end]

    @property
    def cuts(self) -> int:
        """The number of truncations over all starts, by which the inventory recognizes its entry."""
        return self._checkpoint.current.cuts or 0

    @property
    def is_skipping(self) -> bool:
        """Whether the files have yet to follow a `skip_to`."""
        return self.cuts != (self._checkpoint.stored.cuts or 0)

    @property
    def size_bytes(self) -> int:
        """The size of all segments."""
        return self._segments.size_bytes

    @property
    def is_dirty(self) -> bool:
        """Whether the log needs a sync, and has not failed."""
        return (self.durable_end < self.log_end or self._sealing.waiting != []) and self.failure is None

    @property
    def is_sealing(self) -> bool:
        """Whether a segment waits for the sync that seals it."""
        return bool(self._sealing.waiting)

    @property
    def is_replacing(self) -> bool:
        """Whether the directory may still have segments that compaction has replaced."""
        return bool(self._segments.replacing)

    @property
    def stored_start(self) -> int:
        """The log start that would hold after a crash."""
        return self._checkpoint.stored.log_start

    @property
    def epochs(self) -> LeaderEpochs:
        """Where each leader epoch began."""
        return self._epochs.current

    def is_gone(self) -> bool:
        """Whether the file that takes appends was removed, moved or replaced. Raises OSError."""
        return self._segments.last.is_gone()

    def segments(self) -> list[SegmentInfo]:
        """Return the segments, oldest first."""
        return self._segments.infos()

    @property
    def segment_count(self) -> int:
        """The number of segments."""
        return self._segments.count

    def segment_from(self, offset: int) -> SegmentInfo | None:
        """Return the first segment that has batches and ends after `offset`, or None."""
        return self._segments.info_from(offset)

    def _check_invariants(self) -> None:
        assert self.log_end == self._segments.last.next_offset, "a log ends with its last segment"
        assert self.durable_end <= self.log_end, "only appended records are durable"
        if self.corruption is None:
            assert self.log_start <= self.durable_end, "only durable records are trimmed"

    def note_high_watermark(self, offset: int) -> None:
        """Record the high watermark that this replica knows (rule 7). `checkpoint` stores it."""
        self._noted_high_watermark = min(offset, self.durable_end)

    def note_loss_reported(self, *, is_copied: bool = False) -> None:
        """Clear the checkpoint's loss flag once the loss was reported (rule 15); `is_copied`: a leader has
        the records. Raises as `checkpoint`.
        """
        now = self._checkpoint.current
        if now.has_lost or (is_copied and now.next_offset_min):
            with self.safely():
                self._checkpoint.save(has_lost=False, next_offset_min=0 if is_copied else None)

    def checkpoint(self) -> None:
        """Store the high watermark if it has moved. Takes two syncs. Raises StorageFailed, StorageFull."""
        if (
            self.failure is not None
            or self.corruption is not None
            or self.postponed.done < self.postponed.added
        ):
            return
        if self.options.postpones_files:
            if self._unsaved_batches >= REPLAYED_BATCHES and self._sealing.interim is None:
                self.snapshot_producers()
            self._sealing.note_committed(self.high_watermark)
        if self.high_watermark != self._checkpoint.current.high_watermark:
            with self.safely():
                self._segments.last.check_not_removed()
                self._save_checkpoint()

    def snapshot_producers(self) -> None:
        """Take a snapshot of the producer state, to be stored once the log is committed up to here."""
        self._sealing.interim = self.log_end, self._saving_producers()

    def store_snapshot(self) -> bool:
        """Hand that snapshot to `postponed` if it is due. Return whether none is held back any more."""
        self._sealing.note_committed(self.high_watermark)
        return not self._sealing.holds_producers

    def _save_checkpoint(
        self, *, log_start: int | None = None, clean: CleanClose | None = None, last_base: int | None = None
    ) -> None:
        self._checkpoint.save(
            log_start=log_start,
            durable_end=self.durable_end,
            high_watermark=self.high_watermark,
            clean=clean,
            last_base=last_base,
        )
        self.log_start = self._checkpoint.current.log_start

    def _readable_range(self) -> Readable:
        # After a failure, the content beyond the durable end is unknown.
        served_end = self.log_end if self.failure is None else self.durable_end
        end = max(self.log_end, self._checkpoint.current.next_offset_min)  # readers may be past a loss
        return Readable(self.first_offset, self.log_start, end, served_end)

    # --- errors ---------------------------------------------------------------------------------------

    def _sync(self, segment: Segment) -> None:
        """Sync as the owner of the log: everything appended is durable when this returns."""
        try:
            if self.is_sealing:
                self._sealing.sync()()
            segment.sync()
            self._note_synced(self.log_end, segment.base_offset)
        except OSError as error:  # of any kind: even a full disk has lost pages if a sync reports it
            raise self.fail(error) from error

    def _note_synced(self, end: int, base_offset: int) -> None:
        """The log is durable up to `end`, in the segment that begins at `base_offset`. Raises OSError."""
        has_sealed = self._sealing.note_sealed(base_offset)
        self.durable_end = max(self.durable_end, end)
        self._sealing.note_durable(end)
        if has_sealed:
            self._save_checkpoint(last_base=base_offset)

    def _roll(self) -> None:
        """Seal the last segment and start the next. After an OSError, the log continues in the old one."""
        full = self._segments.last
        full.release_prepared()
        if (latest := full.max_timestamp()) is not None:
            self.producers.expire(latest)
        self.producers.transactions.forget_before(self.log_start)
        save = self._saving_producers()
        if self.options.postpones_files:
            self._sealing.roll(save)
            self._sealing.note_durable(self.durable_end)
        else:
            self._sync(full)
            full.flush_indexes()
            save()
            self._save_checkpoint(last_base=self.log_end)
            self._segments.add()

    def _saving_producers(self) -> Write:
        self._unsaved_batches = 0
        return self._producer_files.saving(
            self.producers,
            self.log_end,
            for_older=not self.options.postpones_files,
            with_blocks=self.options.postpones_files,
        )

    def _catch_up(self) -> None:
        self.postponed.catch_up()
        self.note_written()

    def note_written(self, error: OSError | None = None) -> None:
        """Take the result of `postponed.catch_up`. Raises StorageFailed or StorageFull for an error."""
        self._segments.unpin_written()
        if error is not None:
            self.raise_translated(error)

    # --- append ---------------------------------------------------------------------------------------

    def append(self, batches: Sequence[Batch], leader_epoch: int) -> Appended:
        """Append the batches in one write, under `leader_epoch`. The caller has validated them.

        Either all or none are appended: after StorageFull, none is in the log, and unless its outcome is
        unknown, not even after a crash. Raises StorageFailed or CorruptBatch if the log does not accept
        appends. The batches are durable once a sync has confirmed `next_offset`.
        """
        if self.failure or self.corruption:
            self.check_writable()
        offset = self._checkpoint.current.next_offset_min
        base_offset = offset = self.log_end if offset < self.log_end else offset
        headers: list[BatchHeader] = []
        added_bytes = 0
        for given, _ in batches:
            headers.append(BatchHeader(offset, given.batch_length, leader_epoch, *given[3:]))
            offset += given.last_offset_delta + 1
            added_bytes += UNCOUNTED_BYTES + given.batch_length
        self._before_append(headers, offset, added_bytes, has_gaps=base_offset > self.log_end)
        buffers: list[Buffer] = []
        for header, (_, data) in zip(headers, batches, strict=True):
            front = header.pack()[:CRC_START]
            frame = pack_frame(front, self.durable_end, header.base_offset)
            buffers += (frame + front, memoryview(data)[CRC_START:])
        last = None
        if added_bytes <= LAST_APPEND_BYTES_MAX and headers[0] is headers[-1]:
            framed = memoryview(b"".join(buffers))
            last = StoredBatch(
                self._segments.last.size_bytes, Batch(headers[0], framed[FRAME_BYTES:]), framed
            )
            buffers = [framed]
        self._write_batches(headers, buffers, added_bytes)
        self.last_append = last
        if (self._checkpoint.current.compacted_to or 0) > base_offset:  # it leads, although it lacks records
            self._checkpoint.assume_compacted_to(base_offset)
        return Appended(base_offset, offset)

    def prepare_replica(self, pushed: PushedBatches) -> bool:
        """Begin the writes that must precede these batches. Return whether `append_replica` would not wait
        for any. Raises as that.
        """
        has_gaps = pushed.has_gaps or pushed.bounds.base_offset > self.log_end
        if has_gaps or pushed.headers[-1].leader_epoch != self.last_epoch:
            self.check_writable()
            with self.safely():
                self._announce(pushed.headers, has_gaps=has_gaps)
        return self._append_after <= self.postponed.done >= self._copy_after

    def append_replica(self, pushed: PushedBatches) -> Appended:
        """Append a leader's batches unchanged in one write, with their offsets, their leader epochs, and the
        gaps before them that compaction left. `core.follower` has checked that they begin at or after the log
        end, and that their epochs do not decrease.

        Either all or none are appended. Raises as `append`, and UnsupportedFormat if a gap is too large for a
        segment.
        """
        if self.failure or self.corruption:
            self.check_writable()
        base_offset, next_offset, first_epoch, _ = pushed.bounds
        assert base_offset >= self.log_end, "existing batches are not overwritten"
        assert self.last_epoch is None or first_epoch >= self.last_epoch, "epochs never decrease in a log"
        if next_offset - self.log_end > RELATIVE_OFFSET_MAX:
            raise UnsupportedFormat(what=f"offsets from {self.log_end} to {next_offset} in one segment")
        has_gaps = pushed.has_gaps or base_offset > self.log_end
        self._append_after = max(self._append_after, self._copy_after)
        self._before_append(pushed.headers, next_offset, pushed.size_bytes, has_gaps=has_gaps)
        self._write_batches(pushed.headers, pushed.framed(self.durable_end), pushed.size_bytes)
        return Appended(base_offset, next_offset)

    def _before_append(
        self, headers: Sequence[BatchHeader], next_offset: int, added_bytes: int, *, has_gaps: bool
    ) -> None:
        """Write what must be on disk before an append. After an error, its batches are not written."""
        if added_bytes > APPEND_BYTES_MAX:
            raise RecordTooLarge(size_bytes=added_bytes, limit_bytes=APPEND_BYTES_MAX)
        if self.postponed.done < self._full_until:
            self.postponed.on_added()  # an earlier write may have lacked room, and needs another try
            raise StorageFull(path=str(self.directory))
        try:
            try:
                if self._segments.last.open_file is None:
                    self._segments.last.open()
                if self._checkpoint.current.clean is not None:
                    self._checkpoint.mark_in_use()
                is_full = self._segments.last.is_full(headers, next_offset, added_bytes, self.options)
                if is_full and not (
                    self._segments.is_far_behind and self._segments.last.can_grow(next_offset)
                ):
                    self._roll()
                if has_gaps or not headers[-1].leader_epoch == self.last_epoch == self._epochs.current.latest:
                    self._announce(headers, has_gaps=has_gaps)
                if self.postponed.done < self._append_after:
                    self.postponed.catch_up()
                self._demand.appended_bytes += added_bytes
                last = self._segments.last
                if last.size_bytes + added_bytes > last.prepared_to:
                    self._prepare_space(last.size_bytes + added_bytes)
            except (LogDamaged, OSError) as error:
                self.raise_translated(error)
        except StorageFailed as error:
            raise StorageFailed(path=error.path, reason=error.reason, outcome=Outcome.NOT_WRITTEN) from error

    def _prepare_space(self, needed_to: int) -> None:
        """Prepare space beyond position `needed_to` of the last segment, if the recent syncs call for it."""
        syncs_min = self.options.prepare_after_syncs
        if syncs_min is None or self._demand.syncs < syncs_min:
            return
        if size_bytes := self._demand.take_bytes():
            end = needed_to + size_bytes
            self._segments.last.prepare(min(end + -end % PAGE_BYTES, self.options.segment_bytes))

    def release_idle_space(self) -> None:
        """Free the preallocated space if nothing was appended since the last call. A crash may undo that.
        Raises StorageFailed, StorageFull.
        """
        if self._idle_at == self.log_end and self.failure is None and self.corruption is None:
            self._demand = Demand()
            with self.safely():
                self._segments.last.release_prepared()
        self._idle_at = self.log_end

    def _announce(self, headers: Sequence[BatchHeader], *, has_gaps: bool) -> None:
        """Record what a start must know if it finds these batches (rules 1 and 41). If they are not written
        after all, the next start or the next append of another epoch removes their epoch. Raises OSError.
        """
        before = self.postponed.added
        if not self.options.postpones_files or self._epochs.is_wrong_for(self.log_end, headers):
            self._epochs.begin(self.log_end, headers, is_optional=False)
        if has_gaps and not self._checkpoint.stored.may_have_gaps:
            self._checkpoint.save(may_have_gaps=True)
            self._segments.may_have_gaps = True
        if self.postponed.added > before:
            self._append_after = self.postponed.added

    def _write_batches(
        self, headers: Sequence[BatchHeader], buffers: Sequence[Buffer], added_bytes: int
    ) -> None:
        """Write all batches or none, and update the state."""
        last = self._segments.last
        try:
            written = last.write(buffers)
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise self.fail(error) from error
            written = 0
        if written < added_bytes:
            outcome = Outcome.NOT_WRITTEN
            if written or len(buffers) > BUFFERS_PER_WRITE_MAX or not self.options.postpones_files:
                # A part of one batch is invalid, unless prepared space happens to hold the rest.
                may_be_whole = len(headers) > 1 or (
                    last.prepared_to >= last.size_bytes + added_bytes and buffers[-1][-1:] == FILLER
                )
                if may_be_whole and self.options.postpones_files:
                    outcome = Outcome.UNKNOWN
                self._undo_partial_write()
            raise StorageFull(path=str(self.directory), outcome=outcome)
        try:
            if self._unsynced is not None:
                fits = self.options.postpones_files and len(self._unsynced) + written <= JOURNALED_BYTES_MAX
                self._unsynced = b"".join((self._unsynced, *buffers)) if fits else None
            for header in headers:
                last.note(header)
                self.producers.observe(header)
            self._unsaved_batches += len(headers)
            self.producers.keys.keep_latest(self.options.idempotency_keys_max)
            self.last_epoch = headers[-1].leader_epoch
            if self.last_epoch != self._epochs.current.latest:
                self._epochs.begin(self.log_end, headers, is_optional=True)
        except BaseException as error:  # inconsistent until `reopen` truncates the log; re-raised
            self.fail(OSError(errno.EINTR, f"interrupted in an append: {error!r}"))
            raise
        finally:
            self.log_end = last.next_offset
        assert self.log_start <= self.durable_end < self.log_end, "appended records are not durable yet"

    def _undo_partial_write(self) -> None:
        """Remove an incomplete write. Nothing is appended until that is durable, or a power loss could mix
        its bytes with those of later batches (rule 70).
        """
        last = self._segments.last
        try:
            last.truncate(last.size_bytes)
        except OSError as error:
            raise self.fail(error) from error
        if self.options.postpones_files:
            self.postponed.add(partial(self._sync_removal, last.path))
            self._full_until = self._copy_after = self.postponed.added
        else:
            self._sync(last)

    def _sync_removal(self, path: Path) -> None:
        """Runs in any thread, with a descriptor that the owner cannot close. It confirms no records."""
        if self._files.exists(path):  # else the log's own next sync fails
            with closing(self._files.open(path)) as file:
                try:
                    file.sync()
                except OSError as error:  # even a full disk has lost pages if a sync reports it
                    raise OSError(errno.EIO, str(error)) from error

    # --- durability -----------------------------------------------------------------------------------

    def fits_journal(self, device: int) -> bool:
        """Whether a copy of a few bytes would make the log durable, and they lie on this device (rule 72)."""
        if not self._unsynced or self._unsynced_from != (self.generation, self.durable_end):
            return False
        file = self._segments.last.open_file
        if file is None or self._sealing.waiting or self.failure is not None:
            return False
        try:
            return file.device() == device
        except OSError:  # its own sync reports that
            return False

    def begin_sync(self, *, for_journal: bool = False) -> PendingSync | None:
        """Return the pending sync for the unsynced records, or None if there are none or the log has failed.
        Answer each by `confirm` or `sync_failed`, in order. `for_journal`: if the log `fits_journal`.
        """
        seal = self._sealing.sync() if self._sealing.waiting else None
        if (self.durable_end == self.log_end and seal is None) or self.failure is not None:
            return None
        last = self._segments.last
        data = self._unsynced
        unsynced = (last.size_bytes - len(data), data) if for_journal and data else None
        self._unsynced, self._unsynced_from = b"", (self.generation, self.log_end)
        file = self._segments.lend_last()
        return PendingSync(self, file, last.path, self.generation, self.log_end, seal, unsynced)

    def confirm(self, pending: PendingSync, *, is_gone: bool = False, is_alone: bool = True) -> None:
        """Advance the durable end after a successful sync, unless the log was truncated since. `is_gone`: the
        file was not at its path then. The log fails, unless it has removed the file itself. `is_alone`: the
        sync was not part of a larger group.
        """
        is_removed = is_gone and not self._segments.has_retired(pending.file)
        self._segments.give_back()
        if pending.generation == self.generation and self.failure is None:
            if is_removed:
                self.fail(removed(pending.path))
            elif self._sealing.waiting:
                try:
                    self._note_synced(pending.next_offset, int(pending.path.stem))
                except OSError as error:
                    self.fail(error)
            elif pending.next_offset > self.durable_end:
                self.durable_end = pending.next_offset
                self._demand.syncs += is_alone
        assert self.durable_end <= self.log_end, "only appended records are durable"

    def sync_failed(self, pending: PendingSync, error: OSError) -> None:
        """`pending.sync()` has raised: nothing that it covered may ever be reported as durable (rule
        40). This includes syncs of earlier generations, since the lost pages may lie below a later
        truncation. If only the journal has failed, or a descriptor was lacking, the log stays dirty.
        """
        if error.errno not in NO_DESCRIPTORS and not isinstance(error, NotJournaled):
            self.fail(error)
        self._segments.give_back()

    def abandon_syncs(self, error: OSError) -> None:
        """The syncs were interrupted and will not be answered: handle each as in `sync_failed`."""
        if self._segments.give_back_all():
            self.fail(error)
