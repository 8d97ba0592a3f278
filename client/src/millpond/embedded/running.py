"""Records which messages are being handled, so that the next process knows them if this one is killed.

The next process treats those messages as it would after the death of a worker (rule Q6).

Each message in work takes a row in its group's file. These writes are never synced, but they survive the
death of the process. After a power loss the file may be in any earlier state. Even then, a crash is counted
against a message only if it had begun and its outcome was not stored.

`worker` adds rows. `work` frees them, and reads the file when a group starts.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from millpond.wire.ranges import OFFSET_MAX
from millpond_broker.storage.files import File, Files

DIRECTORY: Final = "running"
_ROW: Final = struct.Struct(">qiqi")
_FREE: Final = _ROW.pack(0, 0, 0, 0)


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
        found = sorted(row for row in _rows_of(self._file) if row[0])
        self.found: Final = [Begun(*row[1:]) for row in found]
        """The messages that the last process was handling when it died, in the order it took them."""
        self._file.truncate(0)
        self._free: list[int] = []
        self._rows = count(1)
        self._order = count(1)

    def begin(self, begun: Begun) -> int:
        """Record that a handler has started a message. Returns its row."""
        try:
            row = self._free.pop()
        except IndexError:
            row = next(self._rows)
        with suppress(OSError):  # a full disk, which the writers of logs report
            self._file.write_at((row - 1) * _ROW.size, [_ROW.pack(next(self._order), *begun)])
        return row

    def end(self, row: int) -> None:
        """Free the row of a message that has been settled."""
        with suppress(OSError):
            self._file.write_at((row - 1) * _ROW.size, [_FREE])
        self._free.append(row)

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def forget_begun(files: Files, queue: Path, ends: Mapping[int, int]) -> None:
    """Durably free the rows of messages that lie past the ends of their logs. `ends` has those ends by place.

    Such messages were lost, and new ones will get their offsets. A row that stayed would count a crash
    against the new message. Raises OSError.
    """
    directory = queue / DIRECTORY
    if not files.exists(directory):
        return
    for group in files.list(directory):
        with closing(files.open(directory / group)) as file:
            lost = [
                index
                for index, (order, place, offset, _) in enumerate(_rows_of(file))
                if order and offset >= ends.get(place, OFFSET_MAX)
            ]
            for index in lost:
                file.write_at(index * _ROW.size, [_FREE])
            if lost:
                file.sync()


def _rows_of(file: File) -> list[tuple[int, int, int, int]]:
    """Read all rows: the order of beginning, which is 0 in a free row, and the fields of `Begun`."""
    data = file.read_at(0, file.size())
    return list(_ROW.iter_unpack(data[: len(data) // _ROW.size * _ROW.size]))
