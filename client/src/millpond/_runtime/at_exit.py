"""Delivers the records of clients that the program left open when it ends, and reports lost records.

A program should close its clients. If it did not, and records are lost, this module writes a line to standard
error and sets the exit status 120, which is also Python's status for output that could not be flushed at
exit.

`_transport/connection/connection.py` registers each connection with `opened`.
"""

from __future__ import annotations

import asyncio
import atexit
import sys
import warnings
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final, Protocol

from millpond._platform import system
from millpond._runtime import process
from millpond.wire.errors import ClientClosed, DeliveryFailed

LOST_STATUS: Final = 120
INTERRUPTED_SECONDS: Final = 1.0
"""The time for delivering records in a program that was interrupted or cancelled."""
GRACE_SECONDS: Final = 2.0
"""How much longer than its time-out the exit waits for a client in another thread."""
LAST: Final = -100
"""Priority that makes an exit handler run last in a process of `multiprocessing`."""


class OpenConnection(Protocol):
    """A connection that the program has not closed."""

    timeout: float

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop of the connection."""

    @property
    def undelivered(self) -> int:
        """The number of records that are not acknowledged, or failed without being awaited."""

    def deliver(self, timeout: float) -> Coroutine[Any, Any, None]:
        """Deliver buffered records, and stay open. Raises DeliveryFailed."""


_lost: DeliveryFailed | None = None
"""All failures that were not raised to the program, in one error."""
_is_prepared = False
"""Whether `opened` has run in this process, and so has added the exit handler for `multiprocessing` if
needed.
"""


def opened(connection: OpenConnection) -> None:
    """Register a connection, whose records are delivered when the program ends unless it is closed before."""
    global _is_prepared  # noqa: PLW0603 - one per process
    process.connections.add(connection)
    # A child process of `multiprocessing` may exit without running the handlers of `atexit`.
    multiprocessing = sys.modules.get("multiprocessing.process")
    if not _is_prepared and multiprocessing is not None and multiprocessing.parent_process() is not None:
        from multiprocessing.util import Finalize  # noqa: PLC0415 - only needed in child processes

        Finalize(None, _on_child_process_exit, exitpriority=LAST)
    _is_prepared = True


def lose(failed: DeliveryFailed) -> None:
    """Keep a failure that could not be raised to the program, to report it at exit."""
    global _lost  # noqa: PLW0603 - one per process
    _lost = DeliveryFailed(count=_lost.count + failed.count, first=_lost.first) if _lost else failed


def forgive() -> None:
    """Deliver and report nothing at exit. For test runs, where tests may lose records on purpose."""
    global _lost  # noqa: PLW0603 - one per process
    _lost = None
    process.connections.clear()


def warn_unclosed() -> None:
    """Warn that a client was not closed. Python shows ResourceWarnings only on request."""
    warnings.warn("a millpond client was not closed", ResourceWarning, stacklevel=2)


def _deliver_all(left_open: list[OpenConnection]) -> bool:
    """Deliver the remaining records and report lost ones. Returns whether all were delivered."""
    # `sys.last_type` is the type of the uncaught exception that ends the program, if there is one.
    hurried = getattr(sys, "last_type", None) is KeyboardInterrupt
    ends_at = system.monotonic() + max((each.timeout for each in left_open), default=0.0)
    for connection in left_open:
        left_s = INTERRUPTED_SECONDS if hurried else max(0.0, ends_at - system.monotonic())
        try:
            _deliver_connection(connection, left_s)
        except DeliveryFailed as failed:
            lose(failed)
        except BaseException:  # interrupted, or timed out: the remaining records are lost
            if count := connection.undelivered:
                lose(DeliveryFailed(count=count, first=ClientClosed(what="event loop")))
    told = _lost
    forgive()  # a process may run more than one of the exit handlers below
    if told is not None and sys.stderr is not None:
        with suppress(OSError, ValueError):  # standard error may be closed
            sys.stderr.write(f"millpond: {told}\n")
    return told is None


def _deliver_connection(connection: OpenConnection, timeout: float) -> None:
    if connection.loop.is_closed():
        raise ClientClosed(what="event loop")
    if connection.loop.is_running():
        work = asyncio.run_coroutine_threadsafe(connection.deliver(timeout), connection.loop)
        work.result(timeout + GRACE_SECONDS)
    elif connection.undelivered:
        connection.loop.run_until_complete(connection.deliver(timeout))


class _FailingStderr:
    """A wrapper of standard error whose last flush fails, so that Python exits with status 120.

    Python flushes standard error after all exit handlers have run.
    """

    def __init__(self, file: Any) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def flush(self) -> None:
        if self._file is not None:
            self._file.flush()
        if sys.is_finalizing():
            raise OSError("records were not delivered")


def _on_exit() -> None:
    left_open = list(process.connections)
    if not _deliver_all(left_open):
        sys.stderr = _FailingStderr(sys.stderr)
    if left_open:
        warn_unclosed()  # last: where warnings are errors, it raises


def _on_child_process_exit() -> None:
    if not _deliver_all(list(process.connections)):
        sys.exit(LOST_STATUS)


def _after_fork() -> None:
    global _is_prepared, _lost
    _is_prepared, _lost = False, None


atexit.register(_on_exit)
system.at_fork(after_in_child=_after_fork)
