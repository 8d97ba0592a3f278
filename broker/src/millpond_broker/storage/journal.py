"""The journal of a broker's small appends: one write and one sync make those of many logs durable (rule 72).

<data directory>/appends-<n>    records: a checksum, a length, and pieces of segments with their positions

A piece is a copy of bytes that its segment has in the page cache. *Writing back* puts all pieces into their
segments once more, syncs those, and removes the files. That is the same after a crash and while the broker
runs, so it does not matter what became of the segments' pages meanwhile. The invariant is:

    while the journal holds a log, the bytes of its segments change only by appends

So pieces can be written back in any order and any number of times, and a segment that is missing was deleted.
"""

from __future__ import annotations

import errno
import re
import struct
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from crc32c import crc32c

from millpond_broker.storage.files import File, Files
from millpond_broker.storage.group_commit import NotJournaled, PendingSync, Synced, sync_result
from millpond_broker.storage.prepared import FREE_BYTES_MIN

FILE_BYTES: Final = 8 << 20
"""A file of this size is due to be written back. That costs one operation of the disk for each log."""
FILES_MAX: Final = 2
"""One is written back while the other takes records. If that is full too, logs sync their own files."""

_NAME: Final = re.compile(r"appends-([0-9]+)")
_RECORD: Final = struct.Struct("<II")
"""The checksum of all that follows it in the record, and the length of the pieces."""
_PIECE: Final = struct.Struct("<HQI")
"""The length of the segment's path below the directory of logs, the position, and the length of the bytes."""


class Journal:
    """The journal of an open data directory. All methods that block are thread-safe."""

    def __init__(self, files: Files, directory: Path, logs: Path) -> None:
        """Take over what an earlier start has left. `logs` is the directory of the logs. Raises OSError."""
        self._files = files
        self._directory = directory
        self._logs = logs
        self._prefix_length = len(str(logs)) + 1
        self.device: int | None = None
        """That of the logs that it takes. None if one call cannot sync them all, so that it takes none."""
        if (file_system := files.file_system(logs)) is not None:
            file_system.close()
            self.device = files.device(logs)
        self._writing = threading.Lock()
        """Guards the following."""
        self._file: File | None = None
        self._size_bytes = 0
        # The numbers of the latest file, and of the latest one that is gone.
        left = journal_files(files, directory)
        self._latest, self._written_back = max(left.values(), default=0), 0
        # By the name of a log, the latest file that may have pieces of it.
        self._held = {name.decode().partition("/")[0]: self._latest for name in _read(files, left)}
        self._is_paused = bool(left)
        self._writing_back = threading.Lock()

    @property
    def has_room(self) -> bool:
        """Whether `sync` would probably succeed. After an error, it has none until it is written back."""
        has_file = self._file is not None and self._size_bytes < FILE_BYTES
        return not self._is_paused and (has_file or self._latest - self._written_back < FILES_MAX)

    @property
    def is_empty(self) -> bool:
        """Whether `write_back` has nothing to do."""
        return self._latest == self._written_back and not self._is_paused

    @property
    def is_full(self) -> bool:
        """Whether a file should be written back now."""
        return self._size_bytes >= FILE_BYTES or self._latest - self._written_back >= FILES_MAX

    def holds(self, log: Path) -> bool:
        """Whether it may have pieces of the log in this directory."""
        return log.name in self._held

    def sync(self, pending: Sequence[PendingSync]) -> list[Synced]:
        """As `GroupCommit.sync`, for syncs that have their `unsynced` bytes. An error is NotJournaled."""
        parts, names = [], []
        for each in pending:
            assert each.unsynced is not None, "others sync their own files"
            (position, data), name = each.unsynced, str(each.path)[self._prefix_length :]
            names.append(name.partition("/")[0])
            parts += (_PIECE.pack(len(path := name.encode()), position, len(data)), path, data)
        error = None
        with self._writing:
            try:
                self._write(b"".join(parts), names)
            except OSError as failed:  # a failed sync is never repeated on the same file (rule 40)
                error, self._is_paused = NotJournaled(failed.errno, str(failed)), True
                self._close_file()
        return [sync_result(each, error, is_alone=False) for each in pending]

    def _write(self, pieces: bytes, names: list[str]) -> None:
        if self._size_bytes >= FILE_BYTES:
            self._close_file()
        if is_new := self._file is None:
            if self._files.free_bytes(self._directory) < FREE_BYTES_MIN:  # a start needs room to write back
                raise OSError(errno.ENOSPC, "little space is left", str(self._directory))
            self._latest += 1
            self._file = self._files.open(self._directory / f"appends-{self._latest}", create=True)
        assert self._file is not None, "it was opened"
        self._held.update(dict.fromkeys(names, self._latest))  # first: a write that fails may be found, too
        checksum = crc32c(pieces, crc32c(len(pieces).to_bytes(4, "little")))
        size_bytes = _RECORD.size + len(pieces)
        if self._file.write_at(self._size_bytes, (_RECORD.pack(checksum, len(pieces)), pieces)) < size_bytes:
            raise OSError(errno.ENOSPC, "short write")
        self._file.sync()
        if is_new:
            self._files.sync_directory(self._directory)
        elif not self._file.is_at(self._directory / f"appends-{self._latest}"):
            raise OSError(errno.ENOENT, "the file was removed")
        self._size_bytes += size_bytes

    def _close_file(self) -> None:
        file, self._file, self._size_bytes = self._file, None, 0
        if file is not None:
            file.close()

    def release(self, log: Path) -> None:
        """Let the log in this directory change in other ways than by appends. Until it has, none of the
        bytes that change may be passed to `sync`. Raises OSError.
        """
        if self.holds(log):
            self.write_back(log)

    def write_back(self, needed_by: Path | None = None) -> None:
        """Make all that it has so far durable in the segments, and drop it. Raises OSError."""
        with self._writing_back:
            if needed_by is not None and not self.holds(needed_by):  # another thread has done it meanwhile
                return
            with self._writing:
                self._close_file()
                last = self._latest
            write_back(self._files, self._directory, self._logs, last)
            with self._writing:
                self._held = {name: number for name, number in self._held.items() if number > last}
                self._written_back, self._is_paused = last, False

    def close(self) -> None:
        """Close its file. The next start writes back what is left."""
        with self._writing:
            self._close_file()


