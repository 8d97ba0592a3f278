"""Counts the calls of steps that are under way in a pass, in all of its threads and tasks."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Activity:
    """A call is *open* until it returns, and *active* unless it only waits for its sleep, signal or such."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._on_idle: set[Callable[[], None]] = set()
        self.open = 0
        self.active = 0
        self.begun = 0
        """How many calls have begun."""
        self.changes = 0
        """It grows whenever a call becomes active."""
        self.looks = 0
        """How many calls are finding out whether their waits are over."""

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Surround a call."""
        with self._lock:
            self.open += 1
            self.begun += 1
        self._count_active(1)
        try:
            yield
        finally:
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
    def looking(self) -> Iterator[None]:
        """Surround the part of a call in which it looks at its wait."""
        with self._lock:
            self.looks += 1
        try:
            yield
        finally:
            with self._lock:
                self.looks -= 1

    def _count_active(self, change: int) -> None:
        with self._lock:
            self.active += change
            self.changes += change > 0
            listeners = [] if self.active else list(self._on_idle)
        for listener in listeners:
            listener()

    @contextmanager
    def listening(self, on_idle: Callable[[], None]) -> Iterator[None]:
        """Within the block, call a function whenever no call is active, in any thread."""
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
        """Returns False after this time."""
        idle = threading.Event()
        with self.listening(idle.set):
            return idle.wait(seconds)
