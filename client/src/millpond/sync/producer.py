"""The synchronous producer, and the `Delivery` objects that its sends return.

A sending thread adds its record to the asyncio producer's open batch itself, under the producer's lock. The
event loop's thread sends the batches. A signal handler may raise between any two steps of a send, so the code
restores the buffer's accounting after such an interrupt.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, tzinfo
from functools import partial
from typing import Any, Final, Generic, TypeVar

from millpond import producer as asyncio_producer
from millpond._api.processing import Handler, process_records
from millpond._api.requests import reply_reader
from millpond._core.producer.accumulator import NoRoomError, Receipt, Record, RoomWaiter
from millpond._core.producer.batch import RECORD_FIELDS, Ack, PendingBatch
from millpond._runner.waiting import blocking, run_here
from millpond._runtime.loop_thread import LoopThread
from millpond._serde.serdes import Deserializer, Value
from millpond._transport.connection.socket_pool import WAIT_SECONDS
from millpond._transport.producer.delivery import SendResult
from millpond._transport.producer.expiry import expiring, expiring_column
from millpond._transport.producer.fast_path import FastSend, fast_send
from millpond._transport.producer.pipeline import Pipeline
from millpond._transport.producer.send_many import header_column_of
from millpond._transport.producer.topic import BoundTopic as AsyncioTopic
from millpond._transport.producer.topic import HeadersLike, Where
from millpond.schedules import Scheduled
from millpond.sync.closing import Closing
from millpond.sync.consumer import Consumer
from millpond.sync.transaction import Transaction
from millpond.sync.worker import Worker
from millpond.wire.companions import Priority, companion
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import BufferFull, ClientClosed, MillpondError, Outcome

K = TypeVar("K")
V = TypeVar("V")

_REJECTIONS: Final = (NoRoomError, MillpondError, TypeError, ValueError)
"""What adding a record raises without changing the buffer."""
RESTORES_MAX: Final = 1000
"""How often restoring the buffer's accounting is tried if further interrupts keep cutting it short."""


class _Shared:
    """What the deliveries and topics of one producer share."""

    __slots__ = ("hurry", "lock", "thread")

    def __init__(self, thread: LoopThread, pipeline: Pipeline) -> None:
        self.thread = thread
        self.lock = pipeline.lock
        self.hurry = pipeline.hurry


class Delivery(Receipt):
    """The pending result of a send, returned by `enqueue` and `send_nowait`.

    Call `result` to get the record's `Ack`, from any thread and any number of times.
    """

    __slots__ = ("_shared",)

    def __init__(self, batch: PendingBatch, index: int, shared: _Shared) -> None:
        self._batch = batch
        self._position = index * RECORD_FIELDS
        self._shared = shared

    def done(self) -> bool:
        """Return whether the record has been acknowledged or has failed, so that `result` will not block."""
        return self._batch.settled

    def result(self, timeout: Duration | None = None) -> Ack:
        """Wait for the record's acknowledgement, or raise the error that the send failed with.

        Args:
            timeout: Seconds to wait. Delivery continues after this timeout. With `None`, only the producer's
                `delivery_timeout` applies.

        Returns:
            The record's topic, partition, offset and timestamp.

        Raises:
            DeliveryTimeout: No acknowledgement arrived in time. If `timeout` expired, its `outcome` is
                unknown.
        """
        return self._result(timeout, 0.0)

    def _result(self, timeout: Duration | None, used_s: float) -> Ack:
        """Return the acknowledgement like `result`. `used_s` seconds of the timeout have already passed."""
        batch = self._batch
        index = self._index
        if not batch.settled:
            self._wait(in_seconds(timeout), used_s)
        elif batch.error is not None:
            with self._shared.lock:
                batch.claim(index)
        return batch.ack(index)

    def _wait(self, timeout: float | None, used_s: float) -> None:
        batch = self._batch
        index = self._index
        shared = self._shared
        shared.thread.check()
        shared.thread.refuse_itself(Outcome.UNKNOWN)  # the record is on its way
        done = threading.Lock()
        done.acquire()
        wake = done.release
        with shared.lock:
            batch.claim(index)
            if batch.settled:
                return
            batch.waiters[wake] = None
        in_time: bool | None = None
        try:
            shared.hurry()
            in_time = shared.thread.wait(done, None if timeout is None else timeout - used_s)
        finally:
            if not in_time:
                with shared.lock:
                    batch.waiters.pop(wake, None)
                    if in_time is None:  # interrupted: the caller learned nothing about the record's outcome
                        batch.unclaim(index)
        if not in_time:
            assert timeout is not None, "only a wait with a timeout can time out"
            raise batch.late(timeout)

    def __repr__(self) -> str:
        queue = self._batch.queue
        state = "pending" if not self.done() else "failed" if self._batch.error else "acknowledged"
        return f"<Delivery to {queue.topic}-{queue.partition}: {state}>"


class _BlankDelivery(Delivery):
    """A Delivery for `TopicIntake._append` to fill in. Creating it runs no Python code."""

    __slots__ = ()
    __init__ = object.__init__