def journal_files(files: Files, directory: Path) -> dict[Path, int]:
    """Return the files of the journal in a data directory, with their numbers."""
    matches = map(_NAME.fullmatch, files.list(directory))
    return {directory / each[0]: int(each[1]) for each in matches if each is not None}


def write_back(files: Files, directory: Path, logs: Path, last: int | None = None) -> None:
    """Write the journal's files up to number `last`, or all, into the segments, and remove them. Durable
    when it returns. After an OSError, it can be repeated.
    """
    paths = [
        path for path, number in journal_files(files, directory).items() if last is None or number <= last
    ]
    segments = _read(files, paths)
    with ExitStack() as stack:
        file_system = files.file_system(logs) if len(segments) > 1 else None  # before any write can fail
        if file_system is not None:
            stack.callback(file_system.close)
        device = None if file_system is None else files.device(logs)
        for name, pieces in segments.items():
            with suppress(FileNotFoundError), closing(files.open(logs / name.decode())) as file:
                _rewrite(file, pieces)
                if file.device() != device:
                    file.sync()
        if file_system is not None:
            file_system.sync()
    for path in paths:
        files.unlink(path)
    files.sync_directory(directory)


def _read(files: Files, paths: Iterable[Path]) -> dict[bytes, dict[int, memoryview]]:
    """Return the pieces in these files, by segment and position."""
    segments: defaultdict[bytes, dict[int, memoryview]] = defaultdict(dict)
    for path in paths:
        with closing(files.open(path)) as file:
            for name, position, data in _pieces(memoryview(file.read_at(0, file.size()))):
                segments[name][position] = data
    return segments


def _pieces(content: memoryview) -> Iterator[tuple[bytes, int, memoryview]]:
    """Yield the pieces of a file's records, up to one that a crash has interrupted."""
    at = 0
    while at + _RECORD.size <= len(content):
        checksum, size_bytes = _RECORD.unpack_from(content, at)
        end = at + _RECORD.size + size_bytes
        if end > len(content) or crc32c(content[at + 4 : end]) != checksum:
            return
        at += _RECORD.size
        while at < end:
            name_bytes, position, data_bytes = _PIECE.unpack_from(content, at)
            start = at + _PIECE.size + name_bytes
            yield bytes(content[at + _PIECE.size : start]), position, content[start : start + data_bytes]
            at = start + data_bytes


def _rewrite(file: File, pieces: dict[int, memoryview]) -> None:
    """Write pieces by position, neighbours in one call. Somebody has cut a file that ends before a piece; it
    stays as short, so that its log finds the loss (rule 15).
    """
    runs: list[tuple[int, bytearray]] = []
    for position in sorted(pieces):
        if not runs or runs[-1][0] + len(runs[-1][1]) != position:
            runs.append((position, bytearray()))
        runs[-1][1].extend(pieces[position])
    for position, data in runs:
        if position <= file.size() and file.write_at(position, (memoryview(data),)) < len(data):
            raise OSError(errno.ENOSPC, "short write of a segment")
