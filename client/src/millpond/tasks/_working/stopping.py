"""Tells the bodies of a worker that it is stopping, also those in the processes of its pool."""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from functools import cached_property
from pathlib import Path


class Stopping:
    """A process of the pool reads no message while its job runs. So it looks for a file before each step."""

    def __init__(self) -> None:
        self._is_set = False
        self._has_file = False

    @cached_property
    def flag(self) -> str:
        """The path of that file."""
        directory = os.devnull  # without a place for it, the jobs of the pool go on until the grace is over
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
