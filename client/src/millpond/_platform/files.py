"""Replaces a file atomically."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from millpond._platform import system

BESIDE: Final = ".new"
"""The suffix of a file until it is completely written."""
_SYNC_BYTES: Final = 4 << 20
"""How much is written between two syncs. A broker on the same disk would wait for that of a whole file."""


def replace_file(path: Path, data: bytes, mode: int) -> None:
    """Write a file so that a crash leaves its old or its new contents. The new ones are durable once the
    caller has synced the directory. Raises OSError, which names `path`.
    """
    beside = path.with_name(path.name + BESIDE)
    try:
        beside.unlink(missing_ok=True)  # left by a killed process, maybe with another mode
        with open(beside, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            for start in range(0, max(1, len(data)), _SYNC_BYTES):
                file.write(memoryview(data)[start : start + _SYNC_BYTES])
                file.flush()
                system.sync_file(file.fileno())
        beside.replace(path)
    except OSError as error:
        with suppress(OSError):
            beside.unlink(missing_ok=True)
        raise type(error)(error.errno, error.strerror, str(path)) from None
