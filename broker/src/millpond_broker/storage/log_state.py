"""What a log knows of itself: where it begins and ends, what is durable, and whether it accepts changes."""

from __future__ import annotations

from pathlib import Path
from typing import Self

from millpond.wire.errors import StorageFailed, StorageFull
from millpond.wire.record import TopicPartition
from millpond_broker.core.replication.messages import Position
from millpond_broker.storage.checkpoint import CheckpointFile, CleanClose
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.health import Health
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.reading import LogReader, Readable
from millpond_broker.storage.recovery import Corruption, Recovery, recover
from millpond_broker.storage.salvage import has_asides
from millpond_broker.storage.segment import Segment
from millpond_broker.storage.segments import SegmentInfo, Segments
from millpond_broker.storage.sidecars import save_producers


class LogState:
    """See the module. `log.Log` has the operations that change a log."""

    def __init__(self, files: Files, directory: Path, partition: TopicPartition, options: LogOptions) -> None:
        """Open the log in an existing directory. Use `open`, which creates it and translates errors."""
        # Whether segments of a damaged copy wait until this one has passed them (rule 48).
        self.has_asides = has_asides(files, directory)
        found = recover(files, directory, options.index_interval_bytes)
        self.directory = directory
        self.partition = partition
        self.options = options
        self.recovery: Recovery = found.report
        # The exclusive end of what a sync has confirmed. `confirm` and `_sync` advance it, only a truncation
        # lowers it.
        self.durable_end = found.durable_end
        # The leader epoch of the last batch, or None. It is taken from the log, not from the cache of epochs
        # (rule 4).
        self.last_epoch = found.report.last_epoch
        # Incremented by every truncation: syncs that began earlier confirm nothing after it (rule 41).
        self.generation = 0
        # The log end after the latest truncation: of the batches appended before, only those below it were
        # kept.
        self.generation_start = 0
        # Compaction may have removed records in favour of later ones below this offset (rule 24). A pass
        # stores a high watermark that covers it before it replaces anything.
        self.compacted_to = found.checkpoint.high_watermark if found.checkpoint.may_have_gaps else 0
        self.epochs = found.epochs
        self.producers = found.producers
        self._files = files
        self._segments = Segments(
            files,
            directory,
            found.segments,
            index_interval_bytes=options.index_interval_bytes,
            open_max=options.sealed_segments_open_max,
            may_have_gaps=found.checkpoint.may_have_gaps,
        )
        self._checkpoint = CheckpointFile(files, directory, found.checkpoint)
        self._health = Health(partition, directory, self._checkpoint, lambda: self.durable_end)
        self._health.corruption = found.report.corruption
        self._reader = LogReader(self._segments, self._health, self._readable)
        # The latest `note_high_watermark`, limited to the durable end at that time and lowered by
        # truncations.
        self._noted_high_watermark = found.checkpoint.high_watermark
        # The offset of an unfinished restart, which `reopen` has to complete.
        self._restarting_at: int | None = None
        self._check()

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
        self.partition = self._health.partition = partition

    # --- state ----------------------------------------------------------------------------------------

    @property
    def log_start(self) -> int:
        """The first offset that may be read."""
        return self._checkpoint.current.log_start

    @property
    def first_offset(self) -> int:
        """The offset of the first existing batch, which is at or before the log start."""
        return min(self._segments.first_offset, self.log_start)

    @property
    def log_end(self) -> int:
        """The offset of the next record."""
        return self._segments.last.next_offset

    @property
    def failure(self) -> StorageFailed | None:
        """The reason why no appends are accepted, set by a failed sync, write or truncation until `reopen`.
        Meanwhile, nothing beyond durable_end can be read.
        """
        return self._health.failure

    @property
    def corruption(self) -> Corruption | None:
        """The point from which the log is damaged, if any. It persists over restarts; only mending and
        `restart_at` end it. Nothing at or after it can be read, and no appends are accepted (rule 15).
        """
        return self._health.corruption

    def position(self) -> Position:
        """Return the position for replication. A log that is corrupt before its start ends at its start."""
        start = self.log_start
        return Position(start, max(start, self.log_end), max(start, self.durable_end), self.last_epoch)

    @property
    def high_watermark(self) -> int:
        """The high watermark of the last `note_high_watermark`, or of the checkpoint after a start. Unless
        the log is corrupt, log_start <= high_watermark <= durable_end (rule 7).
        """
        return max(self.log_start, min(self._noted_high_watermark, self.durable_end))

    @property
    def cuts(self) -> int:
        """The number of truncations over all starts, by which the inventory recognizes its entry."""
        return self._checkpoint.current.cuts or 0

    @property
    def size_bytes(self) -> int:
        """The size of all segments."""
        return self._segments.size_bytes

    @property
    def is_dirty(self) -> bool:
        """Whether a sync would confirm anything."""
        return self.durable_end < self.log_end and self.failure is None

    def is_gone(self) -> bool:
        """Whether the file that takes appends was removed, moved or replaced. Raises OSError."""
        return self._segments.last.is_gone()

    def segments(self) -> list[SegmentInfo]:
        """Return the segments, oldest first."""
        return self._segments.infos()

    def _check(self) -> None:
        assert self.durable_end <= self.log_end, "only appended records are durable"
        if self.corruption is None:
            assert self.log_start <= self.durable_end, "only durable records are trimmed"

    def note_high_watermark(self, offset: int) -> None:
        """Record the high watermark that this replica knows (rule 7). `checkpoint` stores it."""
        self._noted_high_watermark = min(offset, self.durable_end)

    def loss_is_told(self, *, is_copied: bool = False) -> None:
        """A loss was reported (rule 15); `is_copied`: a leader has the records. Raises as `checkpoint`."""
        now = self._checkpoint.current
        if now.has_lost or (is_copied and now.next_offset_min):
            with self._health.safely():
                self._checkpoint.save(has_lost=False, next_offset_min=0 if is_copied else None)

    def checkpoint(self) -> None:
        """Store the high watermark if it has moved. Takes two syncs. Raises StorageFailed, StorageFull."""
        if self.failure is not None or self.corruption is not None:
            return
        if self.high_watermark != self._checkpoint.current.high_watermark:
            with self._health.safely():
                self._segments.last.check_there()
                self._save_checkpoint()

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

    def _readable(self) -> Readable:
        # After a failure, the content beyond the durable end is unknown.
        served_end = self.log_end if self.failure is None else self.durable_end
        end = max(self.log_end, self._checkpoint.current.next_offset_min)  # readers may be past a loss
        return Readable(self.first_offset, self.log_start, end, served_end)

    # --- errors ---------------------------------------------------------------------------------------

    def check_writable(self) -> None:
        """Raise CorruptBatch or StorageFailed (not written) if the log does not accept changes."""
        self._health.check_writable()

    def _sync(self, segment: Segment) -> None:
        """Sync as the owner of the log: everything appended is durable when this returns."""
        try:
            segment.sync()
        except OSError as error:  # of any kind: even a full disk has lost pages if a sync reports it
            raise self._health.fail(error) from error
        self.durable_end = self.log_end

    def _roll(self) -> None:
        """Seal the last segment and start the next. After an OSError, the log continues in the old one."""
        sealed = self._segments.last
        self._sync(sealed)
        sealed.flush_indexes()
        latest = sealed.max_timestamp()
        if latest is not None:
            self.producers.expire(latest)
        self.producers.transactions.forget_before(self.log_start)
        save_producers(self._files, self.directory, self.producers, self.log_end)
        self._save_checkpoint(last_base=self.log_end)
        self._segments.add()
