"""`BoundTopic`, a producer bound to one topic. It is on the path of every send.

It serializes records, learns the topic's metadata and waits for room. Its base class `TopicIntake` chooses
the partition and the batch. The code that runs for each record repeats some checks in place of calling a
helper, since a call is a large part of a send's cost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final, Generic, Literal, TypeVar

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.producer.accumulator import NoRoomError, Partitioner, Record, TopicIntake
from millpond._core.producer.batch import Ack, PendingBatch
from millpond._core.producer.keyed import IdempotencyKey
from millpond._core.queue_topics import check_priority_topic
from millpond._runtime.process import check_clock
from millpond._serde.serdes import Encode, SerdeContext, is_stateless
from millpond._transport.admin.topics import create_companion
from millpond._transport.connection.socket_pool import WAIT_SECONDS
from millpond._transport.producer.delivery import BlankDelivery, Delivery, SendResult, claim
from millpond._transport.producer.pipeline import Pipeline
from millpond._transport.producer.send_many import SendMany, columns_of
from millpond.wire.durations import Duration
from millpond.wire.errors import (
    BufferFull,
    ClusterUnavailable,
    DeliveryTimeout,
    InvalidRecord,
    MillpondError,
    Outcome,
    UnknownTopic,
    caused,
)
from millpond.wire.records.batch import TIMESTAMP_MAX_MS
from millpond.wire.records.record import NO_HEADERS, Headers, headers_of
from millpond.wire.timestamps import milliseconds

K = TypeVar("K")
V = TypeVar("V")

HeadersLike = Mapping[str, bytes] | Iterable[tuple[str, bytes]]
"""Record headers: a mapping of names to values, or an iterable of `(name, value)` pairs."""
Where = int | Partitioner
"""A partition number, or a function that chooses one."""

_UNKNOWN_ID: Final = b""
"""The topic id while the client does not know the topic."""


class BoundTopic(TopicIntake, Generic[K, V]):
    """A producer bound to one topic, created by `Producer.topic`.

    It can be used until the producer is closed.
    """

    def __init__(
        self, pipeline: Pipeline, name: str, key_encode: Encode | None, value_encode: Encode | None
    ) -> None:
        super().__init__(pipeline.accumulator, TopicView(name, _UNKNOWN_ID, (), 0, 0, {}))
        self.name: Final = name
        self.pipeline: Final = pipeline
        self.is_transactional: Final = pipeline.sender.options.is_transactional
        options = pipeline.sender.options
        has_plain_sends = options.answered and options.linger is None and not self.is_transactional
        has_time_to_wait = pipeline.delivery_timeout >= WAIT_SECONDS
        has_partitioner = pipeline.accumulator.options.partitioner is not None
        self._has_fast_path = has_plain_sends and has_time_to_wait and not has_partitioner
        """Whether the producer's options allow the fast path (rule N6)."""
        self._key_encode = key_encode
        self._value_encode = value_encode
        if key_encode is not None or value_encode is not None:
            self._ready_type = None
        self._checks_each_record = self.is_transactional  # the caller may be outside the transaction
        self._key_context = SerdeContext(name, "key")
        self._value_context = SerdeContext(name, "value")
        self._passes_headers = not all(map(is_stateless, filter(None, (key_encode, value_encode))))
        """Whether a serializer may look at a record's headers. The SDK's stateless ones do not."""
        self._own_encode = value_encode if value_encode is not None and is_stateless(value_encode) else None
        """The value serializer if it is one of the SDK's, which ignore headers and always return bytes."""
        self._seen: ClusterView | None = None
        """The view of the cluster that was last applied."""
        self.companion_of: str | None = None
        """If this is a priority topic, the name of its main topic. `learn` then creates this topic if it does
        not exist yet.
        """
        self._checked_id = _UNKNOWN_ID
        """The topic id that was last verified to belong to the main topic."""
        self._creating = asyncio.Lock()
        """Lets one task at a time create the priority topic."""
        self.catch_up()

    @property
    def outgoing(self) -> Pipeline:
        # Another released name of `pipeline`.
        return self.pipeline

    def put_plain(self, value: V | None) -> Delivery | None:
        # A released name. None told the caller to use `put`.
        return None if self.hot is None else self.send_nowait(value)

    # --- the topic --------------------------------------------------------------------------------------

    def follow_view(self, view: ClusterView) -> None:
        """Apply a new view of the cluster."""
        self._seen = view
        topic = view.topics.get(self.name)
        if topic is None:
            self.accumulator.release_reservations()
            self.view = TopicView(self.name, _UNKNOWN_ID, (), 0, 0, {})
        elif topic is not self.view:
            self.follow(topic, view)

    @property
    def _is_current(self) -> bool:
        """Whether the topic is known, and the connection's current view has been applied."""
        return self._seen is self.pipeline.connection.view and bool(self.view.topic_id)

    def catch_up(self) -> None:
        """Apply the connection's current view, so that a send uses all metadata that the client has seen."""
        view = self.pipeline.connection.view
        if view is not self._seen:
            self.follow_view(view)

    def belong_to(self, owner: str) -> None:
        """Mark this as a priority topic of the topic `owner`.

        Raises InvalidRequest if a topic of this name exists and does not belong to `owner`.
        """
        self.companion_of = owner
        known = self.pipeline.connection.view.topics
        if (topic := known.get(self.name)) is not None and topic.topic_id != self._checked_id:
            check_priority_topic(self.name, owner, known)
            self._checked_id = topic.topic_id

    def require(self) -> None:
        """Raise UnknownTopic unless this client knows the topic."""
        self.catch_up()
        if not self.view.topic_id:
            raise UnknownTopic(topic=self.name)

    async def learn(self, deadline: Deadline) -> None:
        """Ask the cluster for the topic if it is not known. Raises UnknownTopic if it does not exist."""
        if not self.view.topic_id:
            connection = self.pipeline.connection
            try:
                if self.companion_of is None:
                    await connection.topic(self.name, deadline)
                else:
                    owner = await connection.topic(self.companion_of, deadline)
                    async with asyncio.timeout_at(deadline.at), self._creating:
                        if self.name not in connection.view.topics:
                            await create_companion(connection, owner, self.name, deadline)
                    self.belong_to(self.companion_of)
            except (ClusterUnavailable, TimeoutError) as error:
                late = DeliveryTimeout(timeout=deadline.timeout, outcome=Outcome.NOT_WRITTEN)
                cause = error if isinstance(error, MillpondError) else None
                raise caused(late, cause) from error
            with self.pipeline.lock:
                self.require()

    # --- one record -------------------------------------------------------------------------------------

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
            Await the returned `Delivery`, now or later, to get the `Ack`.
        """
        try:
            return self._append(BlankDelivery(), value, key, headers, partition, timestamp, None)
        except NoRoomError:
            raise BufferFull(buffer_bytes=self.accumulator.options.buffer_bytes) from None

    def _check(self) -> None:
        pipeline = self.pipeline
        pipeline.check_writable()
        if pipeline.connection.view is not self._seen or not self.view.topic_id:
            self.require()

    def put(
        self,
        value: V | None,
        key: K | None,
        headers: HeadersLike | None,
        partition: Where | None,
        timestamp: int | datetime | None,
    ) -> tuple[PendingBatch, int]:
        """Add a record of any kind without waiting, and return its batch and its index there."""
        value_bytes, key_bytes, checked_headers, timestamp_ms = self.record(value, key, headers, timestamp)
        return self.add(value_bytes, key_bytes, checked_headers, partition, timestamp_ms)

    async def enqueue(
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
            Await the returned `Delivery`, now or later, to get the `Ack`.
        """
        pipeline = self.pipeline
        deadline: Deadline | None = None
        if not self._is_checked:
            self.catch_up()
            if not self.view.topic_id:
                writes = pipeline.check_writable()
                deadline = pipeline.deadline(timeout)
                await self.learn(deadline)
                pipeline.check_writable(writes)
            if self.accumulator.crowded:
                record = self.record(value, key, headers, timestamp)
                return await self._add_with_room(record, partition, deadline or pipeline.deadline(timeout))
        try:
            delivery = self._append(BlankDelivery(), value, key, headers, partition, timestamp, None)
        except NoRoomError as full:
            record = full.record
        else:
            if pipeline.now() >= pipeline.yield_at:
                await pipeline.let_others_run()
            return delivery
        return await self._add_with_room(record, partition, deadline or pipeline.deadline(timeout))

    async def _add_with_room(self, record: Record, partition: Where | None, deadline: Deadline) -> Delivery:
        """Wait for room behind the earlier waiters, then add a serialized record."""
        pipeline = self.pipeline
        writes = pipeline.check_writable()
        value_bytes, key_bytes, checked_headers, timestamp_ms = record
        size = self.measure(value_bytes, key_bytes, checked_headers)
        if not await pipeline.wait_for_room(size, deadline):
            raise self.accumulator.no_room(deadline.timeout)
        try:
            pipeline.check_writable(writes)
            batch, index = self.add(
                value_bytes, key_bytes, checked_headers, partition, timestamp_ms, granted_bytes=size
            )
            return Delivery(batch, index)
        except BaseException:  # after any error, the room must be returned
            self.accumulator.give_room(size)
            raise

    async def send(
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
        deadline = None if timeout is None else self.pipeline.deadline(timeout)
        if deadline is None:
            check_clock(self.pipeline.connection.loop.time())
        delivery = await self.enqueue(
            value, key=key, headers=headers, partition=partition, timestamp=timestamp, timeout=timeout
        )
        if deadline is None:
            return await delivery
        try:
            async with asyncio.timeout_at(deadline.at):
                return await delivery
        # DeliveryTimeout is a TimeoutError too, but is the record's own result.
        except DeliveryTimeout:
            raise
        except TimeoutError:
            raise claim(delivery).late(deadline.timeout)  # noqa: B904 - it has a cause already

    # --- many records -----------------------------------------------------------------------------------

    async def send_many(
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
        pipeline = self.pipeline
        writes = pipeline.check_writable()
        deadline = pipeline.deadline(timeout)
        with pipeline.lock:
            pipeline.hurry()
            self.catch_up()
        if not self.view.topic_id:
            await self.learn(deadline)
        columns = columns_of(
            values, keys, headers, timestamps, column_of=self.column, milliseconds=_checked_timestamp_ms
        )
        key = None if idempotency_key is None else IdempotencyKey(idempotency_key)
        if key is not None and not pipeline.sender.options.answered:
            raise ValueError("idempotency_key= needs a producer with acks")
        if key is not None and pipeline.sender.options.is_transactional:
            raise ValueError("idempotency_key= cannot be part of a transaction")
        many = SendMany(self, columns, partition, pipeline, key, writes=writes)
        await many.send(deadline)
        return await many.result(None if timeout is None else deadline)

    # --- serializing ------------------------------------------------------------------------------------

    def record(
        self,
        value: V | None,
        key: K | None,
        headers: HeadersLike | None,
        timestamp: int | datetime | None,
    ) -> Record:
        """Serialize and check a record. Raises TypeError, ValueError, InvalidRecord."""
        checked_headers = NO_HEADERS if headers is None else headers_of(headers)
        data: object = value
        if (encode := self._own_encode) is not None and value is not None:
            data = encode(value, self._value_context)
        elif self._value_encode is not None or type(value) is not bytes:
            data = self._bytes_of(value, "value", checked_headers)
        is_key_ready = key is None or (self._key_encode is None and type(key) is bytes)
        return (  # type: ignore[return-value]  # what is ready is bytes or None
            data,
            key if is_key_ready else self._bytes_of(key, "key", checked_headers),
            checked_headers,
            None if timestamp is None else _checked_timestamp_ms(timestamp),
        )

    def column(
        self, items: list[Any], field: Literal["key", "value"], headers: list[Headers] | None
    ) -> list[bytes | None]:
        """Serialize a column of keys or values."""
        encode = self._key_encode if field == "key" else self._value_encode
        if encode is None and set(map(type, items)) <= {bytes, type(None)}:
            return items
        if encode is not None and field == "value" and encode is self._own_encode:
            return [None if item is None else encode(item, self._value_context) for item in items]
        if headers is None:
            return [self._bytes_of(item, field, None) for item in items]
        return [
            self._bytes_of(item, field, record_headers)
            for item, record_headers in zip(items, headers, strict=False)
        ]

    def _bytes_of(
        self, item: object, field: Literal["key", "value"], headers: Headers | None
    ) -> bytes | None:
        """Serialize a key or value; None stays None. Raises TypeError."""
        encode = self._key_encode if field == "key" else self._value_encode
        if item is None or (encode is None and type(item) is bytes):
            return item
        if encode is not None:
            context = self._key_context if field == "key" else self._value_context
            if self._passes_headers and headers is not None and headers is not NO_HEADERS:
                context = SerdeContext(self.name, field, headers)
            encoded = encode(item, context)
            if encoded is not None and type(encoded) is not bytes:
                kind = type(encoded).__name__
                raise TypeError(f"{field}_serializer= must return bytes or None, not {kind}")
            return encoded
        if isinstance(item, bytes | bytearray | memoryview):
            return bytes(item)
        kind = type(item).__name__
        hint = (
            "such as str.encode"
            if isinstance(item, str)
            else "a model class or a function that returns bytes"
        )
        raise TypeError(
            f"{field} must be bytes, not {kind}; or create the producer with {field}_serializer= ({hint})"
        )


def _checked_timestamp_ms(timestamp: int | datetime) -> int:
    at = milliseconds(timestamp)
    if at < 0:
        raise InvalidRecord(reason=f"timestamp {at} ms is before 1970")
    if at > TIMESTAMP_MAX_MS:  # checked here, since encoding would fail the whole batch
        raise InvalidRecord(reason=f"timestamp {at} ms is out of range; the latest is {TIMESTAMP_MAX_MS} ms")
    return at
