"""Runs a synchronous handler in threads, which are started on demand.

A thread cannot be cancelled. If it exceeds the time limit, its message fails and a new thread replaces it.

The event loop takes messages from the source and puts them into an inbox, from which the threads take them. A
thread settles its messages itself. `running.py` creates the `ThreadHandlers`.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final

from millpond._core.worker.messages import Message, Settlement
from millpond._core.worker.prefetcher import AHEAD_SECONDS as GIVE_BACK_SECONDS
from millpond._core.worker.prefetcher import SOON_SECONDS
from millpond._platform import system
from millpond._runner.handlers import Executor, Handlers, Source, Work
from millpond._runner.job import call_with_hooks, end_forked_child, finished, needs_awaiting
from millpond._runtime import process
from millpond.wire.records.record import NO_HEADERS

AHEAD_SECONDS: Final = 0.05
"""The threads' inbox holds the messages that they can start within this time, because the event loop runs
only now and then while threads are busy.
"""

_log: Final = logging.getLogger("millpond")


class ThreadHandlers(Handlers):
    """Feeds messages to up to `concurrency` handler threads through an inbox."""

    def __init__(self, source: Source, work: Work) -> None:
        super().__init__(source, work)
        self._inbox: SimpleQueue[Message[Any, Any] | None] = SimpleQueue()
        """The messages that threads are to start. None tells one thread to exit."""
        self._given = 0
        """The number of messages put into the inbox so far, without those that were taken back as surplus."""
        self._done = 0
        """The number of messages handled by threads that have exited or were abandoned."""
        self._threads = 0
        """How many thread starts were tried so far, which numbers their names."""
        self._ahead = 0
        """How many messages the threads have recently handled in AHEAD_SECONDS."""
        self._done_at_sample = 0
        """How many messages were handled by `_sampled_at`, when `_ahead` was last measured."""
        self._sampled_at = self._loop.time()
        self._release_timer: asyncio.TimerHandle | None = None
        self._awaited: dict[int, Future[Any]] = {}
        """By thread id: the coroutine on the event loop that the thread is waiting for."""

    def start(self) -> None:
        super().start()
        self.progress()

    # --- on the event loop ------------------------------------------------------------------------------

    def _count_done(self) -> int:
        return self._done + sum([executor.done for executor in self.executors])

    def progress(self) -> None:
        """Fill the inbox with as many messages as the threads can start soon."""
        if self._is_finishing:
            return
        now = self._loop.time()
        done = self._count_done()
        concurrency = self._work.concurrency
        if now - self._sampled_at >= AHEAD_SECONDS:
            self._ahead = int((done - self._done_at_sample) * AHEAD_SECONDS / (now - self._sampled_at))
            self._done_at_sample = done
            self._sampled_at = now
        ahead = 0
        if self._ahead:
            ahead = min(self._ahead, self._source.ahead_max)
        room = concurrency + ahead - (self._given - done)
        while room > 0 and (message := self._source.take()) is not None:
            room -= 1
            self._given += 1
            self._inbox.put(message)
        unfinished = self._given - done
        while len(self.executors) < min(concurrency, unfinished):
            if not self._start_thread():
                break
        # Some messages have no thread yet. Check later that they do not wait for long.
        if unfinished > len(self.executors) and self._release_timer is None:
            self._release_timer = self._loop.call_later(GIVE_BACK_SECONDS, self._release_inbox_if_slow, done)

    def _release_inbox_if_slow(self, done_before: int) -> None:
        """Release the messages in the inbox if the threads have become too slow to start them soon."""
        self._release_timer = None
        done = self._count_done()
        starting_soon = (done - done_before) * SOON_SECONDS / GIVE_BACK_SECONDS
        surplus = self._given - done - self._work.concurrency - starting_soon
        with suppress(Empty):
            while surplus > 0 and self._source.is_shared:
                message = self._inbox.get_nowait()
                if message is None:
                    break
                message.put_back()
                surplus -= 1
                self._given -= 1
                self._ahead = 0
        self.progress()

    def _start_thread(self) -> bool:
        self._threads += 1
        name = f"millpond-worker-{self._threads}"
        executor = Executor(f"thread {name}")
        try:
            threading.Thread(target=self._run, args=(executor,), name=name, daemon=True).start()
        except RuntimeError as error:  # a later `progress` tries again
            _log.warning("the worker has %d threads, and gets no more: %s", len(self.executors), error)
            return False
        self.executors[executor] = None
        return True

    def _stop(self, executor: Executor, message: Message[Any, Any]) -> None:
        # Without the claim, the handler has just returned, and its thread settles the message.
        if executor.claims.pop(id(message), False):
            if (awaited := self._awaited.get(executor.thread or 0)) is not None:
                awaited.cancel()
            self._done += executor.done + 1
            self._abandon(executor, message)
            self.progress()

    def _leave(self, executor: Executor, failure: BaseException | None = None) -> None:
        if executor in self.executors:
            self._done += executor.done
        super()._leave(executor, failure)

    async def finish(self, grace: float) -> None:
        self._is_finishing = True
        if self._release_timer is not None:
            self._release_timer.cancel()
        with suppress(Empty):
            while True:
                if (message := self._inbox.get_nowait()) is not None:
                    message.put_back()
        for _ in self.executors:
            self._inbox.put(None)
        try:
            await self._wait_for_executors(grace)
        finally:
            self._release_unfinished_messages()
            for awaited in list(self._awaited.values()):
                awaited.cancel()
            await self._close()

    # --- in the threads ---------------------------------------------------------------------------------

    def _run(self, executor: Executor) -> None:
        """A thread's main function: handle messages until the inbox has None, or the thread is abandoned."""
        executor.thread = threading.get_ident()
        work = self._work
        fresh = self._context.copy
        claims = executor.claims
        forks = process.forks
        call = partial(call_with_hooks, self._call, work.arounds) if work.arounds else self._call
        boottime = system.boottime
        failure: BaseException | None = None
        try:
            while (message := self._next_message()) is not None:
                # While it was in the inbox, it may have been cancelled, or have lost its lease (rule Q2).
                lease = message.lease
                if lease.is_cancelled(message) or boottime() >= lease.held_until():
                    message.put_back()
                    executor.done += 1
                    continue
                claims[claim := id(message)] = True
                executor.began = self._loop.time()
                executor.message = message
                error: BaseException | None = message.bad
                result = None
                try:
                    if error is None:
                        result = fresh().run(call, message)
                except BaseException as failed:  # even SystemExit is only a failure of the message
                    error = failed
                if process.forks != forks:
                    end_forked_child(error)
                if not claims.pop(claim, False):
                    break  # the time limit has failed the message, and this thread was replaced
                # The common case: without headers (`message[6]`), the message cannot be a request.
                if error is None and message[6] is NO_HEADERS and not message.is_deferred:
                    message.ack()
                else:
                    self._settle_or_reply(message, result, error)
                executor.message = None
                executor.done += 1
        except BaseException as failed:  # a defect of ours: `Worker.run` raises it
            failure = failed
        with suppress(RuntimeError):  # the loop was closed without waiting for this thread
            self._loop.call_soon_threadsafe(self._leave, executor, failure)

    def _next_message(self) -> Message[Any, Any] | None:
        """Block until the inbox has an entry. If it is empty, ask the event loop to refill it."""
        try:
            return self._inbox.get_nowait()
        except Empty:
            # If no message is ready, the source calls `progress` when one comes. This thread has updated
            # `Executor.done` before this test, so that later call sees that the thread is idle.
            if self._source.has_ready:
                with suppress(RuntimeError):  # the loop was closed without waiting for this thread
                    self._loop.call_soon_threadsafe(self.progress)
            return self._inbox.get()

    def _call(self, message: Message[Any, Any]) -> object:
        result = self._work.handler(message)
        if result is None or isinstance(result, Settlement):
            return None
        if needs_awaiting(result):
            return self._run_on_loop(finished(result))
        return result

    def _settle_or_reply(
        self, message: Message[Any, Any], result: object, error: BaseException | None
    ) -> None:
        if self._expects_reply(message):
            with suppress(RuntimeError, CancelledError):  # the worker has ended
                self._run_on_loop(self._reply_and_ack(message, result, error))
        elif error is not None:
            self._fail(message, error)
        elif not message.is_deferred:
            message.ack()

    def _run_on_loop(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the event loop, and block for its result. The time limit and `finish`
        cancel it.
        """
        thread = threading.get_ident()
        self._awaited[thread] = awaited = asyncio.run_coroutine_threadsafe(
            _result_or_exception(work), self._loop
        )
        try:
            result, error = awaited.result()
        finally:
            del self._awaited[thread]
        if error is not None:
            raise error
        return result


async def _result_or_exception(work: Coroutine[Any, Any, Any]) -> tuple[Any, BaseException | None]:
    """Return what a coroutine returns or raises. An uncaught SystemExit would end the event loop."""
    try:
        return await work, None
    except BaseException as error:  # raised in the thread that waits for it
        return None, error
