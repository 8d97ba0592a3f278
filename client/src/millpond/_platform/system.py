"""Everything in the client that differs between Linux, macOS and Windows.

No other module of this package asks which system it runs on, or uses a name that one of the three lacks. The
tests simulate a system by removing names from the standard library. So a branch tests for the name that it
needs, and `sys.platform` guards only what mypy must not see and what no simulation can provide.
"""

from __future__ import annotations

import _socket
import errno
import math
import os
import select
import signal
import socket
import stat
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Server, StreamReader, StreamWriter

IS_POSIX: Final = hasattr(os, "fork")
"""False on Windows, where brokers, gateways and the embedded queue do not run."""
NEEDS_POSIX: Final = "{} does not run on Windows; run it under WSL or in Docker"

if sys.platform == "win32":
    import _winapi
    import ctypes
    import msvcrt

    _kernel32: Final = ctypes.WinDLL("kernel32", use_last_error=True)

    def _call(name: str, handle: int, *arguments: object) -> None:
        """Call a function of Windows that takes a handle first, and returns 0 if it fails. Raises OSError."""
        if not getattr(_kernel32, name)(ctypes.c_void_p(handle), *arguments):
            raise ctypes.WinError(ctypes.get_last_error())

elif IS_POSIX:
    import fcntl
    import resource


# --- clocks that test libraries do not replace --------------------------------------------------------------


def _real_clock(name: str) -> Callable[[], float]:
    """Return a function of `time` as it was before freezegun replaced it, if that has happened.

    The `partial` hides it from freezegun, which replaces each module attribute that is such a function.
    """
    return partial(getattr(sys.modules.get("freezegun.api"), f"real_{name}", getattr(time, name)))


if sys.platform != "win32" and hasattr(time, "clock_gettime"):
    # On macOS, `time.monotonic` is CLOCK_UPTIME_RAW. Linux's clock 5 is CLOCK_REALTIME_COARSE, which
    # time-machine does not replace.
    _MONOTONIC: Final = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
    _WALL_CLOCK: Final = 5 if sys.platform == "linux" else time.CLOCK_REALTIME

    monotonic: Callable[[], float] = partial(time.clock_gettime, _MONOTONIC)  # called for each record

    def wall_clock() -> float:
        """Return the seconds since 1970 by the system's clock."""
        return time.clock_gettime(_WALL_CLOCK)

    # A monotonic clock that all processes share, and that counts the time for which the machine is suspended.
    # On macOS that is CLOCK_MONOTONIC, and on Windows `time.monotonic`.
    boottime: Callable[[], float] = partial(
        time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    )

else:
    monotonic = boottime = _real_clock("monotonic")
    wall_clock = _real_clock("time")


# --- signals and forks --------------------------------------------------------------------------------------

TERMINATE: Final[signal.Signals] = getattr(signal, "SIGBREAK", signal.SIGTERM)
"""The signal by which a supervisor asks a program to end. On Windows, only Ctrl-Break can be handled."""
HANG_UP: Final[signal.Signals | None] = getattr(signal, "SIGHUP", None)
"""The signal that says that the terminal was closed."""
KILL: Final[signal.Signals] = getattr(signal, "SIGKILL", signal.SIGTERM)


def add_signal_handler(loop: AbstractEventLoop, number: signal.Signals, call: Callable[[], object]) -> None:
    """Let the loop run `call` whenever this signal arrives, until the loop is closed. For the main thread
    only.
    """

    def pass_on(*_: object) -> None:
        if loop.is_closed():
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        else:
            loop.call_soon_threadsafe(call)

    try:
        loop.add_signal_handler(number, call)
    except NotImplementedError:
        signal.signal(number, pass_on)


def resume_calls_after(number: int) -> None:
    """Let system calls go on after a signal's handler, instead of failing. Windows interrupts none."""
    if sys.platform != "win32" and hasattr(signal, "siginterrupt"):
        signal.siginterrupt(number, False)


def remove_signal_handler(loop: AbstractEventLoop | None, number: signal.Signals) -> None:
    """Give a signal its default effect again."""
    if loop is not None:
        with suppress(NotImplementedError):
            loop.remove_signal_handler(number)
    signal.signal(number, signal.SIG_DFL)


