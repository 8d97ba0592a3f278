"""Reads new lines of a broker's log file, and bounds the size of that file.

Brokers write to a file and not to a pipe, so that a slow reader cannot block them.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

READ_BYTES_MAX: Final = 64 << 10
"""The most bytes of one read, so that one broker's log cannot crowd out those of the others."""
BEHIND_BYTES_MAX: Final = 1 << 20
"""The most unread bytes, which pile up for example while a terminal is stopped. Beyond this, older lines are
skipped, but stay in the file.
"""
LINE_BYTES_MAX: Final = READ_BYTES_MAX
"""Longer lines are split. A broker's log lines are shorter than this."""
FILE_BYTES_MAX: Final = 64 << 20
"""The size at which a completely read file is truncated. The log of the previous run is kept beside it."""


class LogTail:
    """Follows one log file, which is created empty."""

    def __init__(self, path: Path) -> None:
        """Create the file. The log of an earlier run is renamed to `<path>.1`."""
        self.path = path
        if path.exists():
            path.replace(path.with_name(f"{path.name}.1"))
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
        self._position = 0
        self._rest = b""

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)

    def lines(self) -> tuple[int, list[bytes]]:
        """Return the number of skipped bytes, and the new lines without their line ends."""
        size = os.fstat(self._descriptor).st_size
        left_out = 0
        if size - self._position > BEHIND_BYTES_MAX:
            left_out = size - self._position - READ_BYTES_MAX
            self._position += left_out
        os.lseek(self._descriptor, self._position, os.SEEK_SET)
        data = os.read(self._descriptor, READ_BYTES_MAX)
        self._position += len(data)
        is_at_end = not data
        if left_out:  # the position is probably in the middle of a line
            cut, _, data = data.partition(b"\n")
            left_out = left_out + len(self._rest) + len(cut) + 1
            self._rest = b""
        *whole, rest = (self._rest + data).split(b"\n")
        if len(rest) >= LINE_BYTES_MAX:
            whole = [*whole, rest[:LINE_BYTES_MAX]]
            rest = rest[LINE_BYTES_MAX:]
        self._rest = rest
        if is_at_end and size >= FILE_BYTES_MAX:
            # Brokers append, so they continue at the new end. Only lines written at this moment are lost.
            os.ftruncate(self._descriptor, 0)
            self._position = 0
        return left_out, whole
