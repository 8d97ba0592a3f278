"""Calls a handler with messages, several at a time: in tasks if it is asynchronous, otherwise in threads.

A message is acknowledged when its handler returns, and fails when the handler raises, unless the handler has
settled it. The result of handling a request is sent to the requester.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
import math
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Any, Final, Protocol

from millpond._core.worker.messages import Message, Verdict, reason_of
from millpond._transport.tasks import Tasks
from millpond._transport.worker.failures import Failures
from millpond.wire.companions import REPLY_TO
from millpond.wire.errors import DeserializationError
from millpond.wire.record import NO_HEADERS

STUBBORN_S: Final = 5.0
"""For an asynchronous handler to end once it is cancelled. After that its message is given up."""
YIELD_S: Final = 0.01
"""The time after which handlers that never wait let the event loop do something else."""
AHEAD_S: Final = 0.05
"""Messages that threads begin within this time are at hand. The event loop gets its turn only now and then
while threads are busy.
"""

_log: Final = logging.getLogger("millpond")

Handler = Callable[[Message[Any, Any]], Any]
Reply = Callable[[Message[Any, Any], object, BaseException | None], Coroutine[Any, Any, None]]
"""Tells what a handler has returned, or raised."""


class Source(Protocol):
    """Where messages come from."""

    is_over: bool
    """There will be no more messages."""

    def take(self) -> Message[Any, Any] | None:
        """A message, if there is one."""

    async def wait(self) -> None:
        """Until there may be a message, or `wake_all` is called."""

    def wake_all(self) -> None:
        """End the wait of all tasks."""

    def failed(self) -> None:
        """A handler has ended the program: `Handlers.failure` is set."""


@dataclass(frozen=True, slots=True)
class Work:
    """What there is to do."""

    handler: Handler
    concurrency: int
    limit_s: float | None
    """For one message."""
    reply: Reply


@dataclass(slots=True, eq=False)
class Slot:
    """A task or thread, and what it is at."""

    name: str
    message: Message[Any, Any] | None = None
    began: float = 0.0
    overdue: Message[Any, Any] | None = None
    """The message whose time was over. The handler may still be at it."""
    thread: int | None = None
    done: int = 0
    """Messages."""


class Handlers:
    """See the module. `finish` has to be called at the end."""

    def __init__(self, source: Source, work: Work) -> None:
        self._source = source
        self._work = work
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks("worker")
        self._failures = Failures()
        self._left = asyncio.Event()
        """Set when a slot has ended."""
        self._is_finishing = False
        self._deadline = math.inf
        self.slots: dict[Slot, asyncio.Task[None] | None] = {}
        self.failure: BaseException | None = None
        """What ends the program, such as SystemExit."""

    def start(self) -> None:
        """Begin to handle messages."""
        if self._work.limit_s is not None:
            self._tasks.start(self._watch(self._work.limit_s), "time-limit")

    def progress(self) -> None:
        """There may be messages, or room for them."""

    async def finish(self, grace: float) -> None:
        """Begin nothing more, wait for handlers for this many seconds, and then give their messages back."""
        raise NotImplementedError

    def is_from_here(self, task: object, thread: int | None) -> bool:
        """Whether a handler runs in this task or thread."""
        return any(
            (running is not None and running is task) or (slot.thread is not None and slot.thread == thread)
            for slot, running in self.slots.items()
        )

    @property
    def hung(self) -> list[str]:
        """What goes on although its time is over."""
        return [
            f"{slot.name} is still at message {slot.message.id}"
            for slot in list(self.slots)
            if slot.message is not None and slot.message is slot.overdue
        ]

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
                    self._stop(slot, message, limit_s)
                else:
                    due = min(due, began + limit_s)
            await asyncio.sleep(due - now)

    def _stop(self, slot: Slot, message: Message[Any, Any], limit_s: float) -> None:
        raise NotImplementedError

    def _fail(self, message: Message[Any, Any], error: BaseException) -> None:
        """A handler has failed. What cannot be deserialized is not tried again."""
        self._failures.tell(message, error)
        if error is message.bad and isinstance(error, DeserializationError):
            message.reject(reason_of(error))
        else:
            message.nack(reason=reason_of(error))

    def _leave(self, slot: Slot, failure: BaseException | None) -> None:
        """A task or thread has ended."""
        self.slots.pop(slot, None)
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


def _overtime(limit_s: float | None) -> TimeoutError:
    return TimeoutError(f"the handler took longer than its time limit of {limit_s:g} s")


def _asks(message: Message[Any, Any]) -> bool:
    """Whether a requester is waiting for the outcome of the message, which is done once the reply is sent."""
    if message[6] is NO_HEADERS or REPLY_TO not in message[6]:
        return False
    return message.outcome not in (Verdict.NACK, Verdict.RELEASE)


class TaskHandlers(Handlers):
    """Runs an `async def` handler."""

    _yield_at = 0.0

    def start(self) -> None:
        super().start()
        for number in range(1, self._work.concurrency + 1):
            slot = Slot(f"handler {number}")
            self.slots[slot] = self._tasks.start(self._run(slot), f"worker-{number}")

    async def _run(self, slot: Slot) -> None:
        source, loop, handler = self._source, self._loop, self._work.handler
        failure: BaseException | None = None
        try:
            while not (self._is_finishing or source.is_over):
                now = loop.time()
                if now >= self._yield_at:
                    self._yield_at = now + YIELD_S
                    await asyncio.sleep(0)
                message = source.take()
                if message is None:
                    await source.wait()
                    continue
                slot.began, slot.message = now, message
                if message.bad is not None:
                    await self._ended(slot, message, None, message.bad)
                    continue
                try:
                    result = await handler(message)
                except BaseException as failed:  # `_ended` raises it again unless the message has failed
                    await self._ended(slot, message, None, failed)
                else:
                    if slot.overdue is not None or message[6] is not NO_HEADERS:
                        await self._ended(slot, message, result, None)
                    elif message.outcome is None:
                        message.ack()
                slot.message = None
        except asyncio.CancelledError:
            raise
        except BaseException as failed:  # it is raised by `Worker.run`
            failure = failed
        finally:
            self._leave(slot, failure)

    async def _ended(
        self, slot: Slot, message: Message[Any, Any], result: object, error: BaseException | None
    ) -> None:
        """A handler has returned or raised something."""
        slot.message = None
        task = asyncio.current_task()
        assert task is not None, "it runs as one"
        if slot.overdue is not None:
            slot.overdue = None
            task.uncancel()
            if isinstance(error, asyncio.CancelledError):
                error = _overtime(self._work.limit_s)
        # A handler may also wait for something that was cancelled: that is a failure, and the task goes on.
        is_own = isinstance(error, asyncio.CancelledError) and not task.cancelling()
        if not (is_own or isinstance(error, Exception | None)):
            assert error is not None, "it ends the task"
            message.release()
            raise error
        if _asks(message):
            try:
                await self._work.reply(message, result, error)
            except asyncio.CancelledError:
                message.release()
                raise
            message.ack()
        elif error is not None:
            self._fail(message, error)
        elif message.outcome is None:
            message.ack()

    def _stop(self, slot: Slot, message: Message[Any, Any], limit_s: float) -> None:
        task = self.slots[slot]
        assert task is not None, "handlers are tasks"
        task.cancel()

        def give_up() -> None:
            if slot.message is message and message.outcome is None:
                self._fail(message, _overtime(limit_s))
                _log.warning("a handler continues with message %s although it was cancelled", message.id)

        self._loop.call_later(STUBBORN_S, give_up)

    async def finish(self, grace: float) -> None:
        self._is_finishing = True
        self._source.wake_all()
        try:
            await self._until_left(grace)
        finally:
            for slot, task in list(self.slots.items()):
                slot.overdue = None
                if task is not None:
                    task.cancel()
            self._deadline = math.inf
            await self._until_left(STUBBORN_S)
            for slot in self.slots:
                if slot.message is not None:
                    slot.message.release()
                    _log.warning(
                        "a handler continues with message %s although it was cancelled", slot.message.id
                    )
            if not self.slots:
                await self._tasks.stop()


class ThreadHandlers(Handlers):
    """Runs a plain function. Threads are started when they are needed. They cannot be cancelled: one whose
    time is over loses its message, and is waited for.
    """

    def __init__(self, source: Source, work: Work) -> None:
        super().__init__(source, work)
        self._inbox: SimpleQueue[Message[Any, Any] | None] = SimpleQueue()
        """Messages that threads are to begin. None ends one."""
        self._given = 0
        """Messages, so far."""
        self._done = 0
        """Those of threads that have ended."""
        self._threads = 0
        self._ahead = 0
        self._counted, self._counted_at = 0, self._loop.time()
        self._context = contextvars.copy_context()

    def start(self) -> None:
        super().start()
        self.progress()

    def progress(self) -> None:
        """Keep as many messages at hand as threads can begin soon."""
        if self._is_finishing:
            return
        now = self._loop.time()
        done = self._done + sum([slot.done for slot in self.slots])
        if now - self._counted_at >= AHEAD_S:
            self._ahead = int((done - self._counted) * AHEAD_S / (now - self._counted_at))
            self._counted, self._counted_at = done, now
        room = self._work.concurrency + self._ahead - (self._given - done)
        while room > 0 and (message := self._source.take()) is not None:
            room -= 1
            self._given += 1
            if len(self.slots) < self._work.concurrency and self._given - done > len(self.slots):
                self._start_thread()
            self._inbox.put(message)

    def _start_thread(self) -> None:
        self._threads += 1
        slot = Slot(f"thread millpond-worker-{self._threads}")
        self.slots[slot] = None
        context = self._context.copy()
        name = f"millpond-worker-{self._threads}"
        threading.Thread(target=context.run, args=(self._run, slot), name=name, daemon=True).start()

    def _run(self, slot: Slot) -> None:
        slot.thread = threading.get_ident()
        failure: BaseException | None = None
        while failure is None and (message := self._next()) is not None:
            slot.began = self._loop.time()
            slot.message = message
            failure = self._handle(message)
            slot.message = None
            slot.done += 1
        with suppress(RuntimeError):  # the loop has not waited for this thread
            self._loop.call_soon_threadsafe(self._leave, slot, failure)

    def _next(self) -> Message[Any, Any] | None:
        try:
            return self._inbox.get_nowait()
        except Empty:
            with suppress(RuntimeError):  # the loop has not waited for this thread
                self._loop.call_soon_threadsafe(self.progress)
            return self._inbox.get()

    def _handle(self, message: Message[Any, Any]) -> BaseException | None:
        """Returns what ends the program."""
        error: BaseException | None = message.bad
        result = None
        try:
            if error is None:
                result = self._work.handler(message)
                if inspect.isawaitable(result):  # of a function that returns a coroutine, such as a lambda
                    result = self._await(_of(result))
        except Exception as failed:  # it is the message's failure, and told to the broker
            error = failed
        except BaseException as failed:  # it ends the program, and is not a failure of the message
            message.release()
            return failed
        if _asks(message):
            with suppress(RuntimeError):  # the loop has ended
                self._await(self._reply(message, result, error))
        elif error is None:
            message.ack()
        else:
            self._fail(message, error)
        return None

    async def _reply(self, message: Message[Any, Any], result: object, error: BaseException | None) -> None:
        await self._work.reply(message, result, error)
        message.ack()

    def _await(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def _leave(self, slot: Slot, failure: BaseException | None) -> None:
        self._done += slot.done
        super()._leave(slot, failure)

    def _stop(self, slot: Slot, message: Message[Any, Any], limit_s: float) -> None:
        if _asks(message):
            self._tasks.start(self._reply(message, None, _overtime(limit_s)), "reply")
        else:
            self._fail(message, _overtime(limit_s))
        _log.warning(
            "%s has been at message %s for more than %g s; the message goes to another worker, the thread is "
            "waited for",
            slot.name,
            message.id,
            limit_s,
        )

    async def finish(self, grace: float) -> None:
        self._is_finishing = True
        with suppress(Empty):
            while True:
                if (message := self._inbox.get_nowait()) is not None:
                    message.release()
        for _ in self.slots:
            self._inbox.put(None)
        try:
            await self._until_left(grace)
        finally:
            for slot in self.slots:
                if (message := slot.message) is not None:
                    message.release()
                    _log.warning("%s is still at message %s, which is given back", slot.name, message.id)
            await self._tasks.stop()


async def _of(awaitable: Any) -> Any:
    return await awaitable


def made(source: Source, work: Work) -> Handlers:
    """The handlers that fit the function."""
    return (TaskHandlers if is_asynchronous(work.handler) else ThreadHandlers)(source, work)


def is_asynchronous(function: Callable[..., Any]) -> bool:
    """Whether a handler is `async def`, or an object with such a call."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - an object with an asynchronous call
    )
