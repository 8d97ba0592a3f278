"""Copies a queue while it is in use, for `Queue.backup`. The copy is a queue itself, in its own directory.

A later backup to the same directory adds what is new.

No position of a group or worker is ever past the records of the copy, even if copying stops half way:
positions are read before the records, and written after them. The first copy is made in a directory beside
the target, which is renamed when the copy is complete.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Final

from millpond.embedded.commits import Commits
from millpond.embedded.logs import open_log_whole
from millpond.embedded.partition import Partition
from millpond.embedded.settings import store_settings, stored_settings
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import InvalidConfig, NotADataDirectory, StorageFailed, StorageFull
from millpond.wire.ranges import OffsetSet, ranges_of
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.missing import inventory_entry_of
from millpond_broker.storage.reading import Framed
from millpond_broker.storage.replica import parse_push

UNFINISHED: Final = ".unfinished"
"""The suffix of a first copy's directory until the copy is complete."""
_READ_BYTES: Final = 1 << 20


class Source:
    """The logs to back up. `records` returns the logs of messages. `positions` are the logs with the progress
    of groups and workers, and with scheduled messages. Holding `pause` stops scheduled messages and dead
    letters from being produced.
    """

    def __init__(
        self,
        path: Path,
        *,
        records: Callable[[], Sequence[Partition]],
        positions: Sequence[Partition],
        pause: AbstractContextManager[object],
        is_compacted: bool,
    ) -> None:
        self.path = path
        self.records = records
        self.positions = positions
        self.pause = pause
        self.is_compacted = is_compacted


def back_up(files: Files, source: Source, to: Path) -> None:
    """Copy a queue to `to`, or add the new records to an earlier copy. Raises as `Queue.backup`."""
    try:
        _back_up(files, source, to)
    except OSError as error:
        if error.errno in DISK_FULL:
            raise StorageFull(path=str(to)) from error
        raise StorageFailed(path=str(to), reason=str(error)) from error


def _back_up(files: Files, source: Source, to: Path) -> None:
    if to.is_relative_to(source.path):
        raise InvalidConfig(key="to", reason=f"{to} is in the queue itself")
    is_there = files.exists(to)
    is_first = not is_there or stored_settings(files, to) is None
    if is_first and is_there and files.list(to):
        raise NotADataDirectory(path=str(to), reason="it contains other files")
    if source.is_compacted and not is_first:
        raise InvalidConfig(
            key="to", reason=f"{to} has a copy, and a compacted queue needs a new directory for each"
        )
    path = to.with_name(to.name + UNFINISHED) if is_first else to
    with ExitStack() as taken:
        directory = DataDirectory.open(files, path, role="embedded", new_id=uuid.uuid4().hex)
        taken.callback(directory.close)
        _copy_settings(files, source.path, path)
        group_commit = GroupCommit(files, directory.partitions)
        taken.callback(group_commit.close)
        _BackupWriter(files, directory, Commits(group_commit), taken).run(source)
    if is_first:
        if is_there:
            files.copy_permissions(to, path)
            files.remove_directory(to)
        files.rename(path, to)
        files.sync_directory(to.parent)


def _copy_settings(files: Files, source: Path, path: Path) -> None:
    """Bring the copy's settings up to date. Raises NotADataDirectory if it belongs to another queue."""
    settings = stored_settings(files, source)
    found = stored_settings(files, path)
    assert settings is not None, "the queue is open"
    if found is not None and found.topic_id != settings.topic_id:
        raise NotADataDirectory(path=str(path), reason="it has a copy of another queue")
    if found is None or vars(found) != vars(settings):
        store_settings(files, path, settings)


