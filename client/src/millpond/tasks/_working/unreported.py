"""Bounds how many failed attempts of a worker keep their local variables, which can have any size.

An exception's traceback keeps the variables of its frames alive, and error trackers show them. They are freed
once the failure is stored and reported, or at once if too many failures wait. `dispatch` and `listeners` are
the callers.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from millpond._runner.variables import free_variables

FRAMES_MAX: Final = 16
"""How many failures keep their variables while they wait to be stored and reported."""


class Unreported:
    """Counts the *holders* of each exception: the writer of its status, the log, and each hook.

    Each `add` and each `share` is followed by one `release`.
    """

    def __init__(self) -> None:
        self._holders = Counter[int]()
        """The number of holders by the `id` of an exception. The holders keep it alive, so no
        `id` is reused.
        """

    def add(self, error: BaseException | None) -> None:
        """Take the exception of an attempt that has just ended. Beyond the bound, it loses its variables."""
        if error is None:
            return
        if id(error) in self._holders or len(self._holders) < FRAMES_MAX:
            self._holders[id(error)] += 1
        else:
            free_variables(error)

    def share(self, error: BaseException) -> None:
        """Note one more holder."""
        if id(error) in self._holders:
            self._holders[id(error)] += 1

    def release(self, error: BaseException | None) -> None:
        """Note that a holder is done. After the last one, the variables are freed."""
        if error is None or id(error) not in self._holders:
            return
        self._holders[id(error)] -= 1
        if not self._holders[id(error)]:
            del self._holders[id(error)]
            free_variables(error)
