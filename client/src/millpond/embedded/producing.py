"""Produces to a queue that another process may have open: `millpond.embedded.producer`.

A producer never touches the queue's logs. It writes to files of its own, from which `spool` takes the records
in.
"""

from __future__ import annotations

import errno
import os
import secrets
import threading
import time
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime, tzinfo
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from millpond._core.schedule_times import when_of
from millpond.embedded.columns import Column, Pair, columns_of
from millpond.embedded.queue import Queue
from millpond.embedded.sending import HeadersLike, SendOptions, at_once, later
from millpond.embedded.settings import Settings, stored_settings
from millpond.embedded.shield import Shield
from millpond.embedded.spool import DIRECTORY, MORE_DIRECTORY, framed
from millpond.wire.companions import Priority
from millpond.wire.durations import Duration
from millpond.wire.errors import (
    ClientClosed,
    DirectoryInUse,
    OperationTimeout,
    Outcome,
    StorageFailed,
    StorageFull,
)
from millpond.wire.records import batch as wire
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.storage.files import DISK_FULL, File, Files, OsFiles

FILE_BYTES_MAX: Final = 16 << 20
"""After this size, a producer begins another file, so that the queue can remove the first one."""
LOCKED_SECONDS_MAX: Final = 10.0
"""How long to wait for a lock. Locks are only held for one write, or to remove a file."""
PRODUCER_ID_BITS: Final = 62


def producer(path: str | os.PathLike[str], *, files: Files | None = None) -> Producer:
    """Create a producer for an embedded queue, even if another process has it open.

    Args:
        path: The queue's directory. If there is no queue yet, one is created with the defaults of
            `millpond.embedded.open`.
        files: A replacement file system, for tests.

    Raises:
        NotADataDirectory: The directory contains unrelated files, or its identity file is corrupt.
        InvalidConfig: The queue cannot be created with the default settings.
        StorageFull: The disk is full.
        StorageFailed: The disk failed.
    """
    files = files or OsFiles()
    home = Path(path).absolute()
    deadline = time.monotonic() + LOCKED_SECONDS_MAX
    while (settings := stored_settings(files, home)) is None:
        try:
            Queue(files, home, None, TopicConfig(retention_ms=None)).close()
        except DirectoryInUse:  # another process is creating the queue
            if time.monotonic() > deadline:
                raise
            time.sleep(0.01)
    _make_directory(files, home / DIRECTORY)
    return Producer(files, home, settings, bytes_max=TopicConfig().record_bytes_max)


def _make_directory(files: Files, directory: Path) -> None:
    if not files.exists(directory):
        with suppress(FileExistsError):
            files.make_directory(directory)
        files.sync_directory(directory.parent)


