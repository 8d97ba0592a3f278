"""One partition's log: it appends, syncs, reads, truncates, trims and compacts batches in one directory.

A log has one *owner* at a time: an event loop, or the thread that holds the partition's lock. Only the
blocking sync of a `PendingSync`, the `postponed` writes and cold reads may run elsewhere. The invariants are:

    log_start <= durable_end <= log_end
    a segment is sealed by a sync before anything in its successor is reported as durable
    what was reported as durable was confirmed by a sync that returned without an error

With the option `postpones_files`, only a truncation and `close` are durable when they return (rule 70).

This file opens and closes a `Log`. Its other methods are in one base class per job:

    state        the fields, their invariants, failure and corruption; start here
    append       writes batches to the page cache
    durability   syncs, checkpoints, and sealing segments
    read         reads by offset and by timestamp
    truncation   removes batches from the end
    retention    removes batches from the start
    compaction   removes records that later ones have replaced

In a broker, the owner is `replication.partition` with the other modules of `replication`. In an embedded
queue, it is `millpond.embedded.partition`. Both open their logs with `missing.open_log`.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Self

from millpond.wire.errors import (
    StorageFailed,
    StorageFull,
)
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage.checkpoint import CleanClose
from millpond_broker.storage.cleaning_planner import CleaningPlanner
from millpond_broker.storage.files import (
    DISK_FULL,
    Files,
)
from millpond_broker.storage.group_commit import PendingSync
from millpond_broker.storage.log.append import LogAppend
from millpond_broker.storage.log.compaction import LogCompaction
from millpond_broker.storage.log.read import LogRead
from millpond_broker.storage.log.retention import LogRetention
from millpond_broker.storage.log.truncation import LogTruncation
from millpond_broker.storage.options import LogOptions
from millpond_broker.storage.reading import LogReader
from millpond_broker.storage.segments import Appended

__all__ = ["Appended", "Log", "LogOptions", "PendingSync"]


class Log(LogAppend, LogRead, LogTruncation, LogRetention, LogCompaction):
    """A partition's log in one directory."""

    def __init__(
        self,
        files: Files,
        directory: Path,
        partition: TopicPartition,
        options: LogOptions,
        *,
        shares_sync: bool = False,
    ) -> None:
        """Open the log in an existing directory. Use `open`, which creates it and translates errors."""
        super().__init__(files, directory, partition, options, shares_sync=shares_sync)
        self._reader = LogReader(self._segments, self, self._readable_range)
        self._planner = CleaningPlanner(self, self._segments, self._seal_last_segment)

    @classmethod
    def open(
        cls,
        files: Files,
        directory: Path,
        partition: TopicPartition,
        options: LogOptions,
        *,
        shares_sync: bool = False,
    ) -> Self:
        """Open the log in `directory`, creating it if it is missing. `recovery` repairs it after a crash.

        Everything below the log end is durable when this returns, or with `shares_sync`, once the caller has
        synced the file system. Raises UnsupportedFormat, StorageFull, StorageFailed, and CorruptBatch if not
        even the part before the damage can be opened.
        """
        try:
            if not files.exists(directory):
                files.make_directory(directory)
                if not shares_sync:
                    files.sync_directory(directory.parent)
            return cls(files, directory, partition, options, shares_sync=shares_sync)
        except OSError as error:
            if error.errno in DISK_FULL:
                raise StorageFull(path=str(directory)) from error
            raise StorageFailed(path=str(directory), reason=str(error)) from error

    def close(self, broker_epoch: int) -> None:
        """Make everything durable and mark the log as complete under `broker_epoch`, so the next startup need
        not verify it.

        A corrupt or failed log is closed without the marker. Raises StorageFailed, StorageFull; the files are
        closed in any case, and the next startup verifies the log.
        """
        assert not self._segments.is_checked_out, "all syncs are answered before a log is closed"
        checkpoint = self._checkpoint.current
        has_mark = checkpoint.clean is not None and checkpoint.clean.broker_epoch == broker_epoch
        try:
            is_up_to_date = has_mark and checkpoint.high_watermark == self.high_watermark
            if self._is_writable and not is_up_to_date:
                with self.safely():
                    self._catch_up()
                    last = self._segments.last
                    last.release_preallocated()
                    self._sync(last)
                    self._catch_up()  # the sync may have sealed segments, which adds writes
                    last.flush_indexes()
                    save_producers = self._saving_producers()
                    save_producers()
                    clean = CleanClose(broker_epoch, last.base_offset, last.size_bytes, self.last_epoch)
                    self._save_checkpoint(clean=clean)
        finally:
            self.leave()

    def leave(self) -> None:
        """Close the log without the clean-close marker, after doing the postponed writes as far as the
        disk allows.
        """
        try:
            with suppress(OSError):  # the next startup finds what a crash would have left
                self.postponed.catch_up()
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Close the files without any marker, and drop the postponed writes, as a crash would."""
        self.postponed.drop()
        self._segments.close()
