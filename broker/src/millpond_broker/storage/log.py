"""One partition's log: read, truncate, trim and close it. `appending` and `compacting` have the rest.

A log has one owner at a time (an event loop, or the holder of its lock). Only the blocking sync of a
`PendingSync`, the `postponed` writes and cold reads may run elsewhere. The invariants are:

    log_start <= durable_end <= log_end
    a segment is sealed by a sync before anything in its successor is reported as durable
    what was reported as durable was confirmed by a sync that returned without an error

With `postpones_files`, only a truncation and `close` are durable when they return (rule 70).

Two problems make a log refuse appends, while intact records can still be read: a failed sync (`failure`,
until `reopen`: rule 40) and proven corruption (`corruption`, until the log is repaired: rules 15 and 48).
"""

from __future__ import annotations

import errno
from contextlib import suppress

from millpond.wire.errors import UnsupportedFormat
from millpond.wire.uptime import Uptime
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.core.storage.retention import IsNeeded, is_far_ahead, nothing_needed
from millpond_broker.storage.checkpoint import CleanClose
from millpond_broker.storage.cold import ColdRead
from millpond_broker.storage.compacting import CompactingLog
from millpond_broker.storage.group_commit import PendingSync
from millpond_broker.storage.in_file import BatchesInFile, find_in_file
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.page_cache import ColdFile, ColdIndex
from millpond_broker.storage.reading import Framed
from millpond_broker.storage.salvage import IndexEntry, Rescue, aside_paths, drop_asides
from millpond_broker.storage.scan import BadBatch, LogDamaged, StoredBatch
from millpond_broker.storage.segments import Appended

__all__ = ["Appended", "Log", "LogOptions", "PendingSync"]


