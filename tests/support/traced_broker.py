"""A real broker process that records its writes, new directory entries and syncs.

It wraps the functions of `os` and the C library, so the trace does not depend on how the broker is organized.
Each call is recorded after it has succeeded and before it returns. Times are `time.monotonic_ns`, which all
processes of a machine share.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from millpond._platform.loading import loading

MARKER: Final = re.compile(rb"marker-[0-9a-f]{8}")
"""Only writes that contain such a string are recorded."""
TRACE: Final = "trace"
"""The file next to the configuration with one line of JSON per call."""
SLOW: Final = "slow"
"""The file next to the configuration with a glob pattern. Syncs of matching paths are delayed."""
DELAY_SECONDS: Final = 0.1
"""Lets a premature acknowledgement overtake its sync. A correct broker passes with any delay."""


def _path_of(descriptor: int) -> Path:
    return Path(f"/proc/self/fd/{descriptor}").readlink()


class Tracer:
    """Wraps the system calls of the broker whose configuration is in `home`."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._trace = os.open(home / TRACE, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def install(self) -> None:
        """Replace the calls of this process."""
        observers = {
            "pwritev": lambda descriptor, buffers, *_: self._wrote(descriptor, b"".join(buffers)),
            "pwrite": lambda descriptor, data, _: self._wrote(descriptor, data),
            "open": lambda path, flags, *_: flags & os.O_CREAT and self._created(path),
            "mkdir": lambda path, *_: self._created(path),
            "rename": lambda _, target: self._created(target),
            "replace": lambda _, target: self._created(target),
        }
        for name, observer in observers.items():
            setattr(os, name, _observed(getattr(os, name), observer))
        os.fsync = self._traced_sync(os.fsync)
        os.fdatasync = self._traced_sync(os.fdatasync)
        ctypes.CDLL.syncfs = staticmethod(self._traced_sync(ctypes.CDLL(None, use_errno=True).syncfs))

    def _record(self, call: str, **facts: object) -> None:
        line = json.dumps({"call": call, "ended": time.monotonic_ns(), **facts})
        os.write(self._trace, f"{line}\n".encode())

    def _wrote(self, descriptor: int, data: bytes) -> None:
        for marker in set(MARKER.findall(data)):
            inode = os.fstat(descriptor).st_ino
            self._record("write", marker=marker.decode(), path=str(_path_of(descriptor)), inode=inode)

    def _created(self, name: str | Path) -> None:
        path = Path(name)
        self._record("create", name=path.name, inode=path.parent.stat().st_ino)

    def _traced_sync(self, sync: Callable[[int], int | None]) -> Callable[[int], int | None]:
        def traced(descriptor: int) -> int | None:
            began = time.monotonic_ns()
            pattern = (self._home / SLOW).read_text()
            if pattern and _path_of(descriptor).match(pattern):
                time.sleep(DELAY_SECONDS)
            status = sync(descriptor)
            if not status:
                self._record(sync.__name__, began=began, inode=os.fstat(descriptor).st_ino)
            return status

        return traced


def _observed(call: Callable[..., Any], observer: Callable[..., object]) -> Callable[..., Any]:
    def observed(*arguments: Any, **options: Any) -> Any:
        result = call(*arguments, **options)
        observer(*arguments)
        return result

    return observed


def main() -> int:
    """Run the broker's own command."""
    home = Path(sys.argv[sys.argv.index("--config") + 1]).parent
    (home / SLOW).touch()
    Tracer(home).install()
    with loading():
        from millpond_broker import app  # noqa: PLC0415 - only now, because a module may keep a call that it finds

    return app.main()


if __name__ == "__main__":
    sys.exit(main())
