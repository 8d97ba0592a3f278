"""Lets the owner of a log leave the writing of a small file to the thread that syncs the log next."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress

Write = Callable[[], None]
"""Replaces the whole file durably. Raises OSError."""


class Postponed:
    """The writes of one file. They never overlap, and an older one never follows a newer one."""

    def __init__(self) -> None:
        self._turn = threading.Lock()
        self._latest: Write | None = None  # only the owner sets it
        self._done: Write | None = None

    @property
    def is_due(self) -> bool:
        """Whether a write waits."""
        return self._latest is not self._done

    def later(self, write: Write) -> None:
        """Leave this write to `catch_up`, in place of any earlier one. It never blocks."""
        self._latest = write

    def now(self, write: Write) -> None:
        """Write at once, in place of what waits. Raises OSError."""
        with self._turn:
            write()
            self._done = self._latest

    def catch_up(self) -> None:
        """Do the write that waits, in any thread. After an error it waits on; a start can do without."""
        with self._turn, suppress(OSError):
            if (write := self._latest) is not None and write is not self._done:
                write()
                self._done = write
