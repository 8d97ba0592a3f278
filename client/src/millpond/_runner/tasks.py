"""Runs an `async def` handler, in one task for each executor.

A new task for each message would cost more than all the rest of its handling. So a task handles one message
after the other. It is replaced after a message that has left something behind which the next one must not
see: a context variable, or a request to cancel the task.

`running.py` creates the `TaskHandlers`.
"""

from __future__ import annotations

import asyncio
import math
from contextvars import Context, copy_context
from typing import Any, Final

from millpond._core.worker.messages import Message
from millpond._platform.background import Tasks
from millpond._runner.handlers import Executor, Handlers, Source, Work
from millpond._runner.job import end_forked_child, finished, is_from_signal, surrounded
from millpond._runtime import process
from millpond.wire.records.record import NO_HEADERS

STUBBORN_SECONDS: Final = 5.0
"""How long a handler may take to end once it is cancelled. After that its message is given up."""
YIELD_SECONDS: Final = 0.01
"""How long handlers that never await may run before they yield to the event loop."""


class TaskHandlers(Handlers):
    """Runs an async handler in one long-lived task per executor."""

    def __init__(self, source: Source, work: Work) -> None:
        super().__init__(source, work)
        self._handler = surrounded(work.handler, work.arounds) if work.arounds else work.handler
        self._jobs = Tasks("worker")
        """The executors' tasks. They are apart from `_tasks`, whose `stop` would wait for a handler that
        hangs.
        """
        self._owner = asyncio.current_task()
        """The task that runs the worker."""
        self._cancelling = 0 if self._owner is None else self._owner.cancelling()
        """How often `_owner` had been cancelled at the start; see `_is_ending`."""
        self._forks = process.forks
        self._yield_at = 0.0
        """When an executor next has to let the event loop run; see YIELD_SECONDS."""

    def start(self) -> None:
        super().start()
        for number in range(1, self._work.concurrency + 1):
            self._start_executor(f"handler {number}")

    def _start_executor(self, name: str) -> None:
        executor = Executor(name)
        self.executors[executor] = None
        executor.task = self._context.run(
            self._jobs.start, self._run(executor), name.replace("handler ", "worker-")
        )
        executor.task.add_done_callback(lambda _task: self._on_executor_task_done(executor))

    def _on_executor_task_done(self, executor: Executor) -> None:
        """Clean up after a task that has ended, and replace it if the worker continues."""
        has_place = executor in self.executors
        self._leave(executor)
        if not has_place:  # the executor was abandoned, and has been replaced already
            return
        must_stop = self._is_ending or self._source.is_over or self.failure
        if not must_stop:
            self._start_executor(executor.name)

    @property
    def _is_ending(self) -> bool:
        """Whether a cancellation is meant for the whole worker, as when `asyncio.run` ends."""
        return self._is_finishing or (self._owner is not None and self._owner.cancelling() > self._cancelling)

    async def _run(self, executor: Executor) -> None:
        """Handle one message after the other, until the worker ends or this task has to be replaced.

        The loop runs for every message, and Ctrl-C can interrupt it anywhere.
        """
        source = self._source
        loop = self._loop
        handler = self._handler
        assert executor.task is not None, "it runs as one"
        is_cancelled = executor.task.cancelling
        fresh = copy_context()
        forks = self._forks
        try:
            while not (self._is_finishing or source.is_over):
                now = loop.time()
                if now >= self._yield_at:
                    self._yield_at = now + YIELD_SECONDS
                    await asyncio.sleep(0)
                    if self._is_finishing:  # `finish` has woken only the executors that were waiting
                        return
                message = source.take()
                if message is None:
                    await source.wait()
                    self._yield_at = loop.time() + YIELD_SECONDS
                    continue
                executor.began = now
                executor.message = message
                if message.bad is not None:
                    await self._on_handler_ended(executor, message, None, message.bad)
                    continue
                try:
                    if (result := await handler(message)) is not None:
                        result = await finished(result)
                except BaseException as failed:  # fails the message, or is raised again
                    await self._on_handler_ended(executor, message, None, failed)
                else:
                    # Only a message with headers (`message[6]`) can be a request. Any other is acknowledged
                    # right here, unless the handler has forked.
                    if message[6] is not NO_HEADERS or process.forks != forks:
                        await self._on_handler_ended(executor, message, result, None)
                    elif message.outcome is None and not message.is_deferred:
                        message.ack()
                executor.message = None
                # The handler has left something behind, so `_on_executor_task_done` starts a new task.
                if is_cancelled() or executor.overdue is not None or _context_differs(fresh):
                    return
        except (asyncio.CancelledError, GeneratorExit):
            raise
        except BaseException as failure:  # from the source or a signal; `Worker.run` raises it
            self._on_executor_ended(failure)

    async def _on_handler_ended(
        self, executor: Executor, message: Message[Any, Any], result: object, error: BaseException | None
    ) -> None:
        """Settle the message of a handler that has returned or raised, or reply to it.

        An exception that was not meant for this message is raised again, and the message is released.
        """
        if process.forks != self._forks:
            end_forked_child(error)
        executor.message = None
        if executor in self._abandoned:
            return  # the message has failed already, at its time limit
        is_cancelled = isinstance(error, asyncio.CancelledError)
        if is_cancelled and executor.overdue is not None:
            error = self._time_limit_error()
        elif error is not None and (
            (is_cancelled and self._is_ending) or not self._loop.is_running() or is_from_signal(error)
        ):
            # The worker is ending, the loop has stopped, or a signal has hit the handler by chance.
            message.release()
            raise error
        elif is_cancelled and message is executor.cancelled:
            # Somebody has cancelled the message, so any outcome settles it (rule Q15).
            message.release()
            return
        if self._expects_reply(message):
            await self._reply_and_ack(message, result, error)
        elif error is not None:
            self._fail(message, error)
        elif not message.is_deferred:
            message.ack()

    def _cancel(self, executor: Executor) -> None:
        assert executor.task is not None, "handlers are tasks"
        executor.task.cancel()

    def _stop(self, executor: Executor, message: Message[Any, Any]) -> None:
        assert executor.task is not None, "handlers are tasks"
        executor.task.cancel()
        self._tasks.start(self._replace_if_cancel_ignored(executor, message), "stubborn")

    async def _replace_if_cancel_ignored(self, executor: Executor, message: Message[Any, Any]) -> None:
        """Abandon and replace an executor whose handler still runs STUBBORN_SECONDS after its time limit."""
        assert executor.task is not None, "handlers are tasks"
        await asyncio.wait([executor.task], timeout=STUBBORN_SECONDS)
        if executor.message is message and not self._is_finishing:
            self._abandon(executor, message)
            self._start_executor(executor.name)

    async def finish(self, grace: float) -> None:
        self._is_finishing = True
        self._source.wake_all()
        try:
            await self._wait_for_executors(grace)
        finally:
            for executor in (*self.executors, *self._abandoned):
                if executor.task is not None:
                    executor.task.cancel()
            # The grace period is over. The cancelled handlers get a new deadline, in which to clean up.
            self._deadline = math.inf
            await self._wait_for_executors(STUBBORN_SECONDS)
            self._release_unfinished_messages()
            await self._close()


def _context_differs(fresh: Context) -> bool:
    """Whether the current context variables differ from `fresh`. This is cheap if none was set."""
    try:
        return copy_context() != fresh
    except Exception:  # comparing the program's own values may raise anything
        return True