@contextmanager
def signals_blocked(numbers: Sequence[signal.Signals]) -> Iterator[None]:
    """Delay these signals for this thread until the end of the block. Needed only around a fork."""
    with ExitStack() as stack:
        if sys.platform != "win32":
            before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, before)
        yield


def at_fork(**calls: Callable[[], object]) -> None:
    """As `os.register_at_fork`. Does nothing on a system without forks."""
    if sys.platform != "win32" and IS_POSIX:
        os.register_at_fork(**calls)


def never_free(kept: object) -> None:
    """Keep an object alive, also while Python exits. Needed only after a fork."""
    with suppress(ImportError):  # Python can be built without it
        import ctypes  # noqa: PLC0415 - only forked processes need it

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(kept))


def wrap_descriptor(descriptor: int) -> socket.SocketType:
    """Return a socket object for a descriptor that something else owns. Detach it after use. Raises OSError.

    It switches off the process's default timeout for a moment, so it is only for use after a fork, where no
    other thread runs. A default timeout, or gevent's socket class, would make the socket non-blocking, also
    in the parent.
    """
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        return _socket.socket(fileno=descriptor)
    finally:
        socket.setdefaulttimeout(timeout)


def open_descriptors() -> list[int]:
    """Return the open descriptors of this process. Needed only after a fork."""
    return [int(each.name) for each in Path("/dev/fd").iterdir()]


# --- sockets, pipes and terminals ---------------------------------------------------------------------------


def can_use_own_sockets(loop: AbstractEventLoop) -> bool:
    """Whether we may read and write sockets ourselves on this loop: the loop can watch them, and writing to a
    broken one raises an error and does not kill the process.

    The default loop of Windows cannot watch sockets. Elsewhere, a write to a broken socket sends SIGPIPE,
    which Python ignores unless the program has changed that.
    """
    from asyncio import AbstractEventLoop  # noqa: PLC0415 - `millpond --help` does not load asyncio

    if type(loop).add_reader is AbstractEventLoop.add_reader:
        return False
    broken_pipe = getattr(signal, "SIGPIPE", None)
    return broken_pipe is None or signal.getsignal(broken_pipe) is signal.SIG_IGN


_HAS_SENDMSG: Final = hasattr(socket.socket, "sendmsg")
_MORE: Final[int] = getattr(socket, "MSG_MORE", 0)


def send_together(connection: socket.socket, pieces: Sequence[bytes], *, has_more: bool = False) -> int:
    """Send pieces with one system call, and without joining them where the system can. Return how many bytes
    were sent.

    `has_more`: the next call follows at once, so these bytes need no packet of their own.
    """
    if sys.platform != "win32" and _HAS_SENDMSG:
        return connection.sendmsg(pieces, (), _MORE if has_more else 0)
    return connection.send(b"".join(pieces))


def keep_alive(connection: socket.socket, idle_seconds: int) -> None:
    """Let the system probe a connection after it has been idle for this long."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    option = getattr(socket, "TCP_KEEPIDLE", getattr(socket, "TCP_KEEPALIVE", None))  # the latter on macOS
    if option is not None:
        connection.setsockopt(socket.IPPROTO_TCP, option, idle_seconds)


async def listen_locally(
    answer: Callable[[StreamReader, StreamWriter], Awaitable[None]], path: str
) -> Server:
    """Accept connections on a Unix socket. Only the embedded queue needs this, and it does not run on
    Windows.
    """
    import asyncio  # noqa: PLC0415 - `millpond --help` does not load asyncio

    if sys.platform == "win32":
        raise NotImplementedError
    return await asyncio.start_unix_server(answer, path, backlog=1024)


async def connect_locally(path: str) -> tuple[StreamReader, StreamWriter]:
    """Connect to a Unix socket. Raises OSError."""
    import asyncio  # noqa: PLC0415 - as above

    if sys.platform == "win32":
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
    return await asyncio.open_unix_connection(path)


def lowest_ephemeral_port() -> int | None:
    """Return the lowest port that the system gives to outgoing connections, or None if it does not say."""
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text(encoding="ascii").split()[0])
    except (OSError, ValueError, IndexError):
        return None


HAS_POLL: Final = hasattr(select, "poll")


def poller(connection: socket.socket) -> Callable[[float], object]:
    """Return a function that blocks for at most the given milliseconds, and returns something true if the
    socket can be read. Needs `HAS_POLL`.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return poll.poll


