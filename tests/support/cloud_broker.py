"""A real broker process on the machine that `tests.support.cloud` emulates.

`python -m tests.support.cloud_broker --config FILE …`: as the broker's own command. Its system calls are
slowed, not its file layer, so no wait for the disk escapes. Only its child processes keep the fast disk.
"""

from __future__ import annotations

import ctypes
import errno
import json
import mmap
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

from millpond._platform.loading import loading

BLOCK_BYTES: Final = 128 << 10
"""What comes into the page cache at once: Linux's default read-ahead."""
VANISH: Final = signal.SIGUSR2
"""Makes the broker drop all packets, and stand still."""
COLD: Final = "cold.json"
"""Beside the configuration: the [inode, size] of each file at the last eviction."""
NO_WAIT: Final = getattr(os, "RWF_NOWAIT", 8)
"""A Python that was built against an old C library, as conda's is, lacks the name."""
_IP_MINTTL: Final = 21


def drop_packets(connection: Any, *, drops: bool = True) -> None:
    """Have Linux discard all that comes for a TCP socket, without an answer. It needs no privilege: the
    socket demands a higher time to live than packets have.
    """
    connection.setsockopt(socket.IPPROTO_IP, _IP_MINTTL, 255 if drops else 0)


class Disk(ctypes.Structure):
    """The speed of one broker's disk, in memory that it shares with the test. A change holds at once."""

    _fields_ = (
        ("sync_ms_min", ctypes.c_double),
        ("sync_ms_max", ctypes.c_double),
        ("cold_read_ms", ctypes.c_double),
        ("evictions", ctypes.c_uint64),
        ("cold_reads", ctypes.c_uint64),  # counted by the broker
    )

    @classmethod
    def of(cls, home: Path) -> Self:
        """The disk of the broker whose configuration is in this directory."""
        with (home / "disk").open("a+b") as file:
            file.truncate(ctypes.sizeof(cls))
            return cls.from_buffer(mmap.mmap(file.fileno(), 0))

    def evict(self, home: Path) -> None:
        """Make all that is stored now cold, until it is read or written."""
        sizes = []
        for directory, _, names in os.walk(home / "data"):
            for name in names:
                with suppress(FileNotFoundError):
                    found = Path(directory, name).stat()
                    sizes.append((found.st_ino, found.st_size))
        beside = home / f"{COLD}.new"
        beside.write_text(json.dumps(sizes))
        beside.replace(home / COLD)
        self.evictions += 1


class SlowCalls:
    """System calls that take the time of a `Disk`. Calls on different threads wait side by side."""

    def __init__(self, home: Path, sleep: Callable[[float], None] = time.sleep) -> None:
        self._home = home
        self._sleep = sleep
        self._disk = Disk.of(home)
        self._evictions = 0
        self._cold: dict[int, set[int]] = {}
        """The blocks that are not in the page cache, by inode."""
        self._pread, self._preadv, self._pwritev = os.pread, os.preadv, os.pwritev
        self._sendfile = os.sendfile

    def install(self) -> None:
        """Replace the calls of this process."""
        for name in ("fsync", "fdatasync"):
            setattr(os, name, self.slowed(getattr(os, name)))
        for name in ("pread", "preadv", "pwritev", "sendfile"):
            setattr(os, name, getattr(self, name))
        vars(os)["RWF_NOWAIT"] = NO_WAIT  # or the broker would ask the C library, and find all cached
        syncfs = staticmethod(self.slowed(ctypes.CDLL(None, use_errno=True).syncfs))
        setattr(ctypes.CDLL, "syncfs", syncfs)  # noqa: B010 - the type checker knows no such attribute
        from millpond_broker import platforms  # noqa: PLC0415 - only now, as in `main`

        setattr(platforms, "is_resident", self.is_resident)  # noqa: B010 - `mincore` gets no descriptor

    def slowed(self, sync: Callable[[int], Any]) -> Callable[[int], Any]:
        def slow_sync(descriptor: int) -> Any:
            self._sleep(random.uniform(self._disk.sync_ms_min, self._disk.sync_ms_max) / 1000)
            return sync(descriptor)

        return slow_sync

    def pread(self, descriptor: int, size: int, position: int) -> bytes:
        self._load(descriptor, position, size, may_wait=True)
        return self._pread(descriptor, size, position)

    def preadv(self, descriptor: int, buffers: Sequence[Any], position: int, flags: int = 0) -> int:
        self._load(descriptor, position, sum(map(len, buffers)), may_wait=not flags & NO_WAIT)
        # What is cached here is so on any file system, also on one that does not know the flag.
        return self._preadv(descriptor, buffers, position, flags & ~NO_WAIT)

    def pwritev(self, descriptor: int, buffers: Sequence[Any], position: int, flags: int = 0) -> int:
        size = self._pwritev(descriptor, buffers, position, flags)
        self._cold_blocks(descriptor).difference_update(_blocks(position, size))
        return size

    def sendfile(self, connection: int, descriptor: int, position: int, size: int) -> int:
        self._load(descriptor, position, size, may_wait=True)
        return self._sendfile(connection, descriptor, position, size)

    def is_resident(self, descriptor: int, position: int, size: int) -> bool:
        return self._cold_blocks(descriptor).isdisjoint(_blocks(position, size))

    def _load(self, descriptor: int, position: int, size: int, *, may_wait: bool) -> None:
        cold, wanted = self._cold_blocks(descriptor), _blocks(position, size)
        if cold.isdisjoint(wanted):
            return
        if not may_wait:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        self._disk.cold_reads += 1
        self._sleep(self._disk.cold_read_ms / 1000)
        cold.difference_update(wanted)

    def _cold_blocks(self, descriptor: int) -> set[int]:
        if (evictions := self._disk.evictions) != self._evictions:
            sizes = json.loads((self._home / COLD).read_text())
            self._cold = {inode: set(_blocks(0, size)) for inode, size in sizes}
            self._evictions = evictions
        return self._cold.get(os.fstat(descriptor).st_ino, set()) if self._cold else set()


def _blocks(position: int, size: int) -> range:
    return range(position // BLOCK_BYTES, (position + size - 1) // BLOCK_BYTES + 1) if size else range(0)


def _vanish(*_: object) -> None:
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # closed meanwhile, or no TCP socket
            connection = socket.socket(fileno=int(entry.name))
            try:
                drop_packets(connection)
            finally:
                connection.detach()
    os.kill(os.getpid(), signal.SIGSTOP)


def main() -> int:
    """As the broker's."""
    SlowCalls(Path(sys.argv[sys.argv.index("--config") + 1]).parent).install()
    signal.signal(VANISH, _vanish)
    with loading():
        from millpond_broker import app  # noqa: PLC0415 - only now, because a module may keep a call that it finds

    return app.main()


if __name__ == "__main__":
    sys.exit(main())
