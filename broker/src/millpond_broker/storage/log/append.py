"""Appends batches to a log, as a leader or as a follower. Either all batches of a call are written or none.

An append only writes to the page cache; `durability` syncs it.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from millpond.wire.errors import (
    Outcome,
    RecordTooLarge,
    StorageFailed,
    StorageFull,
    UnsupportedFormat,
)
from millpond.wire.records.batch import Batch
from millpond.wire.records.frame import pack_frame
from millpond.wire.records.header import CRC_START, FRONT_LAYOUT, BatchHeader, new_header
from millpond_broker.storage.files import (
    BUFFERS_PER_WRITE_MAX,
    DISK_FULL,
    Buffer,
)
from millpond_broker.storage.log.durability import LogDurability
from millpond_broker.storage.log.state import WrittenBytes
from millpond_broker.storage.preallocation import FILLER, PAGE_BYTES, Demand
from millpond_broker.storage.replica import PushedBatches
from millpond_broker.storage.scan import UNCOUNTED_BYTES, LogDamaged
from millpond_broker.storage.segment import APPEND_BYTES_MAX, RELATIVE_OFFSET_MAX
from millpond_broker.storage.segments import Appended

LAST_APPEND_BYTES_MAX: Final = 16 << 10
"""The largest write that is kept as `Log.last_append`. Copying a larger one would cost more than rereading
it.
"""
JOURNALED_BYTES_MAX: Final = 16 << 10
"""A log with more unsynced bytes syncs its own file, since the journal would write them twice (rule 72)."""


class LogAppend(LogDurability):
    """The methods of `Log` that append."""

    def append(self, batches: Sequence[Batch], leader_epoch: int) -> Appended:
        """Append the batches in one write, under `leader_epoch`. The caller has validated them. They are
        durable once a sync has confirmed the returned `next_offset`.

        Either all or none are appended. After StorageFull, none is in the log, and unless the error's outcome
        is unknown, a crash brings none back. Raises StorageFailed or CorruptBatch if the log does not accept
        appends.
        """
        if self.failure or self.corruption:
            self.check_writable()
        # The offsets of records that were lost at the end of the log are not assigned again.
        base_offset = self._checkpoint.current.next_offset_min
        if base_offset < self.log_end:  # noqa: PLR1730 - saves a call
            base_offset = self.log_end
        offset = base_offset
        headers: list[BatchHeader] = []
        added_bytes = 0
        for given, _ in batches:
            # The log sets the base offset and the leader epoch. The fields after them are the producer's.
            headers.append(new_header((offset, given.batch_length, leader_epoch, *given[3:])))
            offset += given.last_offset_delta + 1
            added_bytes += UNCOUNTED_BYTES + given.batch_length
        self._before_append(headers, offset, added_bytes, has_gaps=base_offset > self.log_end)
        buffers: list[Buffer] = []
        last_append: list[WrittenBytes] = []
        position = self._segments.last.size_bytes
        for index, header in enumerate(headers):
            # Only the front of the header has changed. The rest of a large batch is not copied.
            front = FRONT_LAYOUT.pack(*header[:5])
            front = pack_frame(front, self.durable_end, header.base_offset) + front
            if added_bytes > LAST_APPEND_BYTES_MAX:
                buffers += (front, memoryview(batches[index].data)[CRC_START:])
            else:
                framed = front + batches[index].data[CRC_START:]
                buffers.append(framed)
                last_append.append((header.base_offset, header.next_offset, position, framed))
                position += len(framed)
        self._write_batches(headers, buffers, added_bytes)
        self.last_append = last_append
        if (self._checkpoint.current.compacted_to or 0) > base_offset:
            # This replica leads although it has not copied all that an earlier leader had compacted. Its own
            # records are not compacted.
            self._checkpoint.assume_compacted_to(base_offset)
        return Appended(base_offset, offset)

    def prepare_replica(self, pushed: PushedBatches) -> bool:
        """Begin the postponed writes that must be durable before these batches are. Return whether all such
        writes are done, so that `append_replica` would not wait for the disk. Raises as `append_replica`.
        """
        has_gaps = pushed.has_gaps or pushed.bounds.base_offset > self.log_end
        if has_gaps or pushed.headers[-1].leader_epoch != self.last_epoch:
            self.check_writable()
            with self.safely():
                self._announce(pushed.headers, has_gaps=has_gaps)
        done = self.postponed.done
        return done >= self._append_after and done >= self._copy_after

    def append_replica(self, pushed: PushedBatches) -> Appended:
        """Append a leader's batches unchanged in one write, with their offsets, their leader epochs, and the
        gaps before them that compaction left. `core.replication.follower` has checked that they begin at or
        after the log end, and that their epochs do not decrease.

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
        if self._append_after < self._copy_after:  # noqa: PLR1730 - saves a call
            self._append_after = self._copy_after
        self._before_append(pushed.headers, next_offset, pushed.size_bytes, has_gaps=has_gaps)
        self._write_batches(pushed.headers, pushed.framed(self.durable_end), pushed.size_bytes)
        return Appended(base_offset, next_offset)

    def _before_append(
        self, headers: Sequence[BatchHeader], next_offset: int, added_bytes: int, *, has_gaps: bool
    ) -> None:
        """Make the log ready for these batches: roll a new segment if needed, write what must be on disk
        before them, and preallocate space. Every error says that the batches were not written.
        """
        if added_bytes > APPEND_BYTES_MAX:
            raise RecordTooLarge(size_bytes=added_bytes, limit_bytes=APPEND_BYTES_MAX)
        if self.postponed.done < self._full_until:
            # Wake the background writer: a write before the awaited sync may have lacked room, and needs
            # another try.
            self.postponed.on_added()
            raise StorageFull(path=str(self.directory))
        try:
            try:
                last = self._segments.last
                if last.open_file is None:
                    last.open()
                if self._checkpoint.current.clean is not None:
                    self._checkpoint.mark_in_use()
                if last.is_full(headers, next_offset, added_bytes, self.options):
                    # While many segments wait for the disk, the last one grows past its size (rule 70).
                    keeps_growing = self._segments.is_far_behind and last.can_grow(next_offset)
                    if not keeps_growing:
                        self._roll()
                is_same_epoch = headers[-1].leader_epoch == self.last_epoch == self._epochs.current.latest
                if has_gaps or not is_same_epoch:
                    self._announce(headers, has_gaps=has_gaps)
                if self.postponed.done < self._append_after:
                    self.postponed.catch_up()
                self._demand.appended_bytes += added_bytes
                last = self._segments.last  # a new one, if the log has rolled
                syncs_min = self.options.preallocate_after_syncs
                wants_space = syncs_min is not None and self._demand.syncs >= syncs_min
                if wants_space and last.size_bytes + added_bytes > last.preallocated_to:
                    self._preallocate(last.size_bytes + added_bytes)
            except (LogDamaged, OSError) as error:
                self.raise_translated(error)
        except StorageFailed as error:
            raise StorageFailed(path=error.path, reason=error.reason, outcome=Outcome.NOT_WRITTEN) from error

    def _preallocate(self, needed_to: int) -> None:
        """Preallocate space beyond position `needed_to` of the last segment, if the recent syncs call for
        it.
        """
        if size_bytes := self._demand.take_bytes():
            end = needed_to + size_bytes
            end += -end % PAGE_BYTES  # up to a whole page
            self._segments.last.preallocate(min(end, self.options.segment_bytes))

    def release_idle_space(self) -> None:
        """Free the preallocated space if nothing was appended since the last call. A crash may undo that.
        Raises StorageFailed, StorageFull.
        """
        if self._idle_at == self.log_end and self._is_writable:
            self._demand = Demand()
            with self.safely():
                self._segments.last.release_preallocated()
        self._idle_at = self.log_end

    def _announce(self, headers: Sequence[BatchHeader], *, has_gaps: bool) -> None:
        """Record what recovery must know if it finds these batches: their leader epochs, and that gaps are
        not damage (rules 1 and 41).

        If the batches are not written after all, the next startup or the next append of another epoch removes
        their epoch. Raises OSError.
        """
        before = self.postponed.added
        # A log that postpones its files records a new epoch after the batches, since recovery adds missing
        # epochs. Only a wrong entry has to go first.
        if not self.options.postpones_files or self._epochs.is_wrong_for(self.log_end, headers):
            self._epochs.begin(self.log_end, headers)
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
            outcome = self._take_back_write(headers, buffers, added_bytes, written)
            raise StorageFull(path=str(self.directory), outcome=outcome)
        try:
            if self._unsynced is not None:
                if self.options.postpones_files and len(self._unsynced) + written <= JOURNALED_BYTES_MAX:
                    self._unsynced += b"".join(buffers)
                else:
                    self._unsynced = None
            for header in headers:
                last.note(header)
                self.producers.observe(header)
            self._unsaved_batches += len(headers)
            if self.producers.keys.count:
                self.producers.keys.keep_latest(self.options.idempotency_keys_max)
            self.last_epoch = headers[-1].leader_epoch
            if self.last_epoch != self._epochs.current.latest:
                self._epochs.begin_unsaved(self.log_end, headers)
        except BaseException as error:  # the state is half updated until `reopen` truncates; re-raised
            self.fail(OSError(errno.EINTR, f"interrupted in an append: {error!r}"))
            raise
        finally:
            self.log_end = last.next_offset
        assert self.log_start <= self.durable_end < self.log_end, "appended records are not durable yet"

    def _take_back_write(
        self, headers: Sequence[BatchHeader], buffers: Sequence[Buffer], added_bytes: int, written: int
    ) -> Outcome:
        """Remove a partial write after a full disk. Return UNKNOWN if a power loss could still bring a
        whole batch back, and otherwise NOT_WRITTEN (rule 70).
        """
        if not self.options.postpones_files:
            self._undo_partial_write()  # durable immediately
            return Outcome.NOT_WRITTEN
        # After an error, `written` is 0 even if earlier system calls of a long write have succeeded.
        if not written and len(buffers) <= BUFFERS_PER_WRITE_MAX:
            return Outcome.NOT_WRITTEN
        # A part of one batch is invalid, unless its missing end happens to equal the preallocated space
        # there.
        last = self._segments.last
        is_in_preallocated_space = last.preallocated_to >= last.size_bytes + added_bytes
        may_be_completed = is_in_preallocated_space and buffers[-1][-1:] == FILLER
        self._undo_partial_write()
        if len(headers) > 1 or may_be_completed:
            return Outcome.UNKNOWN
        return Outcome.NOT_WRITTEN

    def _undo_partial_write(self) -> None:
        """Truncate a partial write from the last segment. Nothing is appended until that is durable, or a
        power loss could mix the bytes of that write with those of later batches (rule 70).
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
        """Make `_undo_partial_write`'s truncation durable. This may run in any thread, so it uses its own
        descriptor, which the owner cannot close. It confirms no records.
        """
        if self._files.exists(path):  # the log's own next sync reports a missing file
            with closing(self._files.open(path)) as file:
                try:
                    file.sync()
                except OSError as error:  # even a full disk has lost pages if a sync reports it
                    raise OSError(errno.EIO, str(error)) from error
