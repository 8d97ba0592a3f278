"""`client.worker(…)`: takes messages of a work queue, and settles each by itself.

Any number of workers with the same `group` share the messages of their topics, however many partitions there
are. A message that a worker does not settle, because it failed or died, comes again.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Generic, Literal, TypeVar, Unpack

from millpond._core.consumer.record_batch import Reading
from millpond._core.durations import Duration, Retries, in_seconds, waits_of
from millpond._core.priorities import Priorities, weights_of
from millpond._core.serdes import Deserializer, decode_with
from millpond._core.timestamps import seconds
from millpond._core.worker.messages import Message, Settlement
from millpond._core.worker.traced import traced
from millpond._transport.connection import Connection
from millpond._transport.opening import Openable
from millpond._transport.runner.running import RunOptions, work_of
from millpond._transport.runner.termination import on_sigterm
from millpond._transport.tracing import in_trace
from millpond._transport.worker.message_source import MessageSource
from millpond._transport.worker.queue_end import begin_at_end
from millpond._transport.worker.replies import Replies
from millpond._transport.worker.streams import Options
from millpond.producer import Producer
from millpond.wire.errors import ClientClosed, InvalidConfig
from millpond.wire.names import check_group_name

__all__ = ["Message", "Settlement", "Worker"]

K = TypeVar("K")
V = TypeVar("V")

CONCURRENCY_MAX: Final = 10_000
YIELD_MESSAGES: Final = 500
"""After this many messages, a loop lets the event loop do something else."""

Handler = Callable[[Message[K, V]], Awaitable[object] | object]


class Worker(Openable, Generic[K, V]):
    """Takes messages. Made by `client.worker(…)`; await it or enter it with `async with` to open it.

    group: the name of the queue on these topics. Each group gets every message once.
    concurrency: how many messages are worked on at the same time.
    order: "key" handles messages with the same key one after the other, in the order in which they were sent;
        those without a key count as one key. "strict" does so with all messages of a partition. A message
        that fails holds up those behind it. All workers of a group need the same order, unless it
        is a setting of the queue.
    keyless_order: False with order="key" handles messages without a key in any order, as if each had its own.
    dead_letters: take the dead letters of the topics instead, those of all groups. `group` has to be a new
        name, and not one that works on the topics. What it settles remains a dead letter for the others.
    retries: seconds before each further attempt of a message that failed; after the last it goes to the dead
        letters, `<topic>.dlq`. By default 5 s, 15 s, 1 min, 5 min, 15 min, then hourly, half a day in all.
        A number, such as 3, takes that many of these. With 0 or [], the first failure is the last.
    time_limit: seconds that a handler may take for one message; more is a failure. An asynchronous handler is
        cancelled. The thread of a plain function goes on without its message, and another takes its place.
    rate: messages a second that all workers of the group get together.
    start: where a group begins that has never been on the topics: at the "beginning", or at the "end", with
        what is sent from now on.
    stop: "end" stops the worker when everything that was there at the start is settled or waits for a retry.
    priorities: how many messages to take from each priority in proportion, by name, while all have some; by
        default 50 critical, 25 high, 15 normal, 7 low, 3 background. One name, or several, take only those.
    """

    def __init__(
        self,
        connection: Connection,
        *topics: str,
        group: str,
        concurrency: int = 1,
        order: Literal["none", "key", "strict"] = "none",
        keyless_order: bool = True,
        dead_letters: bool = False,
        retries: Retries | None = None,
        time_limit: Duration | None = 3600.0,
        rate: float | None = None,
        start: Literal["beginning", "end"] = "beginning",
        stop: Literal["end"] | None = None,
        priorities: Priorities | None = None,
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
        _one_of("order", order, ("none", "key", "strict"))
        _one_of("start", start, ("beginning", "end"))
        _one_of("stop", stop, (None, "end"))
        for key, number in (("time_limit", time_limit), ("rate", rate)):
            if number is not None and not number > 0:
                raise InvalidConfig(key=key, reason=f"must be greater than 0, not {number}")
        if dead_letters and (start, stop) != ("beginning", None):
            raise InvalidConfig(key="dead_letters", reason="cannot be combined with start= or stop=")
        reading = Reading(
            None if key_deserializer is None else decode_with(key_deserializer, "key_deserializer"),
            None if value_deserializer is None else decode_with(value_deserializer, "value_deserializer"),
            deliver_bad=True,
        )
        self._connection = connection
        self._topics, self._group = topics, group
        self._concurrency = concurrency
        self._time_limit = time_limit
        self._begins_at_end = start == "end"
        self._stops_at_end = stop == "end"
        self._taking = MessageSource(
            connection,
            topics,
            Options(
                group,
                uuid.uuid4().hex,
                waits_of(retries),
                order,
                rate,
                keyless_order=keyless_order,
                dead_letters=dead_letters,
            ),
            concurrency=concurrency,
            reading=reading,
            weights=weights_of(priorities),
        )
        if connection.telemetry.tracer is not None:
            self._taking.take = traced(self._taking.take, connection.telemetry.tracer, group)
        self._take = self._taking.take
        self._replies = Replies(lambda: Producer(connection)._opened())  # noqa: SLF001 - the equivalent of awaiting it
        self._unyielded = 0
        self._is_closed = False
        self._is_left_to_run = False
        """A handler has closed the worker: `run` does the rest."""
        self._has_ended = asyncio.Event()

    async def _open(self) -> None:
        self._connection.adopt(self)
        deadline = self._connection.deadline(None)
        for topic in self._topics:
            await self._connection.topic(topic, deadline)
        tells_end = self._begins_at_end and not await begin_at_end(
            self._connection, self._group, self._topics
        )
        await self._taking.open(begins_at_end=tells_end, stops_at_end=self._stops_at_end)

    async def close(self, timeout: Duration | None = None) -> None:
        """Take no more messages, give back what has not begun, and wait for handlers that are at work, for as
        long as `run` was told, and until all outcomes are durable. Nothing takes longer than `timeout`
        seconds.

        What is not settled by then goes back to the queue, without a failure. If a handler calls this, it
        does not wait: the worker is closed when `run` ends.
        """
        timeout = in_seconds(timeout)
        await self._close(timeout)

    async def _close(self, timeout: float | None, thread: int | None = None) -> None:
        """`thread`: that of the caller, if it is not the loop's."""
        if self._taking.is_from_handler(thread):
            self._is_left_to_run = True
            self._taking.end()
            return
        if self._is_closed:  # by another task, which may need some time
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._has_ended.wait()
            return
        self._is_closed = True
        self._connection.release(self)
        self._taking.end()
        try:
            await self._taking.close(timeout)
        finally:  # also if this call is cancelled
            await self._replies.close()
            self._has_ended.set()

    @property
    def finished(self) -> bool:
        """Whether no more messages come: the worker is closed, or has reached its end with stop="end"."""
        return self._taking.is_over

    def troubles(self) -> list[str]:
        """What keeps the worker from getting on; empty while it gets messages, or is connected and there are
        none.

        For health checks: it may be called in any thread, also while the event loop is blocked. A handler is
        one that has exceeded its time limit and goes on.
        """
        return self._taking.troubles()

    # --- messages --------------------------------------------------------------------------------------

    async def run(
        self, handler: Handler[K, V], grace: Duration = 25.0, **options: Unpack[RunOptions]
    ) -> None:
        """Call `handler` with each message until the worker is closed or this call is cancelled.

        A message is acknowledged when the handler has run to its end, and has failed whatever it raises,
        SystemExit included, unless the handler settled it itself. A handler that is a plain function runs in
        a thread. Each call begins with a copy of the context variables of this one.

        run_in: "process" runs the handler in a pool of processes, while this one keeps the leases. A time
            limit then kills, and a crash costs only that message an attempt. The handler and the hooks have
            to be functions of a module, and values have to be picklable.
        processes: how many there are; by default one for each of `concurrency`, which they share.
        max_jobs, max_memory: a process is replaced after so many messages, or after one with which it has
            grown beyond so many bytes.
        on_start: called once in each process that runs the handler, before its first message.
        around: called with each message, and returns a context manager in which the handler runs. That may be
            an asynchronous one if the handler is `async`. It sees exceptions, and cannot suppress them.
        log_jobs: log a line for each message, at level INFO of the logger `millpond.jobs`.

        SIGTERM, Ctrl-C, `close` and cancelling this call do the same: nothing new begins, what has not begun
        goes back to the queue, and handlers that are at work have `grace` seconds to finish. After that their
        messages are given back, without a failure. After SIGTERM this call returns, and the program has ten
        seconds to end by itself.
        """
        arounds = () if self._connection.telemetry.tracer is None else (in_trace,)
        work = work_of(handler, self._concurrency, self._time_limit, self._replies.send, arounds, **options)
        grace = seconds(grace, "grace")
        if self._taking.is_over:
            await asyncio.sleep(0)  # a program that calls this again and again must let the loop end
            return
        await self  # opens it, if nobody has
        with on_sigterm(self._taking.end, self._connection.loop):
            await self._taking.run(work, grace)
        if self._is_left_to_run:
            await self._close(None)

    def __aiter__(self) -> Worker[K, V]:
        return self

    async def __anext__(self) -> Message[K, V]:
        self._unyielded += 1
        if self._unyielded >= YIELD_MESSAGES:
            self._unyielded = 0
            await asyncio.sleep(0)
        message = self._take()
        if message is None:
            await self
            message = await self._taking.next()
            if message is None:
                raise StopAsyncIteration
        return message

    async def poll(self, max_messages: int = 100, timeout: Duration = 1.0) -> list[Message[K, V]]:
        """Up to this many messages, at least one unless `timeout` seconds pass without any."""
        timeout = in_seconds(timeout)
        if self._is_closed:
            raise ClientClosed(what="worker")
        await self
        return await self._taking.poll(max_messages, timeout)


def _one_of(key: str, value: object, choices: tuple[object, ...]) -> None:
    if value not in choices:
        words = " or ".join(repr(choice) for choice in choices)
        raise InvalidConfig(key=key, reason=f"{value!r} is not {words}")
