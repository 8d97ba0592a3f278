"""Counts the calls of steps that are under way in a pass, in all of its threads and tasks.

`call` counts each call here. `suspension` and `threads` end the pass when no call is active, and `body` waits
for that before it lets the attempt end.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Activity:
    """A call is *open* until it returns. It is also *active*, except while it only waits: for its sleep,
    signal, message or children, or for the end of the pass.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._on_idle: set[Callable[[], None]] = set()
        self.open = 0
        self.active = 0
        self.begun = 0
        """How many calls have begun."""
        self.changes = 0
        """It grows whenever a call becomes active. While it stays the same, the pass has been quiet."""
        self.checks = 0
        """How many calls are finding out whether their waits are over."""

    def begin_call(self) -> None:
        with self._lock:
            self.open += 1
            self.begun += 1
            self.active += 1
            self.changes += 1

    def end_call(self) -> None:
        with self._lock:
            self.open -= 1
        self._count_active(-1)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Surround the part of a call in which it only waits."""
        self._count_active(-1)
        try:
            yield
        finally:
            self._count_active(1)

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Surround the part of a call in which it checks whether its wait is over."""
        with self._lock:
            self.checks += 1
        try:
            yield
        finally:
            with self._lock:
                self.checks -= 1

    def _count_active(self, change: int) -> None:
        with self._lock:
            self.active += change
            self.changes += change > 0
            listeners = [] if self.active else list(self._on_idle)
        for listener in listeners:
            listener()

    @contextmanager
    def listening(self, on_idle: Callable[[], None]) -> Iterator[None]:
        """Within the block, call `on_idle` whenever no call is active. That can happen in any thread."""
        with self._lock:
            self._on_idle.add(on_idle)
            is_idle = not self.active
        try:
            if is_idle:
                on_idle()
            yield
        finally:
            with self._lock:
                self._on_idle.discard(on_idle)

    def block_until_idle(self, seconds: float | None = None) -> bool:
        """Block until no call is active. Returns False if that has not happened within this time."""
        idle = threading.Event()
        with self.listening(idle.set):
            return idle.wait(seconds)
