"""What all ways to run handlers share: slots, time limits, and what becomes of a message.

A message is acknowledged when its handler has run to its end, and has failed whatever the handler raises,
unless the handler has settled it. The result of handling a request is sent to the requester.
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

from millpond._core.worker.messages import Message, Verdict, reason_of
from millpond._transport.runner.failures import Failures
from millpond._transport.runner.job import Around, Handler
from millpond._transport.tasks import Tasks
from millpond.wire.companions import REPLY_TO
from millpond.wire.errors import DeserializationError, OperationTimeout
from millpond.wire.record import NO_HEADERS

ABANDONED_MAX: Final = 100
"""Handlers that may go on after their time limit, beyond `concurrency`. With more, the worker ends."""

_log: Final = logging.getLogger("millpond")

Reply = Callable[[Message[Any, Any], object, BaseException | None], Coroutine[Any, Any, None]]
"""Tells what a handler has returned, or raised."""


class Source(Protocol):
    """Where messages come from."""

    @property
    def is_over(self) -> bool:
        """There will be no more messages."""

    @property
    def is_shared(self) -> bool:
        """Whether another worker can begin a message that is given back."""

    def take(self) -> Message[Any, Any] | None:
        """A message, if there is one."""

    async def wait(self) -> None:
        """Until there may be a message, or `wake_all` is called."""

    def wake_all(self) -> None:
        """End the wait of all tasks."""

    def failed(self) -> None:
        """The worker cannot go on: `Handlers.failure` is set."""


@dataclass(frozen=True, slots=True)
class Pool:
    """Processes that run the handlers."""

    processes: int
    jobs_max: int | None = None
    """A process is replaced after this many messages."""
    memory_bytes_max: int | None = None
    """And after one with which it has grown beyond this."""
    logs_jobs: bool = False
    """The worker writes these lines: it has the program's logging, and outlives a crash."""


@dataclass(frozen=True, slots=True)
class Work:
    """What there is to do."""

    handler: Handler
    concurrency: int
    limit_s: float | None
    """For one message."""
    reply: Reply | None
    """None: no message is a request."""
    arounds: tuple[Around, ...] = ()
    """The outermost first."""
    on_start: Callable[[], object] | None = None
    pool: Pool | None = None
    tell: Callable[[Message[Any, Any], BaseException], None] = field(default_factory=lambda: Failures().tell)
    """Logs a failure. Called in any thread."""


@dataclass(slots=True, eq=False)
class Slot:
    """A task, thread or place in a process, and what it is at."""

    name: str
    message: Message[Any, Any] | None = None
    began: float = 0.0
    overdue: Message[Any, Any] | None = None
    """The message whose time was over. The handler may still be at it."""
    task: asyncio.Task[None] | None = None
    thread: int | None = None
    done: int = 0
    """Messages."""
    claims: dict[int, bool] = field(default_factory=dict)
    """Has the `id` of a thread's message. Whoever takes that out, the thread or its time limit, decides."""


