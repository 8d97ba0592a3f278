"""Logs why handlers fail: the first failure at each place with its traceback, and how often it came again."""

from __future__ import annotations

import logging
import time
from typing import Any, Final

from millpond._core.worker.messages import Message

AGAIN_S: Final = 10.0
"""The time after which a failure at the same place is logged again."""
PLACES_MAX: Final = 100

_log: Final = logging.getLogger("millpond")


class Failures:
    """See the module. Threads may share it: at worst a line is logged twice."""

    def __init__(self) -> None:
        self._told: dict[tuple[str, str, int], tuple[float, int]] = {}
        """By place: when it was logged, and how often it has come since."""

    def tell(self, message: Message[Any, Any], error: BaseException) -> None:
        """A handler has failed with a message."""
        place = _place(error)
        now = time.monotonic()
        told_at, more = self._told.get(place, (now - AGAIN_S, 0))
        if now - told_at < AGAIN_S:
            self._told[place] = told_at, more + 1
            return
        if len(self._told) >= PLACES_MAX:
            self._told.clear()
        self._told[place] = now, 0
        since = f", like {more} others since the last such line" if more else ""
        what = "message %s has failed at attempt %d%s"
        _log.warning(what, message.id, message.attempt, since, exc_info=error, extra={"is_of_handler": True})


def _place(error: BaseException) -> tuple[str, str, int]:
    """What was raised, and where."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None:
        return type(error).__name__, "", 0
    return type(error).__name__, trace.tb_frame.f_code.co_filename, trace.tb_lineno
