"""`client.worker(…)`: takes messages of a work queue, and settles each one individually.

Any number of workers with the same `group` share the messages of their topics, however many partitions there
are. A message that a worker does not settle, because it failed or died, is redelivered.

`Worker` checks the options and connects the parts: `_transport/worker/message_source.py` gets the messages,
and `_runner/` calls the handler. `client.py` creates it; `sync/worker.py`, the workers of tasks and the MQTT
gateway build on it.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Generic, Literal, TypedDict, TypeVar, Unpack

from millpond._core.consumer.record_batch import Reading
from millpond._core.consumer.subscription import Subscription
from millpond._core.priorities import Priorities, weights_of
from millpond._core.serdes import Deserializer
from millpond._core.worker.messages import Message, Settlement
from millpond._core.worker.traced import traced
from millpond._runner.polling import check_on_bad_record, checked_max_messages, readable_only
from millpond._runner.running import RunOptions, validate_run_arguments
from millpond._runner.termination import on_sigterm
from millpond._runtime.opening import Openable
from millpond._tracing.current import in_trace
from millpond._transactions.parts import HasPart, WorkerPart
from millpond._transport.admin.metadata import catch_up
from millpond._transport.connection import Connection
from millpond._transport.worker.message_source import MessageSource
from millpond._transport.worker.queue_end import begin_at_end
from millpond._transport.worker.replies import Replies
from millpond._transport.worker.streams import WorkerOptions
from millpond.producer import Producer
from millpond.wire.companions import DEAD_LETTERS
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


class WorkerArguments(TypedDict, total=False):
    """Options of `client.worker`; `Worker` describes them."""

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
    """Takes messages from a queue.

    Made by `client.worker(…)`; await it or enter it with `async with` to open it.

    group: the name of the queue on these topics. Each group gets every message once.
    concurrency: how many messages are handled at the same time.
    order: "key" handles messages with the same key one after the other, in the order in which they were sent;
        those without a key count as one key. "strict" does so with all messages of a partition. A message
        that fails holds up those behind it. All workers of a group need the same order, unless it
        is a setting of the queue.
    keyless_order: False with order="key" handles messages without a key in any order, as if each had its own
        key. Turn it back on only in an empty queue: such messages that await a retry can still be passed.
    fair: "key" lets the keys of waiting messages take turns, and "header:NAME" the values of that header.
        Messages without one count as one key. It cannot go with an order, and the queue's setting wins.
    dead_letters: take the dead letters of the topics instead, those of all groups. `group` has to be a new
        name, not that of a group that works on the topics. A message that it settles remains a dead letter
        for the other groups.
    retries: seconds before each further attempt of a message that failed; after the last it goes to the dead
        letters, `<topic>.dlq`. By default 5 s, 15 s, 1 min, 5 min, 15 min, then hourly, half a day in all.
        A number, such as 3, takes that many of these. With 0 or [], the first failure is the last.
    time_limit: seconds that a handler may take for one message; more is a failure. An asynchronous handler is
        cancelled. The thread of a plain function keeps running but loses its message, and another thread
        takes its place.
    rate: the most messages per second that all workers of the group receive together.
    start: where a group starts that is new to the topics: at the "beginning", or at the "end", with the
        messages sent from now on.
    stop: "end" stops the worker when everything that was there at the start is settled or waits for a retry.
    priorities: the weight of each priority, by name, which sets its share while all priorities have messages;
        by default 50 critical, 25 high, 15 normal, 7 low, 3 background. With one name, or several, the worker
        takes only those priorities.
    on_bad_record: what `poll` and iteration do with a message that fails to deserialize. "reject":
        dead-letter it without returning it, as `run` always does. "deliver": return it as bytes, with `error`
        set; acknowledging it without checking `error` dead-letters it.

    With `fair`, a new key may wait for one round, due retries together get half of the starts, and very quick
    jobs run more slowly. A priority that has had no turn for 30 seconds goes next. When a worker dies, up to
    `concurrency` of its messages in each partition count an attempt, even if they had not begun.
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
        on_bad_record: Literal["deliver", "reject"] = "deliver",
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
        letters = tuple(topic for topic in self._topics if topic.endswith(DEAD_LETTERS))
        self._connection.warn_of_hidden_topics(self._group, Subscription(letters))
        # Older brokers cannot store where a group starts. They get the end offsets with each subscription.
        sends_end_offsets = False
        if self._begins_at_end:
            is_start_stored = await begin_at_end(self._connection, self._group, self._topics)
            sends_end_offsets = not is_start_stored
        await self._source.open(begins_at_end=sends_end_offsets, stops_at_end=self._stops_at_end)

    async def close(self, timeout: Duration | None = None) -> None:
        """Stop taking messages, release those that have not started, and wait for running handlers.

        Handlers get the `grace` that was passed to `run`. The call then waits until all outcomes are durable.
        It takes at most `timeout` seconds in all.

        Messages that are not settled by then return to the queue, and do not count as failed. A call from a
        handler does not wait: the worker is closed when `run` ends.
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
        """Whether no more messages will arrive: the worker is closed, or reached its end with stop="end"."""
        return self._source.is_over

    def troubles(self) -> list[str]:
        """Return the problems that block the worker; none while it gets messages or is connected and idle.

        For health checks: this may be called in any thread, even while the event loop is blocked. A handler
        that is still running after its time limit is one such problem.
        """
        return self._source.health_problems()

    # --- messages --------------------------------------------------------------------------------------

    async def run(
        self, handler: Handler[K, V], grace: Duration = 25.0, **options: Unpack[RunOptions]
    ) -> None:
        """Call `handler` with each message until the worker is closed or this call is cancelled.

        A message is acknowledged when the handler returns, and fails if the handler raises anything,
        SystemExit included, unless the handler settled it itself. A handler that is a plain function runs in
        a thread. Each handler call starts with a copy of the caller's context variables.

        run_in: "process" runs the handler in a pool of processes, while this process keeps the leases. A time
            limit then kills the process, and a crash costs only that message an attempt. The handler and the
            hooks have to be module-level functions, and values have to be picklable.
        processes: the size of the pool; by default `concurrency`. The processes share `concurrency` among
            them.
        max_jobs, max_memory: a process is replaced after `max_jobs` messages, or after a message that leaves
            it larger than `max_memory` bytes.
        on_start: called once in each process that runs the handler, before its first message.
        around: called with each message, and returns a context manager in which the handler runs. The context
            manager may be asynchronous if the handler is `async`. It sees exceptions, and cannot suppress
            them.
        log_jobs: log a line for each message, at level INFO of the logger `millpond.jobs`.

        SIGTERM, Ctrl-C, `close` and cancelling this call do the same: no new handler starts, messages that
        have not started return to the queue, and running handlers have `grace` seconds to finish. After that
        their messages are released, and do not count as failed. After SIGTERM this call returns, and the
        program has ten seconds to end by itself.

        A handler may fork, but must not be a generator. `on_start` takes no arguments, has five minutes, and
        never runs in the thread of a plain handler. If a process dies with several messages, each runs again
        alone.

        Failures are logged with a traceback; repeats within ten seconds are only counted. Raises
        OperationTimeout if more than `concurrency` plus a hundred handlers are running past their time limit.
        `sys.exit()` in an asyncio task that a handler has started ends the event loop, except in a pool and
        under `millpond work`.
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
        """Wait up to `timeout` seconds for `min_records` messages, and return those that are ready.

        While the queue has a backlog, the call waits up to 0.1 seconds more to fill the batch, within its
        timeout. If it is cancelled, the messages that it has collected return to the queue.

        Args:
            max_messages: The most messages to return; by default 100, or `min_records` if that is more.
            timeout: Seconds to wait. The list may then be shorter than `min_records`, or empty.
            min_records: How many messages to wait for. Other workers cannot get those already collected. In
                an ordered queue, a batch has at most one message for each key.

        Raises:
            ValueError: `min_records` is less than 1, or more than `max_messages`.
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
