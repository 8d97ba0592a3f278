"""Makes SIGTERM, which supervisors and containers send, end workers as `close` does. On Windows, Ctrl-Break
takes its place.

This applies only while a worker runs in the main thread, and unless the program handles the signal itself. A
program that keeps running after its workers have ended is terminated END_SECONDS later.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Final

from millpond import _system

END_SECONDS: Final = 10.0
"""For a program to end by itself after its workers."""

_ends: Final[dict[object, Callable[[], None]]] = {}
"""What is to be called for each worker that runs."""


_has_come = threading.Event()
_noted: Final[set[int]] = set()
"""Has the signal as soon as the main thread runs Python. An event's lock must not be taken in a handler."""


def has_signal(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether the workers on this loop are to end, even if it is too blocked to tell them. For any thread."""
    unread = b""
    # A call into C, as of a database driver, holds up Python's handlers too. Only asyncio's socket knows.
    if _ends and (wakeups := getattr(loop, "_ssock", None)) is not None:
        with suppress(OSError):
            unread = wakeups.recv(1 << 16, socket.MSG_PEEK)
    return bool(_noted) or _system.TERMINATE in unread or signal.SIGINT in unread


def _note_signal_first() -> None:
    of_loop = signal.getsignal(_system.TERMINATE)

    def note(number: int, frame: FrameType | None) -> None:
        _noted.add(number)
        if callable(of_loop):
            of_loop(number, frame)

    signal.signal(_system.TERMINATE, note)
    _system.resume_calls_after(_system.TERMINATE)  # as asyncio had it


def _end_all_workers() -> None:
    _has_come.set()
    for end in list(_ends.values()):
        end()


def _end_program() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


@contextmanager
def on_sigterm(end: Callable[[], None], loop: asyncio.AbstractEventLoop | None = None) -> Iterator[None]:
    """Call `end` when the signal comes: in the event loop if one is given, otherwise in the main thread."""
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or (not _ends and signal.getsignal(_system.TERMINATE) is not signal.SIG_DFL):
        yield
        return
    if not _ends:
        if loop is None:
            signal.signal(_system.TERMINATE, lambda *_: _end_all_workers())
        else:
            _system.add_signal_handler(loop, _system.TERMINATE, _end_all_workers)
            _note_signal_first()
    key = object()
    _ends[key] = end
    try:
        yield
    finally:
        if _ends.pop(key, None) is not None and not _ends:  # a forked child has none
            _system.remove_signal_handler(loop, _system.TERMINATE)
            _noted.clear()
            if _has_come.is_set():
                _has_come.clear()
                timer = threading.Timer(END_SECONDS, _end_program)
                timer.daemon = True
                timer.start()


_system.at_fork(after_in_child=_ends.clear)
