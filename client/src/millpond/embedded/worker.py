"""The worker of an embedded queue, which `queue.worker(…)` returns.

It takes messages from, and hands outcomes to, the thread of its group in `work`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, Final, Generic, Self, Unpack

from millpond._core.consumer.record_batch import Reading, deserialize_record
from millpond._core.worker.messages import Message, reason_of
from millpond._runner.polling import FILL_SECONDS, checked_max_messages, readable_only
from millpond._runner.running import RunOptions, validate_run_arguments
from millpond._runner.termination import on_sigterm
from millpond._runtime.own_loop import run_to_end
from millpond._serde.serdes import Key, MaybeNone, Value
from millpond.embedded.handling import Handling
from millpond.embedded.running import Begun
from millpond.embedded.sending import has_expired
from millpond.embedded.work import READY_MAX, Group, Job, WorkerState, wait_for
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import ClientClosed, DeserializationError, InvalidConfig, OperationTimeout
from millpond.wire.timestamps import seconds
from millpond_broker.core.queues.leases import Terms

CONCURRENCY_MAX: Final = 1_000
"""The highest `concurrency` of a worker, since each handler has a thread."""
CLOSE_SECONDS: Final = 25.0
"""The default time for handlers to finish, and for outcomes to become durable."""
POLL_SECONDS: Final = 1.0
"""How often the main thread checks whether handlers have ended. Signal handlers can be delayed this long."""
_logger: Final = logging.getLogger("millpond.embedded")

Handler = Callable[[Message[Key | MaybeNone, Value | MaybeNone]], object]
"""A plain or `async` function that processes one message."""


class Worker(Generic[Key, Value]):
    """A worker for an embedded queue, returned by `Queue.worker`.

    It receives messages and settles each one individually. Call `run` with a handler, call `poll`, or iterate
    over it.

    A worker is thread-safe, and a group can have several workers. Close it after use, or use it in a `with`
    block.
    """

    def __init__(
        self,
        group: Group,
        *,
        concurrency: int,
        retries: Sequence[float] | None,
        time_limit: float | None,
        weights: Mapping[str, float],
        rate: float = 0.0,
        fair: str = "",
        reading: Reading,
        handlers: int | None = None,
        rejects_bad: bool = False,
    ) -> None:
        self._reading = reading
        self._group = group
        self._concurrency = concurrency
        self._time_limit = time_limit
        self._state = WorkerState(Terms(concurrency, retries, rate=rate, fair=fair), weights)
        if handlers is not None:
            self._state.handlers = handlers
        if time_limit is not None:
            self._state.watch = self._enforce_time_limit
        self._handlings: list[Handling] = []
        self._take = readable_only(self._take_message) if rejects_bad else self._take_message
        """Takes a message for `poll` or iteration."""
        group.join(self._state)

    # --- messages -------------------------------------------------------------------------------------

    def run(
        self, handler: Handler[Key, Value], grace: Duration = CLOSE_SECONDS, **options: Unpack[RunOptions]
    ) -> None:
        """Call a handler for each message until the worker is stopped.

        Up to `concurrency` messages are processed at a time. A message is acknowledged when the handler
        returns and fails when the handler raises any exception, including `SystemExit`, unless the handler
        has already settled it. Failures are logged with a traceback; repeats within ten seconds are only
        counted. A plain function runs in a thread, and an `async` handler runs on an event loop in a separate
        thread.

        The call blocks until the worker is closed or the call is interrupted, for example by Ctrl-C or
        SIGTERM. After SIGTERM, this call returns, and the program has ten seconds to exit before it is
        terminated.

        Args:
            handler: A plain or `async` function that takes a `Message`. Each call starts with a copy of the
                caller's context variables. It may fork, but must not be a generator.
            grace: Seconds that running handlers have to finish at shutdown. After that, their messages return
                to the queue without counting as failed.
            run_in: `"process"` runs the handler in a process pool. Exceeding the time limit then kills the
                process, and a crash counts as an attempt only for the message that caused it: if a process
                dies with several messages, each is rerun alone. The handler and hooks must be module-level
                functions, and values must be picklable.
            processes: The size of the process pool, which defaults to `concurrency`. The processes share
                `concurrency` among them.
            max_jobs: Replace a pool process after this many messages.
            max_memory: Replace a pool process if it uses more than this many bytes after a message.
            on_start: Called without arguments once in each process that runs the handler, before its first
                message. It never runs in a plain handler's thread. In a pool, it must finish within five
                minutes.
            around: Called with each message to return a context manager in which the handler runs. It may be
                asynchronous if the handler is `async`. It sees exceptions but cannot suppress them.
            log_jobs: Log a line for each message, at level INFO on the `millpond.jobs` logger.

        Raises:
            TypeError: The handler or a hook is not a suitable function.
            InvalidConfig: An option is invalid.
            OperationTimeout: More than `concurrency` plus 100 handlers are still running past their time
                limit.
        """
        handling, running = self._prepare_handling(handler, grace, options)
        failures: list[BaseException] = []

        def run() -> None:
            try:
                run_to_end(running)
            except BaseException as error:  # raised in the caller's thread
                failures.append(error)

        thread = threading.Thread(
            target=copy_context().run, args=(run,), name="millpond-handlers", daemon=True
        )
        try:
            with on_sigterm(self._state.end):
                thread.start()
                while not handling.has_ended:
                    wait_until(self._state, lambda: handling.has_ended, POLL_SECONDS)
        finally:
            self._state.end()
            if thread.ident is not None:
                thread.join()  # waits for the handlers' grace period
        if failures:
            raise failures[0]

    async def run_async(
        self, handler: Handler[Key, Value], grace: Duration = CLOSE_SECONDS, **options: Unpack[RunOptions]
    ) -> None:
        """Call a handler for each message, using the caller's event loop.

        Up to `concurrency` messages are processed at a time. A message is acknowledged when the handler
        returns and fails when the handler raises, unless the handler has already settled it.

        The worker stops when it is closed, on SIGTERM, or when this call is cancelled.

        Args:
            handler: A plain or `async` function that takes a `Message`. It must not be a generator.
            grace: Seconds that running handlers have to finish at shutdown. After that, their messages return
                to the queue without counting as failed.
            run_in: `"process"` runs the handler in a process pool. Exceeding the time limit then kills the
                process. The handler and hooks must be module-level functions, and values must be picklable.
            processes: The size of the process pool, which defaults to `concurrency`. The processes share
                `concurrency` among them.
            max_jobs: Replace a pool process after this many messages.
            max_memory: Replace a pool process if it uses more than this many bytes after a message.
            on_start: Called without arguments once in each process that runs the handler, before its first
                message.
            around: Called with each message to return a context manager in which the handler runs. It may be
                asynchronous if the handler is `async`. It sees exceptions but cannot suppress them.
            log_jobs: Log a line for each message, at level INFO on the `millpond.jobs` logger.

        Raises:
            TypeError: The handler or a hook is not a suitable function.
            InvalidConfig: An option is invalid.
            OperationTimeout: More than `concurrency` plus 100 handlers are still running past their time
                limit.
        """
        _, running = self._prepare_handling(handler, grace, options)
        with on_sigterm(self._state.end, asyncio.get_running_loop()):
            await running()

    def _prepare_handling(
        self, handler: Handler[Key, Value], grace: Duration, options: RunOptions
    ) -> tuple[Handling, Callable[[], Coroutine[Any, Any, None]]]:
        work = validate_run_arguments(handler, self._concurrency, self._time_limit, None, **options)
        handling = Handling(self._group, self._state, partial(self._take_message, is_watched=False))
        running = partial(handling.run, work, seconds(grace, "grace"))
        self._handlings = [*(each for each in self._handlings if not each.has_ended), handling]
        return handling, running

    def troubles(self) -> list[str]:
        """Return the problems that are blocking the worker, for health checks.

        Returns:
            Descriptions of handlers that are running past their time limit, and of any error that has stopped
            the worker's group. Empty if the worker is healthy.
        """
        failure = self._group.failure
        found = [problem for handling in self._handlings for problem in handling.health_problems]
        return found if failure is None else [*found, reason_of(failure)]

    def _pause(self, is_paused: bool) -> None:
        """Pause the worker, which releases the messages that it has not started and takes no more; or resume
        it.
        """
        self._state.is_paused = is_paused
        self._group.wake()

    def _hold_at_most(self, messages: int) -> None:
        """Take no more messages than keep this many handlers busy."""
        has_grown = messages > self._state.handlers
        self._state.handlers = messages
        if has_grown:
            self._group.wake()

    def _flush(self) -> None:
        """Wait until the outcomes so far are durable. Raises OperationTimeout, and the group's failure."""
        # Three steps of the group: the current one may have missed the outcomes, the next one stores them,
        # and an answer from the third shows that the second has ended.
        for _ in range(3):
            self._group.ask(0, lambda _table: None)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message[Key | MaybeNone, Value | MaybeNone]:
        while not self._state.is_ending:
            seen = self._state.arrivals.count
            if (job := self._take()) is not None:
                return job
            self._group.check()
            self._group.wake()
            self._state.arrivals.wait(seen, POLL_SECONDS)
        raise StopIteration

    def poll(
        self, max_messages: int | None = None, timeout: Duration = 1.0, *, min_records: int = 1
    ) -> list[Message[Key | MaybeNone, Value | MaybeNone]]:
        """Wait for messages and return those that are available.

        Settle each message yourself, for example with `Message.ack`. While the queue has a backlog, the call
        waits up to 0.1 seconds longer to fill the batch, within `timeout`. If it is interrupted, the messages
        collected so far return to the queue.

        Args:
            max_messages: The maximum number of messages to return. None means 100, or `min_records` if that
                is larger.
            timeout: Seconds to wait for `min_records` messages.
            min_records: The number of messages to wait for. Other workers cannot receive those already
                collected.

        Returns:
            The messages. After a timeout, the list may be shorter than `min_records`, or empty.

        Raises:
            ValueError: `min_records` is less than 1 or greater than `max_messages`.
            ClientClosed: The worker is closed.
        """
        max_messages = checked_max_messages(max_messages, min_records)
        if self._state.is_ending:
            raise ClientClosed(what="worker")
        state = self._state
        group = self._group
        state.wanted = max(self._concurrency, min(max_messages, READY_MAX))
        if not state.ready:
            group.wake()
        deadline = time.monotonic() + in_seconds(timeout)
        found: list[Message[Key | MaybeNone, Value | MaybeNone]] = []
        try:
            while not state.is_ending:
                seen = state.arrivals.count
                group.check()
                while len(found) < max_messages and (job := self._take()) is not None:
                    found.append(job)
                now = time.monotonic()
                has_enough = len(found) >= min_records
                is_drained = not (state.has_backlog or state.ready)
                if len(found) >= max_messages or now >= deadline or (has_enough and is_drained):
                    batch, found = found, []
                    return batch
                if has_enough:
                    deadline = min(deadline, now + FILL_SECONDS)
                state.arrivals.wait(seen, min(deadline - now, POLL_SECONDS))
            return []
        finally:
            for message in found:  # the call was interrupted or failed, or the worker has ended
                message.put_back()

    def _take_message(self, *, is_watched: bool = True) -> Job | None:
        """Take a ready message and record it as started, or return None. Expired messages are settled and
        skipped. With `is_watched`, `_enforce_time_limit` applies to the message.
        """
        state = self._state
        if not state.ready:
            return None
        taker = threading.get_ident()
        try:
            state.takers.add(taker)
            return self._begin_next(is_watched=is_watched)
        finally:
            state.takers.discard(taker)
            if not state.ready:  # also without a message, since the group may have counted one for this taker
                self._group.wake()

    def _begin_next(self, *, is_watched: bool) -> Job | None:
        try:
            while (job := self._state.ready.popleft()).headers and has_expired(job.headers):
                job.expire()
        except IndexError:
            return None
        if self._reading.decode_key or self._reading.decode_value:
            job = self._deserialized(job)
        job.slot = self._group.running.begin(
            Begun(job.lease.place, job.offset + job.lease.shift, job.lease.failures)
        )
        self._state.taken_at = now = time.monotonic()
        self._state.begun[job.slot] = (
            job,
            now if is_watched else math.inf,
            threading.current_thread().name,
        )
        return job

    def _deserialized(self, raw: Job) -> Job:
        """Return the message with its key and value deserialized. If that fails, return it raw, with the
        error.
        """
        try:
            job = Job(*deserialize_record(raw, self._reading))
        except DeserializationError as error:
            raw.bad = error
            return raw
        job.lease = raw.lease
        return job

    def _enforce_time_limit(self, now: float) -> None:
        """Nack the messages whose handlers are past the time limit. Their threads cannot be stopped."""
        limit_s = self._time_limit
        assert limit_s is not None, "there is a limit"
        for job, since, thread in list(self._state.begun.values()):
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
        """Whether the worker is closed and will receive no more messages."""
        return self._state.is_ending

    @property
    def has_left(self) -> bool:
        """Whether `close` has completed."""
        return self._state.has_left

    def _release_unsettled(self) -> None:
        for job, _, thread in list(self._state.begun.values()):
            if job.outcome is None:
                _logger.warning("%s is still at message %s, which is given back", thread, job.id)
                job.release()

    def close(self, timeout: Duration | None = None) -> None:
        """Stop the worker gracefully.

        The worker stops receiving messages and returns those that have not started to the queue. It then
        waits until running handlers finish and all outcomes are durable. Closing again does nothing.

        When called from a handler, this does not wait. It only makes `run` return.

        Args:
            timeout: Seconds to wait before unsettled messages return to the queue. None means 25.
        """
        deadline = time.monotonic() + (CLOSE_SECONDS if timeout is None else in_seconds(timeout))
        self._state.end()
        task = None if asyncio._get_running_loop() is None else asyncio.current_task()  # noqa: SLF001 - documented, and raises nothing
        if any(each.has_caller(task, threading.get_ident()) for each in self._handlings):
            return
        for handling in self._handlings:
            handling.hurry(deadline - time.monotonic())
        own = threading.current_thread().name
        others = [job for job, _, thread in list(self._state.begun.values()) if thread != own]
        wait_until(
            self._state,
            lambda: all(job.outcome is not None for job in others),
            deadline - time.monotonic(),
        )
        self._release_unsettled()
        self._group.leave(self._state)
        left_s = max(1.0, deadline - time.monotonic())
        wait_until(self._state, lambda: self._state.has_left or self._group.failure, left_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def check_options(concurrency: int, time_limit: float | None, rate: float | None = None) -> None:
    """Raise InvalidConfig if a worker's concurrency, time limit or rate is out of range."""
    if not 1 <= concurrency <= CONCURRENCY_MAX:
        reason = f"{concurrency} is not between 1 and {CONCURRENCY_MAX}"
        raise InvalidConfig(key="concurrency", reason=reason)
    if time_limit is not None and not time_limit > 0:
        raise InvalidConfig(key="time_limit", reason=f"must be greater than 0, not {time_limit}")
    if rate is not None and not 0 < rate < math.inf:
        raise InvalidConfig(key="rate", reason=f"must be greater than 0, and finite, not {rate}")


def wait_until(state: WorkerState, holds: Callable[[], object], timeout: float) -> None:
    """Wait until `holds()`, or until `timeout` seconds have passed."""
    with suppress(OperationTimeout):
        wait_for(state.arrivals, holds, timeout, "a worker")
