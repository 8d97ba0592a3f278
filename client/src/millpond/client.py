"""The asyncio client: `millpond.connect` and the `Client` that it returns.

A `Client` owns one `Connection`, and creates the producers, consumers, workers, tables and admin client that
share it. `millpond.sync` wraps it for synchronous programs.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, Unpack, overload

from millpond._core.counters import received
from millpond._core.option_names import with_checked_options
from millpond._core.tables.keys.entries import check_lazy_options
from millpond._platform.deferred_imports import importing
from millpond._runtime import at_exit
from millpond._runtime.leaving import Delivering
from millpond._runtime.opening import not_open
from millpond._runtime.signatures import shows_options_of
from millpond._serde.serdes import Deserializer, Key, MaybeNone, Serializer, Value
from millpond._transport.connection.authorization import Authorization, authorization_of
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.default_address import default_bootstrap
from millpond._transport.connection.tls import ClientTls, FilePath, TlsFiles, switch, tls_files
from millpond._transport.tables.keys import KeyStreams
from millpond.lazy_table import LazyTable
from millpond.producer import Producer, ProducerOptions
from millpond.stats import ClientStats, Reporter, stats_of
from millpond.tracing import Exporter, Tracing
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.needs import Need
from millpond.wire.timestamps import check_number

if TYPE_CHECKING:
    from millpond.admin import Admin
    from millpond.consumer import Consumer, ConsumerOptions
    from millpond.receipts import Receipts
    from millpond.table import Table
    from millpond.worker import Worker, WorkerArguments

__all__ = ["Client", "connect"]

K = TypeVar("K")
V = TypeVar("V")

DIRECT_VARIABLE: Final = "MILLPOND_DIRECT"
BOOTSTRAP_VARIABLE: Final = "MILLPOND_BOOTSTRAP"

check_default: Callable[[str | None], object] = bool
"""Gets the address of a `connect` that was given none. The pytest plugin rejects real clusters here."""


class Client(Delivering):
    """A connection to a cluster, created by `millpond.connect`.

    Use it to create producers, consumers, workers and tables. Await the client or enter it with `async with`
    to connect. It can be used only in the event loop and the process that opened it.

    A client stays with the cluster that it first connected to. If none of those brokers responds and a
    different cluster responds at a bootstrap address, the client logs a warning and switches to it. Calls in
    progress then fail with `ClusterUnavailable`, and buffered records with `UnknownTopic`. Connecting raises
    `InvalidConfig` if the bootstrap addresses belong to different clusters.
    """

    def __init__(
        self,
        bootstrap: str | None,
        client_id: str,
        timeout: float,
        tls: TlsFiles | None = None,
        authorization: Authorization = None,
        *,
        tracing: Tracing | None = None,
        on_stats: Callable[[ClientStats], object] | None = None,
        stats_interval: float = 10.0,
        is_direct: bool = True,
    ) -> None:
        self._is_direct = is_direct
        self._bootstrap = bootstrap
        self._client_id = client_id
        self._timeout = timeout
        self._tls = tls
        self._authorization = authorization
        self._tracing = tracing
        self._on_stats = on_stats
        self._stats_interval = stats_interval
        self._connection: Connection | None = None

    async def _open(self) -> None:
        tls = None if self._tls is None else ClientTls(self._tls)
        bootstrap = self._bootstrap or await default_bootstrap(
            self._client_id, tls=tls, authorization=self._authorization
        )
        self._connection = await Connection.open(
            bootstrap, self._client_id, self._timeout, tls, self._authorization, is_direct=self._is_direct
        )
        self._keys = KeyStreams(self._connection)
        if self._on_stats is not None:
            Reporter(self._connection, self._on_stats, self._stats_interval).start()
        if self._tracing is not None:
            Exporter(self._connection, self._tracing).start()

    @property
    def connection(self) -> Connection:
        """The underlying connection, for this package's own use. Raises ClientClosed before it is open."""
        if self._connection is None:
            raise not_open("client")
        return self._connection

    @property
    def admin(self) -> Admin:
        """The admin client, which manages topics, groups, queues, brokers and permissions."""
        with importing:
            from millpond.admin import Admin  # noqa: PLC0415 - loaded on first use

        return Admin(self.connection, lambda topic: self.table(topic, lazy=True))

    @property
    def receipts(self) -> Receipts:
        """The API for receiving and settling work queue messages without a worker.

        It suits programs that keep no stream open, such as gateways.
        """
        with importing:
            from millpond.receipts import Receipts  # noqa: PLC0415 - loaded on first use

        return Receipts(self.connection)

    @overload
    def producer(self, **options: Unpack[ProducerOptions]) -> Producer[bytes, bytes]: ...

    @overload
    def producer(
        self, *, key_serializer: Serializer[Key], **options: Unpack[ProducerOptions]
    ) -> Producer[Key, bytes]: ...

    @overload
    def producer(
        self, *, value_serializer: Serializer[Value], **options: Unpack[ProducerOptions]
    ) -> Producer[bytes, Value]: ...

    @overload
    def producer(
        self,
        *,
        key_serializer: Serializer[Key],
        value_serializer: Serializer[Value],
        **options: Unpack[ProducerOptions],
    ) -> Producer[Key, Value]: ...

    @shows_options_of("millpond.producer.Producer")
    def producer(self, **options: Any) -> Producer[Any, Any]:
        """Create a producer, which sends records to topics.

        Close it after use, or use it as a context manager, so that buffered records are delivered.

        Args:
            **options: Any of the following keyword arguments.
            acks: When a record is acknowledged. `"all"`: every in-sync replica has it. `"leader"`: the leader
                has it, so it is lost if another replica becomes leader before copying it, as after a crash.
                `"none"`: it has been sent.
            compression: The codec for each batch: `"gzip"`, `"lz4"` or `"zstd"`. `None` or `"none"` disables
                compression.
            linger: Seconds that a batch waits for more records; must be less than `delivery_timeout`. With
                `None`, a batch waits while earlier batches are in flight, for 5 ms in a busy synchronous
                producer, and for up to 50 ms while the program sends without a pause.
            batch_bytes: The maximum size of a batch. With `None`, it is 256 KiB, and grows to 768 KiB as
                the producer's throughput rises above 4 MB/s.
            buffer_bytes: The maximum total size of unacknowledged records. When the buffer is full, sends
                wait for space, except `send_nowait`, which raises `BufferFull`.
            delivery_timeout: Seconds to keep trying to deliver a buffered record before it fails with
                `DeliveryTimeout`.
            max_in_flight: The maximum number of unacknowledged batches per partition, from 1 to 5. With any
                value, records stay in order and are written exactly once.
            partitioner: A function `(key, value, partitions)` that chooses the partition for records sent
                without one. It receives the serialized key and value, and the number of partitions.
            transactional_id: A name of up to 200 characters, such as `"billing-7"`, that identifies this
                producer across restarts. The producer then writes only in transactions
                (`Producer.transaction`). Opening it fences the previous producer with this ID, and aborts any
                transaction that it left open. Requires `acks="all"`.
            transaction_timeout: Seconds after which an open transaction is aborted, from 1 to 900.
            need: The purpose of the writes, which determines how much of a broker's disk reserve they may use
                when its disk is nearly full. `"new work"` uses none, and `"results"` about half.
                `"follow-ups"`, which accepted work needs in order to finish, use three quarters. `"control"`,
                the few small records that a process needs to start and stay reachable, uses nearly all.
            key_serializer: Converts keys to bytes: a type such as `str` or a dataclass, a function, or a
                `Serde`. Without it, keys must be bytes.
            value_serializer: Converts values to bytes: a type such as `dict` or a dataclass, a function, or a
                `Serde`. Without it, values must be bytes.

        Raises:
            InvalidConfig: An option is out of range, or conflicts with another.

        Note:
            Await the producer or enter it with `async with` to open it.

        Example:
            ```python
            async with client.producer(key_serializer=str, value_serializer=dict) as producer:
                ack = await producer.send("orders", {"status": "returned"}, key="order-17")
            print(ack.offset)
            ```

            ```text
            3
            ```
        """
        self.connection.check()
        return Producer(self.connection, **options)

    @overload
    def consumer(
        self, *topics: str, **options: Unpack[ConsumerOptions]
    ) -> Consumer[bytes | None, bytes | None]: ...

    @overload
    def consumer(
        self, *topics: str, key_deserializer: Deserializer[K], **options: Unpack[ConsumerOptions]
    ) -> Consumer[K | None, bytes | None]: ...

    @overload
    def consumer(
        self, *topics: str, value_deserializer: Deserializer[V], **options: Unpack[ConsumerOptions]
    ) -> Consumer[bytes | None, V | None]: ...

    @overload
    def consumer(
        self,
        *topics: str,
        key_deserializer: Deserializer[K],
        value_deserializer: Deserializer[V],
        **options: Unpack[ConsumerOptions],
    ) -> Consumer[K | None, V | None]: ...

    @shows_options_of("millpond.consumer.Consumer", "millpond.group_consumer.GroupConsumer")
    def consumer(self, *topics: str, **options: Any) -> Consumer[Any, Any]:
        """Create a consumer, which reads records from topics.

        Without `group`, the consumer reads independently and stores no offsets. With `group`, it joins a
        consumer group (see `GroupConsumer`): each partition is read by one member of the group, starting at
        the group's last committed offset. The options from `commit` to `on_lost` apply only to groups. Close
        the consumer after use, or use it as a context manager.

        Args:
            *topics: The names of the topics to read, each with all its priorities. Can be omitted if
                `pattern` is given.
            **options: Any of the following keyword arguments.
            group: The name of the consumer group to join: any string of up to 32,767 bytes.
            commit: `"auto"` commits the offsets of processed records periodically, and when the consumer
                closes. With `"manual"`, you call `commit` on the consumer.
            commit_interval: Seconds between automatic commits.
            assignor: How partitions are distributed among the members: `"balanced"`, `"range"` or
                `"round-robin"`.
            session_timeout: Seconds without contact, from 1 to 1,800, after which the group reassigns this
                member's partitions. The consumer then returns no records until it has rejoined.
            producer: A producer with a `transactional_id`. Offsets are then committed only by its
                transactions. Each transaction of the reading task or thread commits all records returned
                before it ends; after an abort, they are redelivered. A partition is not released while a
                transaction includes its records. A partition that is being reassigned waits ten seconds for
                the transaction to begin, and a minute in total; after that, the commit fails.
            on_assign: Called with newly assigned partitions, before their first record is returned. It may
                seek. It runs when you request records, and its exceptions are raised from that call.
            on_revoke: Called with partitions that move to another member, once the current record is
                processed, and with all partitions at `close`. It must finish within 50 seconds. It may commit
                with the asyncio client, but cannot call a synchronous client.
            on_lost: Called with partitions that were lost without `on_revoke`, because the group evicted this
                member or their topic was deleted. It runs when you request records, and its exceptions are
                raised from that call.
            partitions: The partition numbers to read in each topic, without its priority topics. Defaults to
                all, including those added later. Not allowed with `group`.
            pattern: A regular expression that selects topics by their whole name, including topics created
                later. It selects dead-letter topics only if it spells out `dlq`.
            start: Where to start in each partition: `"beginning"`, `"end"`, an offset, a timezone-aware
                `datetime`, or offsets by partition as `Admin.list_offsets` returns them. Partitions that are
                created later, or that the offsets omit, are read from the beginning. In a group, this applies
                only to partitions without a committed offset.
            stop: Where iteration ends; `None` keeps waiting for new records. `"end"` stops after everything
                that was committed when the consumer opened, and not in the middle of a transaction. Opening
                then waits for open transactions, and raises `OperationTimeout` if one blocks other records
                for longer than the client's timeout. An offset ends each partition before that offset. With
                offsets by partition, omitted partitions are not read, and an offset past the end raises
                `OffsetOutOfRange`. A `datetime` as `start` or `stop` selects exactly the records stamped in
                that range, except in a group or with offsets as `start`: there it stands for the offset of
                the first record at or after that time. In a group, each member has its own end and waits
                until the group has read up to it, so close members that have finished.
            on_bad_record: What to do when a deserializer fails. `"raise"` raises `DeserializationError`, in
                a group each time. `"deliver"` returns the record with its raw bytes and with `error` set.
            on_gap: What to do when unread records were deleted. `"warn"` logs a warning and counts them in
                `records_skipped`. `"raise"` raises `OffsetOutOfRange`. The default warns if an operator has
                trimmed them or given them up, and raises if retention has deleted them.
            isolation: `"committed"` returns a transaction's records only after it commits; until then,
                reading waits at its first record. `"uncommitted"` returns them immediately, even if the
                transaction is aborted.
            buffer_bytes: The maximum total size of prefetched records.
            trouble_timeout: Seconds for which a transient error, such as an unreachable cluster, may block a
                partition before it is raised (for example, as `ClusterUnavailable` or `NotLeader`). It is
                raised again after each further period. You can then keep iterating or polling, without gaps
                or duplicates. `math.inf` waits forever.
            read_from: `"leader"` reads from each partition's leader. `"nearest"` reads from a replica in the
                same `rack`, if there is one.
            rack: This client's rack, matching the `broker.rack` setting of nearby brokers. Defaults to the
                environment variable `MILLPOND_RACK`.
            key_deserializer: Converts keys from bytes: a type such as `str` or a dataclass, a function, or a
                `Serde`. Without it, keys are bytes.
            value_deserializer: Converts values from bytes: a type such as `dict` or a dataclass, a function,
                or a `Serde`. Without it, values are bytes.

        Raises:
            InvalidConfig: An option is out of range or conflicts with another, or `producer`, `on_assign` or
                `on_lost` is given without `group`.
            ValueError: `start` or `stop` is a `datetime` without a time zone.
            UnknownTopic: A topic does not exist. This is raised on opening.

        Note:
            Await the consumer or enter it with `async with` to open it. The callbacks may be coroutine
            functions.

        Example:
            ```python
            async with client.consumer("orders", group="shipping", stop="end") as consumer:
                async for record in consumer:
                    print(record.offset, record.value)
            ```

            ```text
            0 b'placed'
            1 b'paid'
            2 b'sent'
            ```
        """
        with importing:
            from millpond.group_consumer import consumer_of  # noqa: PLC0415 - loaded on first use

        self.connection.check()
        consumer = consumer_of(self.connection, topics, options)
        group = options.get("group") or ""
        consumer._record_reader.on_batch = partial(received, self.connection.telemetry, group)  # noqa: SLF001 - made here
        return consumer

    @shows_options_of("millpond.worker.Worker")
    def worker(
        self,
        *topics: str,
        group: str,
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
        **options: Unpack[WorkerArguments],
    ) -> Worker[Key | MaybeNone, Value | MaybeNone]:
        """Create a worker, which processes messages from a work queue.

        Workers in the same group share the messages, and acknowledge or retry each one individually. Close
        the worker after use, or use it as a context manager.

        Args:
            *topics: The names of the topics to receive messages from; at least one.
            group: The name of the queue on these topics. Each group receives its own copy of every message.
            concurrency: The maximum number of messages processed at the same time, from 1 to 10,000. If the
                worker crashes, up to this many of its messages per partition use up an attempt, even if they
                had not started.
            order: `"none"` processes messages in any order. `"key"` processes messages with the same key one
                at a time, in the order in which they were sent; messages without a key count as one key.
                `"strict"` does the same for all messages of a partition. A failing message blocks those
                behind it. The queue stores the strictest order that a worker asks for, and applies it to all
                workers until `alter_queue` removes it.
            keyless_order: With `order="key"`, `False` processes messages without a key in any order, as if
                each had its own key. Switch back to `True` only when the queue is empty, because keyless
                messages that are awaiting a retry can still be overtaken.
            fair: Enables fair scheduling: `"key"` serves the keys of waiting messages round-robin, and
                `"header:NAME"` the values of that header. Messages without the key or header count as one
                key. A new key may wait for one round, due retries together get half of the starts, and very
                short jobs run more slowly. With `order`, both must be `"key"`. The queue's setting takes
                precedence.
            dead_letters: Whether to receive the topics' dead letters, from all groups, instead of their
                messages. `group` must be a new name, not that of a group working on the topics. A dead letter
                that this group settles remains one for the other groups. Cannot be combined with `start` or
                `stop`.
            retries: The delay in seconds before each retry of a failed message. After the last retry, the
                message is dead-lettered to `<topic>.dlq`. The default is 5 s, 15 s, 1 min, 5 min, 15 min and
                then hourly, for half a day in total. A count, such as 3, uses that many of the default
                delays. `0` or `[]` disables retries.
            time_limit: Seconds that a handler may spend on one message before the attempt fails. An
                asynchronous handler is then cancelled. A plain function's thread keeps running but loses its
                message, and another thread replaces it. `None` means no limit.
            rate: The maximum number of messages per second, across all workers of the group.
            start: Where a group that is new to the topics starts: at the `"beginning"`, or at the `"end"` to
                receive only messages sent from now on.
            stop: `"end"` stops the worker once every message that existed at its start is settled or awaiting
                a retry. `None` keeps waiting for new messages.
            priorities: A mapping from priority names to weights, which set each priority's share while all
                have a backlog. The default is 50 critical, 25 high, 15 normal, 7 low and 3 background. A
                single name or a list of names restricts the worker to those priorities. A priority that has
                not been served for 30 seconds goes next.
            on_bad_record: What `Worker.poll` and iteration do with a message that fails to deserialize.
                `"reject"` dead-letters it without returning it, as `Worker.run` always does. `"deliver"`
                returns it as bytes with `error` set; acknowledging it without checking `error` dead-letters
                it.
            key_deserializer: Converts keys from bytes: a type such as `str` or a dataclass, a function, or a
                `Serde`. Without it, keys are bytes.
            value_deserializer: Converts values from bytes: a type such as `dict` or a dataclass, a function,
                or a `Serde`. Without it, values are bytes.

        Raises:
            InvalidConfig: No topic is given, or an option is out of range or conflicts with another.
            UnknownTopic: A topic does not exist. This is raised on opening.

        Note:
            Await the worker or enter it with `async with` to open it.

        Example:
            ```python
            async def handle(message):
                print(message.value)

            async with client.worker("orders", group="mailer", order="key", stop="end") as worker:
                await worker.run(handle)
            ```

            ```text
            b'placed'
            b'paid'
            b'sent'
            ```
        """
        with importing:
            from millpond.worker import Worker  # noqa: PLC0415 - loaded on first use

        self.connection.check()
        return Worker[Any, Any](
            self.connection,
            *topics,
            group=group,
            key_deserializer=key_deserializer,
            value_deserializer=value_deserializer,
            **options,
        )

    @overload
    def table(
        self,
        topic: str,
        *,
        lazy: Literal[False] = False,
        key_serializer: Serializer[Key] | None = None,
        value_serializer: Serializer[Value] | None = None,
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
        on_change: Callable[[Key, Value | None], Awaitable[None] | None] | None = None,
        need: Need = "new work",
    ) -> Table[Key, Value]: ...

    @overload
    def table(
        self,
        topic: str,
        *,
        lazy: Literal[True],
        key_serializer: Serializer[Key] | None = None,
        value_serializer: Serializer[Value] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
        need: Need = "new work",
        immediate: bool = False,
    ) -> LazyTable[Key, Value]: ...

    @with_checked_options
    def table(
        self,
        topic: str,
        *,
        lazy: bool = False,
        key_serializer: Serializer[Key] | None = None,
        value_serializer: Serializer[Value] | None = None,
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
        on_change: Callable[[Key, Value | None], Awaitable[None] | None] | None = None,
        need: Need = "new work",
        immediate: bool = False,
    ) -> Table[Key, Value] | LazyTable[Key, Value]:
        """Create a table: a dictionary with the latest value of each key in a compacted topic.

        Opening a `Table` loads the topic into memory. The table then follows all changes until it is closed.
        A `LazyTable` loads nothing, and queries the brokers for each key.

        Args:
            topic: The name of an existing topic with `cleanup_policy=compact`.
            lazy: Whether to return a `LazyTable`. The topic must then have `key_index=true`.
            key_serializer: Converts keys to bytes: a type such as `str` or a dataclass, a function, or a
                `Serde`. Without it, keys must be bytes.
            value_serializer: Converts values to bytes: a type such as `dict` or a dataclass, a function, or a
                `Serde`. Without it, values must be bytes.
            key_deserializer: Converts keys from bytes: a type such as `str` or a dataclass, a function, or a
                `Serde`. By default, `key_serializer` does that, unless it is a function.
            value_deserializer: Converts values from bytes: a type such as `dict` or a dataclass, a function,
                or a `Serde`. Without it, values are bytes.
            on_change: Called with the key and value of every change after the table has opened, in the order
                in which they were written. The value is `None` if the key was deleted. A coroutine function
                is awaited before the next change is applied. Exceptions are logged. Overlapping transactions
                may be reported in a different order, but a key never reverts to an older value.
            need: The purpose of the writes, which determines how much of a broker's disk reserve they may use
                when its disk is nearly full. `"new work"` uses none, and `"results"` about half.
                `"follow-ups"`, which accepted work needs in order to finish, use three quarters. `"control"`,
                the few small records that a process needs to start and stay reachable, uses nearly all.
            immediate: Lets a lazy table change a value inside a transaction. The change is not part of the
                transaction, so it stays after an abort, and is repeated with the transaction's handler.

        Raises:
            TypeError: `key_deserializer` or `on_change` is given with `lazy=True`, or `immediate` without it.
            UnknownTopic: The topic does not exist. This is raised on opening.
            InvalidRequest: The topic is not compacted. This is raised on opening.

        Note:
            Await the table or enter it with `async with` to open it. A lazy table does not need to be opened.

        Example:
            ```python
            await client.admin.create_topic("settings", config={"cleanup_policy": "compact"})
            async with client.table("settings") as settings:
                await settings.set(b"theme", b"dark")
                print(settings[b"theme"])
            ```

            ```text
            b'dark'
            ```
        """
        self.connection.check()
        if immediate and not lazy:
            raise TypeError("immediate= is only for a lazy table")
        if lazy:
            check_lazy_options(key_deserializer=key_deserializer, on_change=on_change)
            return LazyTable(
                self.connection,
                self._keys,
                topic,
                key_serializer=key_serializer,
                value_serializer=value_serializer,
                value_deserializer=value_deserializer,
                need=need,
                immediate=immediate,
            )
        with importing:
            from millpond.table import Table  # noqa: PLC0415 - loaded on first use

        return Table(
            self.connection,
            topic,
            key_serializer=key_serializer,
            value_serializer=value_serializer,
            key_deserializer=key_deserializer,
            value_deserializer=value_deserializer,
            on_change=on_change,
            need=need,
        )

    def stats(self) -> ClientStats:
        """Return this client's record counts, send latencies and errors since it was opened.

        This can be called from any thread.
        """
        return stats_of(self.connection.telemetry.counters, self._client_id)

    async def close(self, timeout: Duration | None = None) -> None:
        """Close the client's producers and consumers, then its connections.

        Producers first deliver their buffered records. Closing a closed client does nothing.

        Args:
            timeout: Seconds to wait for buffered records. Those still unacknowledged then fail. Defaults to
                the client's timeout.

        Raises:
            DeliveryFailed: A send failed, and its result was never retrieved.

        Note:
            If you manage the event loop yourself, await this or `loop.shutdown_asyncgens()` before closing
            the loop.
        """
        timeout = in_seconds(timeout)
        if self._connection is not None:
            await self._connection.close(timeout)

    def __del__(self) -> None:
        if self._connection is not None and self._connection.is_forgotten:
            at_exit.warn_unclosed()