def can_poll(descriptor: int) -> bool:
    """Whether `is_ready`, `is_hung_up` and an event loop can watch this descriptor.

    Windows watches only sockets. On macOS, poll and kqueue refuse devices such as /dev/tty.
    """
    is_device = stat.S_ISCHR(os.fstat(descriptor).st_mode)
    return hasattr(select, "poll") and (hasattr(select, "epoll") or not is_device)


def is_ready(descriptor: int, *, for_writing: bool) -> bool:
    """Whether a read or a write would not block, which includes that it would fail. Needs `can_poll`."""
    if sys.platform == "win32":
        raise NotImplementedError
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT if for_writing else select.POLLIN)
    return bool(poll.poll(0))


def is_hung_up(descriptor: int) -> bool:
    """Whether the reader of this descriptor has closed its end. Needs `can_poll`."""
    if sys.platform == "win32":
        raise NotImplementedError
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)  # macOS reports nothing if no event is asked for
    return any(event & (select.POLLERR | select.POLLHUP | select.POLLNVAL) for _, event in poll.poll(0))


def is_broken_pipe(error: OSError) -> bool:
    """Whether a write has failed because nobody reads any more. Windows reports that as EINVAL."""
    return isinstance(error, BrokenPipeError) or (not IS_POSIX and error.errno == errno.EINVAL)


# --- files --------------------------------------------------------------------------------------------------


def sync_file(descriptor: int) -> None:
    """Make a file durable. On macOS, fsync leaves the data in the drive's cache. Raises OSError."""
    if sys.platform != "win32" and IS_POSIX and (full := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):  # as on network shares
                raise
        else:
            return
    os.fsync(descriptor)


def sync_directory(path: Path) -> None:
    """Make the entries of a directory durable. Windows has no call for that. Raises OSError."""
    if sys.platform != "win32" and IS_POSIX:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)


def lock(descriptor: int, *, is_shared: bool = False, waits: bool = False) -> None:
    """Lock a file until it is closed. Only other locks are kept out, not reads and writes.

    Raises BlockingIOError if it is locked and `waits` is false, and OSError if the file system has no locks.
    """
    if sys.platform == "win32":
        # Locks keep out reads and writes here, so this locks a byte far beyond the end of any file.
        overlapped = ctypes.create_string_buffer(struct.pack("PPIIP", 0, 0, 0, 1 << 30, 0))
        flags = (0 if is_shared else 2) | (0 if waits else 1)  # LOCKFILE_EXCLUSIVE_LOCK, …_FAIL_IMMEDIATELY
        try:
            _call("LockFileEx", msvcrt.get_osfhandle(descriptor), flags, 0, 1, 0, overlapped)
        except PermissionError as error:  # ERROR_LOCK_VIOLATION
            raise BlockingIOError(errno.EAGAIN, error.strerror) from None
    elif IS_POSIX:
        kind = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
        fcntl.flock(descriptor, kind if waits else kind | fcntl.LOCK_NB)
    else:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))


def unlock_and_close(descriptor: int) -> None:
    """Close a file and end its lock, even if a child that was forked meanwhile still has it open."""
    if sys.platform != "win32" and IS_POSIX:
        with suppress(OSError):  # the file system has no locks
            fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)


def open_to_append(path: Path) -> int:
    """Open or create a file for appending, so that it can be renamed while it is open. Raises OSError."""
    if sys.platform == "win32":
        share_all, open_always = 7, 4  # FILE_SHARE_READ, …_WRITE and …_DELETE; OPEN_ALWAYS
        access = _winapi.GENERIC_READ | _winapi.GENERIC_WRITE
        handle = _winapi.CreateFile(str(path), access, share_all, 0, open_always, 0, 0)
        return msvcrt.open_osfhandle(handle, os.O_APPEND | os.O_NOINHERIT)
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)


def is_own(about: os.stat_result) -> bool:
    """Whether a file belongs to the user of this process. False on Windows, which does not say."""
    return sys.platform != "win32" and about.st_uid == os.getuid()


