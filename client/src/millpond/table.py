"""A dictionary that stays in sync with a compacted topic. Create one with `Client.table`.

Each key in the topic is a dictionary key, and its latest record holds the value. Opening a table loads the
whole topic; a background task then applies later writes from any client.

Three parts work together. `_api.table_reader` decides which batches may become visible (rules 62 and 63). A
`TableValues` holds the keys and values. `Table` applies the batches, writes, and calls `on_change`.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import (
    Awaitable,
    Callable,
    Hashable,
    ItemsView,
    Iterable,
    Iterator,
    Mapping,
    ValuesView,
)
from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from functools import partial
from itertools import chain, repeat
from typing import Any, Final, Generic, TypeVar

from millpond._api.table_conflicts import ConflictSearch, UnshownLog
from millpond._api.table_reader import RETRY_SECONDS, ReadAgain, TableReader
from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.consumer.fetch_buffer import FetchedBatch
from millpond._core.consumer.record_batch import Reading, RecordBatch, Refused, decode_own_batch, open_batch
from millpond._core.producer.batch import PendingBatch
from millpond._core.producer.draft import copied, current_draft, differs
from millpond._core.scopes import entered
from millpond._core.tables.stored_values import (
    Stored,
    UnreadableKeys,
    changed_value,
    is_unreadable,
    replacing,
    value_of,
    value_serdes,
    values_of,
)
from millpond._core.tables.table_values import TableValues
from millpond._platform.background import Tasks
from millpond._runtime.locks import reentrant_lock
from millpond._runtime.opening import Openable
from millpond._serde.serdes import Deserializer, SerdeContext, Serializer, decode_with, table_key_deserializer
from millpond._transactions.participant import Commit
from millpond._transactions.parts import HasPart, part_of
from millpond._transactions.tables import Conflict, TablePart
from millpond._transport.admin.ends import find_ends
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetAnswer, OffsetQuestion
from millpond._transport.backup.records import Diverged
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.retry import is_transient
from millpond.producer import Producer
from millpond.wire.durations import Duration
from millpond.wire.errors import (
    BrokerNotReady,
    ClientClosed,
    InvalidRequest,
    MillpondError,
    OffsetOutOfRange,
    OperationTimeout,
    Outcome,
)
from millpond.wire.needs import Need
from millpond.wire.records.batch import Batch
from millpond.wire.records.record import TopicPartition

__all__ = ["Table"]

K = TypeVar("K")
V = TypeVar("V")

OnChange = Callable[[Any, Any], Awaitable[None] | None]
"""A callback, plain or `async`, that receives a changed key and its new value (None if deleted)."""

ATTEMPTS_MAX: Final = 10
"""How often in a row the reading of a topic may begin, for any reason, before BrokerNotReady is raised."""
CONFLICT_SECONDS: Final = 1.0
"""How long the next transaction waits for the table to show a conflicting record. That takes longer only
behind a transaction that stays open.
"""

_log: Final = logging.getLogger("millpond")
_within: Final = ContextVar[object]("millpond_on_change", default=None)
"""The token of the `on_change` call that the current task is in, or was started by."""


class _HashableKeyDeserializer:
    """A key deserializer that also fails for unhashable keys, such as lists."""

    def __init__(self, deserializer: Deserializer[Any]) -> None:
        self._decode = decode_with(deserializer, "key_deserializer")

    def decode(self, data: bytes, ctx: SerdeContext, /) -> Any:
        key = self._decode(data, ctx)
        hash(key)
        return key


class Table(Openable, Mapping[K, V], HasPart[TablePart], Generic[K, V]):
    """An in-memory mapping with the latest value of each key in a compacted topic.

    Create one with `Client.table`, and load it with `await` or `async with`.

    Lookups are local and never contact a broker. Iteration uses a snapshot taken when it starts. A record
    whose key cannot be deserialized or hashed is logged and ignored, but opening raises if that leaves no
    key. If a value cannot be deserialized, its
    key stays, and reading the value raises `DeserializationError` until the key is set or deleted.
    `on_change` is not called for such a value.

    A transaction's changes become visible atomically, and those from the table's own client are visible as
    soon as they are committed. Inside a transaction, the table also reflects that transaction's
    `transaction.set` and `transaction.delete` calls, and lookups return copies of values. The table does not
    read past an open transaction. Overlapping transactions may reach `on_change` out of order, but a key
    never reverts to an older value. With a synchronous client, `on_change` can look up keys but cannot set
    them.

    Keys that are removed from the topic, even by retention or trimming, are removed from the table. During
    an outage, the table keeps its last values. If it can no longer follow its topic, because that was deleted
    or the cluster was retired, every call raises that error. Open a new table then.
    """

    def __init__(
        self,
        connection: Connection,
        topic: str,
        *,
        key_serializer: Serializer[K] | None = None,
        value_serializer: Serializer[V] | None = None,
        key_deserializer: Deserializer[K] | None = None,
        value_deserializer: Deserializer[V] | None = None,
        on_change: OnChange | None = None,
        need: Need = "new work",
    ) -> None:
        self.topic: Final = topic
        self._connection = connection
        self._on_change = on_change
        value_serializer, value_deserializer = value_serdes(value_serializer, value_deserializer)
        hashable: Any = None
        if key_serializer is not None or key_deserializer is not None:
            hashable = _HashableKeyDeserializer(table_key_deserializer(key_serializer, key_deserializer))
        self._reading = Reading.of(hashable, value_deserializer)
        self._reader: TableReader | None = None
        self._changing = reentrant_lock()
        """Held while values change, so that other threads see no part of a transaction."""
        self._has_shrunk = False
        """Whether a trim has deleted keys. Later loads then keep each key's offset (rule 63)."""
        self._producer: Producer[K, V] = Producer(
            connection, key_serializer=key_serializer, value_serializer=value_serializer, need=need
        )
        # By topic id and partition: the latest leader epoch in which a write of this table was acknowledged.
        self._acked_in = self._producer._keep_epochs()  # noqa: SLF001 - only for tables
        self._values = TableValues(is_read=False)
        self._is_kafkas = False
        """Whether the topic hashes keys as one of Kafka's clients does. Other clients may then have put a key
        in any partition.
        """
        self._own_meanwhile: dict[PendingBatch, Batch] | None = None
        """The batches that this program commits while the topic is being read again. They are applied to the
        new values afterwards. None at other times.
        """
        self._part = TablePart(
            topic=topic,
            encoders=part_of(self._producer).encoders,
            values=lambda: self._values,
            error=lambda: self._error,
            partition_of=self._partition_of,
            superseded_of=self._superseded_of,
            catch_up=lambda timeout: self.catch_up(timeout=timeout),
            take_own=self._take_own,
            has_conflict=self._has_conflict,
            pass_conflict=self._pass_conflict,
        )
        self._unreadable_keys = UnreadableKeys()
        self._unshown: UnshownLog | None = None
        """What commits have read ahead of `_reader`. None before the first."""
        self._conflict: Conflict | None = None
        """The record that has aborted the last transaction, until the next one has waited for it."""
        self._tasks = Tasks("table")
        self._has_read = asyncio.Event()
        """Set, and then replaced, whenever more records were applied."""
        self._error: Exception | None = None
        """Why the table has stopped following its topic, or None. Reads and writes raise it."""
        self._call: object = None
        """A token for the call of `on_change` that the table is waiting for, or None."""

    async def _open(self) -> None:
        self._connection.adopt(self)
        await self._producer
        self._reader, self._values = await self._read_all()
        self._tasks.keep(self._follow, "table")

    @property
    def _consumer(self) -> TableReader:
        if self._reader is None:
            raise InvalidRequest(reason="the table is not open yet: await it, or enter it with `async with`")
        return self._reader

    async def _require_compacted_topic(self) -> TopicView:
        view = await self._connection.topic(self.topic, self._connection.deadline(None))
        if not view.compacted:
            raise InvalidRequest(
                reason=f"topic {self.topic!r} would lose keys over time; set its cleanup_policy to compact"
            )
        return view

    async def close(self, timeout: Duration | None = None) -> None:
        """Stop updating the table from its topic. Lookups still work afterward.

        Args:
            timeout: Maximum seconds to wait. None means the client's timeout.
        """
        timeout = self._connection.timeout if timeout is None else timeout
        self._connection.release(self)
        if self._error is None:
            self._error = ClientClosed(what="table")
        self._wake_read_waiters()
        await self._tasks.stop()
        try:
            await self._producer.close(timeout)
        finally:
            if self._reader is not None:
                await self._reader.close(timeout)

    # --- reading ----------------------------------------------------------------------------------------

    def _check_not_stopped(self) -> None:
        """Raise the error that has stopped the table. One that the program has closed keeps its values."""
        if self._error is not None and not isinstance(self._error, ClientClosed):
            raise self._error.with_traceback(None)

    def __getitem__(self, key: K) -> V:
        value: V
        if self._error is not None:
            self._check_not_stopped()
        with self._changing:
            if not entered() or (draft := current_draft()) is None:
                value = self._values.latest[key]
                if type(value) is Stored:
                    value = value_of(value)
            elif (value := draft.of(self._part).get(key, self._values.latest)) is None:
                raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[K]:
        self._check_not_stopped()
        with self._changing:
            if (draft := current_draft()) is None:
                return iter(list(self._values.latest))
            return iter(draft.of(self._part).keys(self._values.latest))

    def __len__(self) -> int:
        self._check_not_stopped()
        with self._changing:
            return len(self._values.latest if current_draft() is None else [*self.__iter__()])

    def __contains__(self, key: object) -> bool:
        if self._error is not None:
            self._check_not_stopped()
        with self._changing:
            if not entered() or (draft := current_draft()) is None:
                return key in self._values.latest
            return draft.of(self._part).has(key, self._values.latest)

    def __repr__(self) -> str:
        size = f"{len(self._values.latest)} keys" if self._values.is_read else "not open"
        return f"<Table {self.topic}: {size}>"

    def copy(self) -> dict[K, V]:
        """Return a snapshot of the table as a plain `dict`."""
        self._check_not_stopped()
        with self._changing:
            if current_draft() is None:
                return values_of(self._values.latest)
            return {key: value for key in self if (value := self.get(key)) is not None}

    def items(self) -> ItemsView[K, V]:
        """Return a snapshot of the table's `(key, value)` pairs."""
        return self.copy().items()

    def values(self) -> ValuesView[V]:
        """Return a snapshot of the table's values."""
        return self.copy().values()

    # --- writing ----------------------------------------------------------------------------------------

    async def set(self, key: K, value: V, *, timeout: Duration | None = None) -> None:
        """Set a key's value and wait until the write is durable.

        When the call returns, this table contains the value, unless a later change has replaced it.
        Inside a transaction, it is `transaction.set`, and takes effect with the commit.

        Args:
            key: The key to write.
            value: The new value. To remove a key, use `Table.delete`.
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            TypeError: The key or the value is None.
            OperationTimeout: The write was acknowledged, but this table did not apply it in time. The error's
                `outcome` is unknown.
            MillpondError: Any error that `Producer.send` raises, or the error that stopped the table from
                updating.

        Note:
            While `on_change` runs, calls from it or from tasks that it started do not wait for the table to
            apply the change.
        """
        if value is None:
            raise TypeError("a table cannot store None; use delete()")
        await self._write(key, value, timeout)

    async def delete(self, key: K, *, timeout: Duration | None = None) -> None:
        """Delete a key and wait until the deletion is durable.

        When the call returns, the key is gone from this table, unless a later change has set it again.
        Inside a transaction, it is `transaction.delete`, and takes effect with the commit.

        Args:
            key: The key to delete. It does not have to exist.
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            TypeError: The key is None.
            OperationTimeout: The write was acknowledged, but this table did not apply it in time. The error's
                `outcome` is unknown.
            MillpondError: Any error that `Producer.send` raises, or the error that stopped the table from
                updating.

        Note:
            While `on_change` runs, calls from it or from tasks that it started do not wait for the table to
            apply the change.
        """
        await self._write(key, None, timeout)

    def _partition_of(self, key: K) -> int | None:
        """Return the partition in which a Kafka client has put this key, whatever hash it used, or None to
        leave the choice to the topic's hash. Only a record in the same partition replaces the old one.
        """
        is_known = self._is_kafkas and isinstance(key, Hashable)
        return self._values.last_partition_of(key) if is_known else None

    def _superseded_of(self, key: K) -> list[tuple[int, int]]:
        """Return the partitions and timestamps of a key's older records in other partitions.

        A deletion writes a tombstone after each of them. Otherwise they would count again once the deletion's
        own tombstone has expired. These tombstones get the old timestamps, so that they do not supersede a
        later value.
        """
        return self._values.superseded_of(key) if self._is_kafkas and isinstance(key, Hashable) else []

    async def _write(self, key: K, value: V | None, timeout: Duration | None) -> None:
        if key is None:
            raise TypeError("a key of a table cannot be None")
        if self._error is not None:
            raise self._error
        draft = current_draft()
        if draft is not None and draft.cluster_id == self._connection.view.cluster_id:
            draft.change_table(self._part, key, copied(value))
            return
        deadline = self._connection.deadline(timeout)
        where = self._partition_of(key)
        older = self._superseded_of(key) if value is None else ()
        held = self._values.latest.get(key) if self._values.is_read and isinstance(key, Hashable) else None
        send = partial(self._producer.send, self.topic, replacing(held, value), key=key)
        ack = await send(partition=where, timeout=deadline.timeout)
        try:
            for partition, timestamp in older:
                await send(partition=partition, timestamp=timestamp, timeout=deadline.timeout)
            if not self._is_caller_in_on_change:
                epoch = self._acked_in.get((self._consumer.topic_id, ack.partition), 0)
                await self._wait_past_losses({ack.partition: epoch}, deadline)
                await self._wait_until(lambda: self._consumer.shown_to(ack.partition) > ack.offset, deadline)
        except MillpondError as ended:
            # The record is written by now, so the error must not say that nothing was.
            if ended.outcome is Outcome.UNKNOWN:
                raise
            error = copy(ended)  # other callers, which have written nothing, get the same object
            error.outcome = Outcome.UNKNOWN
            raise error from ended

    async def catch_up(self, *, timeout: Duration | None = None) -> None:
        """Wait until the table reflects everything that any client wrote to its topic before this call.

        Like a consumer with `stop="end"`, this also waits for open transactions.

        Args:
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            OperationTimeout: The table did not catch up in time.
            InvalidRequest: The call was made from `on_change`.
            MillpondError: The error that stopped the table from updating, if any.
        """
        if self._error is not None:
            raise self._error
        if self._is_caller_in_on_change:
            raise InvalidRequest(reason="on_change cannot wait for its table, which waits for it")
        deadline = self._connection.deadline(timeout)
        doubts = self._part.doubts
        topic = await self._connection.topic(self.topic, deadline)
        questions = [OffsetQuestion(topic, number) for number in range(len(topic.partitions))]
        ends = await find_ends(self._connection, questions, deadline)
        if self._consumer.topic_id == topic.topic_id:
            epochs = {key.partition: log.epoch_for(log.high_watermark) or 0 for key, log in ends.items()}
            await self._wait_past_losses(epochs, deadline)
        for key, log in ends.items():
            await self._wait_until(partial(self._has_reached, topic, key, log), deadline)
        # The table has now seen whatever became of the earlier commits whose outcome was unknown.
        self._part.doubts_settled = max(self._part.doubts_settled, doubts)

    @property
    def _is_caller_in_on_change(self) -> bool:
        return self._call is not None and _within.get() is self._call

    def _has_reached(self, topic: TopicView, key: TopicPartition, log: OffsetAnswer) -> bool:
        """Whether the table has everything that `log` had when it was asked, and no key from before its
        start.
        """
        reader = self._consumer
        # The topic was recreated; the table is done if it has the newer one.
        if reader.topic_id != topic.topic_id:
            now = self._connection.view.topics.get(self.topic)
            return now is not None and now.topic_id == reader.topic_id
        reader.note_log_start(key.partition, log.log_start)
        is_trimmed = self._values.log_starts.get(key.partition, 0) >= log.log_start
        return is_trimmed and reader.has_shown(key, log.high_watermark)

    async def _wait_past_losses(self, epochs: Mapping[int, int], deadline: Deadline) -> None:
        """If a log has lost records that the table has read, wait until the table is read again (rule 63)."""
        reader = self._consumer
        if await reader.has_lost_records(epochs, deadline):
            await self._wait_until(lambda: self._consumer is not reader, deadline)

    async def _wait_until(self, is_applied: Callable[[], bool], deadline: Deadline) -> None:
        while not is_applied():
            if self._error is not None:
                raise self._error
            try:
                async with asyncio.timeout(self._connection.left_s(deadline)):
                    await self._has_read.wait()
            except TimeoutError:
                what = f"reading what was written to {self.topic!r}"
                raise OperationTimeout(what=what, timeout=deadline.timeout, outcome=Outcome.UNKNOWN) from None

    # --- transactions -----------------------------------------------------------------------------------

    def _take_own(self, batches: Mapping[PendingBatch, Batch]) -> None:
        """Apply batches that this program has just committed, before the reader has fetched them."""
        if self._own_meanwhile is not None:
            self._own_meanwhile.update(batches)
        decoded = {
            pending: decode_own_batch(
                TopicPartition(self.topic, pending.queue.partition),
                batch,
                pending.acked_base_offset,
                self._reading,
            )
            for pending, batch in batches.items()
            if pending.queue.topic_id == self._consumer.topic_id
        }
        with self._changing:
            for pending, records in decoded.items():
                position = self._consumer.passed_to(records.partition, pending.acked_epoch)
                self._values.apply_own(records, position)

    async def _has_conflict(self, commit: Commit) -> bool:
        """Whether another producer has written, or is writing, a key that the transaction has read."""
        draft = commit.draft.of(self._part)
        own = {it: batch for it, batch in commit.writes.kept.items() if it.queue.topic == self.topic}
        topic = await self._connection.topic(self.topic, commit.deadline)
        # Only a key that the transaction has written is sure to be in a partition with its records.
        is_whole = (
            self._is_kafkas or draft.listed is not None or not draft.read.keys() <= draft.changed.keys()
        )
        for _ in range(ATTEMPTS_MAX):
            self._check_not_stopped()
            reader = self._consumer
            if reader.topic_id != topic.topic_id:
                return True
            self._unshown = self._unshown or UnshownLog(reader, self._decoded_key)
            search = ConflictSearch(self._connection, topic, self._unshown, own)
            try:
                await search.read(commit.deadline, is_whole=is_whole)
            except (Diverged, OffsetOutOfRange):
                return True
            if reader is not self._consumer:
                continue
            # Nothing is awaited between these two checks, so each record is seen by one of them.
            if draft.is_stale(self._values.latest, {}):
                return True
            self._conflict = conflict = search.find(draft, self._values)
            if conflict is None or not conflict.is_predecessor:
                return conflict is not None
            await self._pass_conflict()  # it lacks only its marker
        return True

    async def _pass_conflict(self) -> None:
        conflict, self._conflict = self._conflict, None
        if conflict is not None:
            with suppress(MillpondError):
                await self._wait_until(
                    lambda: self._consumer.shown_to(conflict.partition) > conflict.offset,
                    self._connection.deadline(CONFLICT_SECONDS),
                )

    # --- following the topic ----------------------------------------------------------------------------

    async def _read_all(self) -> tuple[TableReader, TableValues]:
        """Read the topic up to its current end. Return the values, and the reader to continue with."""
        for _ in range(ATTEMPTS_MAX):
            await catch_up(self._connection, self._connection.deadline(None))
            view = await self._require_compacted_topic()
            # The wall clock, since it also counts the time in which the machine sleeps.
            reader, began = TableReader(self._connection, view), time.time()
            try:
                values = await self._load(await reader, view)
            except ReadAgain:
                await reader.close()
                continue
            except BaseException:  # of any kind, also a cancellation; re-raised
                await reader.close()
                raise
            kept_ms = int(view.config.get("delete_retention_ms", -1))
            # The values are right unless a compaction may have removed a tombstone that was still unread.
            if not (reader.has_met_compaction and 0 <= kept_ms <= 1000 * (time.time() - began)):
                return reader, values
            await reader.close()
        raise BrokerNotReady(
            reason=f"reading table {self.topic} began {ATTEMPTS_MAX} times: its log keeps being cut, too much"
            " waits behind a transaction, or reading takes longer than its delete_retention_ms (raise that)"
        )

    async def _load(self, reader: TableReader, view: TopicView) -> TableValues:
        self._is_kafkas = view.key_hash != "murmur3"
        values = TableValues(
            keys_may_stray=self._is_kafkas or view.config.get("has_grown") == "true",
            may_shrink=self._has_shrunk or view.config.get("cleanup_policy") == "both",
        )
        values.log_starts = reader.log_starts
        self._unreadable_keys = UnreadableKeys()
        while not reader.is_loaded():
            await self._apply_step(reader, values, None)
        self._unreadable_keys.check(len(values.latest))
        return values

    async def _apply_step(self, reader: TableReader, values: TableValues, on_change: OnChange | None) -> None:
        """Wait for the reader's next batches, and apply them all at once. Raises as `TableReader.step`."""
        items = await reader.step()
        decoded = [part for item in items for part in self._decode(item)]
        shown_to = {(number := item.cursor.key.partition): reader.shown_to(number) for item in items}
        applied = []
        changes = list[Iterable[tuple[Any, Any]]]()
        with self._changing:
            for read in decoded:
                applied.append(batch := values.without_superseded(read))
                changes.append(zip(batch.keys, batch.values, strict=True))
                values.apply(batch)
            values.note_shown(applied, shown_to)
            gone = [] if values.log_starts is reader.log_starts else values.drop_before(reader.log_starts)
        if self._unshown is not None:
            self._unshown.forget_shown()
        if on_change is not None:
            await self._call_on_change(chain(*changes, zip(gone or (), repeat(None))), on_change)
        self._wake_read_waiters()
        # Keys were trimmed, and without their offsets only a new reading can tell which.
        if gone is None:
            self._has_shrunk = True
            raise ReadAgain

    def _decode(self, item: FetchedBatch) -> Iterator[RecordBatch[Any, Any]]:
        """Yield the parts of a batch. A value that cannot be deserialized is replaced by its error.

        Raises DeserializationError if the whole batch is unreadable, because it may have any key.
        """
        for part in open_batch(item, self._reading):
            if not isinstance(part, Refused):
                yield part
                continue
            record: Any = part.error.record
            if record.error is not None:
                raise part.error
            _log.error("table %s has an unreadable record: %s", self.topic, part.error)
            if (key := self._decoded_key(record.key)) is not None:
                value = None if record.value is None else Stored(record.value, error=part.error)
                columns = [value], [record.offset], [record.timestamp]
                yield RecordBatch(item.cursor.key, *columns, keys=[key], next_offset=part.next_offset)
            elif record.key is not None:
                self._unreadable_keys.note(part.error)

    def _decoded_key(self, key: bytes | None) -> Any:
        """Return a record's key as the table holds it, or None if it cannot be deserialized."""
        if key is None or self._reading.decode_key is None:
            return key
        try:
            return self._reading.decode_key(key, SerdeContext(self.topic, "key"))
        except Exception:  # the program's function may raise anything
            return None

    async def _follow(self) -> None:
        """Apply the topic's changes until the table is closed or fails."""
        while self._error is None:
            try:
                try:
                    await self._apply_step(self._consumer, self._values, self._on_change)
                except ReadAgain:
                    await self._reload()
            except Exception as error:  # any error stops the table, and is raised by later calls
                if self._error is None:
                    if not isinstance(error, ClientClosed):  # the client may close the reader first
                        _log.error("table %s is no longer updated: %r", self.topic, error)
                    self._error = error
                    self._wake_read_waiters()

    async def _reload(self) -> None:
        """Read the topic again, and show the old values until that is done (rule 63)."""
        found = None
        self._own_meanwhile = {}
        while found is None:
            try:
                found = await self._read_all()
            except MillpondError as error:
                if not is_transient(error):
                    raise
                _log.warning("table %s is out of date until it can be read again: %s", self.topic, error)
                await asyncio.sleep(RETRY_SECONDS)
        before = self._consumer
        old = self._values
        own = self._own_meanwhile
        self._own_meanwhile = None
        with self._changing:
            self._reader, self._values = found
            self._take_own(own)
        self._unshown = None
        self._wake_read_waiters()
        await before.close()
        if self._on_change is not None:
            new = self._values.latest
            gone = [(key, None) for key in old.latest if key not in new]
            changed = [(key, value) for key, value in new.items() if differs(old.latest.get(key), value)]
            await self._call_on_change([*gone, *changed], self._on_change)

    async def _call_on_change(self, changes: Iterable[tuple[Any, Any]], on_change: OnChange) -> None:
        for key, value in changes:
            if is_unreadable(value):
                continue
            self._call = object()
            _within.set(self._call)
            try:
                told = on_change(key, changed_value(value))
                if told is not None and inspect.isawaitable(told):
                    await told
            except (Exception, asyncio.CancelledError) as error:  # the table goes on after any error
                task = asyncio.current_task()
                if isinstance(error, asyncio.CancelledError) and (task is None or task.cancelling()):
                    raise  # this task itself was cancelled, not just something that `on_change` awaited
                _log.exception("on_change of table %s failed for key %r", self.topic, key)
            finally:
                self._call = None

    def _wake_read_waiters(self) -> None:
        self._has_read.set()
        self._has_read = asyncio.Event()
