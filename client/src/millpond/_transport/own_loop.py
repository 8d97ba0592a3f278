"""The event loop of synchronous clients, which uses the system's clock even if a test library replaces
`time`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from millpond import _system

LEFT_SECONDS: Final = 1.0
"""How long cancelled tasks may take to end before their loop is closed."""


class OwnLoop(asyncio.SelectorEventLoop):
    """An event loop that this package runs in a thread of its own."""

    def time(self) -> float:
        """The system's monotonic clock in seconds."""
        return _system.monotonic()


def clock_of(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """The loop's clock. It is read for each record, so the one of asyncio's own loops is called directly."""
    return time.monotonic if type(loop).time is asyncio.BaseEventLoop.time else loop.time


def run_to_end(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """As `asyncio.run`, for a loop that no signal interrupts and that runs other people's code: SystemExit in
    one of their tasks is the result of that task, and does not end the loop. Tasks that are left are
    cancelled, and have LEFT_SECONDS to end.
    """
    loop = OwnLoop()
    try:
        main = asyncio.Task(work(), loop=loop)
        _run_until(loop, main)
        for task in (left := asyncio.all_tasks(loop)):
            task.cancel()
        if left:
            _run_until(loop, asyncio.Task(asyncio.wait(left, timeout=LEFT_SECONDS), loop=loop))
        main.result()
    finally:
        loop.close()


def _run_until(loop: OwnLoop, task: asyncio.Task[Any]) -> None:
    task.add_done_callback(lambda _task: loop.stop())
    while not task.done():
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
