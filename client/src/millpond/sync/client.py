"""The synchronous client: `millpond.sync.connect` and the `Client` that it returns.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Literal, TypeVar, Unpack, overload

from millpond import client as asyncio_client
from millpond import consumer as asyncio_consumer
from millpond import table as asyncio_table
from millpond import worker as asyncio_worker
from millpond._core.option_names import with_checked_options
from millpond._core.tables.keys.entries import check_lazy_options
from millpond._runtime.loop_thread import LoopThread
from millpond._runtime.signatures import shows_options_of
from millpond._serde.serdes import Deserializer, Key, MaybeNone, Serializer, Value
from millpond._transport.connection.tls import FilePath
from millpond.consumer import ConsumerOptions
from millpond.producer import ProducerOptions
from millpond.stats import ClientStats
from millpond.sync.closing import Closing
from millpond.sync.consumer import Consumer
from millpond.sync.lazy_table import LazyTable
from millpond.sync.producer import Producer
from millpond.sync.receipts import Receipts
from millpond.sync.table import Table
from millpond.sync.worker import Worker
from millpond.tracing import Tracing
from millpond.wire.durations import Duration
from millpond.wire.needs import Need
from millpond.worker import WorkerArguments

if TYPE_CHECKING:
    from millpond.sync.admin import Admin

K = TypeVar("K")
V = TypeVar("V")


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
    """Connect to a cluster and return a synchronous client.

    Close the client after use, or use it in a `with` block.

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
        import millpond.sync

        with millpond.sync.connect("localhost:7070") as client, client.producer() as producer:
            ack = producer.send("orders", b"returned")
        print(ack.offset)
        ```

        ```text
        3
        ```
    """
    return Client(
        asyncio_client.connect(
            bootstrap,
            client_id=client_id,
            timeout=timeout,
            token=token,
            token_file=token_file,
            user=user,
            tls=tls,
            ca=ca,
            certificate=certificate,
            key=key,
            tracing=tracing,
            on_stats=on_stats,
            stats_interval=stats_interval,
            direct=direct,
        )
    )


class Client(Closing):
    """A thread-safe connection to a cluster, created by `millpond.sync.connect`.

    Use it to create producers, consumers, workers and tables. Close it after use, or use it in a `with`
    block.
    """

    def __init__(self, inner: asyncio_client.Client) -> None:
        self._inner: asyncio_client.Client = inner
        self._closed = False
        self._thread = LoopThread.acquire()
        try:
            self._thread.run(inner._opened)  # noqa: SLF001 - the equivalent of awaiting it
        except BaseException:  # also after an interrupt, the thread must not be left running
            self._closed = True
            self._thread.release()
            raise

    @property
    def admin(self) -> Admin:
        """The admin client, which manages topics, groups, queues, brokers and permissions."""
        from millpond.sync.admin import Admin  # noqa: PLC0415 - much to load, and few programs need it

        self._thread.check()
        return Admin(self._inner.admin, self._thread)

    @property
    def receipts(self) -> Receipts:
        """The API for receiving and settling work queue messages without a worker.

        It suits programs that keep no stream open, such as gateways.
        """
        self._thread.check()
        return Receipts(self._inner.receipts, self._thread)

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
            The producer is already open, and is thread-safe.

        Example:
            ```python
            with client.producer(key_serializer=str, value_serializer=dict) as producer:
                ack = producer.send("orders", {"status": "returned"}, key="order-17")
            print(ack.offset)
            ```

            ```text
            3
            ```
        """
        self._thread.check()
        return Producer(self._inner.producer(**options), self._thread)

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
            The consumer is already open, and belongs to the calling thread. `on_assign` and `on_lost` run in
            that thread, and must be plain functions. `on_revoke` runs in the client's background thread,
            where it must not block.

        Example:
            ```python
            with client.consumer("orders", group="shipping", stop="end") as consumer:
                for record in consumer:
                    print(record.offset, record.value)
            ```

            ```text
            0 b'placed'
            1 b'paid'
            2 b'sent'
            ```
        """
        self._thread.check()
        if isinstance(options.get("producer"), Producer):
            options["producer"] = options["producer"]._inner  # noqa: SLF001 - its asyncio counterpart

        def make() -> asyncio_consumer.Consumer[Any, Any]:
            return self._inner.consumer(*topics, **options)

        return Consumer(self._thread.call(make), self._thread)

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
            The worker is already open.

        Example:
            ```python
            def handle(message):
                print(message.value)

            with client.worker("orders", group="mailer", order="key", stop="end") as worker:
                worker.run(handle)
            ```

            ```text
            b'placed'
            b'paid'
            b'sent'
            ```
        """
        self._thread.check()

        def make() -> asyncio_worker.Worker[Any, Any]:
            return self._inner.worker(
                *topics,
                group=group,
                key_deserializer=key_deserializer,
                value_deserializer=value_deserializer,
                **options,
            )

        return Worker(self._thread.call(make), self._thread)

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
            The table is already open. `on_change` runs in another thread, where it can look up keys but not
            set them.

        Example:
            ```python
            client.admin.create_topic("settings", config={"cleanup_policy": "compact"})
            with client.table("settings") as settings:
                settings.set(b"theme", b"dark")
                print(settings[b"theme"])
            ```

            ```text
            b'dark'
            ```
        """
        self._thread.check()
        if immediate and not lazy:
            raise TypeError("immediate= is only for a lazy table")
        if lazy:
            check_lazy_options(key_deserializer=key_deserializer, on_change=on_change)
            inner = self._inner.table(
                topic,
                lazy=True,
                key_serializer=key_serializer,
                value_serializer=value_serializer,
                value_deserializer=value_deserializer,
                need=need,
                immediate=immediate,
            )
            return LazyTable(inner, self._thread)

        def make() -> asyncio_table.Table[Any, Any]:
            return self._inner.table(
                topic,
                key_serializer=key_serializer,
                value_serializer=value_serializer,
                key_deserializer=key_deserializer,
                value_deserializer=value_deserializer,
                on_change=on_change,
                need=need,
            )

        return Table(self._thread.call(make), self._thread)

    def stats(self) -> ClientStats:
        """Return this client's record counts, send latencies and errors since it was opened.

        This can be called from any thread.
        """
        return self._inner.stats()

    def close(self, timeout: Duration | None = None) -> None:
        """Close the client's producers and consumers, then its connections.

        Producers first deliver their buffered records. Closing a closed client does nothing.

        Args:
            timeout: Seconds to wait for buffered records. Those still unacknowledged then fail. Defaults to
                the client's timeout.

        Raises:
            DeliveryFailed: A send failed, and its result was never retrieved.
        """
        self._end(lambda: self._inner.close(timeout))

    def _end(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            self._thread.finish(close)
        finally:
            if not self._closed:
                self._closed = True
                self._thread.release()
