"""Ctrl-C, SIGTERM or a closed terminal stops a chaos run once. Nothing interrupts the cleanup."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def _raise() -> None:
    raise KeyboardInterrupt


@contextmanager
def interruptible(stop: Callable[[], object] = _raise) -> Iterator[None]:
    """Call `stop` on the first signal. Later signals are ignored, and so are those after the block."""
    pending = [stop]

    def handle(*_: object) -> None:
        if pending:
            pending.pop()()

    for number in SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, handle)
    try:
        yield
    finally:
        pending.clear()
