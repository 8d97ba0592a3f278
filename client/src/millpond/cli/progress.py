"""Shows a progress bar on standard error if it is a terminal."""

from __future__ import annotations

import os
import stat
import sys
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self, TextIO

from millpond.cli.output import say
from millpond.cli.terminal import unguarded

if TYPE_CHECKING:
    from millpond.admin.rebalance import RebalanceProgress


class Progress(Protocol):
    """The progress display of a command, which is used as a context manager."""

    def __enter__(self) -> Self: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

    def show(self, read_bytes: int, records: int) -> None:
        """Add bytes that were read, and set the number of finished records."""


class NoProgress:
    """A `Progress` that shows nothing, for when standard error is not a terminal or the input is typed."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        pass

    def show(self, read_bytes: int, records: int) -> None:
        pass


class ProgressBar:
    """Shows the bytes that were read, with the total if it is known, and the records."""

    def __init__(self, stream: TextIO, total_bytes: int | None) -> None:
        # Importing rich takes a fifth of a second, which only interactive use should pay.
        from rich.console import Console  # noqa: PLC0415 - see above
        from rich.progress import (  # noqa: PLC0415 - see above
            BarColumn,
            DownloadColumn,
            TextColumn,
            TimeElapsedColumn,
            TransferSpeedColumn,
        )
        from rich.progress import Progress as RichProgress  # noqa: PLC0415 - see above

        self._bar = RichProgress(
            BarColumn(),
            DownloadColumn(),
            TransferSpeedColumn(),
            TextColumn("{task.fields[records]:,} records"),
            TimeElapsedColumn(),
            console=Console(file=unguarded(stream)),
            transient=True,
        )
        self._task = self._bar.add_task("", total=total_bytes, records=0)

    def __enter__(self) -> Self:
        self._bar.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._bar.stop()

    def show(self, read_bytes: int, records: int) -> None:
        self._bar.update(self._task, advance=read_bytes, records=records)


def progress_of(fd: int, stream: TextIO | None) -> Progress:
    """Return a progress bar for reading from `fd`, if standard error is a terminal and the input is not
    typed.
    """
    if stream is None or not stream.isatty() or os.isatty(fd):
        return NoProgress()
    status = os.fstat(fd)
    return ProgressBar(stream, status.st_size if stat.S_ISREG(status.st_mode) else None)


class _Bar:
    """The base of progress bars, which are context managers and only appear if `stream` is a terminal."""

    def __init__(self, stream: TextIO | None) -> None:
        self._bar: Any = None
        self._task: Any = None
        self._stream = stream

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def stop(self) -> None:
        """Remove the bar from the terminal."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None

    def _start(self, text: str, total: float, **fields: float) -> None:
        self.stop()
        if self._stream is None or not self._stream.isatty():
            return
        from rich.console import Console  # noqa: PLC0415 - only interactive use pays for it
        from rich.progress import BarColumn, TextColumn, TimeRemainingColumn  # noqa: PLC0415 - likewise
        from rich.progress import Progress as RichProgress  # noqa: PLC0415 - likewise

        columns = BarColumn(), TextColumn(text), TimeRemainingColumn()
        self._bar = RichProgress(*columns, console=Console(file=unguarded(self._stream)), transient=True)
        self._task = self._bar.add_task("", total=total, **fields)
        self._bar.start()


class MoveBar(_Bar):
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
        if self._task is None:
            self._start("{task.fields[done]:,} of {task.total:,} partitions", progress.total, done=0)
        if self._bar is not None:
            completed = progress.done + progress.moving * progress.copied
            self._bar.update(self._task, completed=completed, done=progress.done)


def move_bar() -> MoveBar:
    """Return a progress bar for partition moves, on standard error."""
    return MoveBar(sys.stderr)


class RecordBar(_Bar):
    """Shows how many records of a backup are done, if standard error is a terminal. A context manager, and
    the `Progress` of `millpond.backup`.
    """

    def begin(self, records: int) -> None:
        """Announce the total number of records."""
        self._start(
            "{task.completed:,} of {task.total:,} records, {task.fields[mib]:,.0f} MiB", records, mib=0.0
        )

    def add(self, records: int, size_bytes: int) -> None:
        """Count records that are done."""
        if self._bar is not None:
            done = self._bar.tasks[0].fields["mib"]
            self._bar.update(self._task, advance=records, mib=done + size_bytes / (1 << 20))


def record_bar() -> RecordBar:
    """Return a progress bar for the records of a backup or restore, on standard error."""
    return RecordBar(sys.stderr)
