"""One partition's log: append, read, truncate, trim, and keep track of what is durable.

A log has one owner at a time (an event loop, or the holder of its lock). Only the blocking sync of a
`PendingSync` may run elsewhere. The invariants are:

    log_start <= durable_end <= log_end
    every segment but the last is sealed: it was synced before its successor was created
    what was reported as durable was confirmed by a sync that returned without an error

Two problems make a log refuse appends, while intact records can still be read: a failed sync (`failure`,
until `reopen`: rule 40) and proven corruption (`corruption`, until the log is mended: rules 15 and 48).
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Final

from millpond.wire.batch import Batch
from millpond.wire.errors import (
    Outcome,
    RecordTooLarge,
    StorageFailed,
    StorageFull,
    UnsupportedFormat,
)
from millpond.wire.frame import FRAME_BYTES, check_frame, pack_frame
from millpond.wire.header import CRC_START, BatchHeader
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.core.storage.retention import IsNeeded, nothing_needed
from millpond_broker.storage.checkpoint import CleanClose
from millpond_broker.storage.files import DISK_FULL, Buffer, removed
from millpond_broker.storage.group_commit import PendingSync
from millpond_broker.storage.log_cleaning import LogCleaning
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.reading import Framed
from millpond_broker.storage.replica import PushedBatches
from millpond_broker.storage.salvage import IndexEntry, aside_paths, drop_asides
from millpond_broker.storage.scan import BadBatch, StoredBatch
from millpond_broker.storage.segment import APPEND_BYTES_MAX, RELATIVE_OFFSET_MAX
from millpond_broker.storage.segments import Appended
from millpond_broker.storage.sidecars import (
    forget_all,
    load_producers,
    save_epochs,
    save_producers,
    with_epochs,
)

__all__ = ["Appended", "Log", "LogOptions", "PendingSync"]

LAST_APPEND_BYTES_MAX: Final = 16 << 10
"""Above this, a copy would cost more than a read."""


class Log(LogCleaning):
    """A partition's log in one directory. See the module for its invariants."""

    last_append: StoredBatch | None = None
    """What `append` wrote last, if it was a single batch of at most LAST_APPEND_BYTES_MAX."""

    # --- append ---------------------------------------------------------------------------------------

    def append(self, batches: Sequence[Batch], leader_epoch: int) -> Appended:
        """Append the batches in one write, under `leader_epoch`. The caller has validated them.

        Either all or none are appended: after StorageFull, none is in the log, not even after a crash. Raises
        StorageFailed or CorruptBatch if the log does not accept appends. The batches are durable once a sync
        has confirmed `next_offset`.
        """
        self.check_writable()
        added_bytes = sum(FRAME_BYTES + batch.header.size_bytes for batch in batches)
        offset = base_offset = max(self.log_end, self._checkpoint.current.next_offset_min)
        headers: list[BatchHeader] = []
        for batch in batches:
            header = batch.header._replace(base_offset=offset, leader_epoch=leader_epoch)
            headers.append(header)
            offset = header.next_offset
        self._prepare(headers, added_bytes, has_gaps=base_offset > self.log_end)
        buffers: list[Buffer] = []
        for header, batch in zip(headers, batches, strict=True):
            packed = header.pack()
            frame = pack_frame(packed, self.durable_end, header.base_offset)
            buffers += (frame + packed[:CRC_START], memoryview(batch.data)[CRC_START:])
        last = None
        if len(batches) == 1 and added_bytes <= LAST_APPEND_BYTES_MAX:
            framed = memoryview(b"".join(buffers))
            batch = Batch(headers[0], framed[FRAME_BYTES:])
            last = StoredBatch(self._segments.last.size_bytes, check_frame(framed, 0), batch, framed)
            buffers = [framed]
        self._put(headers, buffers, added_bytes)
        self.last_append = last
        return Appended(base_offset, offset)

    def append_replica(self, pushed: PushedBatches) -> Appended:
        """Append a leader's batches unchanged in one write, with their offsets, their leader epochs, and the
        gaps before them that compaction left. `core.follower` has checked that they begin at or after the log
        end, and that their epochs do not decrease.

        Either all or none are appended. Raises as `append`, and UnsupportedFormat if a gap is too large for a
        segment.
        """
        self.check_writable()
        base_offset, next_offset, first_epoch, _ = pushed.bounds
        assert base_offset >= self.log_end, "existing batches are not overwritten"
        assert self.last_epoch is None or first_epoch >= self.last_epoch, "epochs never decrease in a log"
        if next_offset - self.log_end > RELATIVE_OFFSET_MAX:
            raise UnsupportedFormat(what=f"offsets from {self.log_end} to {next_offset} in one segment")
        has_gaps = pushed.has_gaps or base_offset > self.log_end
        self._prepare(pushed.headers, pushed.size_bytes, has_gaps=has_gaps)
        self._put(pushed.headers, pushed.framed(self.durable_end), pushed.size_bytes)
        return Appended(base_offset, next_offset)

    def _prepare(self, headers: Sequence[BatchHeader], added_bytes: int, *, has_gaps: bool = False) -> None:
        """Write what must be on disk before an append. After an error, its batches are not written."""
        if added_bytes > APPEND_BYTES_MAX:
            raise RecordTooLarge(size_bytes=added_bytes, limit_bytes=APPEND_BYTES_MAX)
        try:
            with self._health.safely():
                self._segments.last.open()
                self._checkpoint.mark_in_use()
                if self._segments.is_due(headers, added_bytes, self.options):
                    self._roll()
                self._begin_epochs(headers)
                if has_gaps and not self._segments.may_have_gaps:
                    self._checkpoint.save(may_have_gaps=True)
                    self._segments.may_have_gaps = True
        except StorageFailed as error:
            raise StorageFailed(path=error.path, reason=error.reason, outcome=Outcome.NOT_WRITTEN) from error

    def _begin_epochs(self, headers: Sequence[BatchHeader]) -> None:
        """Record a new leader epoch before its first batch is written (rule 1). If the batch is not written
        after all, the next start or the next append of another epoch removes the entry.
        """
        if headers[-1].leader_epoch == self.last_epoch == self.epochs.latest:
            return
        epochs = with_epochs(self.epochs, self.log_end, headers)
        if epochs.entries() != self.epochs.entries():
            save_epochs(self._files, self.directory, epochs)
            self.epochs = epochs

    def _put(self, headers: Sequence[BatchHeader], buffers: Sequence[Buffer], added_bytes: int) -> None:
        """Write all batches or none, and update the state."""
        self._write(buffers, added_bytes)
        last = self._segments.last
        try:
            for header in headers:
                last.note(header)
                self.producers.observe(header)
            self.last_epoch = headers[-1].leader_epoch
        except BaseException as error:  # inconsistent until `reopen` truncates the log; re-raised
            self._health.fail(OSError(errno.EINTR, f"interrupted in an append: {error!r}"))
            raise
        self._check()

    def _write(self, buffers: Sequence[Buffer], added_bytes: int) -> None:
        """Write everything at the end of the last segment, or nothing."""
        segment = self._segments.last
        written = 0
        try:
            written = segment.write(buffers)
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise self._health.fail(error) from error
        if written < added_bytes:
            # The error will say "not written", so the bytes must not reappear after a crash: truncate and
            # sync.
            try:
                segment.file.truncate(segment.size_bytes)
            except OSError as error:
                raise self._health.fail(error) from error
            self._sync(segment)
            raise StorageFull(path=str(self.directory))

    # --- durability -----------------------------------------------------------------------------------

    def begin_sync(self) -> PendingSync | None:
        """Return what a sync would confirm, or None. Answer each by `confirm` or `sync_failed`, in order."""
        if not self.is_dirty:
            return None
        path = self._segments.last.path
        return PendingSync(self, self._segments.lend_last(), path, self.generation, self.log_end)

    def confirm(self, pending: PendingSync, *, is_gone: bool = False) -> None:
        """Count what a sync covered as durable, unless truncated since. `is_gone`: the file was not at its
        path then. The log fails, unless it has removed the file itself.
        """
        is_removed = is_gone and not self._segments.has_retired(pending.file)
        self._segments.give_back()
        if pending.generation == self.generation and self.failure is None:
            if is_removed:
                self._health.fail(removed(pending.path))
            else:
                self.durable_end = max(self.durable_end, pending.next_offset)
        self._check()

    def sync_failed(self, pending: PendingSync, error: OSError) -> None:
        """`pending.file.sync()` has raised: nothing that it covered may ever be reported as durable (rule
        40). This includes syncs of earlier generations, since the lost pages may lie below a later
        truncation.
        """
        self._health.fail(error)
        self._segments.give_back()

    def abandon_syncs(self, error: OSError) -> None:
        """The syncs were interrupted and will not be answered: handle each as in `sync_failed`."""
        if self._segments.give_back_all():
            self._health.fail(error)

    def reopen(self) -> None:
        """Truncate to the last confirmed end after a failed sync, and continue (rule 40).

        The truncated records were never reported as durable. Must not be used if records are acknowledged
        before a sync. Raises StorageFailed or StorageFull if the disk fails again; the log then stays out of
        service.
        """
        assert self.failure is not None, "only a failed log is reopened"
        self._segments.retire_all()
        self._health.failure = None
        if self._restarting_at is not None:
            self.restart_at(self._restarting_at)
        else:
            self._cut_to(self.durable_end)

    # --- read -----------------------------------------------------------------------------------------

    def read(self, offset: int, bytes_max: int, below: int) -> list[StoredBatch]:
        """Return whole batches from the one that contains `offset`: up to `bytes_max`, but at least one, and
        none that begins at or after `below`. Empty if there is nothing to read yet.

        Every batch is verified. Raises OffsetOutOfRange, CorruptBatch if the batch at `offset` is damaged (a
        later one ends the result), StorageFailed if the disk cannot be read.
        """
        return self._reader.read(offset, bytes_max, below)

    def read_framed(self, offset: int, bytes_max: int, below: int) -> Framed:
        """Read batches for a push, as `read`, but from `first_offset` on. Return the batches with their
        frames as one object, and the offset after them; no bytes and `offset` if there is nothing.
        `bytes_max` includes the frames. Raises as `read`: batches are verified before they are pushed (rule
        15).
        """
        return self._reader.read_framed(offset, bytes_max, below)

    def verify_at(self, offset: int) -> None:
        """Read at an offset where another reader has found damage, so that the log records it. Files are
        opened anew, because an open one can still be read after it was removed. Raises as `read`.
        """
        self.rest()
        self.read_framed(max(offset, self.first_offset), 1, self.log_end)

    def find_time(self, timestamp: int, below: int | None = None) -> tuple[int, int] | None:
        """Return (offset, timestamp) of the first record at or after `timestamp` (ms) and before offset
        `below`, by default the log end; None if there is none.

        Decodes at most two batches. Raises CorruptBatch, also for invalid content with a valid checksum;
        UnsupportedFormat if the compression is not installed; StorageFailed.
        """
        return self._reader.find_time(timestamp, below)

    def index_entry_before(self, offset: int) -> IndexEntry | None:
        """Return where the index places a batch shortly before `offset`; None if it cannot be read."""
        try:
            return IndexEntry(*self._segments.entry_before(offset))
        except (BadBatch, OSError):
            return None

    # --- truncate, trim, and retention ----------------------------------------------------------------

    def truncate(self, offset: int) -> int:
        """Remove every batch that ends after `offset`. Return the new log end, which may be less than
        `offset`, but not less than the log start.

        Durable when it returns (rule 41). Earlier syncs confirm nothing afterwards. Raises StorageFailed,
        StorageFull; the log is then out of service until `reopen` completes the truncation.
        """
        assert offset >= self.log_start, "a log is not truncated below its start"
        self.check_writable()
        if offset < self.log_end:
            with self._health.safely():
                end = self._segments.end_of_cut(offset)
            self._cut_to(end)
        return self.log_end

    def _cut_to(self, end: int) -> None:
        """Truncate at `end`, which must be the end of a batch or at the log start. An unfinished truncation
        makes the log refuse appends, since the remaining batches could reappear among new ones.
        """
        try:
            self._cut_or_fail(end)
        except BaseException as error:  # of any kind; re-raised
            if self.failure is None:
                self._health.fail(OSError(errno.EIO, f"the truncation at {end} is unfinished: {error}"))
            raise
        self._check()

    def _cut_or_fail(self, end: int) -> None:
        with self._health.safely():
            self._segments.complete()
            self.generation += 1
            # Nothing is kept if the end is at the log start, not even a batch that spans both.
            keep_none = end <= self.log_start
            end = max(end, self.log_start)
            self.durable_end = min(self.durable_end, end)
            self.generation_start = end
            self._noted_high_watermark = min(self._noted_high_watermark, end)
            stored = self._checkpoint.current
            durable_end, committed = min(stored.durable_end, end), min(stored.high_watermark, end)
            compacted = stored.compacted.cut(end)
            self._checkpoint.save(
                durable_end=durable_end, high_watermark=committed, compacted=compacted, is_cut=True
            )
            self._segments.cut(end, keep_none=keep_none)
            self.epochs.cut_from(self.log_end)
            save_epochs(self._files, self.directory, self.epochs)
            self.producers = load_producers(
                self._files, self.directory, self._segments.as_list(), self.log_start
            )
            self.last_epoch = self._segments.last_epoch()

    def restart_at(self, offset: int) -> None:
        """Delete everything and start empty at `offset`, which may be any offset. This also ends corruption
        (rule 15: only after the replica has left the ISR) and a failure. The segments of a damaged log are
        only set aside, since they may have the last sound copy of a batch (rule 48).

        Durable when it returns. After a crash, the log is unchanged, truncated or empty: first the checkpoint
        is lowered, then the segments are deleted from the last to the first, then their epochs and producers,
        and finally the new start is recorded (rule 41). Raises StorageFailed, StorageFull; `reopen` then
        completes it.
        """
        self._restarting_at = offset
        try:
            self._restart_or_fail(offset)
        except BaseException as error:  # of any kind; re-raised
            if self.failure is None:
                self._health.fail(OSError(errno.EIO, f"the restart at {offset} is unfinished: {error}"))
            raise
        self._restarting_at = None
        self._health.failure = self._health.corruption = None
        self._check()

    def _restart_or_fail(self, offset: int) -> None:
        with self._health.safely():
            self._segments.complete()
            self.generation += 1
            start, asides = self.log_start, {}
            if self.corruption is not None:
                asides = aside_paths(self._files, self.directory, self._checkpoint.current, self.log_end)
                self.has_asides |= bool(asides)
            self.generation_start = min(start, offset)
            self.durable_end = self._noted_high_watermark = start
            # Recorded corruption stays on record until the damaged bytes are deleted.
            self._checkpoint.save(durable_end=start, high_watermark=start, is_cut=True)
            self._segments.empty(start, asides)
            self.epochs, self.producers, self.last_epoch = LeaderEpochs(), Producers(), None
            forget_all(self._files, self.directory)
            self._checkpoint.begin_anew(offset)
            self.durable_end = self._noted_high_watermark = offset
            self._segments.begin(offset)
            self._segments.may_have_gaps = False

    def drop_asides(self, *, is_in_sync: bool) -> None:
        """Delete the segments of a damaged copy that this log has passed. Raises OSError."""
        if self.has_asides and self.corruption is None:
            self.has_asides = drop_asides(
                self._files, self.directory, self.durable_end, is_in_sync=is_in_sync
            )

    def trim(self, log_start: int) -> None:
        """Delete records below `log_start`, which is at most the durable end. Whole segments are removed,
        including the last one if it has no other records.

        The new start is durable before any file is removed, so that a start never finds records missing.
        Raises StorageFailed, StorageFull.
        """
        assert log_start <= self.durable_end, "only durable records can be trimmed"
        log_start = max(log_start, self.log_start)
        is_all = log_start == self.log_end and self._segments.last.size_bytes > 0
        if log_start == self.log_start and not is_all and not self._segments.has_dead(log_start):
            return
        self.check_writable()
        with self._health.safely():
            if log_start > self.log_start:
                self._save_checkpoint(log_start=log_start)
            self._segments.drop_dead(log_start)
            if is_all:
                self._drop_last()
            if not self.size_bytes:
                self.last_epoch = None  # the last batch was deleted, and a restart would find none either
            if self.epochs.cut_before(log_start):
                save_epochs(self._files, self.directory, self.epochs)

    def _drop_last(self) -> None:
        """Replace the last segment, which has no records left. On a full disk, the next `retain` does it."""
        try:
            self._checkpoint.mark_in_use()
            self._roll()
            self._segments.drop_dead(self.log_start)
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise

    def redate(self, wrong_ms: range, now_ms: int) -> None:
        """Let segments whose files were written at these times count as written now. Raises OSError."""
        for segment in self._segments.as_list():
            if self._files.written_ms(segment.path) in wrong_ms:
                self._files.set_written_ms(segment.path, now_ms)

    def retain(self, now_ms: int, below: int, is_needed: IsNeeded = nothing_needed) -> None:
        """Apply the retention below offset `below`, the high watermark (rule 35). Raises as `trim`."""
        options = self.options
        if options.retention_ms is None and options.retention_bytes is None:
            if self.failure is None and self.corruption is None:
                self.trim(self.log_start)  # completes what was impossible on a full disk
            return
        self.check_writable()
        with self._health.safely():
            start = self._segments.retained_from(self.log_start, options, now_ms, below, is_needed)
        self.trim(start)

    # --- close ----------------------------------------------------------------------------------------

    def close(self, broker_epoch: int) -> None:
        """Make everything durable and mark the log as complete under `broker_epoch`, so the next start need
        not verify it.

        A corrupt or failed log is closed without the mark. Raises StorageFailed, StorageFull; the files are
        closed in any case, and the next start verifies the log.
        """
        assert not self._segments.is_lent, "all syncs are answered before a log is closed"
        stored = self._checkpoint.current
        is_said = stored.clean is not None and stored.clean.broker_epoch == broker_epoch
        try:
            if (
                self.failure is None
                and self.corruption is None
                and not (is_said and stored.high_watermark == self.high_watermark)
            ):
                with self._health.safely():
                    last = self._segments.last
                    self._sync(last)
                    last.flush_indexes()
                    save_producers(self._files, self.directory, self.producers, self.log_end)
                    clean = CleanClose(broker_epoch, last.base_offset, last.size_bytes, self.last_epoch)
                    self._save_checkpoint(clean=clean)
        finally:
            self.abandon()

    def rest(self) -> None:
        """Give back the descriptors that are not needed now. A file with unsynced bytes keeps its own, since
        only that is sure to learn of a failed write (rule 40).
        """
        if self.failure is None and self.corruption is None:
            self._segments.rest(keeps_last=self.is_dirty)

    def abandon(self) -> None:
        """Close the files without any mark, as a crash would."""
        self._segments.close()
