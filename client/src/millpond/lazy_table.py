"""A table that queries brokers instead of loading its topic. Create one by passing `lazy=True` to
`Client.table`.

Each call goes to the leader of the key's partition, which keeps a key index. So a read sees every
acknowledged write, and a write can be conditional on the key's version (rules K1 to K6).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Generic, TypeVar

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.tables.keys.coding import Coding
from millpond._core.tables.keys.entries import Entry, Write, checked_version, outcomes_of, updating
from millpond._core.tables.keys.router import LostRound, RoutedCall, check_indexed
from millpond._runtime.opening import Openable
from millpond._serde.serdes import Deserializer, Serializer
from millpond._transport.connection.connection import Connection
from millpond._transport.tables.keys import KeyStreams
from millpond.wire.durations import Duration
from millpond.wire.errors import MillpondError, VersionConflict
from millpond.wire.needs import Need

__all__ = ["LazyTable"]

K = TypeVar("K")
V = TypeVar("V")


class LazyTable(Openable, Generic[K, V]):
    """A table that reads and writes individual keys on the brokers, without loading the topic.

    Create one by passing `lazy=True` to `Client.table`. The topic must have `key_index=true`. A lazy table
    holds no data and does not need to be opened or closed; `await` or `async with` only checks the topic up
    front. Concurrent calls from one client are batched together.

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

    def __init__(
        self,
        connection: Connection,
        streams: KeyStreams,
        topic: str,
        *,
        key_serializer: Serializer[K] | None = None,
        value_serializer: Serializer[V] | None = None,
        value_deserializer: Deserializer[V] | None = None,
        need: Need = "new work",
        immediate: bool = False,
    ) -> None:
        if not isinstance(topic, str):
            raise TypeError(f"topic must be a str, not {type(topic).__name__}")
        self.topic: Final = topic
        self._connection = connection
        self._streams = streams
        self._coding = Coding(
            topic, key_serializer, value_serializer, value_deserializer, need, immediate=immediate
        )

    async def _open(self) -> None:
        await self._topic(self._connection.deadline(None))

    async def close(self, timeout: Duration | None = None) -> None:
        """Do nothing, because a lazy table uses the client's connections."""

    def __repr__(self) -> str:
        return f"<LazyTable {self.topic}>"

    async def _topic(self, deadline: Deadline) -> TopicView:
        topic = await self._connection.topic(self.topic, deadline)
        check_indexed(topic)
        return topic

    # --- reading ----------------------------------------------------------------------------------------

    async def get(self, key: K, *, timeout: Duration | None = None) -> Entry[V] | None:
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
        return (await self._read([key], None, self._connection.deadline(timeout)))[0]

    async def get_many(self, keys: Iterable[K], *, timeout: Duration | None = None) -> list[Entry[V] | None]:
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
        return await self._read(keys, None, self._connection.deadline(timeout))

    async def wait(self, key: K, version: int, *, timeout: Duration | None = None) -> Entry[V] | None:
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
        return (await self._read([key], version, self._connection.deadline(timeout)))[0]

    async def _read(
        self, keys: Iterable[K], unless_version: int | None, deadline: Deadline, *, awaits_job: bool = False
    ) -> list[Entry[V] | None]:
        topic = await self._topic(deadline)
        bytes_max = topic.record_bytes_max
        calls = [RoutedCall(self._coding.key(key, bytes_max), unless_version) for key in keys]
        for call in calls:
            call.awaits_job = awaits_job
        what = "reading a key" if unless_version is None else "waiting for a change of a key"
        await self._streams.run(topic, calls, deadline, what)
        return [self._coding.entry(call.key, call.result, topic.partition_for) for call in calls]

    # --- writing ----------------------------------------------------------------------------------------

    async def set(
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
        if value is None:
            raise TypeError("a table cannot store None; use delete()")
        return await self._write_one(Write(key, value, if_version, ttl), self._connection.deadline(timeout))

    async def delete(self, key: K, *, if_version: int | None = None, timeout: Duration | None = None) -> None:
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
        await self._write_one(Write(key, None, if_version), self._connection.deadline(timeout))

    async def set_many(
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
        return outcomes_of(await self._write(list(writes), self._connection.deadline(timeout)))

    async def update(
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
        """
        self._coding.check_change()
        deadline = self._connection.deadline(timeout)
        coded = self._coding.key(key, (await self._topic(deadline)).record_bytes_max)
        async with self._streams.turn(self.topic, coded, deadline):
            return await self._update(key, change, ttl, deadline)

    async def _update(
        self, key: K, change: Callable[[V | None], V | None], ttl: Duration | None, deadline: Deadline
    ) -> V | None:
        (entry,) = await self._read([key], None, deadline)
        while True:
            value = change(None if entry is None else entry.value)
            write = updating(key, value, entry, ttl)
            try:
                await self._write_one(write, deadline)
            except VersionConflict as conflict:
                entry = conflict.current
            else:
                return value

    async def _write_one(self, write: Write[K, V], deadline: Deadline, lost: LostRound | None = None) -> int:
        (result,) = await self._write([write], deadline, lost)
        if isinstance(result, MillpondError):
            raise result
        return result

    async def _ask(self, commands: Iterable[tuple[str, bytes]]) -> list[bytes]:
        """Send commands about jobs, and return the answers. Each comes with a key, and goes to that key's
        leader.
        """
        deadline = self._connection.deadline(None)
        topic = await self._topic(deadline)
        calls = [RoutedCall(key.encode(), command=command) for key, command in commands]
        await self._streams.run(topic, calls, deadline, "a command about a job")
        for call in calls:
            if call.result.error is not None:
                raise call.result.error
        return [call.result.value for call in calls]

    async def _write(
        self, writes: list[Write[K, V]], deadline: Deadline, lost: LostRound | None = None
    ) -> list[int | MillpondError]:
        """Make the writes, and return the version or the error of each.

        `lost` is an attempt that the fast path has sent without getting a clear answer (rule N6).
        """
        topic = await self._topic(deadline)
        if lost is not None and lost.topic_id != topic.topic_id:
            lost = None  # its topic was deleted
        bytes_max = topic.record_bytes_max
        partition_of = topic.partition_for
        coded = [self._coding.write(write, bytes_max) for write in writes]
        if stored := self._coding.replaced(coded):
            if reads := [RoutedCall(key, None) for key, result in stored.items() if result is None]:
                await self._streams.run(topic, reads, deadline, "reading a key")
            coded = self._coding.with_unknown_fields(coded, stored | {it.key: it.result for it in reads})
        calls = [RoutedCall(each.key, None, each) for each in coded]
        await self._streams.run(topic, calls, deadline, "writing a key", lost)
        return [
            self._coding.outcome(write, call.key, call.result, partition_of)
            for write, call in zip(writes, calls, strict=True)
        ]
