"""Logging in the thread of synchronous clients, which must never wait for a log handler.

A log handler may itself send records with a client. It then holds its lock while it waits for an
acknowledgement. The client's thread, which has to receive that, would deadlock if it logged something to the
same handler. Therefore log records of this thread are kept while their handlers are busy, and handled a
little later.

`loop_thread.py` has the only `ThreadLogs`.
"""

from __future__ import annotations

import logging
import threading
from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from typing import Final

NAMES: Final = ("millpond", "asyncio", "grpc._cython.cygrpc")
"""The loggers that the thread uses."""
KEPT_MAX: Final = 1000
"""The limit of kept records. The oldest are dropped first."""
AGAIN_SECONDS: Final = 0.05
"""How long to wait before busy handlers are tried again."""


class ThreadLogs:
    """Handles all log records of one thread, from `start` to `stop`."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._filters = [_InterceptingFilter(self, logging.getLogger(name)) for name in NAMES]
        self._kept: deque[tuple[logging.Logger, logging.LogRecord]] = deque(maxlen=KEPT_MAX)
        """The records that wait for their handlers, oldest first."""
        self._waits = False
        """Whether a timer is set that tries the handlers again."""
        self.thread: int | None = None
        """The id of the thread whose records are intercepted."""

    def start(self) -> None:
        """Start intercepting the log records of the calling thread."""
        self.thread = threading.get_ident()
        for each in self._filters:
            each.logger.addFilter(each)

    def stop(self) -> None:
        """Stop intercepting, and pass kept records to the handlers that are free."""
        for each in self._filters:
            each.logger.removeFilter(each)
        self._flush_kept_records()

    def take(self, logger: logging.Logger, record: logging.LogRecord) -> None:
        """Log a record now, or as soon as its handlers are free."""
        self._kept.append((logger, record))
        if not self._waits:
            self._flush_kept_records()

    def _flush_kept_records(self) -> None:
        self._waits = False
        while self._kept:
            logger, record = self._kept[0]
            with ExitStack() as held:
                if not all(_try_lock_handler(handler, held) for handler in _effective_handlers(logger)):
                    break
                self._kept.popleft()
                logger.callHandlers(record)
        if self._kept and not self._loop.is_closed():
            self._waits = True
            self._loop.call_later(AGAIN_SECONDS, self._flush_kept_records)


class _InterceptingFilter(logging.Filter):
    """Passes the records of the client's thread to `ThreadLogs`, instead of to the logger's handlers."""

    def __init__(self, logs: ThreadLogs, logger: logging.Logger) -> None:
        super().__init__()
        self.logger = logger
        self._logs = logs

    def filter(self, record: logging.LogRecord) -> bool:
        if threading.get_ident() != self._logs.thread:
            return True
        others = logging.Filterer()  # the logger's remaining filters
        others.filters = self.logger.filters[self.logger.filters.index(self) + 1 :]
        if passed := others.filter(record):
            self._logs.take(self.logger, passed if isinstance(passed, logging.LogRecord) else record)
        return False


def fill_level_caches() -> None:
    """Fill the loggers' caches of enabled levels from the calling thread.

    Loggers need the global lock of `logging` only to fill this cache. The caller may hold that lock, as
    `dictConfig` does while it creates handlers, and the client's thread would then wait for it.
    """
    for logger in _loggers():
        for level in (logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR):
            logger.isEnabledFor(level)


@cache
def _loggers() -> list[logging.Logger]:
    """Return the loggers of NAMES. They are cached: every synchronous call needs them, and a look-up takes a
    lock.
    """
    return [*map(logging.getLogger, NAMES)]


def _effective_handlers(logger: logging.Logger) -> Iterator[logging.Handler]:
    """Yield the handlers that `logger.callHandlers` may call."""
    above: logging.Logger | None = logger
    found = False
    while above is not None:
        for handler in above.handlers:
            found = True
            yield handler
        above = above.parent if above.propagate else None
    if not found and logging.lastResort is not None:
        yield logging.lastResort


def _try_lock_handler(handler: logging.Handler, held: ExitStack) -> bool:
    """Take a handler's lock if it is free. The lock is reentrant, so `handle` does not wait for it then."""
    lock = handler.lock
    if lock is None:
        return True
    if not lock.acquire(blocking=False):
        return False
    held.callback(lock.release)
    return True
