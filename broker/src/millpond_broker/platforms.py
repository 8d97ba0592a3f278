"""What differs between Linux and macOS. No other module of the broker asks on which system it runs.

It imports only the standard library, because the broker's child processes call it before they load the rest.
"""

from __future__ import annotations

import ctypes
import os
import platform
import re
import resource
import struct
import sys
from pathlib import Path
from typing import Final

# --- files -----------------------------------------------------------------------------------------------

_statx: Final = getattr(ctypes.CDLL(None), "statx", None)
_STATX: Final = struct.Struct("=32xQ96xII112x")  # inode, major and minor number of the device
_STATX_INODE: Final = 0x100
_AT_CURRENT_DIRECTORY: Final = -100


def device_and_inode(path: Path) -> tuple[int, int]:
    """Return the device and the inode of a path. Raises OSError.

    statx(2) asks for nothing else. Once the times of a file were read, Linux 6.13 and later record the exact
    time of the next write, and the next sync may have to write the inode for that.
    """
    answer = (ctypes.c_char * _STATX.size)()
    if _statx is not None and not _statx(_AT_CURRENT_DIRECTORY, bytes(path), 0, _STATX_INODE, answer):
        inode, major, minor = _STATX.unpack(answer)
        return os.makedev(major, minor), inode
    found = path.stat()  # which also raises the error
    return found.st_dev, found.st_ino


class OsFileSystem:
    """Calls syncfs(2), which is not in the standard library.

    The descriptor stays open between calls, because the kernel reports a background write error only to
    descriptors that were open when it happened.

    Before Linux 6.12, syncfs returns success for an ext4 file system that has become read-only after an
    error, without writing anything. So does fdatasync for a file without unwritten data. However, changing
    the length of a file needs the journal, which refuses it after the error. `probe` is an unnamed file for
    this purpose. Its length alternates between 0 and 1, which takes no block, so it also works on a full
    disk.
    """

    def __init__(self, descriptor: int, probe: int, path: Path) -> None:
        self._descriptor = descriptor
        self._probe = probe
        self._probe_size = 0
        self._path = path
        self._libc = ctypes.CDLL(None, use_errno=True)

    def sync(self) -> None:
        if self._libc.syncfs(self._descriptor) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number), str(self._path))
        size = 1 - self._probe_size
        try:
            os.ftruncate(self._probe, size)
        except OSError as error:
            raise OSError(error.errno, os.strerror(error.errno or 0), str(self._path)) from None
        self._probe_size = size

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            os.close(self._probe)
            self._descriptor = self._probe = -1


_SYNCED_WHOLE: Final = frozenset({"ext3", "ext4", "xfs", "f2fs", "tmpfs"})
"""File systems whose syncfs reports every failed write. Others, such as overlayfs, may not."""


def _file_system_type(path: Path) -> str | None:
    """Return the type of the file system that contains `path`, or None if the mount table does not say."""
    device = path.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    try:
        table = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return None
    for line in table.splitlines():
        mount, _, source = line.partition(" - ")
        if mount.split()[2] == number:
            return source.split()[0]
    return None


def _syncfs_reports_errors() -> bool:
    """Whether syncfs reports errors. Before Linux 5.8, it always returned success."""
    name = os.uname()
    match = re.match(r"(\d+)\.(\d+)", name.release)
    return name.sysname == "Linux" and match is not None and (int(match[1]), int(match[2])) >= (5, 8)


def open_file_system(path: Path) -> OsFileSystem | None:
    """Return a handle that syncs the whole file system of a directory, as `Files.file_system` does."""
    if not _syncfs_reports_errors() or _file_system_type(path) not in _SYNCED_WHOLE:
        return None
    try:
        probe = os.open(path, os.O_RDWR | os.O_TMPFILE | os.O_CLOEXEC, 0o600)
    except OSError:  # no unnamed files or no space: without the probe, a success would prove nothing
        return None
    try:
        return OsFileSystem(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC), probe, path)
    except OSError:
        os.close(probe)
        raise


# --- processes -------------------------------------------------------------------------------------------

NICENESS: Final = 19
"""The lowest priority: the process works while others do not need the processor."""
SLICE_NS: Final = 100_000
"""How long the process may keep a core that another process wants: a tenth of a millisecond, the minimum.
Since Linux 6.6, a running process gets a time slice of a few milliseconds regardless of its priority, and a
broker would have to wait for it. Since 6.12, a process can ask for shorter slices.
"""
SET_ATTRIBUTES: Final = {"x86_64": 314, "aarch64": 274}
"""The number of the system call sched_setattr, by machine. The standard library does not have it."""


def lower_priority() -> None:
    """Switch to the lowest priority and to short time slices. SCHED_IDLE would disturb others even less, but
    on a busy machine the process would make almost no progress.
    """
    os.setpriority(os.PRIO_PROCESS, 0, NICENESS)
    number = SET_ATTRIBUTES.get(platform.machine())
    if sys.platform == "linux" and number is not None:
        # struct sched_attr: size, policy, flags, nice, priority, runtime, deadline, period
        attributes = struct.pack("=IIQiIQQQ", 48, os.SCHED_OTHER, 0, NICENESS, 0, SLICE_NS, 0, 0)
        # If the call fails, as on older systems, the time slices keep their length.
        ctypes.CDLL(None).syscall(ctypes.c_long(number), 0, attributes, 0)


def raise_descriptor_limit() -> None:
    """Raise the limit of open files to the maximum allowed: each partition and each client needs some."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
