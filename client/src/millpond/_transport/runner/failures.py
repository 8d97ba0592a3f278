"""Logs why handlers fail: the first failure at each place with its traceback, and how often it came again."""

from __future__ import annotations

import logging
import time
import traceback
from contextlib import suppress
from typing import Any, Final, NamedTuple

from millpond._core.worker.messages import Message, safe_text

AGAIN_SECONDS: Final = 10.0
"""The time after which a failure at the same place is logged again."""
PLACES_MAX: Final = 100

_log: Final = logging.getLogger("millpond")

Place = tuple[str, str, int]
"""What was raised, in which file and line."""


class Described(NamedTuple):
    """An exception of another process."""

    place: Place
    traceback: str


def described(error: BaseException) -> Described:
    """What another process needs to log an exception."""
    text = type(error).__name__
    with suppress(BaseException):  # the program's own
        text = safe_text("".join(traceback.format_exception(error))).rstrip()
    return Described(_place(error), text)


class Failures:
    """See the module. Threads may share it: at worst a line is logged twice."""

    def __init__(self) -> None:
        self._told: dict[Place, tuple[float, int]] = {}
        """By place: when it was logged, and how often it has come since."""

    def tell(self, message: Message[Any, Any], error: BaseException) -> None:
        """A handler has failed with a message."""
        self._tell(message.id, message.attempt, _place(error), error, "")

    def tell_described(self, message_id: str, attempt: int, failure: Described) -> None:
        """A handler in another process has."""
        self._tell(message_id, attempt, failure.place, None, f"\n{failure.traceback}")

    def _tell(
        self, message_id: str, attempt: int, place: Place, error: BaseException | None, text: str
    ) -> None:
        now = time.monotonic()
        told_at, more = self._told.get(place, (now - AGAIN_SECONDS, 0))
        if now - told_at < AGAIN_SECONDS:
            self._told[place] = told_at, more + 1
            return
        if len(self._told) >= PLACES_MAX:
            self._told.clear()
        self._told[place] = now, 0
        if error is not None and "\\ud" in (whole := described(error).traceback):
            error, text = None, f"\n{whole}"  # a file of UTF-8 would refuse half of a surrogate pair
        since = f", like {more} others since the last such line" if more else ""
        what = "message %s has failed at attempt %d%s%s"
        with suppress(Exception):  # formatting runs the program's code, and must not cost a slot
            _log.warning(what, message_id, attempt, since, text, exc_info=error)


def _place(error: BaseException) -> Place:
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None:
        return type(error).__name__, "", 0
    return type(error).__name__, trace.tb_frame.f_code.co_filename, trace.tb_lineno
