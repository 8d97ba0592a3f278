"""Shows a progress bar on standard error if it is a terminal."""

from __future__ import annotations

import os
import stat
import sys
from typing import TYPE_CHECKING, Any, Self

from millpond.cli.output import say
from millpond.cli.terminal import unguarded

if TYPE_CHECKING:
    from millpond.admin.rebalance import RebalanceProgress


class Bar:
    """A context manager that removes its bar at the end."""

    _bar: Any = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Remove the bar from the terminal."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None

    def _start(self, total: float | None) -> None:
        self.stop()
        if sys.stderr is None or not sys.stderr.isatty():  # importing rich takes a fifth of a second
            return
        from rich import console, progress  # noqa: PLC0415 - see above

        columns = progress.BarColumn(), "{task.description}", progress.TimeRemainingColumn()
        self._bar = progress.Progress(
            *columns, console=console.Console(file=unguarded(sys.stderr)), transient=True
        )
        self._bar.add_task("", total=total)
        self._bar.start()

    def _update(self, completed: float, text: str) -> None:
        if self._bar is not None:
            self._bar.update(0, completed=completed, description=text)


class InputBar(Bar):
    """Shows how much of a file was read, unless the input is typed."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._read_bytes = 0

    def __enter__(self) -> Self:
        if not os.isatty(self._fd):
            status = os.fstat(self._fd)
            self._start(status.st_size if stat.S_ISREG(status.st_mode) else None)
        return self

    def show(self, read_bytes: int, records: int) -> None:
        """Add bytes that were read, and set the number of finished records."""
        self._read_bytes += read_bytes
        self._update(self._read_bytes, f"{records:,} records, {self._read_bytes >> 20:,} MiB")


class MoveBar(Bar):
    """Shows how many partitions have moved."""

    _has_warned = False
    _reasons: frozenset[str] = frozenset()

    def show(self, progress: RebalanceProgress) -> None:
        """Show the progress, and say once for each reason why partitions wait."""
        for key, reason in progress.waiting.items():
            if reason not in self._reasons:
                self._reasons |= {reason}
                say(f"{key.topic}-{key.partition} waits: {reason}")
        if progress.is_stuck and not self._has_warned:
            self._has_warned = True
            say("nothing has moved for a minute: see millpond cluster status; a higher --throttle may help")
        if self._bar is None:
            self._start(progress.total)
        completed = progress.done + progress.moving * progress.copied
        self._update(completed, f"{progress.done:,} of {progress.total:,} partitions")


class RecordBar(Bar):
    """Shows how many records of a backup are done. It is the `Progress` of `millpond.backup`."""

    _total = _records = _size_bytes = 0

    def begin(self, records: int) -> None:
        """Announce the total number of records."""
        self._total, self._records, self._size_bytes = records, 0, 0
        self._start(records)

    def add(self, records: int, size_bytes: int) -> None:
        """Count records that are done."""
        self._records += records
        self._size_bytes += size_bytes
        text = f"{self._records:,} of {self._total:,} records, {self._size_bytes >> 20:,} MiB"
        self._update(self._records, text)