class Producer(Closing, Generic[K, V]):
    """A thread-safe producer, which sends records to topics in batches.

    Create it with `Client.producer`. Close it after use, or use it in a `with` block. If a send fails and its
    result is never retrieved, the next `flush` or `close` raises `DeliveryFailed`.

    A logging handler may call `enqueue`, but must not handle the `millpond` and `grpc` loggers: the client
    logs to those, and cannot wait for itself.
    """

    def __init__(self, inner: asyncio_producer.Producer[K, V], thread: LoopThread) -> None:
        self._inner: asyncio_producer.Producer[K, V] = inner
        self._thread = thread
        self._pipeline = inner._pipeline  # noqa: SLF001 - its asyncio counterpart
        self._shared = _Shared(thread, self._pipeline)
        self._topics: dict[str, BoundTopic[K, V]] = {}
        thread.run(inner._opened)  # noqa: SLF001 - the equivalent of awaiting it

    def topic(self, name: str, *, priority: Priority | None = None) -> BoundTopic[K, V]:
        """Return this producer bound to one topic.

        The `BoundTopic` has the same send methods without the `topic` argument, which saves a little time
        for each record.

        Args:
            name: The name of an existing topic.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal. Workers prefer urgent messages, but never starve a priority. Each
                priority except normal has its own topic, such as `emails.low`, which is created by its first
                message and deleted with the main topic.
        """
        own_name = name if priority is None else companion(name, priority)
        if (bound := self._topics.get(own_name)) is None or priority is not None:
            self._thread.check()
            with self._shared.lock:
                inner = self._inner.topic(name, priority=priority)
                if bound is None:
                    bound = self._topics[own_name] = BoundTopic(inner, self._shared)
        return bound

    def send(
        self,
        topic: str,
        value: V | None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: Where | None = None,
        timestamp: int | datetime | None = None,
        priority: Priority | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Ack:
        """Send one record and wait for its acknowledgement.

        The producer retries transient errors for up to its `delivery_timeout`. To send many records,
        `enqueue` and `send_many` are much faster than calling this in a loop.

        Args:
            topic: The name of an existing topic.
            value: The record's value: bytes, or an object for the producer's `value_serializer`. `None` sends
                a tombstone.
            key: The record's key: bytes, or an object for the producer's `key_serializer`. By default,
                records with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs. Headers passed on
                from a received record or message lose its expiry and reply address; pass
                `dict(record.headers)` to keep those.
            partition: A partition number, or a function `(key, value, partitions)` that returns one. By
                default, the producer's `partitioner` or else the key decides, and a record without a key can
                go to any partition.
            timestamp: Milliseconds since the Unix epoch, or a timezone-aware `datetime`. Defaults to the
                current time.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal. Workers prefer urgent messages, but never starve a priority. Each
                priority except normal has its own topic, such as `emails.low`, which is created by its first
                message and deleted with the main topic.
            ttl: Seconds until the message expires. Workers skip expired messages, but consumers still receive
                them.
            timeout: Seconds to wait. Once the record is buffered, delivery continues even after this timeout.
                With `None`, only the producer's `delivery_timeout` applies.

        Returns:
            The record's topic, partition, offset and timestamp.

        Raises:
            DeliveryTimeout: No acknowledgement arrived in time. Its `outcome` says whether the record may
                have been written.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            RecordTooLarge: The record exceeds the topic's size limit or the producer's `buffer_bytes`.
            TypeError: An argument has the wrong type, such as a `str` value without a serializer.
            InvalidRecord: A key or value does not match its serializer's type.
            InvalidRequest: A transactional producer sends outside a transaction.
            ValueError: An argument is out of range, or `timestamp` has no time zone.

        Example:
            ```python
            with client.producer() as producer:
                ack = producer.send("orders", b"returned", key=b"order-17")
            print(ack.partition, ack.offset)
            ```

            ```text
            0 3
            ```
        """
        if ttl is not None:
            headers = expiring(headers, ttl)
        return self.topic(topic, priority=priority).send(
            value, key=key, headers=headers, partition=partition, timestamp=timestamp, timeout=timeout
        )

    def enqueue(
        self,
        topic: str,
        value: V | None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: Where | None = None,
        timestamp: int | datetime | None = None,
        priority: Priority | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Delivery:
        """Buffer one record for sending, without waiting for its acknowledgement.

        This is the usual way to send many records. It waits only for buffer space, which callers get in the
        order in which they asked for it. If delivery fails and you never wait for the result, the producer's
        next `flush` or `close` raises `DeliveryFailed`.

        Args:
            topic: The name of an existing topic.
            value: The record's value: bytes, or an object for the producer's `value_serializer`. `None` sends
                a tombstone.
            key: The record's key: bytes, or an object for the producer's `key_serializer`. By default,
                records with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs. Headers passed on
                from a received record or message lose its expiry and reply address; pass
                `dict(record.headers)` to keep those.
            partition: A partition number, or a function `(key, value, partitions)` that returns one. By
                default, the producer's `partitioner` or else the key decides, and a record without a key can
                go to any partition.
            timestamp: Milliseconds since the Unix epoch, or a timezone-aware `datetime`. Defaults to the
                current time.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal. Workers prefer urgent messages, but never starve a priority. Each
                priority except normal has its own topic, such as `emails.low`, which is created by its first
                message and deleted with the main topic.
            ttl: Seconds until the message expires. Workers skip expired messages, but consumers still receive
                them.
            timeout: Seconds to wait for buffer space. Defaults to the producer's `delivery_timeout`.

        Returns:
            A `Delivery` that later provides the record's `Ack` or its error.

        Raises:
            DeliveryTimeout: The record could not be buffered in time, and was not written.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            RecordTooLarge: The record exceeds the topic's size limit or the producer's `buffer_bytes`.
            TypeError: An argument has the wrong type, such as a `str` value without a serializer.

        Note:
            Call `result` on the returned `Delivery` to get the `Ack`.

        Example:
            ```python
            with client.producer() as producer:
                for number in range(1000):
                    delivery = producer.enqueue("orders", b"order %d" % number)
                producer.flush()  # raises unless every record is acknowledged
                print(delivery.done())
            ```

            ```text
            True
            ```
        """
        if ttl is not None:
            headers = expiring(headers, ttl)
        bound = self._topics.get(topic) if priority is None else None
        if bound is not None and timeout is None and (inner := bound._inner).view.topic_id:  # noqa: SLF001 - its own topic
            self._thread.check()  # the usual case of `bound.enqueue` is inlined, which saves a call
            return bound._enqueue(inner.record(value, key, headers, timestamp), partition)  # noqa: SLF001 - as above
        return (bound or self.topic(topic, priority=priority)).enqueue(
            value, key=key, headers=headers, partition=partition, timestamp=timestamp, timeout=timeout
        )

    def send_nowait(
        self,
        topic: str,
        value: V | None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: Where | None = None,
        timestamp: int | datetime | None = None,
        priority: Priority | None = None,
        ttl: Duration | None = None,
    ) -> Delivery:
        """Buffer one record for sending, or fail immediately if the buffer is full.

        Use this in code that cannot wait. It never asks the cluster about a topic, so use `send` or `enqueue`
        for the first record of a newly created topic, and for the first message of a priority, whose topic
        has to be created. If delivery fails and you never wait for the result, the producer's next `flush` or
        `close` raises `DeliveryFailed`.

        Args:
            topic: The name of an existing topic.
            value: The record's value: bytes, or an object for the producer's `value_serializer`. `None` sends
                a tombstone.
            key: The record's key: bytes, or an object for the producer's `key_serializer`. By default,
                records with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs. Headers passed on
                from a received record or message lose its expiry and reply address; pass
                `dict(record.headers)` to keep those.
            partition: A partition number, or a function `(key, value, partitions)` that returns one. By
                default, the producer's `partitioner` or else the key decides, and a record without a key can
                go to any partition.
            timestamp: Milliseconds since the Unix epoch, or a timezone-aware `datetime`. Defaults to the
                current time.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal. Workers prefer urgent messages, but never starve a priority. Each
                priority except normal has its own topic, such as `emails.low`, which is created by its first
                message and deleted with the main topic.
            ttl: Seconds until the message expires. Workers skip expired messages, but consumers still receive
                them.

        Returns:
            A `Delivery` that later provides the record's `Ack` or its error.

        Raises:
            BufferFull: The buffer is full, or other callers are waiting for space. Wait with `Producer.room`,
                then try again.
            UnknownTopic: The topic does not exist, or is so new that this client does not know it yet.
            UnknownPartition: The topic has no such partition.
            RecordTooLarge: The record exceeds the topic's size limit or the producer's `buffer_bytes`.
            TypeError: An argument has the wrong type, such as a `str` value without a serializer.

        Note:
            Call `result` on the returned `Delivery` to get the `Ack`.
        """
        if ttl is not None:
            headers = expiring(headers, ttl)
        bound = self._topics.get(topic) if priority is None else self.topic(topic, priority=priority)
        return (bound or self.topic(topic)).send_nowait(
            value, key=key, headers=headers, partition=partition, timestamp=timestamp
        )

    def send_many(
        self,
        topic: str,
        values: Iterable[V | None],
        *,
        keys: Iterable[K | None] | None = None,
        headers: Iterable[HeadersLike | None] | None = None,
        timestamps: Iterable[int | datetime] | int | datetime | None = None,
        partition: Where | None = None,
        priority: Priority | None = None,
        ttl: Duration | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> SendResult:
        """Send many records and wait until all are acknowledged.

        Pass the records as columns: one iterable of values, and optionally others of the same length for
        keys, headers and timestamps. Arguments are validated before anything is sent. After that, the call is
        not atomic: some records can be written while others fail.

        Args:
            topic: The name of an existing topic.
            values: The records' values: bytes, or objects for the producer's `value_serializer`. A `None`
                item is a tombstone.
            keys: One key, or `None`, per value. By default, records with the same key go to the same
                partition.
            headers: One set of headers, or `None`, per value. Each is a mapping of `str` names to `bytes`
                values, or a list of such pairs.
            timestamps: One timestamp per value, or a single one for all records, in milliseconds since the
                Unix epoch or as a timezone-aware `datetime`. Defaults to the current time.
            partition: A partition number for all records, or a function `(key, value, partitions)` that
                returns one for each. By default, the producer's `partitioner` or else the key decides.
            priority: The work queue priority of all the messages: `"critical"`, `"high"`, `"normal"`, `"low"`
                or `"background"`. `None` means normal. Workers prefer urgent messages, but never starve a
                priority. Each priority except normal has its own topic, such as `emails.low`, which is
                created by its first message and deleted with the main topic.
            ttl: Seconds until all the messages expire. Workers skip expired messages, but consumers still
                receive them.
            idempotency_key: A unique name for this call, such as a UUID. If any client repeats the call with
                the same key and records, only the missing records are written. The result then includes the
                offsets of the earlier records, with this call's timestamps. Each partition remembers keys for
                a day, up to the topic's `idempotency_keys_max`. Records may be duplicated if partitions were
                added between the calls. The records for each partition must fit in one batch.
            timeout: Seconds to wait. Delivery of buffered records continues after this timeout. With `None`,
                only the producer's `delivery_timeout` applies.

        Returns:
            The partitions, offsets and timestamps of the records, in the order of `values`.

        Raises:
            PartialDelivery: Some or all records failed. Its `result` describes the delivered records, and its
                `failed` maps the index of each failed record to its error.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            RecordTooLarge: A record is too large, or with `idempotency_key`, a partition's records do not fit
                in one batch.
            TypeError: An argument has the wrong type, such as `str` values without a serializer.
            ValueError: The columns differ in length, or `idempotency_key` is used in a transaction or with
                `acks="none"`.

        Example:
            ```python
            with client.producer() as producer:
                result = producer.send_many("orders", [b"placed", b"paid"], keys=[b"order-18"] * 2)
            print(result.offsets)
            ```

            ```text
            [3, 4]
            ```
        """
        if ttl is not None:
            values = list(values)
            headers = expiring_column(headers, ttl, len(values))
        return self.topic(topic, priority=priority).send_many(
            values,
            keys=keys,
            headers=headers,
            timestamps=timestamps,
            partition=partition,
            idempotency_key=idempotency_key,
            timeout=timeout,
        )

    def request(
        self,
        topic: str,
        value: V | None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        timeout: Duration | None = None,
        reply_deserializer: Deserializer[Value] | None = None,
    ) -> Value | None:
        """Send a request to a worker and wait for its handler's return value.

        The request may still be handled after a timeout, and more than once if a worker crashes. If several
        groups reply, the first reply wins.

        Args:
            topic: The name of a topic that workers process.
            value: The request's value: bytes, or an object for the producer's `value_serializer`.
            key: The request's key. By default, requests with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs.
            timeout: Seconds to wait for the reply. Defaults to the client's timeout.
            reply_deserializer: Converts the reply from bytes: a type, a function, or a `Serde`.

        Returns:
            The reply, as bytes unless `reply_deserializer` is given. A handler that returns a dataclass, a
            Pydantic model or a msgspec struct replies with its JSON.

        Raises:
            RequestFailed: The handler raised an exception.
            OperationTimeout: No reply arrived in time.
            DeserializationError: `reply_deserializer` failed.
            InvalidRequest: The producer has a `transactional_id`, so it cannot send requests.
        """
        read = reply_reader(reply_deserializer)
        requests = self._inner._requests  # noqa: SLF001 - its asyncio counterpart
        request = self._thread.run(lambda: self._inner._begin_request(topic, headers, timeout))  # noqa: SLF001 - as above
        with request.timed():
            left_s = self._inner._connection.left_s(request.deadline)  # noqa: SLF001 - as above
            self.topic(topic).send(value, key=key, headers=request.headers, timeout=left_s)
        return read(self._thread.run(lambda: requests.reply(request)))

    def schedule(
        self,
        topic: str,
        value: V | None,
        *,
        delay: Duration | None = None,
        at: int | datetime | None = None,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str | tzinfo = "UTC",
        ttl: Duration | None = None,
        id: str | None = None,  # noqa: A002 - the name that the message gets
        key: K | None = None,
        headers: HeadersLike | None = None,
        priority: Priority | None = None,
        timeout: Duration | None = None,
    ) -> Scheduled:
        """Schedule a message to be written to its topic later, exactly once.

        Pass exactly one of `delay`, `at`, `cron` and `every`. The call returns once the brokers have stored
        the schedule durably. A queue accepts due messages even when it is full. The headers `millpond-due`
        and `millpond-last-run` say when a run and the previous one were due, in milliseconds since the Unix
        epoch.

        Inside a transaction, scheduling and replacing take effect only at the commit, and a failure of this
        call prevents the commit.

        Args:
            topic: The name of an existing topic.
            value: The message's value: bytes, or an object for the producer's `value_serializer`.
            delay: Seconds from this call until the message is due, even in a transaction.
            at: When the message is due, as a timezone-aware `datetime` or in milliseconds since the Unix
                epoch. A time in the past means now.
            cron: A five-field cron expression, or a name such as `"@daily"`. The message repeats until it is
                cancelled, and missed runs are coalesced into one. Requires `id`.
            every: An interval in seconds, at least 1. Works like `cron`, with a run at each multiple of the
                interval since the Unix epoch. Requires `id`.
            timezone: The time zone for `cron`, as a name such as `"Europe/Paris"` or a `ZoneInfo`.
            ttl: Seconds from when the message, or each run, is due until it expires and workers skip it.
            id: The ID used to replace or cancel the message. Scheduling the same ID again replaces the
                pending message. By default, the broker generates one. A message with an `id` can overtake
                others that are due at about the same time.
            key: The message's key. Messages with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs.
            priority: The work queue priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`.
                `None` means normal.
            timeout: Seconds to wait. Defaults to the client's timeout.

        Returns:
            The message's ID and due time, and whether it replaced another message.

        Raises:
            ValueError: A time or the `id` is invalid.
            InvalidRequest: The broker rejected the time or the cron expression.
            TypeError: An argument has the wrong type, there is not exactly one of `delay`, `at`, `cron` and
                `every`, or a recurring message has no `id`.
            UnknownTopic: The topic does not exist.
            RecordTooLarge: The message is too large.
            OperationTimeout: The schedule was not confirmed in time. Its `outcome` says whether it may have
                been stored.
        """
        call = partial(
            self._inner.schedule,
            topic,
            value,
            delay=delay,
            at=at,
            cron=cron,
            every=every,
            timezone=timezone,
            ttl=ttl,
            id=id,
            key=key,
            headers=headers,
            priority=priority,
            timeout=timeout,
        )
        return self._thread.run(call)

    def cancel(
        self,
        topic: str,
        id: str,  # noqa: A002 - as above
        *,
        if_version: str | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Cancel a scheduled message.

        Inside a transaction, this takes effect at the commit. A message that becomes due before the commit is
        still sent.

        Args:
            topic: The topic that the message was scheduled for.
            id: The ID passed to `schedule`, or the generated one in `Scheduled.id`.
            if_version: Cancel it only if it still has this `ScheduledMessage.version`. Not in a transaction.
            timeout: Seconds to wait. Defaults to the client's timeout.

        Returns:
            `True` if the message was cancelled; `False` if there is none with this ID and version, or it has
            already been sent.

        Raises:
            UnknownTopic: The topic does not exist.
        """
        return self._thread.run(lambda: self._inner.cancel(topic, id, if_version=if_version, timeout=timeout))

    def transaction(self, *, timeout: Duration | None = None) -> Transaction:
        """Create a transaction, to be used as a context manager.

        Everything that the producer sends inside the block is committed atomically when the block exits. An
        exception aborts the transaction. The producer needs a `transactional_id`, and runs one transaction at
        a time: entering the block waits for earlier transactions to end.

        Args:
            timeout: Seconds allowed for beginning the transaction, and for committing it. Defaults to the
                client's timeout. With `None`, the wait for each earlier transaction may also last up to
                `transaction_timeout`, if that is longer.

        Raises:
            InvalidConfig: The producer has no `transactional_id`.

        Example:
            ```python
            with client.producer(transactional_id="shop-1") as producer:
                with producer.transaction():
                    producer.enqueue("orders", b"cancelled", key=b"order-17")
                    producer.enqueue("orders", b"placed", key=b"order-18")
                print("committed")
            ```

            ```text
            committed
            ```
        """
        return Transaction(self._inner.transaction(timeout=timeout), self._thread)

    def process(
        self,
        source: Consumer[Any, Any] | Worker[Any, Any],
        handler: Handler,
        *,
        max_records: int | None = None,
    ) -> None:
        """Process records or messages in transactions, with exactly-once results.

        This runs until the source finishes or is closed. Changes that the handler makes through its
        `transaction` argument take effect exactly once, although the handler itself may run again. If the
        cluster aborts a transaction, its records are processed again.

        With a consumer, an exception in the handler aborts the transaction. The earlier records of that
        partition are handled again and committed, and the exception is then raised with a note that names its
        record. The tenth
        consecutive abort by the cluster is raised too. Tables catch up whenever partitions are assigned.

        With a worker, up to `concurrency` handlers run at a time, and those that are ready to commit share a
        transaction. An exception fails only that message, as in `Worker.run`. The worker's `time_limit`
        includes the commit.

        If another producer writes a key that the handler has read, in a table that the transaction changes,
        the handler runs again. This counts neither as an abort by the cluster nor as a message's attempt.

        Args:
            source: A group consumer or a worker.
            handler: A plain or coroutine function, called as `handler(record, transaction)` for each record
                or message. `transaction` is a `Changes`.
            max_records: The maximum number of records per transaction; `None` means 100. Only for a consumer.

        Raises:
            ProducerFenced: Another producer has taken over the transactional ID.
            InvalidConfig: The consumer has no `group`, or the producer has no `transactional_id`.
            TypeError: `source` is not a consumer or worker, or `max_records` is given with a worker.

        Note:
            With a consumer, a plain handler runs in the calling thread, and a coroutine function in the
            client's background thread. A `source` of the wrong type raises `InvalidConfig` instead of
            `TypeError`.
        """
        if isinstance(source, Worker):
            inner = source._inner  # noqa: SLF001 - its asyncio counterpart
            source._run(lambda: self._inner.process(inner, handler, max_records=max_records))  # noqa: SLF001 - as above
            return

        async def poll(count: int) -> list[Any]:
            return source.poll(count)

        consumer = getattr(source, "_inner", None)
        run_here(
            process_records(
                self._inner, consumer, handler, poll, blocking(self._thread.run), max_records=max_records
            )
        )

    def room(self, timeout: Duration | None = None) -> None:
        """Wait until the buffer has space for the record that last raised `BufferFull`.

        Args:
            timeout: Seconds to wait. Defaults to the producer's `delivery_timeout`.

        Raises:
            OperationTimeout: No space became available in time.
        """
        self._thread.run(lambda: self._inner.room(timeout))

    def flush(self, timeout: Duration | None = None) -> None:
        """Send all buffered records now, and wait until each is acknowledged or has failed.

        Args:
            timeout: Seconds to wait. With `None`, the call takes at most the producer's `delivery_timeout`.

        Raises:
            DeliveryFailed: A send failed, and its result was never retrieved.
            OperationTimeout: Records were still pending after `timeout`.
        """
        self._thread.run(lambda: self._inner.flush(timeout))

    def close(self, timeout: Duration | None = None) -> None:
        """Deliver all buffered records, then close the producer.

        An open transaction is aborted. Closing a closed producer does nothing.

        Args:
            timeout: Seconds to wait for buffered records. Those still unacknowledged then fail with
                `ClientClosed`. With `None`, only `delivery_timeout` applies.

        Raises:
            DeliveryFailed: A send failed, and its result was never retrieved.
        """
        self._end(lambda: self._inner.close(timeout))

    @property
    def throttled_ms(self) -> int:
        """Total ms for which brokers have delayed acknowledgements to enforce this producer's quota."""
        return self._inner.throttled_ms

    @property
    def unsettled_bytes(self) -> int:
        """The buffer space, in bytes, used by records that are not yet acknowledged."""
        return self._inner.unsettled_bytes


class BoundTopic(Generic[K, V]):
    """A thread-safe producer bound to one topic, created by `Producer.topic`.

    It can be used until the producer is closed.
    """

    def __init__(self, inner: AsyncioTopic[K, V], shared: _Shared) -> None:
        self.name: Final = inner.name
        self._inner = inner
        self._shared = shared
        self._thread = shared.thread
        self._lock = shared.lock
        self._pipeline = inner.pipeline

    def send_nowait(
        self,
        value: V | None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: Where | None = None,
        timestamp: int | datetime | None = None,
    ) -> Delivery:
        """Buffer one record for sending, or fail immediately if the buffer is full.

        Use this in code that cannot wait. It never asks the cluster about a topic, so use `send` or `enqueue`
        for the first record of a newly created topic, and for the first message of a priority, whose topic
        has to be created. If delivery fails and you never wait for the result, the producer's next `flush` or
        `close` raises `DeliveryFailed`.

        Args:
            value: The record's value: bytes, or an object for the producer's `value_serializer`. `None` sends
                a tombstone.
            key: The record's key: bytes, or an object for the producer's `key_serializer`. By default,
                records with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs. Headers passed on
                from a received record or message lose its expiry and reply address; pass
                `dict(record.headers)` to keep those.
            partition: A partition number, or a function `(key, value, partitions)` that returns one. By
                default, the producer's `partitioner` or else the key decides, and a record without a key can
                go to any partition.
            timestamp: Milliseconds since the Unix epoch, or a timezone-aware `datetime`. Defaults to the
                current time.

        Returns:
            A `Delivery` that later provides the record's `Ack` or its error.

        Raises:
            BufferFull: The buffer is full, or other callers are waiting for space. Wait with `Producer.room`,
                then try again.
            UnknownTopic: The topic does not exist, or is so new that this client does not know it yet.
            UnknownPartition: The topic has no such partition.
            RecordTooLarge: The record exceeds the topic's size limit or the producer's `buffer_bytes`.
            TypeError: An argument has the wrong type, such as a `str` value without a serializer.

        Note:
            Call `result` on the returned `Delivery` to get the `Ack`.
        """
        if self._thread.forked:  # in a forked child, the lock may never be released
            self._thread.check()
        try:
            with self._lock:
                return self._append((value, key, headers, timestamp), partition, None)
        except NoRoomError:
            raise BufferFull(buffer_bytes=self._inner.accumulator.options.buffer_bytes) from None

    def _append(
        self, record: tuple[Any, Any, Any, Any], partition: Where | None, granted_bytes: int | None
    ) -> Delivery:
        """Call `TopicIntake._append` under the lock. After an interrupt, restore the buffer's accounting."""
        inner = self._inner
        pipeline = self._pipeline
        pipeline.thread_records += 1
        if pipeline.is_tick_long:  # too long for its records to share a timestamp
            inner.accumulator.now_ms = time.time_ns() // 1_000_000
        value, key, headers, timestamp = record
        delivery: Delivery = _BlankDelivery()
        delivery._shared = self._shared  # noqa: SLF001 - made in this module
        try:
            return inner._append(delivery, value, key, headers, partition, timestamp, granted_bytes)  # noqa: SLF001 - its asyncio counterpart
        except _REJECTIONS:
            raise
        except BaseException:  # raised by a signal handler, at any step
            self._repair_accounting(inner.accumulator.recount)
            raise

    def _repair_accounting(self, restore: Callable[[], None]) -> None:
        """Restore the buffer's accounting after an interrupt. If this is interrupted too, start again, and
        raise the last interrupt once it is done or RESTORES_MAX attempts have failed.
        """
        interrupt: BaseException | None = None
        for _ in range(RESTORES_MAX):
            try:
                with self._lock:
                    restore()
                break
            except BaseException as error:  # raised by a signal handler: start again
                interrupt = error
        if interrupt is not None:
            raise interrupt

    def enqueue(
        self,
        value: V | None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: Where | None = None,
        timestamp: int | datetime | None = None,
        timeout: Duration | None = None,
    ) -> Delivery:
        """Buffer one record for sending, without waiting for its acknowledgement.

        This is the usual way to send many records. It waits only for buffer space, which callers get in the
        order in which they asked for it. If delivery fails and you never wait for the result, the producer's
        next `flush` or `close` raises `DeliveryFailed`.

        Args:
            value: The record's value: bytes, or an object for the producer's `value_serializer`. `None` sends
                a tombstone.
            key: The record's key: bytes, or an object for the producer's `key_serializer`. By default,
                records with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs. Headers passed on
                from a received record or message lose its expiry and reply address; pass
                `dict(record.headers)` to keep those.
            partition: A partition number, or a function `(key, value, partitions)` that returns one. By
                default, the producer's `partitioner` or else the key decides, and a record without a key can
                go to any partition.
            timestamp: Milliseconds since the Unix epoch, or a timezone-aware `datetime`. Defaults to the
                current time.
            timeout: Seconds to wait for buffer space. Defaults to the producer's `delivery_timeout`.

        Returns:
            A `Delivery` that later provides the record's `Ack` or its error.

        Raises:
            DeliveryTimeout: The record could not be buffered in time, and was not written.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            RecordTooLarge: The record exceeds the topic's size limit or the producer's `buffer_bytes`.
            TypeError: An argument has the wrong type, such as a `str` value without a serializer.

        Note:
            Call `result` on the returned `Delivery` to get the `Ack`.
        """
        inner = self._inner
        if timeout is None and inner.view.topic_id:
            self._thread.check()
            return self._enqueue(inner.record(value, key, headers, timestamp), partition)
        began = time.monotonic()
        seconds = self._learn_topic(timeout)
        return self._enqueue(inner.record(value, key, headers, timestamp), partition, (seconds, began))

    def _learn_topic(self, timeout: Duration | None) -> float:
        """Ask the cluster for the topic if it is not known. Returns the seconds of a send's timeout."""
        inner = self._inner
        given = None if timeout is None else in_seconds(timeout)
        self._thread.check()
        seconds = inner.pipeline.delivery_timeout if given is None else given
        if not inner.view.topic_id:
            self._thread.run(lambda: inner.learn(inner.pipeline.deadline(seconds)))
        return seconds

    def _enqueue(
        self, record: Record, partition: Where | None, limit: tuple[float, float] | None = None
    ) -> Delivery:
        """Add a record to the buffer. If there is no room, wait for it behind the earlier waiters.

        `limit` is the timeout and the time at which it began. By default, `delivery_timeout` begins now.
        """
        # The `try` is outside of the `with`: after an interrupt at the end of an `except`, Python 3.12 would
        # not release the lock.
        try:
            with self._lock:
                if self._inner._is_checked or not self._inner.accumulator.crowded:  # noqa: SLF001 - its asyncio counterpart
                    return self._append(record, partition, 0)
        except NoRoomError:
            pass
        timeout, began = limit or (self._pipeline.delivery_timeout, time.monotonic())
        return self._add_with_room(record, partition, timeout, began)

    def _add_with_room(
        self, record: Record, partition: Where | None, timeout: float, began: float
    ) -> Delivery:
        inner = self._inner
        accumulator = inner.accumulator
        done = threading.Lock()
        done.acquire()
        with self._lock:
            writes = inner.pipeline.check_writable()
            inner.require()
            size = inner.measure(record[0], record[1], record[2])
        waiter = RoomWaiter(size, done.release, only_notify=False)
        try:
            with self._lock:
                accumulator.join(waiter)
                inner.pipeline.hurry()
            if not self._thread.wait(done, timeout - (time.monotonic() - began)):
                raise accumulator.no_room(timeout)
            with self._lock:
                inner.pipeline.check_writable(writes)
                added = inner.add(record[0], record[1], record[2], partition, record[3], granted_bytes=size)
                accumulator.use(waiter)
        except _REJECTIONS:
            with self._lock:
                accumulator.leave(waiter)
            raise
        except BaseException:  # raised by a signal handler, at any step
            self._repair_accounting(lambda: accumulator.abandon(waiter))
            raise
        return Delivery(*added, self._shared)

    def send(
        self,
        value: V | None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: Where | None = None,
        timestamp: int | datetime | None = None,
        timeout: Duration | None = None,
    ) -> Ack:
        """Send one record and wait for its acknowledgement.

        The producer retries transient errors for up to its `delivery_timeout`. To send many records,
        `enqueue` and `send_many` are much faster than calling this in a loop.

        Args:
            value: The record's value: bytes, or an object for the producer's `value_serializer`. `None` sends
                a tombstone.
            key: The record's key: bytes, or an object for the producer's `key_serializer`. By default,
                records with the same key go to the same partition.
            headers: A mapping of `str` names to `bytes` values, or a list of such pairs. Headers passed on
                from a received record or message lose its expiry and reply address; pass
                `dict(record.headers)` to keep those.
            partition: A partition number, or a function `(key, value, partitions)` that returns one. By
                default, the producer's `partitioner` or else the key decides, and a record without a key can
                go to any partition.
            timestamp: Milliseconds since the Unix epoch, or a timezone-aware `datetime`. Defaults to the
                current time.
            timeout: Seconds to wait. Once the record is buffered, delivery continues even after this timeout.
                With `None`, only the producer's `delivery_timeout` applies.

        Returns:
            The record's topic, partition, offset and timestamp.

        Raises:
            DeliveryTimeout: No acknowledgement arrived in time. Its `outcome` says whether the record may
                have been written.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            RecordTooLarge: The record exceeds the topic's size limit or the producer's `buffer_bytes`.
            TypeError: An argument has the wrong type, such as a `str` value without a serializer.
            InvalidRecord: A key or value does not match its serializer's type.
            InvalidRequest: A transactional producer sends outside a transaction.
            ValueError: An argument is out of range, or `timestamp` has no time zone.
        """
        self._thread.refuse_itself()
        began = time.monotonic()
        seconds = self._learn_topic(timeout)
        record = self._inner.record(value, key, headers, timestamp)
        fast = fast_send(self._inner, record, partition) if seconds >= WAIT_SECONDS else None
        if fast is not None:
            try:
                fast.run()
            except BaseException:  # an interrupt; re-raised
                # If the record may have been sent, the normal path must finish it before any later record.
                if fast.is_in_doubt:
                    with suppress(MillpondError):
                        self._hand_over(fast)
                raise
            if (ack := fast.finish()) is not None:
                return ack
        if fast is not None and fast.is_in_doubt:
            delivery = self._hand_over(fast)
        else:
            delivery = self._enqueue(record, partition, (seconds, began))
        return delivery._result(timeout, time.monotonic() - began)  # noqa: SLF001 - made in this module

    def _hand_over(self, fast: FastSend) -> Delivery:
        """Pass a fast send whose outcome is unknown to the normal path, which completes it."""
        try:
            batch = self._thread.call(partial(self._inner.pipeline.adopt, fast))
        except ClientClosed:
            raise ClientClosed(what="producer", outcome=Outcome.UNKNOWN) from None
        return Delivery(batch, 0, self._shared)

    def send_many(
        self,
        values: Iterable[V | None],
        *,
        keys: Iterable[K | None] | None = None,
        headers: Iterable[HeadersLike | None] | None = None,
        timestamps: Iterable[int | datetime] | int | datetime | None = None,
        partition: Where | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> SendResult:
        """Send many records and wait until all are acknowledged.

        Pass the records as columns: one iterable of values, and optionally others of the same length for
        keys, headers and timestamps. Arguments are validated before anything is sent. After that, the call is
        not atomic: some records can be written while others fail.

        Args:
            values: The records' values: bytes, or objects for the producer's `value_serializer`. A `None`
                item is a tombstone.
            keys: One key, or `None`, per value. By default, records with the same key go to the same
                partition.
            headers: One set of headers, or `None`, per value. Each is a mapping of `str` names to `bytes`
                values, or a list of such pairs.
            timestamps: One timestamp per value, or a single one for all records, in milliseconds since the
                Unix epoch or as a timezone-aware `datetime`. Defaults to the current time.
            partition: A partition number for all records, or a function `(key, value, partitions)` that
                returns one for each. By default, the producer's `partitioner` or else the key decides.
            idempotency_key: A unique name for this call, such as a UUID. If any client repeats the call with
                the same key and records, only the missing records are written. The result then includes the
                offsets of the earlier records, with this call's timestamps. Each partition remembers keys for
                a day, up to the topic's `idempotency_keys_max`. Records may be duplicated if partitions were
                added between the calls. The records for each partition must fit in one batch.
            timeout: Seconds to wait. Delivery of buffered records continues after this timeout. With `None`,
                only the producer's `delivery_timeout` applies.

        Returns:
            The partitions, offsets and timestamps of the records, in the order of `values`.

        Raises:
            PartialDelivery: Some or all records failed. Its `result` describes the delivered records, and its
                `failed` maps the index of each failed record to its error.
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            RecordTooLarge: A record is too large, or with `idempotency_key`, a partition's records do not fit
                in one batch.
            TypeError: An argument has the wrong type, such as `str` values without a serializer.
            ValueError: The columns differ in length, or `idempotency_key` is used in a transaction or with
                `acks="none"`.
        """
        # Consume the iterators here. They may use this client, and would then deadlock in the loop's thread.
        columns = partial(
            self._inner.send_many,
            list(values),
            keys=None if keys is None else list(keys),
            headers=header_column_of(headers),
            timestamps=timestamps
            if timestamps is None or isinstance(timestamps, int | datetime)
            else list(timestamps),
            partition=partition,
            idempotency_key=idempotency_key,
            timeout=timeout,
        )
        return self._thread.run(columns)
