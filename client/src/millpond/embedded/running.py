"""Which messages workers are at, for the process that comes after one that was killed.

Each takes a slot of a file, which is never synced: what was written is there when the process dies, and after
a power loss it does not matter, since that was not the fault of a message.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from millpond_broker.storage.files import Files

DIRECTORY: Final = "running"
_SLOT: Final = struct.Struct(">qiqi")
_FREE: Final = _SLOT.pack(0, 0, 0, 0)


class Begun(NamedTuple):
    """A message that a worker had, and after how many failures."""

    partition: int
    """Its place (`lanes`)."""
    offset: int
    failures: int


class Running:
    """The file of one group. Any thread may call `begin` and `end`."""

    def __init__(self, files: Files, queue: Path, group: str) -> None:
        directory = queue / DIRECTORY
        if not files.exists(directory):
            files.make_directory(directory)
        path = directory / group
        self._file = files.open(path, create=not files.exists(path))
        data = self._file.read_at(0, self._file.size())
        whole = data[: len(data) // _SLOT.size * _SLOT.size]
        found = sorted(slot for slot in _SLOT.iter_unpack(whole) if slot[0])
        self.found: Final = [Begun(*slot[1:]) for slot in found]
        """What the last process had when it died, in the order in which it had taken them."""
        self._file.truncate(0)
        self._free: list[int] = []
        self._slots = count(1)
        self._order = count(1)

    def begin(self, begun: Begun) -> int:
        """A handler gets this message. Returns its slot."""
        try:
            slot = self._free.pop()
        except IndexError:
            slot = next(self._slots)
        with suppress(OSError):  # a full disk, which others report
            self._file.write_at((slot - 1) * _SLOT.size, [_SLOT.pack(next(self._order), *begun)])
        return slot

    def end(self, slot: int) -> None:
        """It has an outcome."""
        with suppress(OSError):
            self._file.write_at((slot - 1) * _SLOT.size, [_FREE])
        self._free.append(slot)

    def close(self) -> None:
        """Close the file."""
        self._file.close()
