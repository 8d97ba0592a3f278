"""Hands out the messages of a worker: to handlers, to loops and to polls.

`worker.py` creates one `MessageSource` for each worker, and `tasks/backends/cluster.py` tunes that of a task
worker. It is used on the event loop, except where a method says otherwise.

A worker ends in two steps. `end` stops taking messages, and releases those that have not started. `close`
then waits for the running handlers and for their outcomes, and ends the streams.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from millpond._core.consumer.record_batch import Reading
from millpond._core.worker.messages import Message
from millpond._core.worker.prefetcher import Prefetcher
from millpond._platform import system
from millpond._platform.background import Tasks
from millpond._runner import forks
from millpond._runner.handlers import Handlers, Work
from millpond._runner.polling import FILL_SECONDS
from millpond._runner.running import create_handlers
from millpond._runner.waiters import Waiters
from millpond._transport.connection.connection import Connection
from millpond._transport.worker.queue_end import queue_end
from millpond._transport.worker.streams import WorkerOptions, WorkerStreams
from millpond._transport.worker.watchdog import Pulse, unwatch, watch

DURABLE_SECONDS: Final = 10.0
"""How long a closing worker waits for its outcomes to become durable."""
DISCONNECTED_SECONDS: Final = 10.0
"""A worker is unhealthy after this long without a connection to every leader."""
STUCK_SECONDS: Final = 30.0
"""A worker is unhealthy if outcomes are pending and none has become durable for this long."""

Take = Callable[[], Message[Any, Any] | None]


class _Loop:
    """The parts of the event loop that leases use. Implements `Loop` of `_core/worker/lease.py`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.boottime = system.boottime

    def time(self) -> float:
        return self._loop.time()

    def new_future(self) -> asyncio.Future[None]:
        return self._loop.create_future()

    def wait(self, awaitable: Callable[[], Awaitable[None]], timeout: float | None) -> None:
        async def done() -> None:
            await awaitable()

        asyncio.run_coroutine_threadsafe(done(), self._loop).result(timeout)


def _still_held(messages: list[Message[Any, Any]]) -> list[Message[Any, Any]]:
    """Release the messages whose leases may have ended while a poll has waited, and return the others."""
    for message in messages:
        if not message.may_begin:
            message.put_back()
    return [message for message in messages if message.outcome is None]