@with_checked_options
def connect(
    bootstrap: str | None = None,
    *,
    client_id: str = "millpond-python",
    timeout: Duration = 30.0,
    token: str | None = None,
    token_file: FilePath | None = None,
    user: tuple[str, str] | None = None,
    tls: bool | None = None,
    ca: FilePath | None = None,
    certificate: FilePath | None = None,
    key: FilePath | None = None,
    tracing: Tracing | bool | None = None,
    on_stats: Callable[[ClientStats], object] | None = None,
    stats_interval: Duration = 10.0,
    direct: bool | None = None,
) -> Client:
    """Create an asyncio client for a cluster.

    Await the client or enter it with `async with` to connect; connection errors are raised at that point. For
    synchronous code, use `millpond.sync.connect`.

    Args:
        bootstrap: The `host:port` of one or more brokers, separated by commas. The client discovers the other
            brokers from the first one that responds. Defaults to the environment variable
            `MILLPOND_BOOTSTRAP`, then to `localhost:7070`. If the default address belongs to a `millpond up`
            cluster and that broker is down, another broker of the cluster is used.
        client_id: The name that identifies this client in broker logs and metrics.
        timeout: Seconds to wait for the connection, and the default timeout of later calls.
        token: The token to authenticate with, if the brokers require credentials. Defaults to
            `MILLPOND_TOKEN`. Without TLS, tokens and passwords can be read in transit.
        token_file: Path to a file that contains the token. When the token in the file is renewed, the client
            switches to the new one. Defaults to `MILLPOND_TOKEN_FILE`.
        user: A `(name, password)` pair to authenticate with instead of a token. Defaults to `MILLPOND_USER`
            and `MILLPOND_PASSWORD`.
        tls: Whether to encrypt connections. Defaults to `MILLPOND_TLS` (1 or 0). Setting `ca` or
            `certificate` also enables TLS. `False` ignores the TLS environment variables.
        ca: Path to the CA certificate used to verify the brokers. Defaults to `MILLPOND_CA`, then to the
            system's trusted CAs.
        certificate: Path to the client certificate, for brokers that require one. Defaults to
            `MILLPOND_CERTIFICATE`.
        key: Path to the client certificate's private key. Defaults to `MILLPOND_KEY`.
        tracing: `True` to trace every message, or a `millpond.tracing.Tracing` with settings. Defaults to
            `MILLPOND_TRACING`, where 0.01 traces one message in a hundred.
        on_stats: A function that is called periodically with the result of `Client.stats`, and once more when
            the client closes.
        stats_interval: Seconds between calls of `on_stats`.
        direct: Whether busy record and job streams may switch from gRPC to a faster connection to the same
            broker. Enabled unless this is `False`, or is omitted with `MILLPOND_DIRECT=0`.

    Raises:
        ClusterUnavailable: No broker responded in time. The error lists each address that was tried.
        Unauthenticated: The credentials are missing or invalid.
        InvalidConfig: A file cannot be used, the arguments conflict, or the addresses belong to different
            clusters.

    Example:
        ```python
        async with millpond.connect("localhost:7070") as client, client.producer() as producer:
            ack = await producer.send("orders", b"returned")
        print(ack.offset)
        ```

        ```text
        3
        ```
    """
    timeout = in_seconds(timeout)
    stats_interval = in_seconds(stats_interval)
    if bootstrap is not None and not isinstance(bootstrap, str):
        raise TypeError(
            f"bootstrap must be a str such as 'host:port,host:port', not {type(bootstrap).__name__}"
        )
    check_number(timeout, "timeout")
    check_number(stats_interval, "stats_interval")
    if not stats_interval > 0:
        raise ValueError(f"stats_interval must be greater than 0, not {stats_interval}")
    if bootstrap is None:
        bootstrap = os.environ.get(BOOTSTRAP_VARIABLE) or None
        check_default(bootstrap)
    return Client(
        bootstrap,
        client_id,
        timeout,
        tls_files(os.environ, tls=tls, ca=ca, certificate=certificate, key=key),
        authorization_of(os.environ, token, user, token_file),
        tracing=Tracing.of(tracing, os.environ),
        on_stats=on_stats,
        stats_interval=stats_interval,
        is_direct=(switch(os.environ, DIRECT_VARIABLE) if direct is None else direct) is not False,
    )
