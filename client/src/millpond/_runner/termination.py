"""Makes SIGTERM, which supervisors and containers send, end workers as `close` does. On Windows, Ctrl-Break
takes its place.

This applies only while a worker runs in the main thread, and unless the program handles the signal itself. A
program that keeps running after its workers have ended is terminated END_SECONDS later.

`worker.py` and its counterparts in `sync/`, `embedded/` and `tasks/` run inside `on_sigterm`.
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

from millpond._platform import system

END_SECONDS: Final = 10.0
"""How long a program may take to end by itself, after a signal has ended its workers."""

_ends: Final[dict[object, Callable[[], None]]] = {}
"""For each worker that runs, the function that ends it."""


_has_come = threading.Event()
"""Set once the signal has told the workers to end."""
_noted: Final[set[int]] = set()
"""The signal's number, added as soon as the main thread runs Python code, even if the event loop is blocked.
It is a set and no event, because a signal handler must not take a lock.
"""


def has_signal(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether a signal has come that ends the workers on this loop, even if the loop is too blocked to tell
    them. May be called in any thread.
    """
    unread = b""
    # A call into C, as of a database driver, delays Python's signal handlers too. The signal then shows only
    # as a byte in asyncio's wake-up socket.
    if _ends and (wakeups := getattr(loop, "_ssock", None)) is not None:
        with suppress(OSError):
            unread = wakeups.recv(1 << 16, socket.MSG_PEEK)
    return bool(_noted) or system.TERMINATE in unread or signal.SIGINT in unread


def _note_signal_first() -> None:
    """Wrap the event loop's signal handler in one that first adds the signal to `_noted`."""
    of_loop = signal.getsignal(system.TERMINATE)

    def note(number: int, frame: FrameType | None) -> None:
        _noted.add(number)
        if callable(of_loop):
            of_loop(number, frame)

    signal.signal(system.TERMINATE, note)
    system.resume_calls_after(system.TERMINATE)  # as asyncio had it


def _end_all_workers() -> None:
    _has_come.set()
    for end in list(_ends.values()):
        end()


def _end_program() -> None:
    """Send SIGTERM again. The workers' handler is removed by now, so the signal has its default effect."""
    os.kill(os.getpid(), signal.SIGTERM)


@contextmanager
def on_sigterm(end: Callable[[], None], loop: asyncio.AbstractEventLoop | None = None) -> Iterator[None]:
    """Within this block, call `end` when the signal comes: in the event loop if one is given, otherwise in
    the main thread. The first such block installs the signal handler, and the last one removes it.
    """
    is_main = threading.current_thread() is threading.main_thread()
    # Only the main thread can install a handler, and a handler of the program is left alone.
    if not is_main or (not _ends and signal.getsignal(system.TERMINATE) is not signal.SIG_DFL):
        yield
        return
    if not _ends:
        if loop is None:
            signal.signal(system.TERMINATE, lambda *_: _end_all_workers())
        else:
            system.add_signal_handler(loop, system.TERMINATE, _end_all_workers)
            _note_signal_first()
    key = object()
    _ends[key] = end
    try:
        yield
    finally:
        if _ends.pop(key, None) is not None and not _ends:  # in a forked child, `_ends` was cleared
            system.remove_signal_handler(loop, system.TERMINATE)
            _noted.clear()
            if _has_come.is_set():
                _has_come.clear()
                timer = threading.Timer(END_SECONDS, _end_program)
                timer.daemon = True
                timer.start()


system.at_fork(after_in_child=_ends.clear)
