"""Makes Python on Linux behave as on macOS, in each process that has this directory on its PYTHONPATH.

What macOS lacks is removed, what it refuses is refused, and what only it has is provided. Each sync is noted
in the file that MACOS_SYNCS names, as `CALL file|directory PATH`. With MACOS_FULL_SYNC_ERROR, F_FULLFSYNC
fails with that error. Compiled libraries still see Linux, and names of files keep their case.
"""

import ctypes
import errno
import fcntl
import os
import resource
import select
import socket
import stat
import sys
import sysconfig
import time
import types

MISSING = {
    os: "fdatasync O_TMPFILE O_DIRECT O_NOATIME O_PATH memfd_create eventfd pidfd_open pipe2 posix_fadvise"
    " posix_fallocate copy_file_range splice getrandom getxattr setxattr listxattr sched_getaffinity"
    " sched_setaffinity sched_getscheduler sched_setscheduler SCHED_IDLE SCHED_BATCH waitid",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK TCP_INFO SO_PEERCRED MSG_MORE SOCK_CLOEXEC",
    select: "epoll POLLRDHUP",
    fcntl: "F_SETSIG F_SETPIPE_SZ F_GETPIPE_SZ F_OFD_SETLK",
    resource: "prlimit RUSAGE_THREAD",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
MISSING_IN_LIBC = {"statx", "syncfs", "prctl", "mallopt"}
F_FULLFSYNC, TCP_RXT_CONNDROPTIME = 51, 0x80
FILES_OF_PROCESS_MAX = 24_576  # kern.maxfilesperproc
SOCKET_PATH_BYTES_MAX = 103

linux = types.SimpleNamespace(
    fcntl=fcntl.fcntl,
    fsync=os.fsync,
    getrlimit=resource.getrlimit,
    setrlimit=resource.setrlimit,
    getrusage=resource.getrusage,
    setsockopt=socket.socket.setsockopt,
    symbol=ctypes.CDLL.__getitem__,
    uname=os.uname(),
)


def refuse(number):
    raise OSError(number, os.strerror(number))


def sync(call, descriptor):
    linux.fsync(descriptor)
    if notes := os.environ.get("MACOS_SYNCS"):
        kind = "directory" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file"
        with open(notes, "a", encoding="utf-8") as file:  # noqa: PTH123 - pathlib would slow every start
            file.write(f"{call} {kind} {os.readlink(f'/proc/self/fd/{descriptor}')}\n")  # noqa: PTH115 - too


def control_file(descriptor, command, *arguments):
    if command != F_FULLFSYNC:
        return linux.fcntl(descriptor, command, *arguments)
    if name := os.environ.get("MACOS_FULL_SYNC_ERROR"):
        refuse(getattr(errno, name))
    sync("F_FULLFSYNC", descriptor)
    return 0


def get_limit(which):
    soft, hard = linux.getrlimit(which)
    return soft, resource.RLIM_INFINITY if which == resource.RLIMIT_NOFILE else hard


def set_limit(which, limits):
    soft, hard = limits
    if which == resource.RLIMIT_AS or (
        which == resource.RLIMIT_NOFILE and not 0 <= soft <= FILES_OF_PROCESS_MAX
    ):
        raise ValueError("current limit exceeds maximum limit")
    if which == resource.RLIMIT_NOFILE:
        hard = linux.getrlimit(which)[1]
        soft = min(soft, hard)
    linux.setrlimit(which, (soft, hard))


def get_usage(who):
    fields = list(linux.getrusage(who))
    fields[2] *= 1024  # ru_maxrss is in bytes
    return resource.struct_rusage(fields)


def set_option(connection, level, option, *value):
    if (level, option) == (socket.IPPROTO_TCP, TCP_RXT_CONNDROPTIME):
        option, value = 18, (value[0] * 1000,)  # TCP_USER_TIMEOUT
    linux.setsockopt(connection, level, option, *value)


def find_symbol(library, name):
    if name in MISSING_IN_LIBC:
        raise AttributeError(name)
    return linux.symbol(library, name)


def audit(event, arguments):
    """There is no /proc, no abstract socket, and no loopback address but 127.0.0.1."""
    if event in ("open", "os.listdir", "os.scandir"):
        if str(arguments[0]).removeprefix("b'").startswith(("/proc/", "/sys/")):
            refuse(errno.ENOENT)
    elif event in ("socket.bind", "socket.connect"):
        address = arguments[1]
        if isinstance(address, tuple):
            if str(address[0]).startswith("127.") and address[0] != "127.0.0.1":
                refuse(errno.EADDRNOTAVAIL)
        elif os.fsencode(address).startswith(b"\0"):
            refuse(errno.ENOENT)
        elif len(os.fsencode(address)) > SOCKET_PATH_BYTES_MAX:
            refuse(errno.ENAMETOOLONG)


sysconfig.get_config_vars()  # found by the name of the system
sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)  # for urllib
socket.TCP_KEEPALIVE, fcntl.F_FULLFSYNC = socket.TCP_KEEPIDLE, F_FULLFSYNC
time.CLOCK_UPTIME_RAW = time.CLOCK_MONOTONIC
for module, names in MISSING.items():
    for missing in names.split():
        vars(module).pop(missing, None)
linux.setrlimit(resource.RLIMIT_NOFILE, (256, linux.getrlimit(resource.RLIMIT_NOFILE)[1]))
os.fsync, fcntl.fcntl = lambda descriptor: sync("fsync", descriptor), control_file
resource.getrlimit, resource.setrlimit, resource.getrusage = get_limit, set_limit, get_usage
socket.socket.setsockopt, ctypes.CDLL.__getitem__ = set_option, find_symbol
os.uname = lambda: os.uname_result(("Darwin", linux.uname.nodename, "24.1.0", "Darwin", linux.uname.machine))
sys.platform = "darwin"
sys.addaudithook(audit)
