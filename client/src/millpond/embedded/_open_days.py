"""Counts the days on which an embedded queue was in use. Only those days bring dead letters and failed jobs
nearer to their expiry (rule 45).

A whole day counts, however briefly the queue was open. Otherwise a program that a timer starts for a few
seconds would keep its letters for ever.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from millpond.wire.uptime import DAY_MS, Uptime
from millpond_broker.storage.files import Files
from millpond_broker.storage.uptime import read_uptime, write_uptime


class OpenDays:
    """Counts days in UTC, and stores them in the queue's directory. Not thread-safe."""

    def __init__(self, files: Files, path: Path) -> None:
        self._files = files
        self._path = path
        self.uptime = Uptime()
        self.uptime.restore(read_uptime(files, path))

    def count_today(self, now_ms: int) -> None:
        """Count the present day. Only the first call of a day writes."""
        start_ms = now_ms - now_ms % DAY_MS
        end_ms = start_ms + DAY_MS
        spans = self.uptime.spans
        if spans and spans[-1].end_ms == end_ms:
            return
        self.uptime.add(start_ms, end_ms)
        with suppress(OSError):  # a day that is not stored only makes the next process keep letters longer
            write_uptime(self._files, self._path, self.uptime.spans)
