"""Keeps two harmless exceptions of grpc.aio out of asyncio's log.

grpc.aio has one completion queue per process, which every event loop that has used it reads. With more than
one loop, its reader raises in two cases, and asyncio logs "Exception in callback":

- BlockingIOError: two loops woke up for one event, and the other has handled it.
- "Event loop is closed": a cancelled call has completed after its loop was closed, so nothing awaits it.
  Closing a channel does not wait for these completions, and gRPC has no API that does.

Neither loses an event of a running loop. A log filter covers all loops, and leaves their exception handlers
to the program.
"""

from __future__ import annotations

import logging
from typing import Final

_asyncio_log: Final = logging.getLogger("asyncio")


def is_noise(message: str, error: BaseException | None) -> bool:
    """Whether an event loop's error report is one of the two cases."""
    is_for_closed_loop = isinstance(error, RuntimeError) and str(error) == "Event loop is closed"
    is_from_grpc = "PollerCompletionQueue._handle_events" in message.partition("\n")[0]
    return is_from_grpc and (is_for_closed_loop or isinstance(error, BlockingIOError))


def filter_asyncio_log() -> None:
    """Drop these reports from now on. A second call has no effect."""
    _asyncio_log.addFilter(_should_log)


def _should_log(record: logging.LogRecord) -> bool:
    return not (record.exc_info and is_noise(str(record.msg), record.exc_info[1]))
