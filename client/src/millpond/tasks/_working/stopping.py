"""Tells the bodies of a worker that it is stopping, so that a job with steps goes back at its next step.

Bodies in the worker's own process ask `is_set`. A process of the pool reads no message while its job runs, so
it checks before each step whether a file exists. `dispatch` is the only caller.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from functools import cached_property
from pathlib import Path


class Stopping:
    """A flag in memory, and also as a temporary file if the worker has a pool. Call `close` at the end."""

    def __init__(self) -> None:
        self._is_set = False
        self._has_file = False

    @cached_property
    def flag(self) -> str:
        """The path of the file that exists once the worker is stopping."""
        # Without a temporary directory there is no file, and the pool's jobs run until the grace is over.
        directory = os.devnull
        with suppress(OSError):
            directory = tempfile.gettempdir()
        return str(Path(directory, f"millpond-stopping-{os.urandom(12).hex()}"))

    def is_set(self) -> bool:
        return self._is_set

    def set(self, *, has_pool: bool) -> None:
        self._is_set = True
        if has_pool and not self._has_file:
            with suppress(OSError):
                Path(self.flag).touch(exist_ok=False)
                self._has_file = True

    def close(self) -> None:
        if self._has_file:
            with suppress(OSError):
                Path(self.flag).unlink()
