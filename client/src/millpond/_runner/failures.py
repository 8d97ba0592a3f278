"""Logs handler failures: the first at each source location with its traceback, and later ones as a count."""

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
"""The type of an exception, and the file and line that raised it."""


class DescribedError(NamedTuple):
    """An exception from another process, as text."""

    place: Place
    traceback: str


def described(error: BaseException) -> DescribedError:
    """Convert an exception to its location and traceback text, so that another process can log it."""
    text = type(error).__name__
    with suppress(BaseException):  # the program's own
        text = safe_text("".join(traceback.format_exception(error))).rstrip()
    return DescribedError(_raise_location(error), text)


class Failures:
    """A rate-limited log of handler failures. Threads may share it: at worst a line is logged twice."""

    def __init__(self) -> None:
        self._told: dict[Place, tuple[float, int]] = {}
        """By location: when the failure was last logged, and how often it has occurred since."""

    def tell(self, message: Message[Any, Any], error: BaseException) -> None:
        """Log that a handler has failed on a message."""
        self._log_rate_limited(message.id, message.attempt, _raise_location(error), error, "")

    def log_remote_failure(self, message_id: str, attempt: int, failure: DescribedError) -> None:
        """Log that a handler in another process has failed on a message."""
        self._log_rate_limited(message_id, attempt, failure.place, None, f"\n{failure.traceback}")

    def _log_rate_limited(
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


def _raise_location(error: BaseException) -> Place:
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None:
        return type(error).__name__, "", 0
    return type(error).__name__, trace.tb_frame.f_code.co_filename, trace.tb_lineno
