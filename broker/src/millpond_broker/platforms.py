"""What differs between Linux and macOS. No other module of the broker asks on which system it runs.

It imports only the standard library, because the broker's child processes call it before they load the rest.
"""

from __future__ import annotations

import atexit
import ctypes
import errno
import fcntl
import logging
import mmap
import os
import platform
import re
import resource
import select
import signal
import socket
import stat
import struct
import sys
import tempfile
import termios
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final

COUNTS_SUSPEND: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The clock that goes on while the machine sleeps. On macOS that is CLOCK_MONOTONIC, unlike the clock behind
`time.monotonic`.
"""


def booted_ms() -> int:
    """Return when the machine started, by its wall clock."""
    return int((time.time() - time.clock_gettime(COUNTS_SUSPEND)) * 1000)


def boot_id() -> str:
    """Return a text that changes when the machine restarts. Outside Linux it is the minute of the boot, which
    may also change when the clock is set.
    """
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return str(booted_ms() // 60_000)


_write_with_gil: Final = ctypes.PyDLL(None).write
_write_with_gil.argtypes = ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t


class WakeupPipe:
    """Makes a descriptor readable from any thread, to wake an event loop.

    `wake` writes without releasing the GIL. A thread that released it here would take it back from the loop
    that it has just woken, only to fall asleep.
    """

    def __init__(self) -> None:
        self.descriptor, self._other_end = os.pipe()
        os.set_blocking(self.descriptor, False)
        os.set_blocking(self._other_end, False)

    def wake(self) -> None:
        """Make the descriptor readable. If the pipe is full, it already is."""
        _write_with_gil(self._other_end, b".", 1)

    def clear(self) -> None:
        """Discard the wake-ups so far."""
        try:  # noqa: SIM105 - it runs for every sync, and `suppress` costs three calls
            os.read(self.descriptor, 4096)
        except BlockingIOError:
            pass

    def close(self) -> None:
        """Close the descriptors."""
        os.close(self.descriptor)
        os.close(self._other_end)


# --- files -----------------------------------------------------------------------------------------------

_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
_NO_FULL_SYNC: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})
"""The errors by which network shares and other file systems of macOS refuse F_FULLFSYNC."""


def sync_data(descriptor: int) -> None:
    """Make the content and the length of a file durable. Raises OSError."""
    if hasattr(os, "fdatasync") and _FULL_SYNC is None:
        os.fdatasync(descriptor)  # also flushes the length, because that is needed to read the data
    else:
        sync_all(descriptor)


def sync_all(descriptor: int) -> None:
    """Make a file with its attributes, or the names in a directory, durable. Raises OSError.

    On macOS, fsync leaves the data in the drive's cache, and only F_FULLFSYNC flushes that cache. fsync is
    used there only if the file system lacks F_FULLFSYNC, and never to retry a failed F_FULLFSYNC (rule 40).
    """
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise
            _warn_of_weak_sync()
        else:
            return
    os.fsync(descriptor)


@cache  # once for each process
def _warn_of_weak_sync() -> None:
    logging.getLogger(__name__).warning(
        "the file system refuses F_FULLFSYNC, so a power failure may lose confirmed records; use a local disk"
    )


@contextmanager
def private_file(content: bytes) -> Iterator[str]:
    """Yield the path of a file with this content, which only this user can read, and which is deleted when
    the block ends. On Linux the file is only in memory. Raises OSError.
    """
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        with open(os.memfd_create("millpond"), "wb", buffering=0) as file:  # noqa: PTH123 - a descriptor
            file.write(content)
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(prefix="millpond-", buffering=0) as named:
            named.write(content)
            yield named.name


_ARENA_MAX_OPTION: Final = -8
_ARENAS: Final = 2


def share_thread_heaps() -> None:
    """Limit glibc's arenas, unless MALLOC_ARENA_MAX does. Otherwise each disk thread keeps the megabytes that
    it once needed to write the journal back. Python's threads rarely allocate concurrently.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and "MALLOC_ARENA_MAX" not in os.environ:
        mallopt(_ARENA_MAX_OPTION, _ARENAS)


