"""An ordinary disk for the servers of any system: each sync takes longer, and syncs wait side by side.

A preloaded library does that, so it needs Linux and a C compiler. A program that makes its system calls
itself, as Go's do, is not slowed; its count of syncs shows that.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from bench.compare.processes import program


class Speed(ctypes.Structure):
    """Memory that the servers share with this process. A change holds at once."""

    _fields_ = tuple((name, ctypes.c_int64) for name in ("sync_ns", "operation_ns", "syncs"))

    def add(self, sync_ms: float) -> None:
        """Make each sync from now on take so much longer."""
        self.sync_ns = round(sync_ms * 1e6)

    def limit(self, operations: int) -> None:
        """Let each server's volume do only so many operations a second; 0 for any number."""
        self.operation_ns = operations and 10**9 // operations


@contextmanager
def slowed(directory: Path, sync_ms: float) -> Iterator[Speed]:
    """Give the disk to all processes that start within the block. They start at full speed. Without
    `sync_ms`, nothing is preloaded or counted. Raises Skipped.
    """
    if not sync_ms:
        yield Speed()
        return
    library, shared = directory.absolute() / "slow_disk.so", directory.absolute() / "slow_disk"
    source = Path(__file__).with_suffix(".c")
    subprocess.run((program("cc"), "-shared", "-fPIC", "-O2", "-o", library, source, "-ldl"), check=True)
    with shared.open("w+b") as file:
        file.truncate(ctypes.sizeof(Speed))
        speed = Speed.from_buffer(mmap.mmap(file.fileno(), 0))
    with patch.dict(os.environ, LD_PRELOAD=str(library), SLOW_DISK=str(shared)):
        yield speed
    speed.add(sync_ms)