class Log(CompactingLog):
    """A partition's log in one directory."""

    # --- read -----------------------------------------------------------------------------------------

    def read(self, offset: int, bytes_max: int, below: int) -> list[StoredBatch]:
        """Return whole batches from the one that contains `offset`: up to `bytes_max`, but at least one, and
        none that begins at or after `below`. Empty if there is nothing to read yet.

        Every batch is verified. Raises OffsetOutOfRange, CorruptBatch if the batch at `offset` is damaged (a
        later one ends the result), StorageFailed if the disk cannot be read.
        """
        if offset == self.log_end and self.corruption is None:
            return []
        return self._reader.read(offset, bytes_max, below)

    def read_framed(self, offset: int, bytes_max: int, below: int) -> Framed:
        """Read batches for a push, as `read`, but from `first_offset` on. Return the batches with their
        frames as one object, and the offset after them; no bytes and `offset` if there is nothing.
        `bytes_max` includes the frames. Raises as `read`: batches are verified before they are pushed (rule
        15).
        """
        return self._reader.read_framed(offset, bytes_max, below)

    def indexed_offset_after(self, offset: int) -> int:
        """Return up to which offset single batches are read from the same pages as the one with `offset`."""
        return self._segments.at(offset).indexed_offset_after(offset)

    def find_in_file(self, offsets: range, bytes_max: int) -> BatchesInFile | None:
        """Return unverified batches of one segment, as `in_file.find_in_file`, and no aborted ones. If there
        are none, `read` has the answer. Raises NotResident.
        """
        if offsets and self._is_intact_at(offsets.start):
            segment = self._segments.at(offsets.start)
            if segment.open_file is not None and self._segments.has_indexes(segment):
                with suppress(OSError):
                    return find_in_file(segment, offsets, bytes_max, self.producers.transactions.aborted)
        return None

    def plan_cold_read(
        self, offsets: range, bytes_max: int, now: float, *, is_cold: bool = False
    ) -> ColdRead | None:
        """Return a read for another thread if `read` would wait for the disk, or the caller knows that it
        `is_cold`; None also if it would fail.
        """
        if not offsets or not self._is_intact_at(offsets.start):
            return None
        segment = self._segments.at(offsets.start)
        try:
            if segment in self._segments.replacing:
                return None
            # Probed in any case, which keeps the kernel reading ahead.
            if self.page_cache.lacks(offsets, bytes_max, now) is None and not is_cold:
                return None
            has_indexes = self._segments.has_indexes(segment)
            entry = segment.entry_before(offsets.start) if has_indexes else ColdIndex(segment)
        except (BadBatch, OSError):
            return None
        return ColdRead(
            file=ColdFile(self._files, segment),
            generation=self.generation,
            may_have_gaps=self._segments.may_have_gaps,
            entry=entry,
            size_bytes=segment.size_bytes,
            offsets=offsets,
            bytes_max=bytes_max,
        )

    def still_has(self, read: ColdRead, offset: int) -> bool:
        """Whether the batches of a cold read from this offset on were neither cut, trimmed nor compacted."""
        is_same = read.generation == self.generation and self._segments.at(offset) is read.file.segment
        return is_same and self._is_intact_at(offset)

    def _is_intact_at(self, offset: int) -> bool:
        return self.failure is None and self.corruption is None and self.log_start <= offset < self.log_end

    def read_ahead(self) -> None:
        """Read now what the first append would have to read. That meets any error again."""
        if (last := self._segments.last).size_bytes and self.corruption is None:
            was_open = last.open_file is not None
            with suppress(LogDamaged, OSError, UnsupportedFormat):
                last.first_timestamp()
            if not was_open:
                last.close()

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

    def reopen(self) -> None:
        """Truncate to the last confirmed end after a failed sync, and continue (rule 40).

        The truncated records were never reported as durable. Must not be used if records are acknowledged
        before a sync. Raises StorageFailed or StorageFull if the disk fails again; the log then stays out of
        service.
        """
        assert self.failure is not None, "only a failed log is reopened"
        self._segments.retire_all()
        self.failure = None
        if self._restarting_at is not None:
            self.restart_at(self._restarting_at)
        else:
            self._cut_to(self.durable_end)

    def truncate(self, offset: int) -> int:
        """Remove every batch that ends after `offset`. Return the new log end, which may be less than
        `offset`, but not less than the log start.

        Durable when it returns (rule 41). Earlier syncs confirm nothing afterwards. Raises StorageFailed,
        StorageFull; the log is then out of service until `reopen` completes the truncation.
        """
        assert offset >= self.log_start, "a log is not truncated below its start"
        self.check_writable()
        if offset < self.log_end:
            with self.safely():
                end = self._segments.end_after_truncation(offset)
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
                self.fail(OSError(errno.EIO, f"the truncation at {end} is unfinished: {error}"))
            raise
        self._check_invariants()

    def _cut_or_fail(self, end: int) -> None:
        with self.safely():
            self._catch_up()
            self.generation += 1
            # Nothing is kept if the end is at the log start, not even a batch that spans both.
            keep_none = end <= self.log_start
            end = max(end, self.log_start)
            self.durable_end = min(self.durable_end, end)
            self.generation_start = end
            self._sealing.cut(0 if keep_none else end)
            self._noted_high_watermark = min(self._noted_high_watermark, end)
            stored = self._checkpoint.current
            durable_end, committed = min(stored.durable_end, end), min(stored.high_watermark, end)
            compacted = stored.compacted.cut(end)
            self._checkpoint.save(
                durable_end=durable_end, high_watermark=committed, compacted=compacted, is_cut=True
            )
            try:
                self._segments.cut(end, keep_none=keep_none)
            finally:
                self.log_end = self._segments.last.next_offset
            self._epochs.cut_from(self.log_end)
            self.producers = self._producer_files.load(self._segments.as_list(), self.log_start)
            self.last_epoch = self._segments.last_epoch()

    def restart_at(self, offset: int) -> None:
        """Delete everything and start empty at `offset`, which may be any offset. This also ends corruption
        (rule 15: only after the replica has left the ISR) and a failure. The segments of a damaged log are
        only set aside, since they may have the last intact copy of a batch (rule 48).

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
                self.fail(OSError(errno.EIO, f"the restart at {offset} is unfinished: {error}"))
            raise
        finally:
            self.log_start = self._checkpoint.current.log_start
            self.log_end = self._segments.last.next_offset
        self._restarting_at = None
        self.failure = self.corruption = None
        self._check_invariants()

    def _restart_or_fail(self, offset: int) -> None:
        with self.safely():
            self._catch_up()
            self.generation += 1
            self._sealing.cut(0)
            start = self.log_start
            asides = {}
            if self.corruption is not None:
                asides = aside_paths(self._files, self.directory, self._checkpoint.current, self.log_end)
                self.has_asides |= bool(asides)
            self.generation_start = min(start, offset)
            self.durable_end = self._noted_high_watermark = start
            # Recorded corruption stays on record until the damaged bytes are deleted.
            self._checkpoint.save(durable_end=start, high_watermark=start, is_cut=True)
            self._segments.empty(start, asides)
            self.producers = Producers(offset)
            self.last_epoch = None
            self._epochs.forget_all()
            self._producer_files.forget_from(0)
            self._checkpoint.begin_anew(offset)
            self.durable_end = self._noted_high_watermark = offset
            self._segments.begin(offset)
            self._segments.may_have_gaps = False

    def skip_to(self, offset: int) -> None:
        """As `restart_at` for an empty log. If it never had a batch, the writes are postponed."""
        if (
            not self.options.postpones_files
            or self.epochs.latest is not None
            or self.failure
            or self.corruption
        ):
            self.restart_at(offset)
            return
        self.generation, self.generation_start = self.generation + 1, self.log_start
        self._checkpoint.mark_in_use()
        self._segments.move_to(offset, lambda: self._checkpoint.begin_anew(offset, may_wait=True))
        self._segments.may_have_gaps = False
        self.log_start = self.log_end = self.durable_end = self._noted_high_watermark = offset
        self._append_after = self.postponed.added
        self.producers = Producers(offset)

    def drop_asides(self, *, is_in_sync: bool, rescue: Rescue | None = None) -> None:
        """Delete the segments that were set aside after damage, once this log has grown past them. Raises
        OSError.
        """
        if self.has_asides and self.corruption is None:
            self.has_asides = drop_asides(
                self._files, self.directory, self.durable_end, is_in_sync=is_in_sync, rescue=rescue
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
        if log_start == self.log_start and not is_all and not self._segments.has_segments_below(log_start):
            return
        self.check_writable()
        if (
            is_all and self.options.postpones_files
        ):  # the producers are stored before a start can drop their batches
            self._seal_last_segment()
        with self.safely():
            if log_start > self.log_start:
                self._save_checkpoint(log_start=log_start)
            self._segments.drop_segments_below(log_start)
            if is_all and not self.options.postpones_files:
                self._seal_last_segment()  # on a full disk, the next `retain` does it
                self._segments.drop_segments_below(log_start)
            if not self.size_bytes:
                self.last_epoch = None  # the last batch was deleted, and a restart would find none either
            self._epochs.cut_before(log_start)

    def trim_segments(self, end: int) -> None:
        """Delete the segments that have only records below this offset. Raises as `trim`."""
        ends = (info.next_offset for info in self.segments() if info.next_offset <= end)
        self.trim(max(ends, default=self.log_start))

    def redate(self, wrong_ms: range, now_ms: int) -> None:
        """Set the modification time to `now_ms` for segment files whose time is in `wrong_ms`. Raises
        OSError.
        """
        for segment in self._segments.as_list():
            if self._files.written_ms(segment.path) in wrong_ms:
                self._files.set_written_ms(segment.path, now_ms)

    def seal_if_ahead(self, now_ms: int) -> None:
        """Seal the last segment if a clock that was far ahead has begun it. Its age would never seal it, and
        so it would keep later records too (rule 35). Raises StorageFailed.
        """
        last = self._segments.last
        is_intact = self.failure is None and self.corruption is None
        if is_intact and last.knows_first_timestamp and is_far_ahead(last.first_timestamp(), now_ms):
            self._seal_last_segment()

    def retain(
        self, now_ms: int, below: int, is_needed: IsNeeded = nothing_needed, uptime: Uptime | None = None
    ) -> None:
        """Apply the retention below offset `below`, the high watermark (rule 35). Without `uptime`, a segment
        that is dated ahead stays until its date. Raises as `trim`.
        """
        options = self.options
        if options.retention_ms is None and options.retention_bytes is None:
            if self.failure is None and self.corruption is None:
                self.trim(self.log_start)  # completes what was impossible on a full disk
            return
        self.check_writable()
        with self.safely():
            start = self._segments.log_start_after_retention(
                self.log_start, options, now_ms, below, is_needed, uptime=uptime
            )
        self.trim(start)

    def has_outlived_segment(self, now_ms: int) -> bool:
        """Whether the first segment began more than `segment_ms` ago, and so takes no further record.

        An owner that trims its log itself then appends again what it needs, and trims the rest. That removes
        the segment's file, with all that was obsolete in it (rule H7). Raises StorageFailed, CorruptBatch.
        """
        span_ms = self.options.segment_ms
        if span_ms is None or self.log_start == self.log_end:
            return False
        first = next(each for each in self._segments.as_list() if each.next_offset > self.log_start)
        with self.safely():
            began_ms = self._segments.plausible_ms(first, self._segments.first_timestamp, now_ms)
        return began_ms is not None and now_ms - began_ms > span_ms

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
                with self.safely():
                    self._catch_up()
                    last = self._segments.last
                    last.release_prepared()
                    self._sync(last)
                    self._catch_up()
                    last.flush_indexes()
                    self._saving_producers()()
                    clean = CleanClose(broker_epoch, last.base_offset, last.size_bytes, self.last_epoch)
                    self._save_checkpoint(clean=clean)
        finally:
            self.leave()

    def rest(self) -> None:
        """Close the files that are not needed now, to free their descriptors. A file with unsynced bytes
        keeps its own, since only that is sure to learn of a failed write (rule 40).
        """
        if self.failure is None and self.corruption is None:
            self._segments.rest(keeps_last=self.is_dirty)

    def leave(self) -> None:
        """Do the postponed writes as far as the disk allows, and `abandon` the log."""
        try:
            with suppress(OSError):  # the next start finds what a crash would have left
                self.postponed.catch_up()
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Close the files without any mark, as a crash would."""
        self.postponed.drop()
        self._segments.close()