# --- processes ----------------------------------------------------------------------------------------------


def memory_bytes() -> int:
    """Return the resident memory of this process; on macOS, its peak."""
    if sys.platform == "win32":
        layout = struct.Struct("II8N")  # PROCESS_MEMORY_COUNTERS, whose fourth field is WorkingSetSize
        counters = ctypes.create_string_buffer(layout.size)
        _call("K32GetProcessMemoryInfo", _winapi.GetCurrentProcess(), counters, layout.size)
        return int(layout.unpack(counters.raw)[3])
    else:  # noqa: RET505 - mypy skips only a branch
        try:
            pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
        except OSError:
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return pages * os.sysconf("SC_PAGE_SIZE")


def usable_cores(root: Path = Path("/")) -> int:
    """Return how many cores this process may keep busy. On Linux, its affinity and its control groups count.

    A quota for part of a core counts as that core. `root` is the directory that has `proc` and `sys`.
    """
    affinity = getattr(os, "sched_getaffinity", None)
    cores = (os.cpu_count() or 1) if affinity is None else len(affinity(0))
    return max(1, min([cores, *map(math.ceil, _quotas_in_cores(root))]))


def _quotas_in_cores(root: Path) -> Iterator[float]:
    """Yield the quotas of this process's control groups, of version 1 or 2, and those of their parents."""
    try:
        memberships = (root / "proc/self/cgroup").read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:  # this is not Linux
        return
    for membership in memberships:
        _, controllers, path = membership.split(":", 2)
        if not controllers:
            mount = root / "sys/fs/cgroup"
            files = ["cpu.max"]
        elif "cpu" in controllers.split(","):
            mount = root / "sys/fs/cgroup/cpu"
            files = ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        # A container may see the host's path here, while its own group is mounted as the top one.
        group = Path(path.lstrip("/"))
        for directory in (group, *group.parents):
            with suppress(OSError, ValueError):  # the group is not there, or its quota is "max"
                text = " ".join((mount / directory / name).read_text(encoding="ascii") for name in files)
                quota, period = map(int, text.split())
                if quota > 0:
                    yield quota / period


