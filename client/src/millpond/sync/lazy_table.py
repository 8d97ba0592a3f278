"""The synchronous lazy table.

A small read or write of bytes may take the fast path (rule N6) in the calling thread. All other calls run the
asyncio table's methods in the event loop's thread.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from millpond import lazy_table as asyncio_table
from millpond._core.backoff import Deadline
from millpond._core.tables.keys.entries import Entry, Write, checked_version
from millpond._core.tables.keys.router import LostRound
from millpond._runtime.loop_thread import LoopThread
from millpond._transport.connection.socket_pool import VALUE_BYTES_MAX, WAIT_SECONDS
from millpond._transport.tables.fast_keys import FastRead, FastWrite, KeyRoute, check_out_route
from millpond.sync.closing import Closing
from millpond.wire.durations import Duration
from millpond.wire.errors import ClientClosed, Outcome, VersionConflict
from millpond.wire.records.batch import BODY_BYTES_MAX

K = TypeVar("K")
V = TypeVar("V")


class LazyTable(Closing, Generic[K, V]):
    """A table that reads and writes individual keys on the brokers, without loading the topic.

    Create one by passing `lazy=True` to `Client.table`. The topic must have `key_index=true`. A lazy table
    holds no data and does not need to be closed.

    It is thread-safe, and calls from several threads are batched together. Serializers and the `change`
    function of `LazyTable.update` run in the client's background thread, so they cannot make blocking calls
    to the client.

    Calls retry until their `timeout`, by default the client's, and then raise `OperationTimeout`. They raise
    `UnknownTopic` if the topic does not exist, and `InvalidRequest` if it has no key index.

    Writes are never part of a transaction, and take effect immediately. So inside one, `update` raises
    `InvalidRequest`, and so does a `set` of a value that was read there, unless the table was opened with
    `immediate=True`. If an open transaction has written a key, reads
    and conditional writes of that key wait for it to end. A conditional write requires both read and write
    permissions.

    Each key must be in the partition chosen by the topic's `key_hash`. A key written to another partition
    before the index was enabled is not visible; to delete it, send a tombstone to that partition. The topic
    cannot be trimmed. Calls wait while a new leader reads its partition, so spread millions of keys over
    several partitions.
    """

    def __init__(self, inner: asyncio_table.LazyTable[K, V], thread: LoopThread) -> None:
        self._inner: asyncio_table.LazyTable[K, V] = inner
        self._thread = thread
        self._connection = inner._connection  # noqa: SLF001 - its asyncio counterpart
        self._coding = inner._coding  # noqa: SLF001 - as above
        self._sockets = inner._streams.socket_pool  # noqa: SLF001 - as above

    def get(self, key: K, *, timeout: Duration | None = None) -> Entry[V] | None:
        """Read a key's value and version.

        The result reflects every write that was acknowledged to any client before this call.

        Args:
            key: The key to look up.
            timeout: Seconds to wait. None means the client's timeout.

        Returns:
            The key's `Entry`, or None if the key does not exist or has expired.

        Raises:
            DeserializationError: The value cannot be deserialized.
        """
        return self._read(key, None, timeout)

    def get_many(self, keys: Iterable[K], *, timeout: Duration | None = None) -> list[Entry[V] | None]:
        """Read the values and versions of several keys.

        Each result reflects every write that was acknowledged before this call, but the keys are not read as
        one atomic snapshot.

        Args:
            keys: The keys to look up.
            timeout: Seconds to wait. None means the client's timeout.

        Returns:
            For each key, in order, its `Entry`, or None if the key does not exist or has expired.

        Raises:
            DeserializationError: A value cannot be deserialized.
        """
        taken = list(keys)
        return self._thread.run(lambda: self._inner.get_many(taken, timeout=timeout))

    def wait(self, key: K, version: int, *, timeout: Duration | None = None) -> Entry[V] | None:
        """Wait until a key's version differs from `version`.

        The partition leader pushes the change, so there is no polling. Intermediate versions may be skipped.

        Args:
            key: The key to watch.
            version: The last version that you saw, or `ABSENT` to wait until the key exists.
            timeout: Seconds to wait. None means the client's timeout.

        Returns:
            The key's new `Entry`, or None if the key was deleted or has expired.

        Raises:
            OperationTimeout: The key did not change in time.
        """
        checked_version(version, "version")
        return self._read(key, version, timeout)

    def _read(self, key: K, unless_version: int | None, timeout: Duration | None) -> Entry[V] | None:
        deadline = self._connection.deadline(timeout)
        if (route := self._check_out_route(key, 0, deadline)) is not None:
            fast = FastRead(route, unless_version, WAIT_SECONDS)
            fast.run()
            if (result := fast.finish()) is not None:
                return self._coding.entry(route.key, result, route.topic.partition_for)
        read = self._inner._read  # noqa: SLF001 - its asyncio counterpart
        return self._thread.run(lambda: read([key], unless_version, deadline))[0]

    def _check_out_route(self, key: object, value_bytes: int, deadline: Deadline) -> KeyRoute | None:
        """Return a route if the call can take the fast path (rule N6)."""
        is_plain = self._coding.is_plain and deadline.timeout >= 2 * WAIT_SECONDS
        if not is_plain or type(key) is not bytes or len(key) + value_bytes > VALUE_BYTES_MAX:
            return None
        self._thread.check()
        self._thread.refuse_itself()
        return check_out_route(self._connection, self._sockets, self._inner.topic, key)

    def set(
        self,
        key: K,
        value: V,
        *,
        if_version: int | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Set a key's value and wait until the write is committed.

        The write is applied at most once, and a lost response never turns it into a conflict. Its result is
        uncertain only after an error whose `outcome` is unknown.

        Args:
            key: The key to write.
            value: The new value, which cannot be None. To remove a key, use `LazyTable.delete`.
            if_version: Write only if the key has this version, or with `ABSENT`, only if the key does not
                exist. None writes unconditionally.
            ttl: Seconds until the key expires, by the leader's clock. None means never. Each write replaces
                the key's previous `ttl`. A leader change can lengthen a `ttl` but never shortens it.
            timeout: Seconds to wait. None means the client's timeout.

        Returns:
            The key's new version.

        Raises:
            VersionConflict: The key does not match `if_version`. The error's `current` is the key's entry.
            RecordTooLarge: The key and value exceed the topic's record size limit.
            TooManyKeys: The partition has reached the topic's `keys_max`.
            InvalidRecord: The topic's schema rejects the value.
        """
        is_plain = self._coding.is_plain and type(value) is bytes
        size_bytes = len(value) if isinstance(value, bytes) else 0
        if not is_plain or size_bytes > VALUE_BYTES_MAX:
            return self._thread.run(
                lambda: self._inner.set(key, value, if_version=if_version, ttl=ttl, timeout=timeout)
            )
        deadline = self._connection.deadline(timeout)
        write = Write(key, value, if_version, ttl)
        lost = None
        coded = self._coding.write(write, BODY_BYTES_MAX)  # the topic's own limit is checked by its broker
        if (route := self._check_out_route(key, size_bytes, deadline)) is not None:
            fast = FastWrite(route, coded)
            fast.run()
            if (version := fast.finish()) is not None:
                return version
            lost = fast.round if fast.is_in_doubt else None
        return self._write(write, deadline, lost)

    def _write(self, write: Write[K, V], deadline: Deadline, lost: LostRound | None) -> int:
        """Write on the normal path. `lost` is a write of the fast path whose outcome is unknown, if any."""
        write_one = self._inner._write_one  # noqa: SLF001 - its asyncio counterpart
        try:
            return self._thread.run(lambda: write_one(write, deadline, lost))
        except ClientClosed as error:
            if lost is not None:
                error.outcome = Outcome.UNKNOWN
            raise

    def delete(self, key: K, *, if_version: int | None = None, timeout: Duration | None = None) -> None:
        """Delete a key and wait until the deletion is committed.

        The deletion is applied at most once, and a lost response never turns it into a conflict. Its result
        is uncertain only after an error whose `outcome` is unknown.

        Args:
            key: The key to delete. It does not have to exist.
            if_version: Delete only if the key has this version, where `ABSENT` means that it does not exist.
                None deletes unconditionally.
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            VersionConflict: The key does not match `if_version`. The error's `current` is the key's entry.
            RecordTooLarge: The key exceeds the topic's record size limit.
        """
        self._thread.run(lambda: self._inner.delete(key, if_version=if_version, timeout=timeout))

    def set_many(
        self, writes: Iterable[Write[K, V]], *, timeout: Duration | None = None
    ) -> list[int | VersionConflict]:
        """Apply several independent writes.

        If any write is invalid or too large, nothing is written. Otherwise, each succeeds or fails on its
        own.

        Args:
            writes: A `Write` for each key to set or delete.
            timeout: Seconds to wait. None means the client's timeout.

        Returns:
            For each write, in order, the new version or a `VersionConflict`.

        Raises:
            PartialDelivery: Some writes failed for a reason other than a conflict. Its `result` is None at
                the indexes in `failed`.
        """
        taken = list(writes)
        return self._thread.run(lambda: self._inner.set_many(taken, timeout=timeout))

    def update(
        self,
        key: K,
        change: Callable[[V | None], V | None],
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> V | None:
        """Atomically replace a key's value with `change(value)`.

        One client's updates to the same key run one at a time.

        Args:
            key: The key to update.
            change: A function that receives the current value, or None if the key does not exist. It returns
                the new value, or None to delete the key. It is called again after each conflict with another
                writer.
            ttl: Seconds until the key expires. None keeps the key's current expiry.
            timeout: Seconds to wait. None means the client's timeout.

        Returns:
            The new value, or None if `change` returned None.

        Note:
            `change` runs in the client's background thread, so it cannot make blocking calls to the client.
        """
        return self._thread.run(lambda: self._inner.update(key, change, ttl=ttl, timeout=timeout))

    def close(self, timeout: Duration | None = None) -> None:
        """Do nothing, because a lazy table uses the client's connections."""