class _BackupWriter:
    """Writes the logs of a backup directory. The `taken` stack closes them."""

    def __init__(self, files: Files, directory: DataDirectory, commits: Commits, taken: ExitStack) -> None:
        self._files = files
        self._directory = directory
        self._commits = commits
        self._taken = taken
        self._inventory = Inventory(files, directory.path)
        self._inventory.begin()

    def run(self, source: Source) -> None:
        """Append the queue's new records and positions to the copy, and trim what the queue has trimmed."""
        positions = [(each, self._open(each, source)) for each in source.positions]
        # Nothing is produced during the pause, so the copy has each scheduled message either as waiting or as
        # produced.
        with source.pause:
            starts = {each: each.bounds()[0] for each in source.positions}
            read = [list(_batches_from(each, copy.log.log_end)) for each, copy in positions]
            ends = {each: each.bounds()[1] for each in source.records()}
        records = [(each, self._open(each, source)) for each in ends]
        for each, copy in records:
            with each.lock:
                first = each.log.first_offset
            # Skip the offsets of deleted records, so that the copy never gives them to new ones.
            if first > copy.log.log_end:
                copy.log.restart_at(first)
            for piece in _batches_from(each, copy.log.log_end, ends[each]):
                copy.log.adopt_compacted(_swept_to(each.log))
                _append(copy, piece)
        self._sync([copy for _, copy in records])
        for (_, copy), pieces in zip(positions, read, strict=True):
            for piece in pieces:
                _append(copy, piece)
        self._sync([copy for _, copy in positions])
        for each, copy in (*records, *positions):
            log = copy.log
            log.trim(min(starts.get(each, each.bounds()[0]), log.log_end))
            self._sweep_like(each, copy)
            log.close(broker_epoch=0)
            self._inventory.note(log.directory.name, inventory_entry_of(log))
        self._inventory.close()

    def _sweep_like(self, partition: Partition, copy: Partition) -> None:
        """Delete from the copy the dead letters that a sweep (see `_letters`) has deleted from the queue."""
        end = _swept_to(partition.log)
        unwanted = OffsetSet(_stored_ranges(copy, end))
        for part in _stored_ranges(partition, end):
            unwanted.discard(*part)
        if unwanted:
            copy.clean(
                self._files, copy.log.plan_removal(unwanted, uuid.uuid4().hex), lambda _size_bytes: None
            )

    def _open(self, partition: Partition, source: Source) -> Partition:
        """Open or create the copy of a log. Raises NotADataDirectory if the copy has diverged from
        the log.
        """
        path = self._directory.partitions / partition.log.directory.name
        log = open_log_whole(self._files, self._inventory, path, partition.log.partition, LogOptions())
        self._taken.callback(log.abandon)
        # The copy of a compacted log starts from scratch. Otherwise keys that were deleted since an
        # unfinished attempt could come back.
        if source.is_compacted and log.log_end:
            log.restart_at(0)
        if not _is_continuation_of(partition, log):
            reason = "it has records that the queue does not have; use a new directory"
            raise NotADataDirectory(path=str(self._directory.path), reason=reason)
        return Partition(log, waits_for_sync=True)

    def _sync(self, copies: Sequence[Partition]) -> None:
        self._commits.sync(copies)
        for copy in copies:
            if copy.log.failure is not None:
                raise copy.log.failure


def _swept_to(log: Log) -> int:
    """The offset below which single dead letters may have been deleted; 0 for any other log."""
    return log.compacted_to if log.partition.topic.endswith(DEAD_LETTERS) else 0


def _stored_ranges(partition: Partition, end: int) -> Iterator[tuple[int, int]]:
    """Yield the offsets below `end` that have records."""
    offset = 0
    while offset < end and (records := partition.read_remaining(offset, _READ_BYTES)):
        yield from ranges_of(record.offset for record in records if record.offset < end)
        offset = records[-1].offset + 1


def _is_continuation_of(partition: Partition, copy: Log) -> bool:
    """Whether the log continues its copy: it has the copy's last batch, or may have deleted that batch."""
    with partition.lock:
        log, end = partition.log, copy.log_end
        if end > log.log_end:
            return False
        if not copy.size_bytes or end <= max(log.log_start, _swept_to(log)):
            return True
        (theirs, *_), (ours, *_) = copy.read(end - 1, 1, end), log.read(end - 1, 1, end)
        return theirs.batch.header.crc == ours.batch.header.crc


def _batches_from(partition: Partition, offset: int, end: int = 1 << 63) -> Iterator[Framed]:
    """Yield a log's batches from `offset`, or from its start if that is later, up to `end`."""
    while True:
        with partition.lock:
            offset = max(offset, partition.log.first_offset)
            if offset >= end:
                return
            piece = partition.log.read_framed(offset, _READ_BYTES, min(end, partition.readable_end))
        if not piece.data:
            return
        offset = piece.next_offset
        yield piece


def _append(copy: Partition, piece: Framed) -> None:
    pushed = parse_push(piece.data)
    log = copy.log
    if not log.size_bytes and pushed.bounds.base_offset > log.log_end:
        log.restart_at(pushed.bounds.base_offset)
    log.append_replica(pushed)
