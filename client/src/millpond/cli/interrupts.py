"""Handles Ctrl-C and similar signals for a command that must clean up. No signal is lost.

The handlers of an event loop work only while it runs. A signal that came before the loop started would end
the process, without removing what the command had created.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import socket
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, Self

from millpond._platform import system

NUMBERS: Final = tuple(filter(None, (signal.SIGINT, signal.SIGTERM, system.HANG_UP)))
"""The signals that are caught. SIGHUP means that the terminal was closed, and is ignored after any other
signal or a first SIGHUP. That is because it comes twice, from the shell and from the system, and closing a
terminal must not interrupt a running clean-up.
"""


class Interrupts:
    """Catches SIGINT, SIGTERM and SIGHUP in a `with` block, so that the first does not end the process. Until
    `tell` is called, a second signal raises KeyboardInterrupt. For the main thread only.
    """

    def __init__(self) -> None:
        self._before: dict[signal.Signals, Any] = {}
        self._undelivered_signals = 0
        self._is_asked = False
        self._call: Callable[[], object] | None = None
        self._wakes: tuple[socket.socket, ...] = ()

    def __enter__(self) -> Self:
        for number in NUMBERS:
            if number is system.HANG_UP and signal.getsignal(number) is signal.SIG_IGN:
                continue  # nohup: the command must outlive the terminal
            self._before[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(self, *error: object) -> None:
        if self._wakes:
            signal.set_wakeup_fd(-1)
        for end in self._wakes:
            end.close()
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def tell(self, call: Callable[[], object]) -> None:
        """Let the running event loop call `call` once for each signal, including earlier ones."""
        loop = asyncio.get_running_loop()
        self._call = lambda: loop.call_soon_threadsafe(call)
        # Handlers run only in the main thread. Without a wake-up descriptor, a signal that another thread
        # gets, or that comes just before the loop waits, would be handled only at the loop's next event.
        heard, wake = self._wakes = socket.socketpair()
        heard.setblocking(False)
        wake.setblocking(False)
        signal.set_wakeup_fd(wake.fileno(), warn_on_full_buffer=False)
        loop.add_reader(heard, heard.recv, 4096)
        untold = self._undelivered_signals
        self._undelivered_signals = 0
        for _ in range(untold):
            loop.call_soon(call)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        # This runs between any two instructions of the main thread, so it only records the signal. It raises
        # only for a second signal before `tell`.
        if number == system.HANG_UP and self._is_asked:
            return
        self._is_asked = True
        if self._call is None:
            self._undelivered_signals += 1
            if self._undelivered_signals > 1:
                # No event loop is running yet, so the second signal ends the command at once.
                raise KeyboardInterrupt
            return
        with contextlib.suppress(RuntimeError):  # the loop is closed, so everything has been stopped
            self._call()
