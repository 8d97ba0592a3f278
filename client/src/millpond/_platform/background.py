"""Owns background tasks: it keeps references to them, and cancels them at the end.

Every object that starts tasks has a `Tasks`, and stops it when it closes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from millpond.wire.errors import ClientClosed

T = TypeVar("T")

RESTARTS_MAX: Final = 1000
"""The most restarts of one task, because a program may cancel all tasks in a loop until none is left."""
WAY_TURNS: Final = 24
"""About the turns of the event loop that a few requests take from their sockets to their answers."""
WAY_SECONDS_MAX: Final = 0.003
"""How long `give_way` lasts on a busy loop, so that the work still advances there."""

_log: Final = logging.getLogger("millpond")


async def give_way() -> None:
    """Let requests finish between two slices of long work. With `sleep(0)`, a request would wait for a slice
    in each of its turns. On an idle loop, this takes next to no time.
    """
    now = asyncio.get_running_loop().time
    until = now() + WAY_SECONDS_MAX
    for _ in range(WAY_TURNS):
        await asyncio.sleep(0)
        if now() >= until:
            return


class Tasks:
    """A group of tasks. `stop` cancels and awaits all of them; after that no task can be started.

    `what` names the owner in the ClientClosed that `start` then raises.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._running: set[asyncio.Task[Any]] = set()
        self._stopped = False

    def start(self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Run `work` until it ends or `stop` is called. Raises ClientClosed after that.

        Tasks are expected to end without an error. An error is logged here, since the task may not be
        awaited.
        """
        if self._stopped:
            work.close()
            raise ClientClosed(what=self._what)
        task = asyncio.Task(work, name=f"millpond-{name}")  # owned by this object
        self._running.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def keep(self, work: Callable[[], Coroutine[Any, Any, None]], name: str, restarts: int = 0) -> None:
        """Run `work()` until `stop` is called, and restart it if the program ends it.

        A program may cancel every task, as `asyncio.run` does when the main task returns, and Ctrl-C may
        interrupt this one.
        """

        def restart_if_interrupted(task: asyncio.Task[None]) -> None:
            by_program = task.cancelled() or not isinstance(task.exception(), Exception | None)
            if by_program and not self._stopped and restarts < RESTARTS_MAX:
                self.keep(work, name, restarts + 1)

        self.start(work(), name).add_done_callback(restart_if_interrupted)

    @property
    def has_caller(self) -> bool:
        """Whether the calling code runs in one of these tasks."""
        return asyncio.current_task() in self._running

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            _log.error("%s failed: %r", task.get_name(), error, exc_info=error)

    async def stop(self) -> None:
        """Cancel every task and wait until each has ended. The caller may be one of them."""
        self._stopped = True
        while others := self._running - {asyncio.current_task()}:
            await end(*others)


async def end(*tasks: asyncio.Task[Any]) -> None:
    """Cancel these tasks and wait until each has ended, ignoring their results."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
