"""The base of task, thread and process handlers: executors, time limits, and the outcomes of messages.

A message is acknowledged when its handler returns, and fails when the handler raises, unless the handler has
settled it. The result of handling a request is sent to the requester.

`tasks.py`, `threads.py` and `pool.py` each have a subclass of `Handlers`, and `running.py` chooses one. Its
owner is the `Source` of the messages, such as `_transport/worker/message_source.py` or
`embedded/handling.py`. The owner calls `start`, then `progress` whenever there may be messages, and `finish`
at the end.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from millpond._core.worker.messages import Message, Verdict, fail_unreadable, reason_of
from millpond._platform.background import Tasks
from millpond._runner.failures import Failures
from millpond._runner.job import Around, Handler
from millpond._runner.variables import free_variables
from millpond.wire.companions import REPLY_TO
from millpond.wire.errors import OperationTimeout
from millpond.wire.records.record import NO_HEADERS

ABANDONED_MAX: Final = 100
"""The worker ends with an error if more than `concurrency` plus this many handlers run past their
time limit.
"""

_log: Final = logging.getLogger("millpond")

Reply = Callable[[Message[Any, Any], object, BaseException | None], Coroutine[Any, Any, None]]
"""Sends the requester what a handler has returned or raised."""


class Source(Protocol):
    """Supplies handlers with messages."""

    @property
    def is_over(self) -> bool:
        """Whether there will be no more messages."""

    @property
    def is_shared(self) -> bool:
        """Whether another worker can start a message that is released."""

    @property
    def is_ordered(self) -> bool:
        """Whether later messages may have to wait for the outcome of one."""

    @property
    def has_ready(self) -> bool:
        """Whether `take` may have a message. May be read in any thread.

        If it is False, the source calls `Handlers.progress` once that changes.
        """

    @property
    def ahead_max(self) -> int:
        """How many messages may be taken before handlers are free for them."""

    def take(self) -> Message[Any, Any] | None:
        """Return a message if one is ready."""

    async def wait(self) -> None:
        """Wait until there may be a message, or `wake_all` is called."""

    def wake_all(self) -> None:
        """Wake all tasks that are in `wait`."""

    def failed(self) -> None:
        """Report that the worker cannot continue. `Handlers.failure` has the reason."""


@dataclass(frozen=True, slots=True)
class Pool:
    """The options of the processes that run handlers."""

    processes: int
    jobs_max: int | None = None
    """A process is replaced after this many messages."""
    memory_bytes_max: int | None = None
    """A process is also replaced after a message that leaves it larger than this."""
    logs_jobs: bool = False
    """Whether the worker logs each job. It has the program's logging setup, and outlives a child's crash."""


@dataclass(frozen=True, slots=True)
class Work:
    """The handler, and the options for running it."""

    handler: Handler
    concurrency: int
    limit_s: float | None
    """The time limit for one message."""
    reply: Reply | None
    """Sends replies. None if no message is a request."""
    arounds: tuple[Around, ...] = ()
    """The hooks around the handler, the outermost first."""
    on_start: Callable[[], object] | None = None
    pool: Pool | None = None
    on_failure: Callable[[Message[Any, Any], BaseException], None] | None = None
    """Called with a handler's exception, instead of logging it. May be called in any thread."""
    on_note: Callable[..., None] | None = None
    """Called with a message, and the note that its handler has sent from a process of the pool."""


@dataclass(slots=True, eq=False)
class Executor:
    """A task, thread or place in a process that handles one message at a time."""

    name: str
    message: Message[Any, Any] | None = None
    """The message that is being handled; None while the executor is idle."""
    began: float = 0.0
    """When the handling of `message` began, on the loop's clock."""
    overdue: Message[Any, Any] | None = None
    """The message that exceeded the time limit. Its handler may still be running."""
    cancelled: Message[Any, Any] | None = None
    """The message whose handler was told to stop, because the message was cancelled."""
    task: asyncio.Task[None] | None = None
    thread: int | None = None
    done: int = 0
    """The number of messages handled."""
    claims: dict[int, bool] = field(default_factory=dict)
    """Has the `id()` of the message that a thread is handling.

    The thread and the time limit race to settle that message. Whichever pops the entry first, which is
    atomic, sets the outcome.
    """


