"""A file of checksummed lines that grows by appends, for entries that change often.

Each line is `<crc32c> <json>`. It is written with one call and synced before the next one, so a crash can
damage only the last line, which then was not confirmed.
"""

from __future__ import annotations

import errno
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from crc32c import crc32c

from millpond_broker.storage.atomic_file import put_in_place, write_beside
from millpond_broker.storage.files import Files

APPENDED_BYTES_MIN: Final = 1 << 16
"""A file is not replaced before it has grown by this much, since that takes more syncs than an append."""


class LineFile:
    """Reads and writes the line file at `path`. Only one call may run at a time."""

    def __init__(self, files: Files, path: Path) -> None:
        self._files = files
        self._path = path
        # The length of the file; 0 if it may end in a damaged line.
        self._size_bytes = 0
        # The length of the file when it was last replaced.
        self._whole_bytes = 0

    def read(self) -> list[dict[str, Any] | None]:
        """Return the content of each line, or None for a damaged one. Raises OSError."""
        if not self._files.exists(self._path):
            return []
        file = self._files.open(self._path)
        try:
            lines = file.read_at(0, file.size()).removesuffix(b"\n").split(b"\n")
        finally:
            file.close()
        return [_unpack(line) for line in lines]

    def is_due(self) -> bool:
        """Whether the next write has to be `replace` and not `append`: the file may end in a damaged line,
        has grown too much, or is missing.
        """
        grown_bytes = self._size_bytes - self._whole_bytes
        if not self._size_bytes or grown_bytes > max(APPENDED_BYTES_MIN, self._whole_bytes):
            return True
        return not self._files.exists(self._path)

    def replace(self, content: Mapping[str, Any]) -> None:
        """Replace the file durably by one line, which has the whole content. Raises OSError."""
        line = _pack(content)
        self._size_bytes = 0
        write_beside(self._files, self._path, line)
        put_in_place(self._files, self._path)
        self._size_bytes = self._whole_bytes = len(line)

    def append(self, content: Mapping[str, Any]) -> None:
        """Add a line durably. Raises OSError; the file is then due to be replaced."""
        line = _pack(content)
        position = self._size_bytes
        self._size_bytes = 0
        file = self._files.open(self._path)
        try:
            if file.write_at(position, [line]) != len(line):
                raise OSError(errno.ENOSPC, "short write", str(self._path))
            file.sync()
        finally:
            file.close()
        self._size_bytes = position + len(line)


def _pack(content: Mapping[str, Any]) -> bytes:
    body = json.dumps(content, sort_keys=True, separators=(",", ":")).encode()
    return b"%08x %s\n" % (crc32c(body), body)


def _unpack(line: bytes) -> dict[str, Any] | None:
    checksum, _, body = line.partition(b" ")
    if checksum != b"%08x" % crc32c(body):
        return None
    content = json.loads(body)
    assert isinstance(content, dict), "only dicts are written"
    return content
