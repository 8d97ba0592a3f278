"""Writes the output of `millpond up` in one thread, in whole lines that are never mixed.

The logs of the brokers appear on standard error with the name of the broker in front, in order with the
messages of the command. A blocked reader (Ctrl-S, a pager) blocks only this thread.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click

from millpond._local.up.log_tail import LogTail
from millpond.cli.log_lines import colour_of, readable
from millpond.cli.terminal import harmless

STDOUT: Final = 1
STDERR: Final = 2
POLL_SECONDS: Final = 0.1
"""The time between two checks of the logs: short for a reader, and cheap for the processor."""
SAID_MAX: Final = 1000
"""The number of messages that may wait for a blocked reader. The oldest are dropped."""
CLOSE_SECONDS_MAX: Final = 2.0
"""The time to write the last lines to a reader that may be blocked."""

PREFIX_COLOURS: Final = ("cyan", "magenta", "green", "blue", "bright_cyan", "bright_magenta", "bright_green")


class Screen:
    """Shows messages and the lines of log files. Nothing raises an error if the reader has closed its end."""

    def __init__(self, *, colours: bool, is_verbose: bool = True) -> None:
        """Unless it `is_verbose`, it leaves out the log lines that need no attention."""
        self._is_verbose = is_verbose
        self._tails: Mapping[str, LogTail] = {}
        self._colours = colours
        self._said: deque[tuple[int, str]] = deque(maxlen=SAID_MAX)
        self._something = threading.Event()
        self._closing = False
        self._gone: set[int] = set()
        # A daemon thread, because a blocked reader must not keep the process from ending.
        self._thread = threading.Thread(target=self._run, name="millpond-screen", daemon=True)
        self._thread.start()

    def follow(self, logs: Mapping[str, Path]) -> None:
        """Show new lines of these files from now on. Call this once."""
        assert not self._tails, "the thread that reads them closes these only"
        self._tails = {name: LogTail(path) for name, path in logs.items()}

    def say(self, line: str, descriptor: int = STDERR) -> None:
        """Write a line after everything that the brokers have logged so far. Never waits."""
        self._said.append((descriptor, harmless(line)))
        self._something.set()

    def close(self) -> None:
        """Write the remaining lines, and end the thread."""
        self._closing = True
        self._something.set()
        self._thread.join(CLOSE_SECONDS_MAX)

    def _run(self) -> None:
        while not self._closing:
            self._something.wait(POLL_SECONDS)
            self._something.clear()
            self._write_new_lines()
        while self._write_new_lines():
            pass
        for tail in self._tails.values():
            tail.close()

    def _write_new_lines(self) -> bool:
        """Write new lines, and return whether there were any in the logs."""
        said = [self._said.popleft() for _ in range(len(self._said))]
        tails = self._tails  # `follow` may replace them meanwhile
        width = max(map(len, tails), default=0)
        shown = list[str]()
        has_read = False
        for (name, tail), colour in zip(tails.items(), itertools.cycle(PREFIX_COLOURS), strict=False):
            lines = self._format_new_lines(tail, self._colourize(f"{name:<{width}} |", colour))
            shown += (line for level, line in lines if self._is_verbose or level not in ("debug", "info"))
            has_read |= bool(lines)
        if shown:
            self._write(STDERR, "\n".join([*shown, ""]))
        for descriptor, line in said:
            self._write(descriptor, f"{line}\n")
        return has_read

    def _format_new_lines(self, tail: LogTail, prefix: str) -> list[tuple[str, str]]:
        """Return the new lines of one log, each as its level and its text for the screen."""
        left_out, lines = tail.lines()
        shown = [("", f"{prefix} … {left_out:,} bytes left out here: {tail.path}")] if left_out else []
        for line in lines:
            level, text = readable(line)
            shown.append((level, f"{prefix} {self._colourize(text, colour_of(level))}"))
        return shown

    def _colourize(self, text: str, colour: str | None) -> str:
        return click.style(text, fg=colour) if self._colours and colour else text

    def _write(self, descriptor: int, text: str) -> None:
        # Do not use sys.stdout: if a blocked thread held its lock, the interpreter could not end.
        data = text.encode("utf-8", "replace")
        while data and descriptor not in self._gone:
            try:
                data = data[os.write(descriptor, data) :]
            except BlockingIOError:  # another program made the terminal non-blocking: try again later
                threading.Event().wait(POLL_SECONDS)
            except OSError:  # the reader has closed its end; the brokers continue
                self._gone.add(descriptor)


def shows_colours(descriptor: int) -> bool:
    """Whether this is a terminal and the user has not disabled colours (https://no-color.org)."""
    with contextlib.suppress(OSError):
        return os.isatty(descriptor) and not os.environ.get("NO_COLOR")
    return False