_statx: Final = getattr(ctypes.CDLL(None), "statx", None)
_STATX: Final = struct.Struct("=32xQ96xII112x")  # inode, major and minor number of the device
_STATX_ANSWER: Final = ctypes.c_char * _STATX.size
_STATX_INODE: Final = 0x100
_AT_CURRENT_DIRECTORY: Final = -100


def device_and_inode(path: bytes) -> tuple[int, int]:
    """Return the device and the inode of a path. Raises OSError.

    This uses statx(2), which can ask for the inode without the file's times. Once those times were read,
    Linux 6.13 and later record the exact time of the next write, and the next sync may have to write the
    inode for that.
    """
    answer = _STATX_ANSWER()
    if _statx is not None and not _statx(_AT_CURRENT_DIRECTORY, path, 0, _STATX_INODE, answer):
        inode, major, minor = _STATX.unpack(answer)
        return os.makedev(major, minor), inode
    found = os.stat(path)  # noqa: PTH116 - a Path takes no bytes; this also raises the error of statx
    return found.st_dev, found.st_ino


class OsFileSystem:
    """Syncs a whole file system with syncfs(2), which is not in the standard library.

    The descriptor stays open between calls, because the kernel reports a background write error only to
    descriptors that were open when it happened.

    Before Linux 6.12, syncfs returns success for an ext4 file system that has become read-only after an
    error, without writing anything. So does fdatasync for a file without unwritten data. But changing the
    length of a file needs the file system's journal, and fails after such an error. So each sync also changes
    the length of `probe`, an unnamed file. Its length alternates between 0 and 1, which takes no block and
    therefore works on a full disk too.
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


_preadv2: Final = getattr(ctypes.CDLL(None, use_errno=True), "preadv64v2", None)
_RWF_NOWAIT: Final = 8
_mmap: Final = ctypes.CFUNCTYPE(
    ctypes.c_ssize_t, ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long
)(("mmap", ctypes.CDLL(None)))
_mincore: Final = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)(
    ("mincore", ctypes.CDLL(None))
)
_munmap: Final = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t)(
    ("munmap", ctypes.CDLL(None))
)
_LOWEST_BIT: Final = b"\0\1" * 128
"""A table for `bytes.translate` that keeps only the lowest bit, by which `mincore` marks a cached page."""


def _read_without_waiting(descriptor: int, position: int, size: int) -> int:
    """Return how many of these bytes can be read without waiting for the disk.

    Raises OSError, and NotImplementedError if the system cannot tell.
    """
    if (no_wait := getattr(os, "RWF_NOWAIT", None)) is not None:
        return os.preadv(descriptor, [bytearray(size)], position, no_wait)
    if _preadv2 is None:
        raise NotImplementedError
    # This Python was built against an old C library, as conda's is.
    buffer = bytearray(size or 1)
    vector = struct.pack("PN", ctypes.addressof(ctypes.c_char.from_buffer(buffer)), size)
    done: int = _preadv2(descriptor, vector, 1, ctypes.c_int64(position), _RWF_NOWAIT)
    if done < 0:
        raise OSError(ctypes.get_errno(), "preadv2")
    return done


def is_resident(descriptor: int, position: int, size: int) -> bool:
    """Whether the page cache has all these bytes; True if that is unknown. This asks `mincore` about a
    mapping that is never touched, so it copies nothing.
    """
    before = position % mmap.PAGESIZE
    length = before + size
    if (address := _mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, position - before)) == -1:
        return True
    try:
        pages = bytearray(-(-length // mmap.PAGESIZE))
        has_failed = _mincore(address, length, ctypes.addressof(ctypes.c_char.from_buffer(pages))) != 0
        return has_failed or 0 not in pages.translate(_LOWEST_BIT)
    finally:
        _munmap(address, length)


def is_cached(descriptor: int, position: int, size: int) -> bool:
    """Whether these bytes of a file can be read without waiting for the disk; True if that is unknown."""
    try:
        return _read_without_waiting(descriptor, position, size) == size
    except BlockingIOError:
        return False
    except (OSError, NotImplementedError):  # macOS, and file systems without RWF_NOWAIT
        return is_resident(descriptor, position, size)


def name_thread(name: str) -> None:
    """Give the calling thread a name that `top -H` shows, on Linux. Threads that it starts inherit it."""
    with suppress(OSError):
        Path("/proc/thread-self/comm").write_text(name, encoding="ascii")


def dirty_bytes() -> int:
    """Return how much all programs have written that is not on any disk yet; 0 if that is unknown."""
    try:
        told = Path("/proc/meminfo").read_bytes()
    except OSError:
        return 0
    return sum(map(int, re.findall(rb"\n(?:Dirty|Writeback): +(\d+)", told))) << 10


def open_file_system(path: Path) -> OsFileSystem | None:
    """Return a handle that syncs the whole file system of a directory, as `Files.file_system` does."""
    if sys.platform != "linux":
        return None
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


_FREED_IN_STEPS: Final = frozenset({"ext3", "ext4", "xfs", "f2fs"})
"""File systems that know all readers of a file, and store its removal before a later truncation. Network
shares and overlayfs do not know them.
"""
_FOLIO_BYTES_MAX: Final = mmap.PAGESIZE * (mmap.PAGESIZE // 8)
"""The largest run of pages that Linux caches as one: 2 MiB with pages of 4 KiB."""


class HeldFile:
    """Keeps the space of a file whose name is removed, for `storage.freeing`. Methods raise OSError."""

    def __init__(self, descriptor: int, size_bytes: int) -> None:
        self._descriptor = descriptor
        self.size_bytes = size_bytes

    def has_name(self) -> bool:
        """Whether any path leads to the file. Once none does, it cannot get one again."""
        return os.fstat(self._descriptor).st_nlink > 0

    def is_open_elsewhere(self) -> bool:
        """Whether this or another process has the file open or mapped. Linux then refuses a write lease."""
        if sys.platform == "linux":
            # An open through /proc during the lease sends a signal. The default one would end the process.
            fcntl.fcntl(self._descriptor, fcntl.F_SETSIG, signal.SIGURG)
            with suppress(BlockingIOError):
                fcntl.fcntl(self._descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
                fcntl.fcntl(self._descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
                return False
        return True

    def free_bytes(self) -> int:
        """Return the free space of its file system."""
        status = os.fstatvfs(self._descriptor)
        return status.f_bavail * status.f_frsize

    def truncate(self, size_bytes: int) -> None:
        """Free all after this size, or up to _FOLIO_BYTES_MAX more.

        After a `sendfile`, a socket may still refer to cached pages. They survive, unless the cut is within
        their folio, whose rest Linux fills with zeros. So a folio that cannot be evicted goes as a whole.
        """
        boundary = size_bytes - size_bytes % _FOLIO_BYTES_MAX
        if sys.platform == "linux" and boundary < size_bytes:
            os.posix_fadvise(self._descriptor, boundary, 0, os.POSIX_FADV_DONTNEED)
            if is_resident(self._descriptor, size_bytes, 1):
                size_bytes = boundary
        os.ftruncate(self._descriptor, size_bytes)
        self.size_bytes = size_bytes

    def close(self) -> None:
        """Let the system free the rest. Never raises."""
        with suppress(OSError):
            os.close(self._descriptor)


def hold_file(path: Path, *, above_bytes: int) -> HeldFile | None:
    """Open a file that is about to be removed, if it is larger than this and can be freed in steps."""
    with suppress(OSError):  # the removal reports what matters to it
        size_bytes = path.lstat().st_size
        if size_bytes > above_bytes and _file_system_type(path) in _FREED_IN_STEPS:
            return HeldFile(os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC), size_bytes)
    return None


# --- sockets ---------------------------------------------------------------------------------------------

MORE_FOLLOWS: Final[int] = getattr(socket, "MSG_MORE", 0)
"""The flag by which a send tells the kernel that more data follow at once, and may share its packet."""
_RETRANSMIT_SECONDS: Final = 0x80
"""TCP_RXT_CONNDROPTIME of macOS, which Python does not name."""
_SOCKET_DIRECTORY_BYTES_MAX: Final = 60
"""The longest path of a temporary directory for a local socket. The socket's whole path may have 103 bytes on
macOS, and `local_address` adds the rest.
"""


def room_for_files(connection: socket.socket) -> int | None:
    """Return about how many bytes `os.sendfile` could add to a socket now.

    None means that `os.sendfile` must not be used: the socket is closed, or the system is not Linux, where
    the call has other rules.
    """
    if sys.platform == "linux":
        with suppress(OSError, ValueError):  # a closed socket raises ValueError
            (queued,) = struct.unpack("i", fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)))
            return max(0, connection.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) - int(queued))
    return None


def wait_for_socket(connection: socket.socket, seconds: float, *, to_write: bool) -> bool:
    """Block until a socket can be read, or written, or has ended. Return False after the time-out."""
    poll = select.poll()  # `select.select` refuses descriptors above 1023
    poll.register(connection, select.POLLOUT if to_write else select.POLLIN)
    return bool(poll.poll(1000 * seconds))


def limit_silence(connection: socket.socket, silent_ms_max: int) -> None:
    """Make the kernel end a connection with SO_KEEPALIVE once the other host has not answered for this long,
    whether the connection is idle or has unacknowledged data. Raises OSError.
    """
    seconds = silent_ms_max // 1000
    options = {"TCP_KEEPIDLE": 1, "TCP_KEEPALIVE": 1, "TCP_KEEPINTVL": 1}  # Linux, macOS, both
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        options["TCP_USER_TIMEOUT"] = silent_ms_max
    else:
        options["TCP_KEEPCNT"] = seconds
    for name, value in options.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    if sys.platform == "darwin":
        connection.setsockopt(socket.IPPROTO_TCP, _RETRANSMIT_SECONDS, seconds)


@contextmanager
def local_address() -> Iterator[str]:
    """Yield an unused gRPC address of a local socket, for use within the block. Raises OSError."""
    if sys.platform == "linux":  # abstract names need no directory, and end with their socket
        yield f"unix-abstract:millpond-{os.getpid()}-{os.urandom(8).hex()}"
    else:
        is_short = len(os.fsencode(tempfile.gettempdir())) <= _SOCKET_DIRECTORY_BYTES_MAX
        parent = None if is_short else "/tmp"  # noqa: S108 - the directory in it is new and private
        with tempfile.TemporaryDirectory(prefix="millpond-", dir=parent) as directory:
            yield f"unix:{directory}/socket"


def socket_path(address: str) -> str:
    """Convert an address from `local_address` to the form that the module `socket` takes."""
    scheme, _, name = address.partition(":")
    return "\0" + name if scheme == "unix-abstract" else name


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


OPEN_MAX: Final = 10_240
"""How many open files macOS grants every process that asks. The hard limit there is infinite, but macOS
refuses an infinite soft limit, or does not keep to it.
"""
MEMORY_CHECK_SECONDS: Final = 0.02
"""The CPU time between two checks of a process's memory, where the kernel does not limit it."""


