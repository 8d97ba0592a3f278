"""Tells `close` whether the program calls it because it has failed (rule 23).

A consumer that is closed after a failure must not commit records whose transaction has not committed.
`_transport/consumer/binding.py` asks `is_failing`. Synchronous clients close in another thread, so `sync/`
passes the caller's exception on with `with_callers_error`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final

Close = Callable[[], Coroutine[Any, Any, None]]

_callers_error: Final[ContextVar[BaseException | None]] = ContextVar("callers_error", default=None)


def is_failing(error: BaseException | None = None) -> bool:
    """Whether this error, or else the one being handled, is a failure.

    Ctrl-C, a cancellation and `sys.exit(0)` are requests to stop, and no failures.
    """
    error = error or _callers_error.get() or sys.exception()
    return bool(error.code) if isinstance(error, SystemExit) else isinstance(error, Exception)


def with_callers_error(close: Close) -> Close:
    """Wrap `close`, so that in another thread `is_failing` sees the error that this thread is handling."""
    error = sys.exception()

    async def knowing() -> None:
        token = _callers_error.set(error)
        try:
            await close()
        finally:
            _callers_error.reset(token)

    return close if error is None else knowing
