"""Decides when a broker or gateway that exited is started again, with growing pauses and a limit of
attempts.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

FIRST_SECONDS: Final = 0.5
"""The pause before the first restart."""
LONGEST_SECONDS: Final = 30.0
"""The longest pause. Pauses double up to this, so that a process that cannot run does not keep the machine
busy.
"""
STEADY_SECONDS: Final = 60.0
"""A process that was ready for this long counts as stable, and its pauses start again from the first."""
STARTS_MAX: Final = 10
"""The limit of consecutive restarts without success, which is reached after some minutes."""


@dataclass
class Restarts:
    """The restart backoff of one process. Call `after` each time the process exits."""

    enabled: bool = True
    _in_a_row: int = 0

    def after(self, ready_seconds: float) -> float | None:
        """The pause before the next start, given how long the process was ready. None: do not restart it."""
        assert ready_seconds >= 0, "a duration is not negative"
        if not self.enabled:
            return None
        if ready_seconds >= STEADY_SECONDS:
            self._in_a_row = 0
        if self._in_a_row == STARTS_MAX:
            return None
        self._in_a_row += 1
        return min(LONGEST_SECONDS, FIRST_SECONDS * (1 << self._in_a_row - 1))