def suspend(process: subprocess.Popen[bytes], *, is_suspended: bool) -> None:
    """Suspend a child, and wait until it is suspended or has exited.

    `is_suspended`: an earlier call has suspended it already.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    process.send_signal(signal.SIGSTOP)
    if not is_suspended:  # the system reports each suspension once
        with suppress(ChildProcessError):  # it has exited, and its status was collected
            _, status = os.waitpid(process.pid, os.WUNTRACED)  # macOS has `os.waitid` only since Python 3.13
            if not os.WIFSTOPPED(status):
                process.returncode = os.waitstatus_to_exitcode(status)


def resume(process: subprocess.Popen[bytes]) -> None:
    """Let a suspended child continue."""
    if sys.platform == "win32":
        raise NotImplementedError
    process.send_signal(signal.SIGCONT)


class Family:
    """A child interpreter with the processes that it starts. All are killed if this process dies.

    Ctrl-C in the terminal does not reach them. The child calls `join_parent` with its last two arguments.
    """

    def __init__(self, arguments: Sequence[str], connection: socket.socket, lifeline: socket.socket) -> None:
        """Start Python with these arguments, and give it both sockets. Raises OSError.

        Nothing is sent through `lifeline`. The caller keeps its other end open for as long as the child may
        live. When this process dies, that end closes, and the child's family is killed.
        """
        self.process: subprocess.Popen[bytes]
        if sys.platform == "win32":
            self._start_in_job(arguments, connection)
        else:
            descriptors = connection.fileno(), lifeline.fileno()
            self.process = subprocess.Popen(  # noqa: S603 - this very interpreter
                [sys.executable, *arguments, *map(str, descriptors)],
                stdin=subprocess.DEVNULL,
                pass_fds=descriptors,
                process_group=0,
            )
            if (set_signal := _set_signal_command()) is not None:
                # Let Linux itself send SIGKILL to the child's process group when the other end closes. That
                # works even while a job in the child holds the GIL.
                with suppress(OSError):
                    fcntl.fcntl(lifeline, set_signal, signal.SIGKILL)
                    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -self.process.pid)
                    fcntl.fcntl(lifeline, fcntl.F_SETFL, fcntl.fcntl(lifeline, fcntl.F_GETFL) | os.O_ASYNC)

    def kill(self) -> None:
        """Kill the child, and the processes that it has started."""
        with suppress(OSError):
            if sys.platform == "win32":
                _call("TerminateJobObject", self._job, 1)
            else:
                os.killpg(self.process.pid, KILL)
        self.process.kill()  # it may have moved to another group

    def release(self) -> None:
        """Let the processes that the child has left behind outlive this one. The child must have ended."""
        if sys.platform == "win32":
            with suppress(OSError):
                self._limit_job(0)
            _winapi.CloseHandle(self._job)

    if sys.platform == "win32":

        def _start_in_job(self, arguments: Sequence[str], connection: socket.socket) -> None:
            """Start the child in a job object, whose processes Windows kills when its last handle closes."""
            _kernel32.CreateJobObjectW.restype = ctypes.c_void_p
            self._job: int = _kernel32.CreateJobObjectW(None, None)
            if not self._job:
                raise ctypes.WinError(ctypes.get_last_error())
            # The python.exe of a virtual environment only launches the real one, which has another id.
            python = getattr(sys, "_base_executable", sys.executable)
            launcher = {} if python == sys.executable else {"__PYVENV_LAUNCHER__": sys.executable}
            with ExitStack() as undo:
                undo.callback(_winapi.CloseHandle, self._job)
                self._limit_job(0x2000)  # JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
                self.process = subprocess.Popen(  # noqa: S603 - this very interpreter
                    [python, *arguments, "-", "-"],
                    stdin=subprocess.PIPE,
                    env={**os.environ, **launcher},
                    creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
                )
                undo.callback(self.process.kill)
                assert self.process.stdin is not None, "it is a pipe"
                # The child waits for this input, so it starts nothing outside the job.
                with self.process.stdin as pipe:
                    handle = ctypes.c_void_p(int(vars(self.process)["_handle"]))
                    _call("AssignProcessToJobObject", self._job, handle)
                    # A socket pair is TCP on Windows.
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    pipe.write(connection.share(self.process.pid))
                undo.pop_all()

        def _limit_job(self, flags: int) -> None:
            # JOBOBJECT_EXTENDED_LIMIT_INFORMATION, which is class 9. Its third field is LimitFlags.
            limits = bytearray(struct.calcsize("qqINNINII6Q4N"))
            struct.pack_into("qqI", limits, 0, 0, 0, flags)
            _call("SetInformationJobObject", self._job, 9, bytes(limits), len(limits))


def _set_signal_command() -> int | None:
    """Return F_SETSIG, which only Linux has."""
    return getattr(sys.modules.get("fcntl"), "F_SETSIG", None)


def kill_own_family() -> None:
    """In the child of a `Family` whose parent has died: kill this process and all that it has started.

    On Windows this does nothing, since the job object kills them.
    """
    if sys.platform != "win32":
        with suppress(OSError):
            os.killpg(os.getpid(), KILL)


def join_parent(connection: str, lifeline: str) -> list[socket.socket]:
    """In the child of a `Family`: return the connection to the parent, then other sockets to keep open."""
    if sys.platform == "win32":
        sockets = [socket.fromshare(sys.stdin.buffer.read())]
    else:
        sockets = [socket.socket(fileno=int(each)) for each in (connection, lifeline)]
        # Without Linux's signal from the kernel, a thread waits for the lifeline to close.
        if _set_signal_command() is None:

            def die_with_parent() -> None:
                with suppress(OSError):  # the socket was closed, because this process is ending
                    sockets[1].setblocking(True)
                    sockets[1].recv(1)
                    kill_own_family()

            threading.Thread(target=die_with_parent, name="millpond-lifeline", daemon=True).start()
    for each in sockets:
        each.set_inheritable(False)
    return sockets


def start_again() -> NoReturn:
    """End all threads at once, without exit handlers, and run this process's command again with the same pid.

    On Windows the new program would get another pid, which a supervisor does not know. So there this only
    exits.
    """
    try:
        if IS_POSIX:
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - this very command
    finally:
        os._exit(1)