def raise_descriptor_limit() -> None:
    """Raise the limit of open files to the maximum allowed: each partition and each client needs some."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        wanted = max(soft, OPEN_MAX) if hard == resource.RLIM_INFINITY else hard
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def limit_memory(bytes_max: int) -> None:
    """Make this process fail, with MemoryError or by ending, if it takes more memory than this.

    On macOS every process starts with far more address space than `bytes_max`, and RLIMIT_AS cannot be set
    below that. There a timer checks the resident memory while the process computes.
    """

    def check(*_: object) -> None:
        if resource.getrusage(resource.RUSAGE_SELF).ru_maxrss > bytes_max:  # in bytes on macOS
            os._exit(1)

    if sys.platform == "darwin":
        signal.signal(signal.SIGVTALRM, check)
        signal.setitimer(signal.ITIMER_VIRTUAL, MEMORY_CHECK_SECONDS, MEMORY_CHECK_SECONDS)
        atexit.register(signal.setitimer, signal.ITIMER_VIRTUAL, 0)  # Python removes the handler as it ends
    else:
        _, hard = resource.getrlimit(resource.RLIMIT_AS)
        limit = bytes_max if hard == resource.RLIM_INFINITY else min(hard, bytes_max)
        resource.setrlimit(resource.RLIMIT_AS, (limit, hard))


def can_signal_end(descriptor: int) -> bool:
    """Whether an event loop can wait for the end of this input: a pipe, a socket or a terminal. For other
    files, epoll and kqueue fail in different ways, or never report anything.
    """
    mode = os.fstat(descriptor).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(descriptor)
