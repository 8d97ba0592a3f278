"""The file layer: the only module that calls the file functions of the operating system, directly or
through `platforms`.

`Files` is the interface and `OsFiles` implements it; the simulator has an implementation that loses what was
not synced. The documentation of each method says what is durable when it returns, since the log relies on it.
Writes stay in the page cache, and so do created, renamed and removed names, until `File.sync` or
`Files.sync_directory` has returned. Errors are the OSErrors of the system; the layers above interpret them
(rule 40).

The broker's metadata and the embedded queue reach the disk through this layer too.
"""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import shutil
import sys
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

from millpond_broker.platforms import (
    device_and_inode,
    hold_file,
    is_cached,
    is_resident,
    open_file_system,
    sync_all,
    sync_data,
)
from millpond_broker.storage.freeing import STEP_BYTES, Freeing

Buffer = bytes | memoryview

BUFFERS_PER_WRITE_MAX: Final = 1024
"""The IOV_MAX of Linux and macOS, which limits the buffers of one vectored write."""
DISK_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""The error numbers of a full disk or an exhausted quota, which are temporary."""
NO_DESCRIPTORS: Final = frozenset({errno.EMFILE, errno.ENFILE})
"""The error numbers of a process or a machine that has too many files open, which are temporary as well."""


class File(Protocol):
    """An open regular file."""

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> int:
        """Write the buffers one after another at `position`. Return the number of bytes that were written,
        which may be less than all. Nothing is durable yet. At most BUFFERS_PER_WRITE_MAX buffers are allowed.
        """

    def read_at(self, position: int, size: int) -> bytes:
        """Return up to `size` bytes from `position`; fewer only at the end of the file."""

    def is_cached(self, position: int, size: int) -> bool:
        """Whether reading these bytes would not wait for the disk, as far as the system tells."""

    def is_resident(self, position: int, size: int) -> bool:
        """As `is_cached`, for many bytes: it copies none, and does not make the system fetch any."""

    def send_to(self, connection: int, position: int, size: int) -> int:
        """Send up to `size` bytes to the socket with this descriptor, and return how many. The socket refers
        to the file's pages, so the receiver may see later changes. Raises BlockingIOError if it is full.
        """

    def size(self) -> int:
        """Return the current length in bytes."""

    def device(self) -> int:
        """Return the number of the device that holds the file, as `Files.device` does."""

    def is_at(self, path: Path) -> bool:
        """Whether the file is still at `path`. Otherwise it was removed, moved or replaced: it can still be
        written and synced, but the next start does not find it.
        """

    def truncate(self, size: int) -> None:
        """Truncate to `size` bytes. Durable only after `sync`."""

    def sync(self) -> None:
        """Make the current content and length durable. After an error, the state of all bytes written since
        the last success is unknown, and a later success proves nothing about them.
        """

    def close(self) -> None:
        """Close the descriptor. Nothing becomes durable by this. Further calls do nothing."""


class FileSystem(Protocol):
    """A whole file system, used to make many files durable at once."""

    def sync(self) -> None:
        """Make everything durable that was written to the file system before this call. Raises OSError also
        if a write has failed in the background since the handle was opened or last synced, or if the file
        system has become read-only.
        """

    def close(self) -> None:
        """Close the descriptor."""


class Lock(Protocol):
    """An exclusive lock, which ends with the process at the latest."""

    def release(self) -> None:
        """Release the lock."""


class Files(Protocol):
    """Operations on names and whole files."""

    def open(self, path: Path, *, create: bool = False) -> File:
        """Open a file for reading and writing. With `create`, a new file is created, and FileExistsError
        raised if it exists; otherwise a missing file raises FileNotFoundError. A new name is durable after
        `sync_directory` of its parent.
        """

    def list(self, directory: Path) -> dict[str, int]:
        """Return the names in a directory with their sizes in bytes; the size is 0 unless it is a regular
        file.
        """

    def exists(self, path: Path) -> bool:
        """Whether the path exists."""

    def make_directory(self, path: Path, mode: int = 0o777) -> None:
        """Create one directory, with `mode` less the umask. Durable after `sync_directory` of its parent."""

    def copy_permissions(self, source: Path, target: Path) -> None:
        """Give `target` the group and the mode of `source`, if this process may. It may not be durable."""

    def rename(self, source: Path, target: Path) -> None:
        """Replace `target` by `source` atomically. Durable after `sync_directory` of the parent."""

    def unlink(self, path: Path) -> None:
        """Remove a file. Durable after `sync_directory` of its parent."""

    def remove_directory(self, path: Path) -> None:
        """Remove an empty directory, or a symbolic link to one but not its target. Durable after
        `sync_directory` of its parent.
        """

    def sync_directory(self, path: Path) -> None:
        """Make the current names in `path` durable."""

    def written_ms(self, path: Path) -> int:
        """Return when the file was last modified, in ms since 1970 by the clock of this machine."""

    def set_written_ms(self, path: Path, written_ms: int) -> None:
        """Set the modification time that `written_ms` returns. A crash may undo the change."""

    def device(self, path: Path) -> int:
        """Return the number of the device that holds `path`. One `FileSystem` covers the files of one
        device.
        """

    def file_system(self, path: Path) -> FileSystem | None:
        """Return a handle on the file system of the directory `path`, which reports write errors from now on.
        None if the system cannot sync a whole file system, or would not report errors.
        """

    def free_bytes(self, path: Path) -> int:
        """Return how many bytes can still be written to the file system of `path`, which must exist."""

    def lock(self, path: Path) -> Lock:
        """Lock the file `path`, which is created if it is missing. Raises BlockingIOError if it is already
        locked.
        """


def disk_bytes_of(path: Path) -> int:
    """Return the size of the file system on which a directory lies, or is going to. 0 if that is unknown."""
    for candidate in (path.absolute(), *path.absolute().parents):
        with suppress(OSError):
            return shutil.disk_usage(candidate).total
    return 0


class OsFile:
    """An open file of the operating system, read and written at explicit positions."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._identity: tuple[int, int] | None = None
        """The device and the inode of the file, once they were needed."""
        self._checked_path: tuple[Path | None, bytes] = (None, b"")
        """The latest argument of `is_at`, and its encoding. Every sync checks the same path."""

    def _identify(self) -> tuple[int, int]:
        status = os.fstat(self._descriptor)
        self._identity = status.st_dev, status.st_ino
        return self._identity

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> int:
        assert position >= 0, "Linux takes -1 as the current position of the descriptor"
        return os.pwritev(self._descriptor, buffers, position)

    def read_at(self, position: int, size: int) -> bytes:
        data = os.pread(self._descriptor, size, position)
        if len(data) == size or not data:
            return data
        # A signal or the size of the read may end it early; only at the end of the file is the result empty.
        parts = [data]
        missing = size - len(data)
        while data and missing > 0:
            data = os.pread(self._descriptor, missing, position + size - missing)
            parts.append(data)
            missing -= len(data)
        return b"".join(parts)

    def is_cached(self, position: int, size: int) -> bool:
        return is_cached(self._descriptor, position, size)

    def is_resident(self, position: int, size: int) -> bool:
        return is_resident(self._descriptor, position, size)

    def send_to(self, connection: int, position: int, size: int) -> int:
        return os.sendfile(connection, self._descriptor, position, size)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def device(self) -> int:
        device, _ = self._identity or self._identify()
        return device

    def is_at(self, path: Path) -> bool:
        checked, encoded = self._checked_path
        if path is not checked:
            encoded = bytes(path)
            self._checked_path = (path, encoded)
        try:
            return device_and_inode(encoded) == (self._identity or self._identify())
        except (FileNotFoundError, NotADirectoryError):
            return False

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        if self._descriptor < 0:  # syncing would raise ValueError; the other functions raise OSError
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        sync_data(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
            self._identity = None


def removed(path: Path) -> FileNotFoundError:
    """Return the error for a file that was removed while it was open."""
    return FileNotFoundError(errno.ENOENT, "the file was removed", str(path))


def check_not_removed(file: File, path: Path) -> None:
    """Raise FileNotFoundError if the open file was removed, moved or replaced: the next start would not find
    what is synced into it.
    """
    if not file.is_at(path):
        raise removed(path)


class FailStopFile:
    """A file whose syncs all fail after one has failed (rule 40).

    The system reports lost pages once per descriptor, and the next sync succeeds. If the owner of a log
    synced a file while a sync in another thread was failing, it could get that false success. Therefore syncs
    run one at a time, and a failure is recorded before the next one begins.
    """

    def __init__(self, file: File) -> None:
        self._file = file
        self._lock = threading.Lock()
        self._failure: OSError | None = None
        # The other operations go straight to the file, without a call in between.
        self.write_at = file.write_at
        self.read_at = file.read_at
        self.is_cached = file.is_cached
        self.is_resident = file.is_resident
        self.send_to = file.send_to
        self.size = file.size
        self.device = file.device
        self.is_at = file.is_at
        self.truncate = file.truncate

    def sync(self) -> None:
        with self._lock:
            if self._failure is not None:
                raise OSError(*self._failure.args)
            try:
                self._file.sync()
            except OSError as error:
                self._failure = error
                raise

    def close(self) -> None:
        self._file.close()


def descriptors_left() -> int:
    """Return how many more files this process may open."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return sys.maxsize
    open_count = sum(1 for _ in Path("/dev/fd").iterdir())
    return limit - open_count


class OsLock:
    """A file lock with flock, which the kernel releases when the process ends for any reason.

    The lock belongs to the open file, which a forked child shares. The child closes its copy; otherwise it
    would keep the lock after its parent has ended. The parent unlocks explicitly, because a new child may not
    have closed its copy yet.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._owner_pid = os.getpid()
        _locks.add(self)

    def release(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor < 0:
            return
        try:
            if os.getpid() == self._owner_pid:
                fcntl.flock(descriptor, fcntl.LOCK_UN)
        finally:
            os.close(descriptor)


_locks: Final = weakref.WeakSet[OsLock]()


def _drop_locks_in_child() -> None:
    for lock in list(_locks):
        lock.release()


os.register_at_fork(after_in_child=_drop_locks_in_child)


def _size_of(entry: os.DirEntry[str]) -> int | None:
    try:
        if not entry.is_file():
            return 0
        return entry.stat().st_size
    except FileNotFoundError:  # another thread has just renamed or removed it
        return None


class OsFiles:
    """The real file layer, which calls the operating system."""

    def __init__(self, freeing: Freeing | None = None) -> None:
        """Without `freeing`, the space of a removed or replaced file is freed at once."""
        self._freeing = freeing

    @contextmanager
    def _freed_in_steps(self, path: Path) -> Iterator[None]:
        """Pace the freeing of the file whose name the block removes."""
        if self._freeing is None or (held := hold_file(path, above_bytes=STEP_BYTES)) is None:
            yield
            return
        try:
            yield
        finally:
            self._freeing.add(held)  # which leaves a file alone that still has a name

    def open(self, path: Path, *, create: bool = False) -> File:
        flags = os.O_RDWR | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        return OsFile(os.open(path, flags, 0o644))

    def list(self, directory: Path) -> dict[str, int]:
        sizes = {}
        with os.scandir(directory) as entries:
            for entry in entries:
                size = _size_of(entry)
                if size is not None:
                    sizes[entry.name] = size
        return sizes

    def exists(self, path: Path) -> bool:
        return path.exists()

    def make_directory(self, path: Path, mode: int = 0o777) -> None:
        path.mkdir(mode)

    def copy_permissions(self, source: Path, target: Path) -> None:
        with suppress(PermissionError):  # the mode must not apply to another group
            os.chown(target, -1, source.stat().st_gid)
            shutil.copymode(source, target)

    def rename(self, source: Path, target: Path) -> None:
        with self._freed_in_steps(target):
            source.replace(target)

    def unlink(self, path: Path) -> None:
        with self._freed_in_steps(path):
            path.unlink()

    def remove_directory(self, path: Path) -> None:
        if path.is_symlink():
            path.unlink()
        else:
            path.rmdir()

    def sync_directory(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_all(descriptor)
        finally:
            os.close(descriptor)

    def written_ms(self, path: Path) -> int:
        return path.stat().st_mtime_ns // 1_000_000

    def set_written_ms(self, path: Path, written_ms: int) -> None:
        os.utime(path, ns=(written_ms * 1_000_000, written_ms * 1_000_000))

    def device(self, path: Path) -> int:
        return path.stat().st_dev

    def file_system(self, path: Path) -> FileSystem | None:
        return open_file_system(path)

    def free_bytes(self, path: Path) -> int:
        status = os.statvfs(path)
        return status.f_bavail * status.f_frsize

    def lock(self, path: Path) -> Lock:
        return _locked(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644), fcntl.LOCK_EX, path)


class ReadOnlyFiles(OsFiles):
    """Opens and locks files without write access, for the directory of a stopped broker."""

    def open(self, path: Path, *, create: bool = False) -> File:
        assert not create, "nothing is written"
        return OsFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))

    def lock(self, path: Path) -> Lock:
        """Keep brokers out, but not other readers. Without the file, no broker runs in the directory."""
        if not path.exists():
            return OsLock(-1)
        return _locked(os.open(path, os.O_RDONLY | os.O_CLOEXEC), fcntl.LOCK_SH, path)


def _locked(descriptor: int, mode: int, path: Path) -> Lock:
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if error.errno in (errno.EWOULDBLOCK, errno.EAGAIN):
            raise BlockingIOError(error.errno, "locked", str(path)) from None
        raise
    return OsLock(descriptor)
