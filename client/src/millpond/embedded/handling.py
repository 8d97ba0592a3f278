"""Feeds the messages of an embedded worker to the handler runner, which runs on an event loop.

`worker` creates one `Handling` for each call of `run` or `run_async`. The runner is in `millpond._runner`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from millpond._core.worker.messages import Message
from millpond._runner import forks
from millpond._runner.handlers import Handlers, Work
from millpond._runner.running import create_handlers
from millpond._runner.waiters import Waiters
from millpond.embedded.work import Group, WorkerState


class Handling:
    """Supplies messages to the handlers during one call of `Worker.run`, as their `Source`. Can be created in
    any thread.
    """

    is_shared = has_ready = True
    is_ordered = False

    def __init__(
        self, group: Group, worker: WorkerState, take: Callable[[], Message[Any, Any] | None]
    ) -> None:
        self.take = take
        self.has_ended = False
        self._group = group
        self._worker = worker
        self._loop: asyncio.AbstractEventLoop | None = None
        self._handlers: Handlers | None = None
        self._is_told = False
        """Whether a call of `_on_worker_change` is already scheduled on the loop."""
        self._cancellations = 0
        """The worker's count of cancellations when the handlers last checked for cancelled messages."""

    @property
    def ahead_max(self) -> int:
        """How many messages may be taken before handlers are free for them."""
        return self._worker.ahead_max

    async def run(self, work: Work, grace: float) -> None:
        """Handle messages until the worker ends. Raises the error that stopped it, if any."""
        self._loop = asyncio.get_running_loop()
        self._waiters, self._over = Waiters(self._loop), asyncio.Event()
        try:
            with forks.guarded():
                self._handlers = handlers = await create_handlers(self, work)
                self._worker.listeners[self._schedule_progress] = None
                try:
                    handlers.start()
                    self._on_worker_change()
                    await self._over.wait()
                finally:
                    self._worker.end()
                    await handlers.finish(grace)
        finally:
            self._worker.listeners.pop(self._schedule_progress, None)
            self.has_ended = True
            self._worker.arrivals.notify()
        self._group.check()
        if handlers.failure is not None:
            raise handlers.failure

    # --- in any thread ----------------------------------------------------------------------------------

    def _schedule_progress(self) -> None:
        if not self._is_told:
            self._is_told = True
            self._call_on_loop(self._on_worker_change)

    def hurry(self, seconds: float) -> None:
        """Shorten the time that handlers have to finish to `seconds`."""
        if self._handlers is not None:
            self._call_on_loop(self._handlers.hurry, seconds)

    def _call_on_loop(self, function: Callable[..., None], *given: object) -> None:
        assert self._loop is not None, "it runs"
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(function, *given)

    def has_caller(self, task: object, thread: int) -> bool:
        """Whether a handler runs in this task or thread."""
        return self._handlers is not None and self._handlers.runs_handler_in(task, thread)

    @property
    def health_problems(self) -> list[str]:
        """The problems that the running handlers report for health checks; see `Handlers.health_problems`."""
        return [] if self._handlers is None else self._handlers.health_problems

    # --- on the event loop ------------------------------------------------------------------------------

    def _on_worker_change(self) -> None:
        assert self._handlers is not None, "it runs"
        self._is_told = False
        if self._cancellations != (cancellations := self._worker.cancellations):
            self._cancellations = cancellations
            self._handlers.stop_cancelled()
        if self.is_over:
            self._over.set()
        else:
            self._waiters.wake(len(self._worker.ready))
            self._handlers.progress()

    @property
    def is_over(self) -> bool:
        """Whether no more messages will come, because the worker is ending or its group has failed."""
        return self._worker.is_ending or self._group.failure is not None

    async def wait(self) -> None:
        self._group.wake()
        await self._waiters.wait()

    def wake_all(self) -> None:
        self._waiters.wake_all()

    def failed(self) -> None:
        self._over.set()
