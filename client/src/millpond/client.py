"""The asyncio client: `millpond.connect` and the `Client` that it returns.

A `Client` owns one `Connection`, and makes the producers, consumers, workers, tables and admin client that
share it. `millpond.sync` wraps it for programs without `await`.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, Unpack, overload

from millpond._core.counters import received
from millpond._core.keys.entries import check_lazy_options
from millpond._core.serdes import Deserializer, Key, MaybeNone, Serializer, Value
from millpond._runtime import at_exit
from millpond._runtime.leaving import Delivering
from millpond._runtime.signatures import shows_options_of
from millpond._transport.authorization import Authorization, authorization_of
from millpond._transport.connection import Connection
from millpond._transport.default_address import default_bootstrap
from millpond._transport.keys import KeyStreams
from millpond._transport.tls import ClientTls, FilePath, TlsFiles, switch, tls_files
from millpond.consumer import Consumer, ConsumerOptions
from millpond.group_consumer import GROUP_OPTIONS, NEED_GROUP, BoundConsumer, GroupConsumer
from millpond.lazy_table import LazyTable
from millpond.producer import Producer, ProducerOptions
from millpond.receipts import Receipts
from millpond.stats import ClientStats, Reporter, stats_of
from millpond.table import Table
from millpond.tracing import Exporter, Tracing
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import ClientClosed, InvalidConfig
from millpond.wire.needs import Need
from millpond.wire.timestamps import check_number
from millpond.worker import Worker, WorkerArguments

if TYPE_CHECKING:
    from millpond.admin import Admin

__all__ = ["Client", "connect"]

K = TypeVar("K")
V = TypeVar("V")

DIRECT_VARIABLE: Final = "MILLPOND_DIRECT"
BOOTSTRAP_VARIABLE: Final = "MILLPOND_BOOTSTRAP"


class Client(Delivering):
    """A connection to a cluster, made by `connect`. Await it or enter it with `async with` to connect.

    A client belongs to the event loop and the process in which it was opened.

    It stays with the cluster that it found first, unless none of those brokers answers and another cluster
    answers at a bootstrap address. It then warns and switches: calls under way fail with ClusterUnavailable,
    and buffered records with UnknownTopic. Addresses of different clusters raise InvalidConfig when
    connecting.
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
            raise ClientClosed(what="client (await it, or enter it with `async with`, first)")
        return self._connection

    @property
    def admin(self) -> Admin:
        """The admin client, which describes and changes topics, brokers and offsets."""
        from millpond.admin import Admin  # noqa: PLC0415 - much to load, and few programs need it

        return Admin(self.connection)

    @property
    def receipts(self) -> Receipts:
        """Access to work queues without a worker, for programs that keep no stream open, such as gateways."""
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

    @shows_options_of(Producer)
    def producer(self, **options: Any) -> Producer[Any, Any]:
        """Return a producer; await it or enter it with `async with` to open it. Options: see `Producer`."""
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

    @shows_options_of(Consumer, GroupConsumer)
    def consumer(self, *topics: str, **options: Any) -> Consumer[Any, Any]:
        """Return a consumer; await it or enter it with `async with` to open it.

        Options: see `Consumer`, and `GroupConsumer` for a consumer with a `group`, which shares its topics
        with the other members.
        """
        self.connection.check()
        consumer: Consumer[Any, Any]
        if (group := options.get("group")) is not None:
            if options.get("producer") is not None and (
                options.get("commit") == "auto" or "commit_interval" in options
            ):
                raise InvalidConfig(key="commit", reason="with producer=, only transactions commit")
            kind = GroupConsumer if options.get("producer") is None else BoundConsumer
            consumer = kind(self.connection, *topics, **options)
        else:
            for name in NEED_GROUP:
                if options.pop(name, None) is not None:
                    raise InvalidConfig(key=name, reason="needs a consumer with group=")
            options = {name: value for name, value in options.items() if name not in GROUP_OPTIONS}
            consumer = Consumer(self.connection, *topics, **options)
        consumer._record_reader.on_batch = partial(received, self.connection.telemetry, group or "")  # noqa: SLF001 - made here
        consumer._check_subscription = partial(self.connection.warn_of_hidden_topics, group or "")  # noqa: SLF001 - made here
        return consumer

    @shows_options_of(Worker)
    def worker(
        self,
        *topics: str,
        group: str,
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
        **options: Unpack[WorkerArguments],
    ) -> Worker[Key | MaybeNone, Value | MaybeNone]:
        """Return a worker, which takes messages of a work queue. Await it or enter it with `async with` to
        open it. Options: see `Worker`.
        """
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
        """Return a dictionary with the latest value of each key of a compacted topic. Await it or enter it
        with `async with` to read the topic; then it follows all changes. Options: see `Table`.

        With `lazy=True`, return a `LazyTable`, which loads nothing and asks the brokers for each key.
        """
        self.connection.check()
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
            )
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
        """Return how much this client has sent and received since it was opened, how fast, and what failed.

        May be called in any thread.
        """
        return stats_of(self.connection.telemetry.counters, self._client_id)

    async def close(self, timeout: Duration | None = None) -> None:
        """Close all producers and consumers of this client, then its connections.

        Producers first deliver their buffered records. Records that are not acknowledged within `timeout`
        seconds, by default the client's own timeout, fail. Closing a closed client does nothing.
        Raises DeliveryFailed if sends failed whose results were never awaited.

        With an event loop of your own, await this or `loop.shutdown_asyncgens()` before you close the loop.
        """
        timeout = in_seconds(timeout)
        if self._connection is not None:
            await self._connection.close(timeout)

    def __del__(self) -> None:
        if self._connection is not None and self._connection.is_forgotten:
            at_exit.warn_unclosed()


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
    """Return a client of the cluster at `bootstrap`; await it or enter it with `async with` to connect.

    `bootstrap` is the host:port of one or more brokers, separated by commas; the client discovers the other
    brokers from the first that answers. It defaults to the environment variable MILLPOND_BOOTSTRAP, then to
    localhost:7070. If the default address belongs to a cluster of `millpond up` and its broker is down,
    another broker of that cluster is used. `client_id` identifies this client in the logs and metrics of
    brokers. `timeout`, in seconds, applies to connecting and to every later call without a timeout of its
    own.

    `tls`, `ca`, `certificate` and `key` encrypt the connections. `ca` is the file with the certificate of the
    authority that has signed those of the brokers; with `tls=True` alone, the system's trusted authorities
    are used. `certificate` and `key` are the files of this client's own certificate, for brokers that ask for
    one. They default to the environment variables MILLPOND_TLS (1 or 0), MILLPOND_CA, MILLPOND_CERTIFICATE
    and MILLPOND_KEY; `tls=False` ignores those.

    `token` identifies the caller to brokers that require credentials. It defaults to the environment variable
    MILLPOND_TOKEN. `token_file`, or else MILLPOND_TOKEN_FILE, names a file with the token; when that token is
    renewed, the client switches to the new one. To sign in with a password, pass `user=(name, password)`
    instead, or set MILLPOND_USER and MILLPOND_PASSWORD. Without encryption, tokens and passwords can be read
    in transit.

    `tracing` records traces of messages (of every message with True); `millpond.tracing.Tracing` has the
    settings. It defaults to the environment variable MILLPOND_TRACING, such as 0.01 for one message in a
    hundred. `on_stats` is called every `stats_interval` seconds with the result of `Client.stats`.

    Busy streams of records and jobs move from gRPC to a faster connection to the same broker. `direct=False`,
    or MILLPOND_DIRECT=0, keeps them on gRPC.

    Connecting raises ClusterUnavailable, which lists each address that was tried, Unauthenticated if the
    brokers do not know the caller, and InvalidConfig for a file that cannot be used.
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
