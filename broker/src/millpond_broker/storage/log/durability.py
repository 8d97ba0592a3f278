"""Makes a log durable: syncs that advance the durable end, checkpoints, and sealing full segments.

The owner calls `begin_sync`, has `group_commit` or `journal` sync the result, and reports the outcome to
`confirm` or `sync_failed` (rules 40 and 72).
"""

from __future__ import annotations

from typing import Final

from millpond_broker.storage.checkpoint import CleanClose
from millpond_broker.storage.files import (
    DISK_FULL,
    NO_DESCRIPTORS,
    removed,
)
from millpond_broker.storage.group_commit import NotJournaled, PendingSync
from millpond_broker.storage.log.state import LogState
from millpond_broker.storage.postponed import Write
from millpond_broker.storage.sealing import InterimSnapshot
from millpond_broker.storage.segment import Segment

REPLAYED_BATCHES: Final = 50_000
"""After this many batches, `checkpoint` also takes a snapshot of the producer state. Recovery or a truncation
reads all batches since the latest snapshot, and a segment can have ten times as many.
"""


class LogDurability(LogState):
    """The methods of `Log` that sync it and store its checkpoint."""

    # --- syncs ------------------------------------------------------------------------------------------

    def fits_journal(self, device: int) -> bool:
        """Whether the journal can make this log durable: `_unsynced` has all that is not durable, no segment
        waits to be sealed, and the log lies on the journal's `device` (rule 72).
        """
        if not self._unsynced:
            return False
        if self._unsynced_generation != self.generation or self._unsynced_offset != self.durable_end:
            return False
        if self._sealing.waiting or self.failure is not None:
            return False
        file = self._segments.last.open_file
        if file is None:
            return False
        try:
            return file.device() == device
        except OSError:  # the log then syncs its own file, which reports the error
            return False

    def begin_sync(self, *, for_journal: bool = False) -> PendingSync | None:
        """Return a sync of the unsynced records for any thread to run, or None if there are none or the log
        has failed.

        Complete each sync with `confirm` or `sync_failed`, in order. `for_journal` adds a copy of the
        unsynced bytes, and is only for a log that `fits_journal`.
        """
        if self.failure is not None:
            return None
        seal = None
        if self._sealing.waiting:
            seal = self._sealing.sync()
        elif self.durable_end == self.log_end:
            return None
        last = self._segments.last
        unsynced = None
        if for_journal and self._unsynced:
            position = last.size_bytes - len(self._unsynced)
            unsynced = (position, self._unsynced)
        self._unsynced = b""
        self._unsynced_generation = self.generation
        self._unsynced_offset = self.log_end
        file = self._segments.check_out_last()
        return PendingSync(self, file, last.path, self.generation, self.log_end, seal, unsynced)

    def confirm(self, pending: PendingSync, *, is_gone: bool = False, is_alone: bool = True) -> None:
        """Advance the durable end after a successful sync, unless the log was truncated since the sync began.

        `is_gone` means that the file was not at its path after the sync. The log then fails, unless it has
        removed the file itself. `is_alone` means that the sync was not part of a larger group; only such
        syncs make the log preallocate space.
        """
        is_removed = is_gone and not self._segments.has_retired(pending.file)
        self._segments.check_in()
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
        """Note that `pending.sync()` has raised: nothing that it covered may ever be reported as durable
        (rule 40).

        The log fails even if the sync is of an earlier generation, since the lost pages may lie below a later
        truncation. If only the journal has failed, or no descriptor was free, the log just stays dirty.
        """
        if error.errno not in NO_DESCRIPTORS and not isinstance(error, NotJournaled):
            self.fail(error)
        self._segments.check_in()

    def abandon_syncs(self, error: OSError) -> None:
        """The syncs were interrupted and will not complete: handle each as in `sync_failed`."""
        if self._segments.check_in_all():
            self.fail(error)

    # --- checkpoints and snapshots ----------------------------------------------------------------------

    def note_high_watermark(self, offset: int) -> None:
        """Record the high watermark that this replica knows (rule 7). `checkpoint` stores it."""
        self._noted_high_watermark = min(offset, self.durable_end)

    def note_loss_reported(self, *, is_copied: bool = False) -> None:
        """Clear the checkpoint's flag `has_lost`, once the loss was reported (rule 15).

        `is_copied` means that a leader has the lost records, so this replica will copy them and need not skip
        their offsets. Raises as `checkpoint`.
        """
        checkpoint = self._checkpoint.current
        if is_copied:
            if checkpoint.has_lost or checkpoint.next_offset_min:
                with self.safely():
                    self._checkpoint.save(has_lost=False, next_offset_min=0)
        elif checkpoint.has_lost:
            with self.safely():
                self._checkpoint.save(has_lost=False)

    def checkpoint(self) -> None:
        """Store the high watermark if it has moved, and a snapshot of the producer state if one is due.

        Does nothing while postponed writes are waiting. Takes two syncs. Raises StorageFailed, StorageFull.
        """
        if not self._is_writable or self.postponed.done < self.postponed.added:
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
        self._sealing.interim = InterimSnapshot(self.log_end, self._saving_producers())

    def store_snapshot(self) -> bool:
        """Hand the result of `snapshot_producers` to `postponed`, if the log is committed that far. Return
        whether no snapshot is held back any more.
        """
        self._sealing.note_committed(self.high_watermark)
        return not self._sealing.holds_producers

    def _save_checkpoint(
        self, *, log_start: int | None = None, clean: CleanClose | None = None, last_base: int | None = None
    ) -> None:
        """Store the durable end and the high watermark, with the given fields. Raises OSError."""
        self._epochs.save_new()
        self._checkpoint.save(
            log_start=log_start,
            durable_end=self.durable_end,
            high_watermark=self.high_watermark,
            clean=clean,
            last_base=last_base,
        )
        self.log_start = self._checkpoint.current.log_start

    # --- sealing and postponed writes -------------------------------------------------------------------

    def _sync(self, segment: Segment) -> None:
        """Sync the last segment in the owner's thread: everything appended is durable when this returns."""
        try:
            if self.is_sealing:
                seal = self._sealing.sync()
                seal()
            segment.sync()
            self._note_synced(self.log_end, segment.base_offset)
        except OSError as error:  # of any kind: even a full disk has lost pages if a sync reports it
            raise self.fail(error) from error

    def _note_synced(self, end: int, base_offset: int) -> None:
        """Note that the log is durable up to `end`, which lies in the segment that begins at `base_offset`.
        All earlier segments are sealed by that. Raises OSError.
        """
        has_sealed = self._sealing.note_sealed(base_offset)
        self.durable_end = max(self.durable_end, end)
        self._sealing.note_durable(end)
        if has_sealed:
            self._save_checkpoint(last_base=base_offset)

    def _roll(self) -> None:
        """Seal the last segment and start the next. After an OSError, the log continues in the old one."""
        full = self._segments.last
        full.release_preallocated()
        if (latest_ms := full.max_timestamp()) is not None:
            self.producers.expire(latest_ms)
        self.producers.transactions.forget_before(self.log_start)
        save_producers = self._saving_producers()
        if self.options.postpones_files:  # the next sync seals the full segment (rule 70)
            self._sealing.roll(save_producers)
            self._sealing.note_durable(self.durable_end)
        else:
            self._sync(full)
            full.flush_indexes()
            save_producers()
            self._save_checkpoint(last_base=self.log_end)
            self._segments.add()

    def _seal_last_segment(self) -> None:
        """Seal the last segment, so that it can be cleaned or deleted. On a full disk it stays as it is."""
        with self.safely():
            try:
                self._checkpoint.mark_in_use()
                self._roll()
            except OSError as error:
                if error.errno not in DISK_FULL:
                    raise

    def _saving_producers(self) -> Write:
        """Take a snapshot of the producer state at the log end, and return the write that stores it."""
        self._unsaved_batches = 0
        return self._producer_files.saving(
            self.producers,
            self.log_end,
            lists_keys=not self.options.postpones_files,
            with_blocks=self.options.postpones_files,
        )

    def _catch_up(self) -> None:
        """Do all postponed writes now, in the owner's thread. Raises OSError."""
        self.postponed.catch_up()
        self.note_written()

    def note_written(self, error: OSError | None = None) -> None:
        """Handle the result of `postponed.catch_up`: segments whose files are up to date may be closed again.
        Raises StorageFailed or StorageFull for an `error`.
        """
        self._segments.unpin_written()
        if error is not None:
            self.raise_translated(error)