class MessageSource:
    """Connects a worker's prefetcher and streams to whoever takes its messages. Implements `Source`."""

    def __init__(
        self,
        connection: Connection,
        topics: Sequence[str],
        options: WorkerOptions,
        *,
        concurrency: int,
        reading: Reading,
        weights: Mapping[str, float],
    ) -> None:
        self._connection = connection
        self._topics = topics
        self._group = options.group
        self._loop = connection.loop
        self._thread = threading.get_ident()
        self._prefetcher = Prefetcher(
            concurrency,
            reading,
            loop=_Loop(self._loop),
            wake=lambda: self._call_on_loop(self._streams.wake),
            hurry=lambda: self._call_on_loop(self._streams.hurry),
            weights=weights,
            order=options.order,
            keyless_order=options.keyless_order,
        )
        self._prefetcher.inbox.group = options.group
        self._prefetcher.outcomes = connection.telemetry.counters.outcomes
        self.take: Take = partial(self._prefetcher.take, self._loop.time)
        """Return a message if one is ready. This is the hot path."""
        self._streams = WorkerStreams(
            connection, self._prefetcher, topics, options, self._progress, cancelled=self._stop_cancelled
        )
        self._waiters = Waiters(self._loop)
        self._running: dict[Handlers, None] = {}
        """The handlers of each call of `run` that is under way."""
        self._changed = asyncio.Event()
        """Set when outcomes may have become durable, or a `run` has ended. `flush` and `close` wait
        for it.
        """
        self._over = asyncio.Event()
        """Wakes `run` when there will be no more messages, or the handlers cannot go on."""
        self._tasks = Tasks("worker")
        self._pulse: Pulse | None = None
        self.is_over = False
        """Whether `end` was called."""

    async def open(self, *, stops_at_end: bool) -> None:
        """Start the streams to brokers, after finding the end offsets if the worker stops there."""
        if stops_at_end:
            end = await queue_end(self._connection, self._group, self._topics, self._prefetcher)
            self._tasks.start(self._end_when_reached(end.reached()), "queue-end")
        self._pulse = self._streams.pulse = watch(f"a worker of group {self._group!r}")
        self._streams.start()

    async def _end_when_reached(self, reached: Awaitable[None]) -> None:
        await reached
        self.end()

    # --- messages -------------------------------------------------------------------------------------

    is_shared = True

    @property
    def is_ordered(self) -> bool:
        """Whether some of the messages have an order."""
        return self._prefetcher.is_ordered

    @property
    def has_ready(self) -> bool:
        """Whether a prefetched message is ready to start."""
        return self._prefetcher.ready > 0

    @property
    def ahead_max(self) -> int:
        """How many messages may be taken before handlers are free for them."""
        return self._prefetcher.ahead_max

    async def wait(self) -> None:
        """Wait until there may be a message, or `wake_all` is called.

        Raises ClientClosed, and the error with which brokers have refused the worker for good.
        """
        self._prefetcher.waiting += 1
        # There may be room for new credit now.
        self._streams.wake()
        try:
            if self._streams.refusal is None:
                await self._waiters.wait()
        finally:
            self._prefetcher.waiting -= 1
        self._connection.check()
        if self._streams.refusal is not None:
            raise self._streams.refusal

    def wake_all(self) -> None:
        """Wake all tasks that are in `wait`."""
        self._waiters.wake_all()

    async def next(self, take: Take) -> Message[Any, Any] | None:
        """Wait for a message from `take`. Returns None if there will be no more."""
        while not self.is_over:
            message = take()
            if message is not None:
                return message
            await self.wait()
        return None

    async def poll(
        self, take: Take, messages_min: int, messages_max: int, timeout: float
    ) -> list[Message[Any, Any]]:
        """Collect messages from `take`; see `Worker.poll`."""
        prefetcher = self._prefetcher
        deadline = self._loop.time() + timeout
        if prefetcher.ready or self.is_over:
            # Let the loop run, since a program that polls constantly must not keep outcomes from being sent.
            await asyncio.sleep(0)
        messages: list[Message[Any, Any]] = []
        is_late = False
        try:
            while not self.is_over:
                messages = _still_held(messages)
                while len(messages) < messages_max and (message := take()) is not None:
                    messages.append(message)
                is_full = len(messages) >= max(1, messages_max)
                has_enough = len(messages) >= messages_min
                is_blocked = bool(messages) and prefetcher.has_suspects  # a suspect is handled alone
                now = self._loop.time()
                if is_full or is_late or is_blocked or (has_enough and not prefetcher.may_have_backlog(now)):
                    batch, messages = messages, []
                    return batch
                if has_enough:
                    deadline = min(deadline, now + FILL_SECONDS)
                is_late = not await self._ask_for(messages_max - len(messages), deadline)
            return []
        finally:
            for message in messages:  # the call was cancelled or failed, or the worker has ended
                message.put_back()

    async def _ask_for(self, messages: int, deadline: float) -> bool:
        """Ask brokers for messages, and wait until some may be ready. Return False after the deadline."""
        self._prefetcher.asked += messages
        try:
            async with asyncio.timeout_at(deadline):
                await self.wait()
        except TimeoutError:
            return False
        finally:
            self._prefetcher.asked -= messages
        return True

    def let_acks_wait(self) -> None:
        """Let acknowledgements that nobody awaits gather for longer.

        For callers that recognize a finished message if it comes again, so that a lost ack repeats no work.
        """
        self._streams.are_acks_idle = True

    def look_ahead(self, is_wanted: bool) -> None:
        """Say whether to ask for messages before a handler is free for them."""
        self._prefetcher.looks_ahead = is_wanted

    def hold_at_most(self, messages: int) -> None:
        """Ask for no more messages than keep this many handlers busy."""
        has_grown = messages > self._prefetcher.handlers
        self._prefetcher.handlers = messages
        if has_grown:
            self._streams.wake()

    def pause(self, is_paused: bool) -> None:
        """With True, release the messages that have not started, and ask for no more. With False,
        ask again.
        """
        self._prefetcher.is_paused = is_paused or self.is_over
        if is_paused:
            self._prefetcher.give_back(self._loop.time(), all_of_them=True)
        self._streams.hurry()

    # --- callbacks ------------------------------------------------------------------------------------

    def _call_on_loop(self, function: Callable[[], None]) -> None:
        """Call a function in the event loop's thread. Called in any thread."""
        if threading.get_ident() == self._thread:
            function()
        else:
            self._loop.call_soon_threadsafe(function)

    def _progress(self) -> None:
        """Wake waiters and handlers, after messages arrived, or outcomes were sent or became durable."""
        self._changed.set()
        if self._streams.refusal is not None:
            self._over.set()
            self._waiters.wake_all()
        self._waiters.wake(self._prefetcher.ready)
        for handlers in self._running:
            handlers.progress()

    def _stop_cancelled(self) -> None:
        for handlers in self._running:
            handlers.stop_cancelled()

    def failed(self) -> None:
        """Note that the handlers cannot continue."""
        self._over.set()

    # --- handlers -------------------------------------------------------------------------------------

    async def run(self, work: Work, grace: float) -> None:
        """Handle messages until there are no more, and then give running handlers `grace` seconds.

        Raises the error for which the worker cannot go on, if there is one.
        """
        with forks.guarded():
            await self._run(await create_handlers(self, work), grace)

    async def _run(self, handlers: Handlers, grace: float) -> None:
        self._running[handlers] = None
        # Handlers want messages for as long as they run, so prefetching is never suspended.
        self._prefetcher.waiting += 1
        try:
            handlers.start()
            while not self._must_stop(handlers):
                self._over.clear()
                await self._over.wait()
        finally:
            self._prefetcher.waiting -= 1
            await self._finish(handlers, grace)
        failure = handlers.failure or self._streams.refusal
        if failure is not None:
            raise failure

    def _must_stop(self, handlers: Handlers) -> bool:
        """Whether the worker was ended, its handlers cannot go on, or brokers refuse it for good."""
        return bool(self.is_over or handlers.failure or self._streams.refusal)

    async def _finish(self, handlers: Handlers, grace: float) -> None:
        """Let one `run` end. Prefetched messages are released only if no other `run` can take them."""
        is_last = len(self._running) == 1
        try:
            if is_last:
                self.pause(True)
            await handlers.finish(grace)
        finally:
            del self._running[handlers]
            self._prefetcher.is_paused = self.is_over
            self._changed.set()

    def is_from_handler(self, thread: int | None) -> bool:
        """Whether a handler is the caller. `thread`: the caller's thread, if that is not the event loop's."""
        task = asyncio.current_task()
        return any(handlers.runs_handler_in(task, thread) for handlers in self._running)

    # --- end ------------------------------------------------------------------------------------------

    def end(self) -> None:
        """Take no more messages, and release those that have not started."""
        self.is_over = True
        self.pause(True)
        self._over.set()
        self._waiters.wake_all()

    async def flush(self, timeout: float = DURABLE_SECONDS) -> None:
        """Wait until all outcomes are durable, or `timeout` seconds have passed."""
        self._prefetcher.hurry()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not self._prefetcher.is_settled:
                    self._changed.clear()
                    await self._changed.wait()

    async def close(self, timeout: float | None) -> None:
        """After `end`: wait for handlers, and until all outcomes are durable."""
        deadline = None if timeout is None else self._loop.time() + timeout
        if timeout is not None:
            for handlers in self._running:
                handlers.hurry(timeout)
        try:
            while self._running:
                self._changed.clear()
                await self._changed.wait()
            if deadline is None:
                await self.flush(DURABLE_SECONDS)
            else:
                await self.flush(max(0.0, deadline - self._loop.time()))
        finally:  # also if this call is cancelled
            await self._streams.close()
            await self._tasks.stop()
            if self._pulse is not None:
                unwatch(self._pulse)

    # --- health ---------------------------------------------------------------------------------------

    def health_problems(self) -> list[str]:
        """Describe what blocks the worker. May be called in any thread."""
        problems = [problem for handlers in list(self._running) for problem in handlers.health_problems]
        problems += [f"topic {name!r} was deleted" for name in self._streams.missing]
        if (stall := self._describe_stall()) is not None:
            problems.append(stall)
        return problems

    def _describe_stall(self) -> str | None:
        """Say why messages or outcomes do not flow. Only the first cause counts: it leads to the others."""
        blocked_s = 0.0 if self._pulse is None else self._pulse.blocked_s
        if blocked_s:
            return f"the event loop has been blocked for {blocked_s:.0f} s"
        disconnected_s = self._loop.time() - self._streams.heard_at
        if disconnected_s >= DISCONNECTED_SECONDS:
            reason = self._streams.last_error or "some partitions have no leader"
            return f"no messages for {disconnected_s:.0f} s: {reason}"
        stuck_s = self._loop.time() - self._streams.settled_at
        if stuck_s >= STUCK_SECONDS:
            return f"no outcome has become durable for {stuck_s:.0f} s"
        return None
