"""The fields of a log, their invariants, and its state after a disk failure or corruption."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path
from typing import Final, NoReturn

from millpond.wire.errors import (
    CorruptBatch,
    Outcome,
    StorageFailed,
    StorageFull,
)
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.replication.messages import Position
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.storage.checkpoint import CheckpointFile
from millpond_broker.storage.epoch_file import EpochFile
from millpond_broker.storage.files import (
    DISK_FULL,
    NO_DESCRIPTORS,
    Files,
)
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.page_cache import PageCache
from millpond_broker.storage.postponed import Postponed
from millpond_broker.storage.preallocation import Demand
from millpond_broker.storage.producer_files import ProducerFiles
from millpond_broker.storage.recovery import Corruption, Recovery, recover
from millpond_broker.storage.salvage import has_asides
from millpond_broker.storage.scan import LogDamaged
from millpond_broker.storage.sealing import Sealing
from millpond_broker.storage.segments import SegmentInfo, Segments

WrittenBytes = tuple[int, int, int, bytes]
"""A batch's base offset, next offset, position in its segment, and bytes with their frame."""


class LogState:
    """The state that all operations of a `Log` share.

    Two problems make a log reject appends, while its intact records can still be read:

    - `failure` is set by a failed sync, write or truncation, and cleared by `reopen` (rule 40). Meanwhile,
      nothing beyond the durable end can be read.
    - `corruption` is the point from which the log is known to be damaged. Nothing at or after that point can
      be read. It survives restarts, until a repair or `restart_at` ends it (rules 15 and 48).
    """

    def __init__(
        self,
        files: Files,
        directory: Path,
        partition: TopicPartition,
        options: LogOptions,
        *,
        shares_sync: bool = False,
    ) -> None:
        """Recover the log in an existing directory. Raises OSError."""
        names = files.list(directory)
        self.has_asides = has_asides(names)
        """Whether the directory still has segments of an earlier, damaged copy of this log (rule 48)."""
        recovered = recover(files, directory, names, options.index_interval_bytes, shares_sync=shares_sync)
        self._files = files
        self.partition = partition
        self.directory = directory
        self.options = options
        self.recovery: Recovery = recovered.report
        """What was found and removed when the log was opened."""
        self.failure: StorageFailed | None = None
        self.corruption: Corruption | None = recovered.report.corruption

        # The bounds of the log.
        self.log_start = recovered.checkpoint.log_start
        """The first offset that may be read, as in the checkpoint."""
        self.durable_end = recovered.durable_end
        """The exclusive end of what a sync has confirmed. Only a truncation lowers it."""
        self.log_end = recovered.segments[-1].next_offset
        """The offset of the next record, where the last segment ends."""
        self._noted_high_watermark = recovered.checkpoint.high_watermark
        """The latest `note_high_watermark`, at most the durable end of that time. A truncation lowers it."""
        self.last_epoch = recovered.report.last_epoch
        """The leader epoch of the last batch, or None. It is from the batch, not from `epochs` (rule 4)."""

        # Truncations.
        self.generation = 0
        """Increases with every truncation. A sync of an earlier generation confirms nothing (rule 41)."""
        self.generation_start = 0
        """The log end after the latest truncation. Of the earlier batches, only those below it were kept."""
        self._restarting_at: int | None = None
        """The offset of an unfinished `restart_at`, which `reopen` has to complete."""

        # The parts.
        self.postponed: Final = Postponed(lambda: self.options.postpones_files)
        self._checkpoint = CheckpointFile(files, directory, recovered.checkpoint, self.postponed)
        if recovered.checkpoint.compacted_to is None:  # without a stored bound, assume the end (rule 24)
            self._checkpoint.assume_compacted_to(max(self.log_end, recovered.checkpoint.durable_end))
        self._epochs = EpochFile(
            files, directory, self.postponed, recovered.epochs, is_due=recovered.are_epochs_due
        )
        self.producers = recovered.producers
        self._producer_files = ProducerFiles(files, directory)
        self._segments = Segments(
            files,
            directory,
            recovered.segments,
            postponed=self.postponed,
            index_interval_bytes=options.index_interval_bytes,
            open_max=options.sealed_segments_open_max,
            may_have_gaps=recovered.checkpoint.may_have_gaps,
        )
        self._sealing = Sealing(files, directory, self._segments, self.postponed)
        self.page_cache = PageCache(self._files, self._segments)

        # Postponed writes that appends depend on, each by its number in `postponed`.
        self._append_after = 0
        """This write must be done before the next append of any kind."""
        self._copy_after = 0
        """This write must be done before the next `append_replica`."""
        self._full_until = 0
        """This write syncs the removal of a partial append. Until it is done, appends raise StorageFull."""

        # The latest appends.
        self.last_append: list[WrittenBytes] = []
        """The batches of the last `append`, unless they had more than LAST_APPEND_BYTES_MAX."""
        self.copied_cleaned_to = 0
        """All batches that this replica has copied since the log was opened came from leaders that had
        compacted this far (rule 43). `replication.follower` maintains it.
        """
        self._unsaved_batches = 0
        """How many batches were appended since the latest snapshot of the producer state was taken."""
        self._demand = Demand()
        self._idle_at: int | None = None
        """The log end at the last call of `release_idle_space`."""
        self._unsynced: bytes | None = b""
        """For the journal: a copy of all that was appended since the last sync began. None if that exceeds
        JOURNALED_BYTES_MAX, or if the log does not postpone its files.
        """
        # The generation and the offset at which that copy begins.
        self._unsynced_generation = self.generation
        self._unsynced_offset = self.log_end
        self._check_invariants()

    def set_partition(self, partition: TopicPartition) -> None:
        """Set the partition that errors name. A log that was opened by its directory's name may have a
        shortened topic name.
        """
        self.partition = partition

    # --- offsets and sizes ------------------------------------------------------------------------------

    @property
    def first_offset(self) -> int:
        """The offset of the first existing batch, which is at or before the log start."""
        first = self._segments.first_offset
        start = self.log_start
        return first if first < start else start  # `min` takes longer, and every read calls this

    def position(self) -> Position:
        """Return the position for replication. A log that is corrupt before its start ends at its start."""
        start = self.log_start
        if self.durable_end < start:
            return Position(start, max(start, self.log_end), start, self.last_epoch)
        return Position(start, self.log_end, self.durable_end, self.last_epoch)

    @property
    def high_watermark(self) -> int:
        """The high watermark of the last `note_high_watermark`, or of the checkpoint after startup. Unless
        the log is corrupt, log_start <= high_watermark <= durable_end (rule 7).
        """
        return max(self.log_start, min(self._noted_high_watermark, self.durable_end))

    @property
    def checkpointed_high_watermark(self) -> int:
        """The high watermark in the checkpoint, which may not be stored yet."""
        return self._checkpoint.current.high_watermark

    @property
    def hole_ends(self) -> list[int]:
        """The offsets at which the log resumes after segments that went missing from its middle."""
        holes = self._checkpoint.current.holes
        return [end for _, end in holes if self.log_start < end <= self.log_end]

    @property
    def cuts(self) -> int:
        """The log's truncation count, across restarts. The inventory's entry for the log is valid only
        if it has the same count.
        """
        return self._checkpoint.current.cuts or 0

    @property
    def is_skipping(self) -> bool:
        """Whether the postponed writes of a `skip_to` are not done yet."""
        return self.cuts != (self._checkpoint.stored.cuts or 0)

    @property
    def size_bytes(self) -> int:
        """The size of all segments."""
        return self._segments.size_bytes

    @property
    def is_dirty(self) -> bool:
        """Whether the log needs a sync, and has not failed."""
        if self.failure is not None:
            return False
        return self.durable_end < self.log_end or self._sealing.waiting != []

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

    def rest(self) -> None:
        """Close the files that are not needed now, to free their descriptors. A file with unsynced bytes
        stays open, since only its present descriptor is sure to learn of a failed write (rule 40).
        """
        if self._is_writable:
            self._segments.rest(keeps_last=self.is_dirty)

    # --- failure and corruption -------------------------------------------------------------------------

    @property
    def _is_writable(self) -> bool:
        """Whether the log has neither failed nor is corrupt. Appends and reads test that inline."""
        return self.failure is None and self.corruption is None

    def check_writable(self) -> None:
        """Raise CorruptBatch or StorageFailed (not written) if the log does not accept changes."""
        if self.corruption is not None:
            raise self.corrupt(self.corruption)
        if self.failure is not None:
            raise StorageFailed(
                path=self.failure.path, reason=self.failure.reason, outcome=Outcome.NOT_WRITTEN
            )

    def check_readable(self, offset: int) -> None:
        """Raise CorruptBatch if the log is known to be damaged at or before `offset`."""
        if self.corruption is not None and offset >= self.corruption.offset:
            raise self.corrupt(self.corruption)

    def covers(self, next_offset: int) -> bool:
        """Whether no damage is known below `next_offset`."""
        return self.corruption is None or next_offset <= self.corruption.offset

    def corrupt(self, corruption: Corruption) -> CorruptBatch:
        """Return the CorruptBatch error that describes this corruption."""
        topic, partition = self.partition
        return CorruptBatch(reason=f"{topic}-{partition}: {corruption.reason}", offset=corruption.offset)

    def fail(self, error: OSError) -> StorageFailed:
        """Reject changes until the log is reopened, and return an error for the caller to raise.

        The error is a copy of `failure`, since the traceback of an error grows every time it is raised.
        """
        self.failure = StorageFailed(path=str(self.directory), reason=str(error))
        return copy(self.failure)

    def note_damage(self, damage: LogDamaged) -> None:
        """Record damage that was found while the log was open.

        Below the durable end, damage is corruption. Its offset is stored, so that the next startup begins
        verifying there (rule 15). From the durable end on, damage means that the kernel has failed to write
        unsynced bytes: the log fails, and StorageFailed is raised.
        """
        if damage.offset >= self.durable_end:
            raise self.fail(OSError(errno.EIO, f"unsynced bytes are missing {damage}"))
        if self.corruption is None or damage.offset < self.corruption.offset:
            self.corruption = Corruption(damage.offset, damage.reason, damage.resumes_at)
            with suppress(OSError):  # storing it is optional: the next read at this offset finds it again
                self._epochs.save_new()  # a repair compares fetched batches with the stored epochs
                self._checkpoint.save(corrupt_at=damage.offset)

    @contextmanager
    def safely(self) -> Iterator[None]:
        """Translate `OSError` and `LogDamaged` in the block into millpond errors, with `raise_translated`."""
        try:
            yield
        except (LogDamaged, OSError) as error:
            self.raise_translated(error)

    def raise_translated(self, error: LogDamaged | OSError) -> NoReturn:
        """Raise the millpond error for a disk error or damage. After a full disk or a lack of descriptors,
        the caller can retry; other errors make the log reject changes.
        """
        if isinstance(error, LogDamaged):
            self.note_damage(error)
            raise self.corrupt(Corruption(error.offset, error.reason, error.resumes_at)) from None
        if error.errno in DISK_FULL:
            raise StorageFull(path=str(self.directory)) from error
        if error.errno in NO_DESCRIPTORS:
            reason = f"{error.strerror}; raise the limit of open files (ulimit -n)"
            raise StorageFailed(
                path=str(self.directory), reason=reason, outcome=Outcome.NOT_WRITTEN
            ) from error
        raise self.fail(error) from error