class Handlers:
    """Runs a handler in up to `concurrency` executors, and enforces its time limit. Call `finish` last."""

    def __init__(self, source: Source, work: Work) -> None:
        self._source = source
        self._work = work
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        """The context that each job starts with a copy of."""
        self._tasks = Tasks("worker")
        self._failures = Failures()
        self._on_failure = work.on_failure or self._failures.tell
        self._executor_ended = asyncio.Event()
        """Set when an executor has ended, or `_deadline` has changed."""
        self._is_finishing = False
        self._deadline = math.inf
        """When `finish` stops waiting for handlers, on the loop's clock."""
        self.executors: dict[Executor, None] = {}
        """The executors in service. Abandoned ones are not among them."""
        self._abandoned: dict[Executor, Message[Any, Any] | None] = {}
        """The executors whose handlers cannot be stopped, and which were replaced. In an ordered queue, each
        has the message that fails when its handler returns.
        """
        self.failure: BaseException | None = None
        """Why the worker cannot continue."""

    def start(self) -> None:
        """Begin to handle messages."""
        if (limit_s := self._work.limit_s) is not None:
            self._tasks.keep(lambda: self._enforce_time_limit(limit_s), "time-limit")

    def progress(self) -> None:
        """Start more handlers if possible. Called when there may be new messages or idle executors."""

    async def finish(self, grace: float) -> None:
        """Start no more messages, wait this many seconds for handlers, then release their messages."""
        raise NotImplementedError

    def runs_handler_in(self, task: object, thread: int | None) -> bool:
        """Whether a handler runs in this task or thread."""
        for executor in (*self.executors, *self._abandoned):
            if executor.task is not None and executor.task is task:
                return True
            if executor.thread is not None and executor.thread == thread:
                return True
        return False

    @property
    def health_problems(self) -> list[str]:
        """Describe the handlers that are running past their time limit. May be called in any thread."""
        problems = []
        for executor in (*self.executors, *self._abandoned):
            message = executor.message  # read once, since another thread may change it
            if message is not None and message is executor.overdue:
                problems.append(f"{executor.name} is still at message {message.id}")
        return problems

    def stop_cancelled(self) -> None:
        """Stop the handlers of messages that were cancelled."""
        for executor in list(self.executors):
            message = executor.message
            if message is None or message is executor.cancelled:
                continue  # the executor is idle, or was told to stop already
            if message.outcome is None and message.is_cancelled:
                executor.cancelled = message
                self._cancel(executor)

    def _cancel(self, executor: Executor) -> None:
        """Stop a cancelled message's handler. By default this does nothing: a thread cannot be stopped, and
        its handler has to read `message.is_cancelled`.
        """

    # --- time limits ------------------------------------------------------------------------------------

    async def _enforce_time_limit(self, limit_s: float) -> None:
        """Stop handlers that exceed their time limit.

        This sleeps until the first running handler is due, so that a message costs no timer. A handler that
        starts meanwhile is due later than that.
        """
        while True:
            now = self._loop.time()
            due = now + limit_s
            for executor in list(self.executors):
                message = executor.message
                began = executor.began
                if message is None or message is executor.overdue:
                    continue
                if began + limit_s <= now:
                    executor.overdue = message
                    self._stop(executor, message)
                else:
                    due = min(due, began + limit_s)
            await asyncio.sleep(due - now)

    def _stop(self, executor: Executor, message: Message[Any, Any]) -> None:
        """Stop a handler that has exceeded its time limit, and see to it that its message fails."""
        raise NotImplementedError

    def _time_limit_error(self) -> TimeoutError:
        return TimeoutError(f"the handler took longer than its time limit of {self._work.limit_s:g} s")

    def _fail_unless_ordered(self, message: Message[Any, Any]) -> Message[Any, Any] | None:
        """Fail a message whose handler runs on past its time limit. In an ordered queue, return the message
        instead. It keeps its key, and the caller fails it when the handler has ended (rule Q7).
        """
        if self._source.is_ordered and message.outcome is None:
            message.defer()
            return message
        self._fail_overdue(message)
        return None

    def _fail_overdue(self, message: Message[Any, Any] | None) -> None:
        if message is not None:
            self._fail_soon(message, self._time_limit_error())

    def _abandon(self, executor: Executor, message: Message[Any, Any]) -> None:
        """Give up on a handler that cannot be stopped: fail its message, and drop its executor."""
        self._abandoned[executor] = self._fail_unless_ordered(message)
        _log.warning(
            "%s has been at message %s for more than %g s; another takes its place",
            executor.name,
            message.id,
            self._work.limit_s,
        )
        failure = None
        if len(self._abandoned) > self._work.concurrency + ABANDONED_MAX:
            what = f"each of {len(self._abandoned)} handlers that cannot be stopped"
            failure = OperationTimeout(what=what, timeout=self._work.limit_s or 0.0)
        self.executors.pop(executor, None)
        self._on_executor_ended(failure)

    # --- outcomes ---------------------------------------------------------------------------------------

    def _expects_reply(self, message: Message[Any, Any]) -> bool:
        """Whether a requester waits for a reply to this message, which is settled once the reply is sent."""
        headers = message[6]  # by index for speed
        if headers is NO_HEADERS or REPLY_TO not in headers:
            return False
        if self._work.reply is None:
            return False
        return message.outcome not in (Verdict.NACK, Verdict.RELEASE)

    async def _reply_and_ack(
        self, message: Message[Any, Any], result: object, error: BaseException | None
    ) -> None:
        """Reply to a request, and acknowledge it. A failed request is not retried: the error is its reply.

        `ack` dead-letters a request that failed to deserialize.
        """
        assert self._work.reply is not None, "it asks"
        if error is not None:
            self._report(message, error)
        try:
            await self._work.reply(message, result, error)
        except asyncio.CancelledError:
            message.release()
            raise
        if error is not None or not message.is_deferred:
            message.ack()

    def _fail(self, message: Message[Any, Any], error: BaseException) -> None:
        """Fail the message of a handler that has raised. A message that cannot be deserialized is not
        retried.
        """
        if error is message.bad:
            fail_unreadable(message)
        else:
            message.nack(reason=reason_of(error))
        self._report(message, error)

    def _report(self, message: Message[Any, Any], error: BaseException) -> None:
        """Log a handler's exception, and free the local variables that its traceback keeps alive."""
        self._on_failure(message, error)
        free_variables(error)

    def _fail_soon(self, message: Message[Any, Any], error: BaseException) -> None:
        """Fail a message from the event loop. For a request, a task sends the error as the reply."""
        if self._expects_reply(message):
            self._tasks.start(self._reply_and_ack(message, None, error), "reply")
        else:
            self._fail(message, error)

    # --- the end ----------------------------------------------------------------------------------------

    def _leave(self, executor: Executor, failure: BaseException | None = None) -> None:
        """Remove an executor that has ended."""
        self.executors.pop(executor, None)
        self._fail_overdue(self._abandoned.pop(executor, None))
        self._on_executor_ended(failure)

    def _on_executor_ended(self, failure: BaseException | None) -> None:
        """Wake `finish`. A `failure` ends the worker; only the first one is kept."""
        self._executor_ended.set()
        if failure is not None and self.failure is None:
            self.failure = failure
            self._source.failed()

    def hurry(self, seconds: float) -> None:
        """Shorten the time that `finish` waits for handlers."""
        self._deadline = min(self._deadline, self._loop.time() + seconds)
        self._executor_ended.set()

    async def _wait_for_executors(self, seconds: float) -> None:
        """Wait until all executors have ended, for at most `seconds`. `hurry` may shorten that."""
        self._deadline = min(self._deadline, self._loop.time() + seconds)
        with suppress(TimeoutError):
            while self.executors:
                self._executor_ended.clear()
                async with asyncio.timeout_at(self._deadline):
                    await self._executor_ended.wait()

    async def _close(self) -> None:
        """The last step of `finish`: log the counted failures, and stop the background tasks."""
        self._failures.log_counts()
        await self._tasks.stop()

    def _release_unfinished_messages(self) -> None:
        """Release the messages of handlers that are still running when the grace period ends."""
        for executor in self.executors:
            message = executor.message
            if message is not None and message.outcome is None:
                message.release()
                _log.warning("%s is still at message %s, which is given back", executor.name, message.id)
