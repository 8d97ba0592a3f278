"""Tells `close` whether the program calls it because it has failed (rule 23)."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final

Close = Callable[[], Coroutine[Any, Any, None]]

_callers_error: Final[ContextVar[BaseException | None]] = ContextVar("callers_error", default=None)


def is_failing(error: BaseException | None = None) -> bool:
    """Whether this error, or else the one being handled, is a failure, and not a request to stop."""
    error = error or _callers_error.get() or sys.exception()
    return bool(error.code) if isinstance(error, SystemExit) else isinstance(error, Exception)


def with_callers_error(close: Close) -> Close:
    """Let `close` know of the error that this thread handles, although it runs in another."""
    error = sys.exception()

    async def knowing() -> None:
        token = _callers_error.set(error)
        try:
            await close()
        finally:
            _callers_error.reset(token)

    return close if error is None else knowing
