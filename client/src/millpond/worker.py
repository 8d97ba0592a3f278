"""The asyncio worker, which receives work queue messages and settles each one individually.

Any number of workers with the same `group` share their topics' messages, regardless of the partition count.
If a worker fails or dies before settling a message, the message is redelivered.

`Worker` validates the options and connects the parts: `_transport/worker/message_source.py` receives the
messages, and `_runner/` calls the handler. `Client.worker` in `client.py` creates it; `sync/worker.py`, task
workers and the MQTT gateway build on it.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Generic, Literal, TypedDict, TypeVar, Unpack

from millpond._core.consumer.record_batch import Reading
from millpond._core.priorities import Priorities, weights_of
from millpond._core.worker.messages import Message, Settlement
from millpond._core.worker.traced import traced
from millpond._runner.polling import check_on_bad_record, checked_max_messages, readable_only
from millpond._runner.running import RunOptions, validate_run_arguments
from millpond._runner.termination import on_sigterm
from millpond._runtime.opening import Openable
from millpond._serde.serdes import Deserializer
from millpond._tracing.current import in_trace
from millpond._transactions.parts import HasPart, WorkerPart
from millpond._transport.admin.metadata import catch_up
from millpond._transport.connection.connection import Connection
from millpond._transport.worker.message_source import MessageSource
from millpond._transport.worker.queue_end import begin_at_end
from millpond._transport.worker.replies import Replies
from millpond._transport.worker.streams import WorkerOptions
from millpond.producer import Producer
from millpond.wire.durations import Duration, Retries, in_seconds, waits_of
from millpond.wire.errors import ClientClosed, InvalidConfig
from millpond.wire.fair import checked_fair
from millpond.wire.names import check_group_name
from millpond.wire.timestamps import seconds

__all__ = ["Message", "Settlement", "Worker"]

K = TypeVar("K")
V = TypeVar("V")

CONCURRENCY_MAX: Final = 10_000
YIELD_MESSAGES: Final = 500
"""After this many messages, iteration lets other tasks run."""

Handler = Callable[[Message[K, V]], Awaitable[object] | object]
"""A function, plain or `async`, that processes one message."""


class WorkerArguments(TypedDict, total=False):
    """The keyword options of `Client.worker`, which describes them."""

    concurrency: int
    order: Literal["none", "key", "strict"]
    keyless_order: bool
    fair: str | None
    dead_letters: bool
    retries: Retries | None
    time_limit: Duration | None
    rate: float | None
    start: Literal["beginning", "end"]
    stop: Literal["end"] | None
    priorities: Priorities | None
    on_bad_record: Literal["deliver", "reject"]


class Worker(Openable, HasPart[WorkerPart], Generic[K, V]):
    """A worker that receives messages from a work queue.

    Create one with `Client.worker`, and open it with `await` or `async with`. Pass a handler to `Worker.run`,
    or receive messages with `async for` or `Worker.poll` and settle them yourself.

    With `fair`, a new key may wait one round for its turn, all due retries together get half of the
    deliveries, and very short jobs run more slowly. A priority that has not been served for 30 seconds is
    served next.

    If a worker dies, that counts as an attempt for up to `concurrency` of its messages per partition, even if
    they had not started.
    """

    def __init__(
        self,
        connection: Connection,
        *topics: str,
        group: str,
        concurrency: int = 1,
        order: Literal["none", "key", "strict"] = "none",
        keyless_order: bool = True,
        fair: str | None = None,
        dead_letters: bool = False,
        retries: Retries | None = None,
        time_limit: Duration | None = 3600.0,
        rate: float | None = None,
        start: Literal["beginning", "end"] = "beginning",
        stop: Literal["end"] | None = None,
        priorities: Priorities | None = None,
        on_bad_record: Literal["deliver", "reject"] = "reject",
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
    ) -> None:
        check_group_name(group)
        time_limit = in_seconds(time_limit)
        if not topics:
            raise InvalidConfig(key="topics", reason="a worker needs at least one")
        if not 1 <= concurrency <= CONCURRENCY_MAX:
            reason = f"{concurrency} is not between 1 and {CONCURRENCY_MAX}"
            raise InvalidConfig(key="concurrency", reason=reason)
        _check_choice("order", order, ("none", "key", "strict"))
        _check_choice("start", start, ("beginning", "end"))
        check_on_bad_record(on_bad_record)
        if stop not in (None, "end"):
            reason = f"{stop!r} is not None or 'end'; only a consumer stops at an offset or a time"
            raise InvalidConfig(key="stop", reason=reason)
        for key, number in (("time_limit", time_limit), ("rate", rate)):
            if number is not None and not number > 0:
                raise InvalidConfig(key=key, reason=f"must be greater than 0, not {number}")
        if dead_letters and (start, stop) != ("beginning", None):
            raise InvalidConfig(key="dead_letters", reason="cannot be combined with start= or stop=")
        reading = Reading.of(key_deserializer, value_deserializer, deliver_bad=True)
        self._connection = connection
        self._topics = topics
        self._group = group
        self._concurrency = concurrency
        self._time_limit = time_limit
        self._begins_at_end = start == "end"
        self._stops_at_end = stop == "end"
        self._source = MessageSource(
            connection,
            topics,
            WorkerOptions(
                group,
                uuid.uuid4().hex,
                waits_of(retries),
                order,
                rate,
                keyless_order=keyless_order,
                dead_letters=dead_letters,
                fair=checked_fair(fair, order),
            ),
            concurrency=concurrency,
            reading=reading,
            weights=weights_of(priorities),
        )
        if connection.telemetry.tracer is not None:
            self._source.take = traced(self._source.take, connection.telemetry.tracer, group)
        take = self._source.take
        self._take = readable_only(take) if on_bad_record == "reject" else take
        """Takes a message for `poll` or iteration. `run` gets invalid ones too, to reply to requests."""
        self._replies = Replies(lambda: Producer(connection)._opened())  # noqa: SLF001 - the equivalent of awaiting it
        self._part = WorkerPart(self.run, self._source.end)
        self._calls_since_yield = 0
        """Calls of `__anext__` since it last let other tasks run; see YIELD_MESSAGES."""
        self._is_closed = False
        self._is_close_pending = False
        """Whether a handler has called `close`. A handler cannot wait for itself, so `run` closes instead."""
        self._has_ended = asyncio.Event()
        """Set when closing has finished."""

    async def _open(self) -> None:
        self._connection.adopt(self)
        deadline = self._connection.deadline(None)
        # The end must include partitions that were added a moment ago.
        if self._stops_at_end:
            await catch_up(self._connection, deadline)
        for topic in self._topics:
            await self._connection.topic(topic, deadline)
        if self._begins_at_end:
            await begin_at_end(self._connection, self._group, self._topics)
        await self._source.open(stops_at_end=self._stops_at_end)

    async def close(self, timeout: Duration | None = None) -> None:
        """Stop receiving messages and shut down gracefully.

        Messages that have not started return to the queue, and running handlers get the `grace` period passed
        to `Worker.run`. The call then waits until all outcomes are durable. Messages that are still unsettled
        return to the queue without counting as failures.

        When called from a handler, it returns immediately, and the worker closes when `Worker.run` ends.

        Args:
            timeout: Maximum seconds to wait in total. None allows the full `grace` period, plus up to ten
                seconds for outcomes to become durable.
        """
        timeout = in_seconds(timeout)
        await self._close(timeout)

    async def _close(self, timeout: float | None, thread: int | None = None) -> None:
        """Close the worker. `thread`: the caller's thread, if that is not the event loop's."""
        if self._source.is_from_handler(thread):
            self._is_close_pending = True
            self._source.end()
            return
        if self._is_closed:  # another task is closing the worker, and may need some time
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._has_ended.wait()
            return
        self._is_closed = True
        self._source.end()
        try:
            await self._source.close(timeout)
        finally:  # also if this call is cancelled
            try:
                await self._replies.close()
            finally:
                self._connection.release(self)
                self._has_ended.set()

    @property
    def finished(self) -> bool:
        """Whether no more messages will arrive, because the worker is closed or has reached `stop="end"`."""
        return self._source.is_over

    def troubles(self) -> list[str]:
        """Return the problems that are blocking the worker, for use in health checks.

        You can call this from any thread, even while the client's event loop is blocked.

        Returns:
            A description of each problem, such as a handler that is still running past its time limit. The
            list is empty while the worker is receiving messages, or is connected and idle.
        """
        return self._source.health_problems()

    # --- messages --------------------------------------------------------------------------------------

    async def run(
        self, handler: Handler[K, V], grace: Duration = 25.0, **options: Unpack[RunOptions]
    ) -> None:
        """Call `handler` with each message until the worker stops.

        A message is acknowledged when the handler returns, and fails if the handler raises any exception,
        including `SystemExit`, unless the handler has already settled it. Failures are logged with a
        traceback; repeats within ten seconds are only counted.

        SIGTERM, Ctrl-C and `Worker.close` all shut down gracefully: no new handlers start, messages that have
        not started return to the queue, and running handlers get `grace` seconds to finish. After SIGTERM,
        this call returns, and the program has ten seconds to exit before it is terminated.

        Args:
            handler: A function that takes a `Message`. A plain function runs in a thread. Each call starts
                with a copy of the caller's context variables. It may fork, but must not be a generator.
            grace: Seconds that running handlers get to finish at shutdown. Their messages are then released
                without counting as failures.
            run_in: `"process"` runs the handler in a process pool, while this process holds the leases.
                Exceeding the time limit then kills the pool process, and a crash counts as an attempt only
                for the message that caused it: if a process dies with several messages, each is rerun alone.
                The handler, `on_start` and `around` must be module-level functions, and values must be
                picklable.
            processes: The pool size, by default the worker's `concurrency`, which is divided among the
                processes.
            max_jobs: Replace a pool process after it has handled this many messages.
            max_memory: Replace a pool process if it uses more than this many bytes after handling a message.
            on_start: Called without arguments once in each process that runs the handler, before its first
                message. It never runs in a plain handler's thread. In a pool, it must finish within five
                minutes.
            around: Called with each message to get a context manager in which the handler runs. The context
                manager sees exceptions but cannot suppress them. It may be asynchronous if the handler is.
            log_jobs: Whether to log a line for each message to the `millpond.jobs` logger, at level INFO.

        Raises:
            InvalidConfig: An option is invalid, such as `processes`, `max_jobs` or `max_memory` without
                `run_in="process"`.
            OperationTimeout: More than `concurrency` plus 100 handlers are running past their time limit.

        Note:
            Cancelling this call also shuts down gracefully. Calling `sys.exit()` in an asyncio task started
            by a handler stops the event loop, except in a process pool and under `millpond work`.

        Example:
            ```python
            async def handle(message):
                print(message.value.decode())

            async with client.worker("orders", group="billing", stop="end") as worker:
                await worker.run(handle)
            ```

            ```text
            placed
            paid
            sent
            ```
        """
        arounds = () if self._connection.telemetry.tracer is None else (in_trace,)
        work = validate_run_arguments(
            handler, self._concurrency, self._time_limit, self._replies.send, arounds, **options
        )
        grace = seconds(grace, "grace")
        if self._source.is_over:
            await asyncio.sleep(0)  # a program that calls this in a loop must not block the event loop
            return
        await self  # opens the worker, if it is not open yet
        with on_sigterm(self._source.end, self._connection.loop):
            await self._source.run(work, grace)
        if self._is_close_pending:
            await self._close(None)

    def __aiter__(self) -> Worker[K, V]:
        return self

    async def __anext__(self) -> Message[K, V]:
        self._calls_since_yield += 1
        if self._calls_since_yield >= YIELD_MESSAGES:
            self._calls_since_yield = 0
            await asyncio.sleep(0)
        message = self._take()
        if message is None:
            await self
            message = await self._source.next(self._take)
            if message is None:
                raise StopAsyncIteration
        return message

    async def poll(
        self, max_messages: int | None = None, timeout: Duration = 1.0, *, min_records: int = 1
    ) -> list[Message[K, V]]:
        """Wait for messages and return those that are ready.

        You must settle each message yourself, for example with `Message.ack`. While the queue has a backlog,
        the call waits up to 0.1 seconds longer to fill the batch, within `timeout`.

        Args:
            max_messages: Maximum messages to return. None means 100, or `min_records` if that is larger.
            timeout: Seconds to wait for `min_records` messages.
            min_records: The number of messages to wait for. Other workers cannot receive those already
                collected.

        Returns:
            The messages. After a timeout, the list may be shorter than `min_records`, or empty. In an ordered
            queue, it has at most one message per key.

        Raises:
            ValueError: `min_records` is less than 1 or greater than `max_messages`.
            ClientClosed: The worker is closed.

        Note:
            If the call is cancelled, the messages that it has collected return to the queue.
        """
        max_messages = checked_max_messages(max_messages, min_records)
        timeout = in_seconds(timeout)
        if self._is_closed:
            raise ClientClosed(what="worker")
        await self
        return await self._source.poll(self._take, min_records, max_messages, timeout)


def _check_choice(key: str, value: object, choices: tuple[object, ...]) -> None:
    if value not in choices:
        words = " or ".join(repr(choice) for choice in choices)
        raise InvalidConfig(key=key, reason=f"{value!r} is not {words}")
