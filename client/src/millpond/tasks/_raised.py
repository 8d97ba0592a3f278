"""What a body raises, and in which step: `Snooze`, and the text that is stored about an exception."""

from __future__ import annotations

import traceback
from contextvars import ContextVar
from types import TracebackType
from typing import Final

from millpond._core.durations import Duration
from millpond._core.worker.messages import delay_of, reason_of, safe_text

MESSAGE_CHARACTERS_MAX: Final = 2000
TRACEBACK_CHARACTERS_MAX: Final = 10_000

running_step: Final[ContextVar[tuple[object, str] | None]] = ContextVar("millpond_step", default=None)
"""In a step's function: its job, and its name."""


class Snooze(Exception):
    """Raised by a task to run again after `delay`. It does not count as an attempt."""

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        self.seconds = delay_of(delay)


def described(error: BaseException) -> tuple[str, str, str]:
    """Return an exception's type, message and traceback, within the limits of a status."""
    name = type(error).__name__
    message = reason_of(error).removeprefix(f"{name}: ")[:MESSAGE_CHARACTERS_MAX]
    try:
        lines = traceback.format_exception(type(error), error, _from_users_code(error.__traceback__))
        trace = safe_text("".join(lines)).rstrip()
    except BaseException:  # formatting runs the program's code
        trace = name
    if len(trace) > TRACEBACK_CHARACTERS_MAX:
        half = TRACEBACK_CHARACTERS_MAX // 2
        trace = f"{trace[:half]}\n…\n{trace[-half:]}"
    return name, message, trace


def _from_users_code(trace: TracebackType | None) -> TracebackType | None:
    """Skip the frames in which the worker calls the task. If there are no others, they stay."""
    first = trace
    while first is not None and str(first.tb_frame.f_globals.get("__name__")).startswith("millpond."):
        first = first.tb_next
    return first or trace


def leaves_of(error: BaseException) -> list[BaseException]:
    """Return an exception, or all that a group of them has."""
    if isinstance(error, BaseExceptionGroup):
        return [it for each in error.exceptions for it in leaves_of(each)]
    return [error]
