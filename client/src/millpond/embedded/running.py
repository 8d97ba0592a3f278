"""Records which messages are being handled, so that the next process knows them if this one is killed.

Each such message takes a slot in a file that is never synced. The writes survive the death of the process.
They need not survive a power loss, which is not the fault of a message.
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
    """A message that a handler has started, and the number of its earlier failures."""

    partition: int
    """The message's place (see `_places`)."""
    offset: int
    failures: int


class Running:
    """The file that lists the messages which one group's handlers are processing. Any thread may call `begin`
    and `end`.
    """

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
        """The messages that the last process was handling when it died, in the order it took them."""
        self._file.truncate(0)
        self._free: list[int] = []
        self._slots = count(1)
        self._order = count(1)

    def begin(self, begun: Begun) -> int:
        """Record that a handler has started a message. Returns its slot."""
        try:
            slot = self._free.pop()
        except IndexError:
            slot = next(self._slots)
        with suppress(OSError):  # a full disk, which the writers of logs report
            self._file.write_at((slot - 1) * _SLOT.size, [_SLOT.pack(next(self._order), *begun)])
        return slot

    def end(self, slot: int) -> None:
        """Free the slot of a message that has been settled."""
        with suppress(OSError):
            self._file.write_at((slot - 1) * _SLOT.size, [_FREE])
        self._free.append(slot)

    def close(self) -> None:
        """Close the file."""
        self._file.close()
