"""The worker of an embedded queue, which `queue.worker(…)` returns."""

from __future__ import annotations

import inspect
import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Final, Self

from millpond._core.worker.messages import Message
from millpond._transport.worker.termination import on_sigterm
from millpond.embedded.running import Begun
from millpond.embedded.work import READY_MAX, Group, Job, Taker, wait_for
from millpond.wire.errors import ClientClosed, InvalidConfig, OperationTimeout
from millpond_broker.core.queues.leases import Terms

CONCURRENCY_MAX: Final = 1_000
"""Each handler has a thread."""
CLOSE_S: Final = 25.0
"""For handlers to finish, and for outcomes to become durable."""
LOOK_S: Final = 1.0
"""How often the main thread looks whether handlers have ended. Until then, signal handlers wait."""
_logger: Final = logging.getLogger("millpond.embedded")

Handler = Callable[[Message[bytes | None, bytes | None]], object]


class Worker:
    """Takes messages of an embedded queue, each by itself. Made by `queue.worker(…)`.

    Any thread can use it, and there can be several workers of a group. Close it after use, or use it in a
    `with` block.
    """

    def __init__(
        self, group: Group, *, concurrency: int, retries: Sequence[float] | None, time_limit: float | None
    ) -> None:
        self._group = group
        self._concurrency = concurrency
        self._time_limit = time_limit
        self._taker = Taker(Terms(concurrency, retries))
        if time_limit is not None:
            self._taker.watch = self._watch
        self._failure: BaseException | None = None
        group.join(self._taker)

    # --- messages -------------------------------------------------------------------------------------

    def run(self, handler: Handler, grace: float = CLOSE_S) -> None:
        """Call `handler` with each message, in as many threads as `concurrency` says, until the worker is
        closed or this call is interrupted, as by Ctrl-C or SIGTERM.

        A message is acknowledged when the handler returns, and has failed when it raises, unless the handler
        settled it itself. At the end, handlers that are at work have `grace` seconds to finish. After that
        their messages are given back.
        """
        if inspect.iscoroutinefunction(handler):
            raise TypeError("this worker calls plain functions; an `async def` handler needs a cluster")
        names = [f"millpond-handler-{number}" for number in range(1, self._concurrency + 1)]
        threads = [
            threading.Thread(target=self._handle, args=(handler,), name=name, daemon=True) for name in names
        ]
        try:
            with on_sigterm(self._end):
                for thread in threads:
                    thread.start()
                while any(thread.is_alive() for thread in threads) and not self._taker.is_ending:
                    wait_until(self._taker, lambda: self._taker.is_ending, LOOK_S)
        finally:
            self._end()
            self._finish(threads, grace)
        if self._failure is not None:
            raise self._failure

    def _handle(self, handler: Handler) -> None:
        try:
            for message in self:
                with suppress(Exception), message:
                    handler(message)
        except BaseException as error:  # it ends the program, as SystemExit does: `run` raises it
            self._failure = error
            self._end()

    def _finish(self, threads: Sequence[threading.Thread], grace: float) -> None:
        deadline = time.monotonic() + grace
        for thread in threads:
            if thread.ident is not None:
                thread.join(max(0.0, deadline - time.monotonic()))
        self._give_up()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message[bytes | None, bytes | None]:
        while not self._taker.is_ending:
            seen = self._taker.arrivals.count
            if (job := self._take()) is not None:
                return job
            self._group.check()
            self._group.look()
            self._taker.arrivals.wait(seen, LOOK_S)
        raise StopIteration

    def poll(
        self, max_messages: int = 100, timeout: float = 1.0
    ) -> list[Message[bytes | None, bytes | None]]:
        """Return up to this many messages, at least one unless `timeout` seconds pass without any."""
        if self._taker.is_ending:
            raise ClientClosed(what="worker")
        taker, group = self._taker, self._group
        taker.wanted = max(self._concurrency, min(max_messages, READY_MAX))
        if not taker.ready:
            group.look()
        wait_until(taker, lambda: taker.ready or taker.is_ending or group.failure, timeout)
        group.check()
        found: list[Message[bytes | None, bytes | None]] = []
        while len(found) < max_messages and (job := self._take()) is not None:
            found.append(job)
        return found

    def _take(self) -> Job | None:
        """A message that is ready. Its handler can have begun from now on."""
        try:
            job = self._taker.ready.popleft()
        except IndexError:
            return None
        job.slot = self._group.running.begin(Begun(job.partition, job.offset, job.lease.failures))
        self._taker.begun[job.slot] = job, time.monotonic(), threading.current_thread().name
        if not self._taker.ready:
            self._group.look()
        return job

    def _watch(self, now: float) -> None:
        """Give up on handlers that take too long. Their threads cannot be ended."""
        limit_s = self._time_limit
        assert limit_s is not None, "there is a limit"
        for job, since, thread in list(self._taker.begun.values()):
            if now >= since + limit_s and job.outcome is None:
                job.nack(reason=f"TimeoutError: the handler took longer than its time limit of {limit_s:g} s")
                _logger.warning(
                    "%s is still at message %s after its time limit, so the attempt has failed",
                    thread,
                    job.id,
                )

    # --- the end --------------------------------------------------------------------------------------

    @property
    def finished(self) -> bool:
        """Whether no more messages come, because the worker is closed."""
        return self._taker.is_ending

    @property
    def has_left(self) -> bool:
        """Whether `close` has ended it."""
        return self._taker.has_left

    def _end(self) -> None:
        """Take no more messages. May be called in a signal handler."""
        self._taker.is_ending = True
        self._taker.arrivals.notify()

    def _give_up(self) -> None:
        for job, _, thread in list(self._taker.begun.values()):
            if job.outcome is None:
                _logger.warning("%s is still at message %s, which is given back", thread, job.id)
                job.release()

    def close(self, timeout: float | None = None) -> None:
        """Take no more messages, give back what has not begun, and wait for handlers that are at work, and
        until all outcomes are durable. What is not settled after `timeout` seconds, by default 25, goes back
        to the queue. Closing again does nothing.
        """
        deadline = time.monotonic() + (CLOSE_S if timeout is None else timeout)
        self._end()
        own = threading.current_thread().name
        others = [job for job, _, thread in list(self._taker.begun.values()) if thread != own]
        wait_until(
            self._taker,
            lambda: all(job.outcome is not None for job in others),
            deadline - time.monotonic(),
        )
        self._give_up()
        self._group.leave(self._taker)
        left_s = max(1.0, deadline - time.monotonic())
        wait_until(self._taker, lambda: self._taker.has_left or self._group.failure, left_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def check_options(concurrency: int, retries: Sequence[float] | None, time_limit: float | None) -> None:
    """Raise InvalidConfig for options that a worker cannot have."""
    if not 1 <= concurrency <= CONCURRENCY_MAX:
        reason = f"{concurrency} is not between 1 and {CONCURRENCY_MAX}"
        raise InvalidConfig(key="concurrency", reason=reason)
    if retries is not None and not all(delay >= 0 for delay in retries):
        raise InvalidConfig(key="retries", reason="must be numbers of seconds that are at least 0")
    if time_limit is not None and not time_limit > 0:
        raise InvalidConfig(key="time_limit", reason=f"must be greater than 0, not {time_limit}")


def wait_until(taker: Taker, holds: Callable[[], object], timeout: float) -> None:
    """Wait until something holds, or the time is over."""
    with suppress(OperationTimeout):
        wait_for(taker.arrivals, holds, timeout, "a worker")