class Handlers:
    """See the module. `finish` has to be called at the end."""

    def __init__(self, source: Source, work: Work) -> None:
        self._source = source
        self._work = work
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        """Each job begins with a copy of it."""
        self._tasks = Tasks("worker")
        self._left = asyncio.Event()
        """Set when a slot has ended."""
        self._is_finishing = False
        self._deadline = math.inf
        self.slots: dict[Slot, None] = {}
        self._abandoned: dict[Slot, None] = {}
        """Those that cannot be stopped. Others have taken their place."""
        self.failure: BaseException | None = None
        """Why the worker cannot go on."""

    def start(self) -> None:
        """Begin to handle messages."""
        if (limit_s := self._work.limit_s) is not None:
            self._tasks.keep(lambda: self._watch(limit_s), "time-limit")

    def progress(self) -> None:
        """There may be messages, or room for them."""

    async def finish(self, grace: float) -> None:
        """Begin nothing more, wait for handlers for this many seconds, and then give their messages back."""
        raise NotImplementedError

    def is_from_here(self, task: object, thread: int | None) -> bool:
        """Whether a handler runs in this task or thread."""
        return any(
            (slot.task is not None and slot.task is task)
            or (slot.thread is not None and slot.thread == thread)
            for slot in (*self.slots, *self._abandoned)
        )

    @property
    def troubles(self) -> list[str]:
        """What goes on although its time is over. May be called in any thread."""
        overdue = [(slot.name, slot.message, slot.overdue) for slot in (*self.slots, *self._abandoned)]
        return [f"{name} is still at message {now.id}" for name, now, late in overdue if now and now is late]

    # --- time limits ------------------------------------------------------------------------------------

    async def _watch(self, limit_s: float) -> None:
        """End handlers whose time is over."""
        while True:
            now = self._loop.time()
            due = now + limit_s
            for slot in list(self.slots):
                message, began = slot.message, slot.began
                if message is None or message is slot.overdue:
                    continue
                if began + limit_s <= now:
                    slot.overdue = message
                    self._stop(slot, message)
                else:
                    due = min(due, began + limit_s)
            await asyncio.sleep(due - now)

    def _stop(self, slot: Slot, message: Message[Any, Any]) -> None:
        raise NotImplementedError

    def _overtime(self) -> TimeoutError:
        return TimeoutError(f"the handler took longer than its time limit of {self._work.limit_s:g} s")

    def _abandon(self, slot: Slot, message: Message[Any, Any]) -> None:
        """A handler cannot be stopped. Its message has failed, and its place is free."""
        self._fail_soon(message, self._overtime())
        _log.warning(
            "%s has been at message %s for more than %g s; another takes its place",
            slot.name,
            message.id,
            self._work.limit_s,
        )
        self._abandoned[slot] = None
        failure = None
        if len(self._abandoned) > self._work.concurrency + ABANDONED_MAX:
            what = f"each of {len(self._abandoned)} handlers that cannot be stopped"
            failure = OperationTimeout(what=what, timeout=self._work.limit_s or 0.0)
        self.slots.pop(slot, None)
        self._has_left(failure)

    # --- outcomes ---------------------------------------------------------------------------------------

    def _asks(self, message: Message[Any, Any]) -> bool:
        """Whether a requester waits for the outcome of the message, which is done once the reply is sent."""
        if message[6] is NO_HEADERS or REPLY_TO not in message[6] or self._work.reply is None:
            return False
        return message.outcome not in (Verdict.NACK, Verdict.RELEASE)

    async def _answer(self, message: Message[Any, Any], result: object, error: BaseException | None) -> None:
        assert self._work.reply is not None, "it asks"
        if error is not None:
            self._work.tell(message, error)
        try:
            await self._work.reply(message, result, error)
        except asyncio.CancelledError:
            message.release()
            raise
        message.ack()

    def _fail(self, message: Message[Any, Any], error: BaseException) -> None:
        """A handler has failed. What cannot be deserialized is not tried again."""
        if error is message.bad and isinstance(error, DeserializationError):
            message.reject(reason_of(error))
        else:
            message.nack(reason=reason_of(error))
        self._work.tell(message, error)

    def _fail_soon(self, message: Message[Any, Any], error: BaseException) -> None:
        """As `_fail`, for any message, on the event loop."""
        if self._asks(message):
            self._tasks.start(self._answer(message, None, error), "reply")
        else:
            self._fail(message, error)

    # --- the end ----------------------------------------------------------------------------------------

    def _leave(self, slot: Slot, failure: BaseException | None = None) -> None:
        """A slot has ended."""
        self.slots.pop(slot, None)
        self._abandoned.pop(slot, None)
        self._has_left(failure)

    def _has_left(self, failure: BaseException | None) -> None:
        self._left.set()
        if failure is not None and self.failure is None:
            self.failure = failure
            self._source.failed()

    def hurry(self, seconds: float) -> None:
        """`finish` waits no longer than that."""
        self._deadline = min(self._deadline, self._loop.time() + seconds)
        self._left.set()

    async def _until_left(self, seconds: float) -> None:
        """Until all slots have ended."""
        self._deadline = min(self._deadline, self._loop.time() + seconds)
        with suppress(TimeoutError):
            while self.slots:
                self._left.clear()
                async with asyncio.timeout_at(self._deadline):
                    await self._left.wait()

    def _give_up(self) -> None:
        """The time of grace is over."""
        for slot in self.slots:
            if (message := slot.message) is not None:
                message.release()
                _log.warning("%s is still at message %s, which is given back", slot.name, message.id)
