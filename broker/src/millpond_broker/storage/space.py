"""A file layer that notices when the disk is full, and when descriptors run short.

All files of a broker pass through it, so it notices both whether records, metadata or other files are
written. `replication.health_monitor` and `serving.gauges` report what it has noticed.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from millpond_broker.storage.files import DISK_FULL, NO_DESCRIPTORS, Buffer, File, Files, FileSystem, Lock

FREE_BYTES_MIN: Final = 16 << 20
"""The free space at which a full disk counts as usable again: room for several of the largest batches. With a
lower value, the state could change back and forth."""
OTHER_DESCRIPTORS_MIN: Final = 64
"""The descriptors that a broker needs besides those of its logs: for its ports, other brokers, metadata and a
few clients.
"""


class WatchedFiles:
    """A file layer that records when the disk is full or descriptors run out. Thread-safe."""

    def __init__(self, files: Files, descriptors_max: int = sys.maxsize) -> None:
        """`descriptors_max` is the limit of open files of this process."""
        self._files = files
        self.descriptors_max = descriptors_max
        self.open_files: set[int] = set()
        """The ids of the files that are open."""
        self.not_opened: Path | None = None
        """The file that could not be opened for lack of descriptors, or None."""
        self.full_at: Path | None = None
        """The file that could not be written because the disk is full, or None."""
        self.free: int | None = None
        """The free space in bytes at the last check."""

    @property
    def logs_max(self) -> int:
        """How many logs can be written at the same time, each of which then needs one descriptor."""
        return self.descriptors_max - max(OTHER_DESCRIPTORS_MIN, self.descriptors_max // 8)

    def is_short_of_descriptors(self) -> bool:
        """Whether an open has failed or files take over a quarter of the descriptors, so that idle logs
        should close theirs. Clients may take three quarters.
        """
        return self.not_opened is not None or len(self.open_files) > self.descriptors_max // 4

    def refresh(self, path: Path) -> None:
        """Check whether free space and descriptors are available again. `path` is any existing directory on
        the disk.
        """
        try:
            if self.not_opened is not None:
                self._files.list(path)  # which takes a descriptor
                self.not_opened = None
            self.free = self._files.free_bytes(path)
        except OSError:
            return  # another problem of the disk, which the next write reports
        if self.free >= FREE_BYTES_MIN:
            self.full_at = None

    def notice(self, error: OSError, path: Path) -> None:
        """Remember an error that means that the disk is full or descriptors have run out."""
        if error.errno in DISK_FULL:
            self.full_at = path
        elif error.errno in NO_DESCRIPTORS:
            self.not_opened = path

    @contextmanager
    def noticing(self, path: Path) -> Iterator[None]:
        """Pass an error to `notice`, and raise it again."""
        try:
            yield
        except OSError as error:
            self.notice(error, path)
            raise

    def open(self, path: Path, *, create: bool = False) -> File:
        with self.noticing(path):
            return _WatchedFile(self, path, self._files.open(path, create=create))

    def list(self, directory: Path) -> dict[str, int]:
        return self._files.list(directory)

    def exists(self, path: Path) -> bool:
        return self._files.exists(path)

    def copy_permissions(self, source: Path, target: Path) -> None:
        self._files.copy_permissions(source, target)

    def make_directory(self, path: Path, mode: int = 0o777) -> None:
        with self.noticing(path):
            self._files.make_directory(path, mode)

    def rename(self, source: Path, target: Path) -> None:
        with self.noticing(target):
            self._files.rename(source, target)

    def unlink(self, path: Path) -> None:
        self._files.unlink(path)

    def remove_directory(self, path: Path) -> None:
        self._files.remove_directory(path)

    def sync_directory(self, path: Path) -> None:
        with self.noticing(path):
            self._files.sync_directory(path)

    def written_ms(self, path: Path) -> int:
        return self._files.written_ms(path)

    def set_written_ms(self, path: Path, written_ms: int) -> None:
        self._files.set_written_ms(path, written_ms)

    def device(self, path: Path) -> int:
        return self._files.device(path)

    def file_system(self, path: Path) -> FileSystem | None:
        return self._files.file_system(path)

    def free_bytes(self, path: Path) -> int:
        return self._files.free_bytes(path)

    def lock(self, path: Path) -> Lock:
        with self.noticing(path):
            return self._files.lock(path)


class _WatchedFile:
    def __init__(self, files: WatchedFiles, path: Path, file: File) -> None:
        self._files = files
        self._path = path
        self._file = file
        # Operations that need no space are called directly.
        self.read_at = file.read_at
        self.is_cached = file.is_cached
        self.is_resident = file.is_resident
        self.send_to = file.send_to
        self.size = file.size
        self.device = file.device
        self.is_at = file.is_at
        files.open_files.add(id(self))

    def close(self) -> None:
        self._files.open_files.discard(id(self))
        self._file.close()

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> int:
        try:
            written = self._file.write_at(position, buffers)
        except OSError as error:  # `noticing` would cost a microsecond for each batch
            self._files.notice(error, self._path)
            raise
        if written < sum(map(len, buffers)):  # on a full disk, the system writes a part without an error
            self._files.full_at = self._path
        return written

    def truncate(self, size: int) -> None:
        with self._files.noticing(self._path):
            self._file.truncate(size)

    def sync(self) -> None:
        try:
            self._file.sync()
        except OSError as error:
            self._files.notice(error, self._path)
            raise
