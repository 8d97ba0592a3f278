"""Logs which function blocks an event loop in which workers run.

Workers send heartbeats from their loops. One watchdog thread per process notices missing heartbeats, and
inspects the stack of the loop's thread. A worker whose loop is blocked gets and settles nothing; it loses its
messages to other workers after two minutes.

`message_source.py` registers a worker's `Pulse`, and the supervisor in `streams.py` makes it beat.
"""

from __future__ import annotations

import asyncio
import logging
import os
import selectors
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Final

from millpond._platform import system

BLOCKED_SECONDS: Final = 2.0
"""A loop counts as blocked once its heartbeat is this much overdue."""
POLL_SECONDS: Final = 0.5
"""The time between two checks by the thread."""
BEAT_SECONDS: Final = 1.0
"""The longest time between two heartbeats of a loop that is not blocked."""

_log: Final = logging.getLogger("millpond")

_LIBRARY_DIRECTORIES: Final = tuple(
    f"{directory}{os.sep}" for directory in (Path(__file__).parents[2], Path(asyncio.__file__).parent)
)
"""Where the code of millpond and asyncio is. All other code is the program's."""


@dataclass(slots=True, eq=False)
class Pulse:
    """The heartbeat of one worker's event loop."""

    what: str
    """How the warning names the worker."""
    thread: int
    at: float
    """The time of the latest heartbeat."""
    is_reported: bool = False
    """Whether the current block was logged."""

    def beat(self) -> None:
        """Record that the event loop is running."""
        self.at = time.monotonic()
        self.is_reported = False

    @property
    def blocked_s(self) -> float:
        """The seconds for which the event loop has been blocked; 0 if less than BLOCKED_SECONDS."""
        late_s = time.monotonic() - self.at - BEAT_SECONDS
        return late_s if late_s >= BLOCKED_SECONDS else 0.0


class _Watchdog:
    """The thread that detects blocked event loops. It runs while any `Pulse` is registered."""

    def __init__(self) -> None:
        self.pulses: dict[Pulse, None] = {}
        self._guard = threading.Lock()
        self._end = threading.Event()
        self._thread: threading.Thread | None = None

    def add(self, pulse: Pulse) -> None:
        with self._guard:
            self.pulses[pulse] = None
            if self._thread is None:
                self._end = threading.Event()
                self._thread = threading.Thread(
                    target=self._run, args=(self._end,), name="millpond-watchdog", daemon=True
                )
                self._thread.start()

    def remove(self, pulse: Pulse) -> None:
        with self._guard:
            self.pulses.pop(pulse, None)
            if self.pulses or self._thread is None:
                return
            thread = self._thread
            self._thread = None
            self._end.set()
        thread.join(1.0)

    def _run(self, end: threading.Event) -> None:
        checked_at = time.monotonic()
        while not end.wait(POLL_SECONDS):
            now = time.monotonic()
            # If this thread is late too, the whole process or machine stood still, and no loop is to blame.
            if now - checked_at > 2 * POLL_SECONDS:
                for pulse in list(self.pulses):
                    pulse.at = max(pulse.at, now)
            checked_at = now
            for pulse in list(self.pulses):
                if pulse.is_reported:
                    continue
                blocked_s = pulse.blocked_s
                if blocked_s and _warn_if_program_blocks(pulse, blocked_s):
                    for other in list(self.pulses):  # one line is enough for all workers of the loop
                        other.is_reported = other.is_reported or other.thread == pulse.thread


def _warn_if_program_blocks(pulse: Pulse, blocked_s: float) -> bool:
    """Log a warning if the program's code blocks the event loop, and return whether it does."""
    place = _blocking_location(sys._current_frames().get(pulse.thread))  # noqa: SLF001 - how the standard library offers it
    if place is not None:
        _log.warning(
            "the event loop has been blocked for %.0f s by %s, and %s can neither get nor settle messages; "
            "run slow work in a thread, with asyncio.to_thread, or make the handler a plain function",
            blocked_s,
            place,
            pulse.what,
        )
    return place is not None


def _blocking_location(frame: FrameType | None) -> str | None:
    """Describe the program's function that asyncio or millpond has called, with its current line. None if no
    such function runs: then the machine is slow.
    """
    outermost = None
    while frame is not None and not frame.f_code.co_filename.startswith(_LIBRARY_DIRECTORIES):
        outermost = frame
        frame = frame.f_back
    # A loop that waits in `selectors` is idle, and not blocked.
    if outermost is None or outermost.f_code.co_filename == selectors.__file__:
        return None
    return f"{outermost.f_code.co_qualname} ({outermost.f_code.co_filename}, line {outermost.f_lineno})"


_watchdog = _Watchdog()


def _after_fork() -> None:
    global _watchdog  # noqa: PLW0603 - one per process
    _watchdog = _Watchdog()


system.at_fork(after_in_child=_after_fork)


def watch(what: str) -> Pulse:
    """Watch the loop of this thread. `what` is named in the warning."""
    pulse = Pulse(what, threading.get_ident(), time.monotonic())
    _watchdog.add(pulse)
    return pulse


def unwatch(pulse: Pulse) -> None:
    """Stop watching the event loop of this pulse."""
    _watchdog.remove(pulse)
