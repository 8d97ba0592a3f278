"""The error trackers of this process. They watch all apps, also those that are made later.

`millpond.sentry` adds a tracker.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

from millpond.tasks._failure import FailedAttempt
from millpond.tasks.context import Current


class Tracker(NamedTuple):
    """The functions of one error tracker that a worker calls."""

    around: Callable[[Current], AbstractContextManager[None]]
    """Surrounds each attempt and its hooks."""
    failed: Callable[[FailedAttempt], None]
    """Called for each failure, in a thread, with the context variables that the job has left."""
    flush: Callable[[], None]
    """Called before the process ends without its exit handlers."""


trackers: Final[list[Tracker]] = []
