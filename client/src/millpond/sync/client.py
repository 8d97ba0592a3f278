"""The synchronous client: `millpond.sync.connect` and the `Client` that it returns."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, Literal, TypeVar, Unpack, overload

from millpond import client as asyncio_client
from millpond import consumer as asyncio_consumer
from millpond import producer as asyncio_producer
from millpond import table as asyncio_table
from millpond import worker as asyncio_worker
from millpond._core.keys.entries import check_lazy_options
from millpond._core.serdes import Deserializer, Key, MaybeNone, Serializer, Value
from millpond._runtime.failing import with_callers_error
from millpond._runtime.loop_thread import LoopThread
from millpond._runtime.signatures import shows_options_of
from millpond._transport.tls import FilePath
from millpond.consumer import ConsumerOptions
from millpond.group_consumer import GroupConsumer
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
    """Connect to the cluster at `bootstrap`. Close the client after use, or use it in a `with` block.

    The arguments are those of `millpond.connect`. Raises ClusterUnavailable, which lists each address that
    was tried.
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
    """A connection to a cluster, made by `connect`. It is thread-safe."""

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
        """The admin client, which describes and changes topics, brokers and offsets."""
        from millpond.sync.admin import Admin  # noqa: PLC0415 - much to load, and few programs need it

        self._thread.check()
        return Admin(self._inner.admin, self._thread)

    @property
    def receipts(self) -> Receipts:
        """Receives and settles work queue messages without a worker, for programs such as gateways."""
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

    @shows_options_of(asyncio_producer.Producer)
    def producer(self, **options: Any) -> Producer[Any, Any]:
        """Open a producer; close it, or use it in a `with` block. Options: see `millpond.Producer`."""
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

    @shows_options_of(asyncio_consumer.Consumer, GroupConsumer)
    def consumer(self, *topics: str, **options: Any) -> Consumer[Any, Any]:
        """Open a consumer, which belongs to this thread. Options: see `millpond.Consumer`. `on_assign` and
        `on_lost` are called in this thread, and `on_revoke` in the client's own thread, where it cannot wait.
        """
        self._thread.check()
        if isinstance(options.get("producer"), Producer):
            options["producer"] = options["producer"]._inner  # noqa: SLF001 - its asyncio counterpart

        def make() -> asyncio_consumer.Consumer[Any, Any]:
            return self._inner.consumer(*topics, **options)

        return Consumer(self._thread.call(make), self._thread)

    @shows_options_of(asyncio_worker.Worker)
    def worker(
        self,
        *topics: str,
        group: str,
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
        **options: Unpack[WorkerArguments],
    ) -> Worker[Key | MaybeNone, Value | MaybeNone]:
        """Open a worker, which takes messages of a work queue. Options: see `millpond.Worker`."""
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
    ) -> LazyTable[Key, Value]: ...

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
    ) -> Table[Key, Value] | LazyTable[Key, Value]:
        """Open a dictionary with the latest value of each key of a compacted topic; it follows all changes
        until it is closed. Options: see `millpond.Table`. `on_change` is called in another thread.

        With `lazy=True`, return a `LazyTable`, which loads nothing and asks the brokers for each key.
        """
        self._thread.check()
        if lazy:
            check_lazy_options(key_deserializer=key_deserializer, on_change=on_change)
            inner = self._inner.table(
                topic,
                lazy=True,
                key_serializer=key_serializer,
                value_serializer=value_serializer,
                value_deserializer=value_deserializer,
                need=need,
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
        """Return the counts, rates and failures of this client's sends and receives since it was opened."""
        return self._inner.stats()

    def close(self, timeout: Duration | None = None) -> None:
        """Close all producers and consumers of this client, then its connections.

        Records that are not acknowledged within `timeout` seconds, by default the client's own timeout, fail.
        Closing a closed client does nothing. Raises DeliveryFailed if sends failed whose results were never
        requested.
        """
        self._end(lambda: self._inner.close(timeout))

    def _end(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            self._thread.finish(with_callers_error(close))
        finally:
            if not self._closed:
                self._closed = True
                self._thread.release()
