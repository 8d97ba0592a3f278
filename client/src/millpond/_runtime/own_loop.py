"""The event loop that the SDK runs itself: for synchronous clients, and in the processes of a pool.

It uses the system's clock even if a test library replaces `time`, and it works under gevent (`green.py`).
`loop_thread.py` keeps one running, and `run_to_end` makes a temporary one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from millpond._platform import system
from millpond._runtime import process

LEFT_SECONDS: Final = 1.0
"""How long cancelled tasks may take to end before their loop is closed."""


class OwnLoop(asyncio.SelectorEventLoop):
    """An event loop that this package runs in a thread of its own. Under gevent, that is a greenlet."""

    def __init__(self) -> None:
        self.green: Any = None
        """The module `green` if gevent has patched threads; otherwise None."""
        if process.is_green():
            from millpond._runtime import green  # noqa: PLC0415 - it needs gevent

            self.green = green
        super().__init__(self.green and self.green.Selector())

    def run_forever(self) -> None:
        if self.green:
            self.green.run_hidden(super().run_forever)
        else:
            super().run_forever()

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override] # only passed on
        return super().run_in_executor(executor or (self.green and self.green.Spawner()), func, *args)

    def _check_running(self) -> None:
        if not self.green:  # the loop of another greenlet is no obstacle
            super()._check_running()  # type: ignore[misc] # the stubs lack it

    time = staticmethod(system.monotonic)


def clock_of(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return a function that reads the loop's clock.

    It is called for each record, so for asyncio's own loops this is `time.monotonic` itself, which saves a
    call.
    """
    return time.monotonic if type(loop).time is asyncio.BaseEventLoop.time else loop.time


def run_to_end(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """As `asyncio.run`, for a loop that runs the program's code and that no signal interrupts.

    SystemExit in a task is the result of that task, and does not end the loop. Tasks that are left at the end
    are cancelled, and have LEFT_SECONDS to finish.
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
