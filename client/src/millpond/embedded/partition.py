"""One log of an embedded queue, with the lock under which threads share it. All logs of a queue are used
through this class, also those of committed offsets, progress and dead letters.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final, NamedTuple

from millpond._core.consumer.record_batch import PackedBatch
from millpond.wire.errors import CorruptBatch, OffsetOutOfRange, Outcome, OutOfOrderSequence, StorageFailed
from millpond.wire.records.batch import Batch, decode_batch
from millpond.wire.records.record import Record
from millpond_broker.storage.cleaning import CleaningJob, CleaningReport, Pace, clean
from millpond_broker.storage.files import Files
from millpond_broker.storage.log import Log
from millpond_broker.storage.replacing import remove_outputs
from millpond_broker.storage.scan import LogDamaged, StoredBatch

LEADER_EPOCH: Final = 0
"""A log without replicas never changes its leader."""

RawRecord = Record[bytes | None, bytes | None]
"""A record whose key and value have not been deserialized."""


class PendingAppend(NamedTuple):
    """A ticket for an append that may not be durable yet, which its caller passes to `Commits.wait`.

    It has the append's offsets, and the log's `generation` at that time. A failed sync truncates the log and
    begins a new generation.
    """

    partition: Partition
    generation: int
    base_offset: int
    next_offset: int


class Partition:
    """A log that several threads use. `lock` is held for every use of the log, but not during a sync."""

    def __init__(self, log: Log, *, waits_for_sync: bool) -> None:
        self.log = log
        self.lock = threading.Lock()
        self.waits_for_sync = waits_for_sync
        """Whether appends are acknowledged only once they are durable, as with flush="commit"."""

    @property
    def readable_end(self) -> int:
        """The offset up to which consumers can read. With flush="commit" records must be durable first.

        After a failed sync, this is the end of the last successful one.
        """
        log = self.log
        return log.durable_end if self.waits_for_sync or log.failure is not None else log.log_end

    def has_outlived_segment(self, now_ms: int) -> bool:
        """As `Log.has_outlived_segment`, but False if the log has failed or is corrupt."""
        with self.lock:
            is_intact = self.log.failure is None and self.log.corruption is None
            return is_intact and self.log.has_outlived_segment(now_ms)

    def bounds(self) -> tuple[int, int]:
        """(log start, log end), read under the lock so that they are consistent."""
        with self.lock:
            return self.log.log_start, self.log.log_end

    def offset_at(self, timestamp: int) -> int:
        """Return the offset of the first record from `timestamp` on, or else the log end."""
        with self.lock:
            found = self.log.find_time(timestamp)
            return self.log.log_end if found is None else found[0]

    def end_of_earlier(self, timestamp: int) -> int:
        """Return an offset from which no readable record is older than `timestamp`."""
        below = self.readable_end
        while True:
            with self.lock:
                found = self.log.end_of_earlier(timestamp, below)
            if isinstance(found, int):
                return found
            found.run()
            with self.lock:
                if not found.adopt():
                    return below

    def check_takes_appends(self) -> None:
        """Raise CorruptBatch or StorageFailed if the log accepts no appends.

        After a failed sync, the log is reopened first, without the records that were never confirmed (rule
        40).
        """
        with self.lock:
            self.ensure_writable()

    def ensure_writable(self) -> None:
        """As `check_takes_appends`, for a caller that holds the lock."""
        if self.log.failure is not None and self.waits_for_sync:
            try:
                self.log.reopen()
            except StorageFailed as error:
                raise StorageFailed(
                    path=error.path, reason=error.reason, outcome=Outcome.NOT_WRITTEN
                ) from error
        self.log.check_writable()

    def append(self, batches: Sequence[Batch]) -> PendingAppend:
        """Append batches. The caller must wait for the ticket. Raises the errors of `Log.append`."""
        with self.lock:
            return self.append_locked(batches)

    def append_locked(self, batches: Sequence[Batch]) -> PendingAppend:
        """As `append`, for a caller that holds the lock."""
        self.ensure_writable()
        appended = self.log.append(batches, LEADER_EPOCH)
        return PendingAppend(self, self.log.generation, *appended)

    def append_once(self, batch: Batch) -> PendingAppend | None:
        """Append a batch with a sequence number; return None if the log has it already. The caller must wait
        for the ticket. Raises the errors of `append`.
        """
        with self.lock:
            self.ensure_writable()
            try:
                if self.log.producers.check(batch.header) is not None:
                    return None
            except OutOfOrderSequence as error:
                if error.sequence < error.expected:
                    return None
            appended = self.log.append([batch], LEADER_EPOCH)
            return PendingAppend(self, self.log.generation, *appended)

    def all_appended(self) -> PendingAppend:
        """A ticket for all appends so far."""
        with self.lock:
            return PendingAppend(self, self.log.generation, self.log.log_start, self.log.log_end)

    def read(self, offset: int, bytes_max: int) -> list[RawRecord]:
        """Read a few batches of records from `offset` on. The result is empty at the readable end.

        Raises the errors of `Log.read`, and CorruptBatch for a batch with a valid checksum but invalid
        columns.
        """
        records: list[RawRecord] = []
        position = offset
        while not records:  # compaction may leave batches without records, or without any from here on
            with self.lock:
                stored = self.log.read(position, bytes_max, self.readable_end)
            if not stored:
                break
            records = self._decode_records(stored)
            position = stored[-1].batch.header.next_offset
            if records and records[0].offset < offset:
                records = [record for record in records if record.offset >= offset]
        return records

    def read_remaining(self, offset: int, bytes_max: int) -> list[RawRecord]:
        """As `read`, but from the log start if that is later."""
        while True:
            try:
                return self.read(offset, bytes_max)
            except OffsetOutOfRange:
                if offset >= (start := self.bounds()[0]):
                    raise
                offset = start

    def read_packed(self, offset: int, bytes_max: int) -> list[PackedBatch]:
        """Read a few whole batches from `offset`, or from a later log start. Raises as `read`."""
        with self.lock:
            stored = self.log.read(max(offset, self.log.log_start), bytes_max, self.readable_end)
        return [PackedBatch(self.log.partition, item.batch) for item in stored]

    def clean(self, files: Files, job: CleaningJob, pace: Pace) -> None:
        """Run a compaction or removal that the log has planned, while other threads go on using the log.
        Raises OSError, and the errors of an append.
        """
        log = self.log
        try:
            for result in clean(files, job, pace):
                with self.lock:
                    if not log.is_current(job, self.readable_end):
                        return
                    if isinstance(result, CleaningReport):
                        log.note_cleaned(result)
                    elif not log.put_cleaned(job, result):
                        return
        except FileNotFoundError:
            pass  # retention has deleted a segment meanwhile
        except LogDamaged as found:
            # Read the damaged batch through the log, so that the log finds the damage too and remembers it.
            with self.lock:
                log.read_framed(max(found.offset, log.first_offset), 1, log.log_end)
        finally:
            remove_outputs(files, log.directory)

    def _decode_records(self, stored: Sequence[StoredBatch]) -> list[RawRecord]:
        topic, number = self.log.partition
        records: list[RawRecord] = []
        for item in stored:
            try:
                records += decode_batch(item.batch).records(topic, number)
            except CorruptBatch as error:
                if records:
                    break  # return these first; the next read begins at the damaged batch
                base_offset = item.batch.header.base_offset
                reason = f"{topic}-{number}: {error.reason}"
                raise CorruptBatch(reason=reason, offset=base_offset) from error
        return records
