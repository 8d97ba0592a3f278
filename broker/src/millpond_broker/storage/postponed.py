"""Changes to a log's files that another thread makes, so that the log's owner waits for no sync (rule 70).

Writes are done in the order in which they were added, with two exceptions. A write is skipped if the next one
replaces the same file and is not optional. And an *optional* write that finds no room is *passed over*: it is
tried again after every round, since the later writes may make room.

`log` and its parts add writes. In a broker, `replication.background_writer` does them.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from millpond_broker.storage.files import DISK_FULL, NO_DESCRIPTORS

Write = Callable[[], None]
"""Changes files durably. Raises OSError, and can then be repeated."""


class _Entry(NamedTuple):
    """A write that waits. `file` names what it replaces as a whole, if anything."""

    number: int
    write: Write
    file: str | None
    is_optional: bool


def _supersedes(later: _Entry, earlier: _Entry) -> bool:
    """Whether `later` is sure to replace the file that `earlier` would write."""
    if not earlier.file or later.is_optional:
        return False
    return later.file == earlier.file


class Postponed:
    """The waiting writes of one log. Only the owner of the log adds any; any thread may `catch_up`.

    Their number is bounded: a log begins no new segment while many wait for the disk, and each leader epoch
    adds only one write.
    """

    def __init__(self, is_on: Callable[[], bool]) -> None:
        """While `is_on` returns False, every write is done at once, and its OSError is raised to the
        caller.
        """
        self._is_on = is_on
        self._lock = threading.Lock()
        self._entries: deque[_Entry] = deque()
        self._passed_over: dict[str | None, Write] = {}
        """The optional writes that wait for room, by their files."""
        self.added = 0
        """The number of the latest write that was added. Writes are numbered from 1."""
        self.done = 0
        """The number of the latest write that was done or passed over."""
        self.on_added: Callable[[], None] = lambda: None
        """Set by the owner, to wake whoever does the writes."""

    @property
    def is_due(self) -> bool:
        """Whether `catch_up` has something to do."""
        return bool(self._entries or self._passed_over)

    def has_passed(self, file: str) -> bool:
        """Whether an optional write of this file was passed over, and waits for room."""
        return file in self._passed_over

    def add(self, write: Write, file: str | None = None, *, is_optional: bool = False) -> None:
        """Postpone a write. If it replaces a `file` as a whole, it makes earlier writes of that file
        needless. If it `is_optional`, a lack of space or descriptors does not hold up later writes.
        """
        if self._is_on():
            self._append(write, file, is_optional=is_optional)
        else:
            self.now(write, file)

    def insist(self, write: Write) -> None:
        """As `add`, for a change that the log has already made in memory. Even if writes are not postponed,
        this one stays due after an error.
        """
        self._append(write, None, is_optional=False)
        if not self._is_on():
            self.catch_up()

    def _append(self, write: Write, file: str | None, *, is_optional: bool) -> None:
        self.added += 1
        self._entries.append(_Entry(self.added, write, file, is_optional))
        self.on_added()

    def now(self, write: Write, file: str | None = None) -> None:
        """Do the waiting writes and then this one, in the caller's thread. Raises OSError."""
        self.catch_up()
        with self._lock:
            write()
            self._passed_over.pop(file, None)

    def when_there_is_room(self, write: Write | None, file: str) -> None:
        """Set the write of a file that every `catch_up` tries until it succeeds, or remove it with None."""
        with self._lock:
            self._passed_over.pop(file, None)
            if write is not None:
                self._passed_over[file] = write

    def catch_up(self) -> None:
        """Do the writes that wait now. Raises OSError; the next call begins with the one that has failed."""
        with self._lock:
            entries = self._entries
            # Writes that the owner adds meanwhile are left to the next call.
            for later_count in reversed(range(len(entries))):
                first = entries[0]
                if not later_count or not _supersedes(entries[1], first):
                    self._write(first)
                    self.done = first.number
                entries.popleft()
            for file, write in list(self._passed_over.items()):
                with suppress(OSError):
                    write()
                    del self._passed_over[file]

    def _write(self, entry: _Entry) -> None:
        try:
            entry.write()
        except OSError as error:
            if not entry.is_optional or error.errno not in DISK_FULL | NO_DESCRIPTORS:
                raise
            self._passed_over[entry.file] = entry.write
        else:
            self._passed_over.pop(entry.file, None)

    def drop(self) -> None:
        """Forget all writes, as a crash would."""
        with self._lock:
            self._entries.clear()
            self._passed_over.clear()