class Producer:
    """A producer for an embedded queue, returned by `millpond.embedded.producer`.

    It works even while another process has the queue open: it writes records to spool files, which the queue
    then imports. The maximum record size is 1 MiB.

    All methods are thread-safe. They raise `ClientClosed` after `close`, and `ForkedClient` in a forked child
    process.
    """

    def __init__(self, files: Files, path: Path, settings: Settings, *, bytes_max: int) -> None:
        self.path = path
        is_synced = settings.flush == "commit"
        self._plain = _SpoolWriter(files, path / DIRECTORY, is_synced=is_synced)
        """For records of normal priority."""
        self._more = _SpoolWriter(files, path / MORE_DIRECTORY, is_synced=is_synced)
        """For priority and scheduled records. They have a directory of their own, which earlier versions
        ignore.
        """
        self._partitions = settings.partitions
        self._bytes_max = bytes_max
        self._turn = threading.Lock()
        self._next_keyless = secrets.randbelow(settings.partitions)
        self._is_closed = False
        self._shield = Shield("producer")

    def produce(
        self,
        key: bytes | None,
        value: bytes | None,
        *,
        priority: Priority | None = None,
        ttl: Duration | None = None,
        headers: HeadersLike | None = None,
    ) -> None:
        """Add one record to the queue.

        The record is on disk when this returns, unless the queue uses `flush="interval"`. Consumers and
        workers receive it shortly afterward. Its offset is not known yet, so nothing is returned.

        Args:
            key: The record's key. Records with the same key go to the same partition, in order. With None,
                the record can go to any partition.
            value: The record's value. None writes a tombstone.
            priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`. None means `"normal"`.
                Every other priority has one separate partition.
            ttl: Seconds after which workers no longer process the message. None means no expiry.
            headers: Header names with `bytes` values, as a mapping or as pairs.

        Raises:
            TypeError: A key or value is not `bytes` or None.
            RecordTooLarge: A record exceeds 1 MiB.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            OperationTimeout: The producer's spool file stayed locked for 10 seconds.
        """
        self._shield.run(self._produce, [(key, value)], at_once(priority, ttl, headers))

    def produce_many(
        self,
        pairs: Iterable[Pair],
        *,
        priority: Priority | None = None,
        ttl: Duration | None = None,
        headers: HeadersLike | None = None,
    ) -> None:
        """Add several records atomically, with a single disk sync.

        Either all records are added or none are. The options apply to every record.

        Args:
            pairs: The records, as `(key, value)` tuples of `bytes` or None.
            priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`. None means `"normal"`.
                Every other priority has one separate partition.
            ttl: Seconds after which workers no longer process the messages. None means no expiry.
            headers: Headers for every record, as a mapping or as pairs of names and `bytes` values.

        Raises:
            TypeError: A key or value is not `bytes` or None.
            RecordTooLarge: A record exceeds 1 MiB.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            OperationTimeout: The producer's spool file stayed locked for 10 seconds.
        """
        taken = list(pairs)
        self._shield.run(self._produce, taken, at_once(priority, ttl, headers))

    def schedule(
        self,
        key: bytes | None,
        value: bytes | None,
        *,
        delay: Duration | None = None,
        at: int | datetime | None = None,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str | tzinfo = "UTC",
        id: str | None = None,  # noqa: A002 - as on a cluster
        priority: Priority | None = None,
        ttl: Duration | None = None,
        headers: HeadersLike | None = None,
    ) -> None:
        """Schedule a record to be added to the queue later, exactly once.

        Pass exactly one of `delay`, `at`, `cron` and `every`. When this returns, the scheduled record is as
        durable as a produced one. Once due, it is added when a reader polls, or when the queue is opened,
        backed up or closed.

        Args:
            key: The record's key. Records with the same key go to the same partition, in order. With None,
                the record can go to any partition.
            value: The record's value. None writes a tombstone.
            delay: Seconds from now until the record is due.
            at: When the record is due, as a timezone-aware `datetime` or in milliseconds since the Unix
                epoch. A time in the past means now.
            cron: A five-field cron expression, or a name such as `"@daily"`. The record repeats until it is
                cancelled, and missed runs are replaced by a single run. Requires `id`.
            every: Like `cron`, but repeats at every multiple of this many seconds (at least 1) since the Unix
                epoch. Requires `id`.
            timezone: The time zone for `cron`, as a name or a `ZoneInfo`.
            id: A name of up to 200 bytes, for `Queue.cancel` and `Queue.find_scheduled`. An existing
                scheduled record with this ID is replaced.
            priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`. None means `"normal"`.
                Every other priority has one separate partition.
            ttl: Seconds after which workers no longer process the message, counted from when it is due. None
                means no expiry.
            headers: Header names with `bytes` values, as a mapping or as pairs.

        Raises:
            TypeError: The key or value is not `bytes` or None, the call does not have exactly one of `delay`,
                `at`, `cron` and `every`, or a recurring record has no `id`.
            ValueError: A time or the `id` is invalid, or the record would be due in more than ten years.
            InvalidRequest: The cron expression or time zone is invalid.
            RecordTooLarge: A record exceeds 1 MiB.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            OperationTimeout: The producer's spool file stayed locked for 10 seconds.
        """
        when = when_of(delay=delay, at=at, cron=cron, every=every, timezone=timezone, ttl=ttl)
        self._shield.run(self._produce, [(key, value)], later(when, id, priority, headers))

    def _produce(self, pairs: Sequence[Pair], way: SendOptions) -> None:
        with self._turn:
            if self._is_closed:
                raise ClientClosed(what="producer")
            self._next_keyless = (self._next_keyless + 1) % self._partitions
            columns = columns_of(pairs, self._next_keyless, self._partitions, self._bytes_max, way)
            if columns:
                (self._plain if way.place is None else self._more).write(columns)

    def close(self) -> None:
        """Close the producer's spool files.

        There is nothing to flush, because all records are already written. Closing again does nothing.
        """
        self._shield.run(self._close)
        self._shield.join(LOCKED_SECONDS_MAX)

    def _close(self) -> None:
        with self._turn:
            if not self._is_closed:
                self._is_closed = True
                self._plain.close()
                self._more.close()
                self._shield.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class _SpoolWriter:
    """Writes one producer's records to its files in one spool directory."""

    def __init__(self, files: Files, directory: Path, *, is_synced: bool) -> None:
        self._files = files
        self._directory = directory
        self._is_synced = is_synced
        self._writer = uuid.uuid4().hex
        self._number = 0
        self._file: File | None = None
        self._producer_id = 0
        self._sequences: dict[int, int] = {}
        """The next sequence number of each partition, in this file."""

    def write(self, columns: dict[int, Column]) -> None:
        """Add all records or none, as durably as the queue's own. Raises StorageFull, StorageFailed."""
        try:
            if self._file is None:
                _make_directory(self._files, self._directory)
            with self._locked_file() as file:
                self._write(file, columns)
        except OSError as error:
            if error.errno in DISK_FULL:
                raise StorageFull(path=str(self._directory)) from error
            raise StorageFailed(path=str(self._directory), reason=str(error)) from error

    def close(self) -> None:
        """Release the file."""
        self._reset_file_state()

    def _write(self, file: File, columns: dict[int, Column]) -> None:
        position = file.size()
        sequences = dict(self._sequences)
        now_ms = time.time_ns() // 1_000_000

        def numbered(partition: int, records: int) -> wire.Producer:
            sequence = sequences.get(partition, 0)
            sequences[partition] = sequence + records
            return wire.Producer(self._producer_id, 0, sequence)

        data = b"".join(
            framed(batch, number)
            for number, column in columns.items()
            for batch in column.batches(now_ms, partial(numbered, number))
        )
        try:
            if file.write_at(position, [data]) != len(data):
                raise OSError(errno.ENOSPC, "short write")
        except OSError as error:
            try:
                file.truncate(position)
            except OSError:
                # The unfinished write stays in the old file, and the queue removes it there.
                self._switch_to_next_file()
            if error.errno in DISK_FULL:
                raise
            outcome = Outcome.NOT_WRITTEN
            raise StorageFailed(path=str(self._directory), reason=str(error), outcome=outcome) from error
        self._sequences = sequences
        if self._is_synced:
            try:
                file.sync()
            except OSError:
                self._switch_to_next_file()  # after a failed sync, the file's content is unknown
                raise
        if position + len(data) > FILE_BYTES_MAX:
            self._switch_to_next_file()

    @contextmanager
    def _locked_file(self) -> Iterator[File]:
        """Lock the current spool file and yield it, opening it anew if the queue has removed it."""
        deadline = time.monotonic() + LOCKED_SECONDS_MAX
        while True:
            path = self._directory / f"{self._writer}-{self._number:06}"
            try:
                lock = self._files.lock(path)
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise OperationTimeout(what=f"locking {path}", timeout=LOCKED_SECONDS_MAX) from None
                time.sleep(0.001)
                continue
            try:
                if self._file is None or not self._file.is_at(path):
                    self._open(path)
                assert self._file is not None, "it was opened"
                yield self._file
            except FileNotFoundError:
                if self._file is not None:
                    raise
                # The queue has removed the file between its creation and the taking of its lock.
                continue
            finally:
                lock.release()
            return

    def _open(self, path: Path) -> None:
        self._reset_file_state()
        self._file = self._files.open(path)
        self._files.sync_directory(self._directory)

    def _reset_file_state(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file = None
        self._sequences = {}
        self._producer_id = secrets.randbits(PRODUCER_ID_BITS)

    def _switch_to_next_file(self) -> None:
        self._number += 1
        self._reset_file_state()
