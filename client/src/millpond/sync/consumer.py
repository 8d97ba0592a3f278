"""The synchronous consumer, which runs the asyncio consumer's calls in the event loop's thread.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from datetime import datetime
from functools import cache, partial
from typing import Any, Generic, Literal, TypeVar

from millpond import consumer as asyncio_consumer
from millpond._core.consumer.arrow import ArrowRecords
from millpond._core.consumer.record_batch import RecordBatch
from millpond._runtime.loop_thread import LoopThread
from millpond._transport.consumer.callbacks import CallbacksDue
from millpond.group_consumer import GroupConsumer
from millpond.sync.closing import Closing
from millpond.wire.durations import Duration, Retries
from millpond.wire.errors import DeserializationError, InvalidRequest
from millpond.wire.records.record import Record, TopicPartition

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")


class Consumer(Closing, Generic[K, V]):
    """A consumer that reads records from topics, in order within each partition.

    Create one with `Client.consumer`. Read records with `Consumer.run`, a `for` loop, `Consumer.poll` or
    `Consumer.batches`.

    A consumer belongs to the thread that created it. Other threads may only call `Consumer.close`, or take it
    over with `Consumer.run`; all other methods raise `InvalidRequest` there.

    With `stop="end"`, the consumer reads past the end of a compacted topic if it would otherwise miss a key.

    If transactions overlap continuously for five seconds, `stop="end"` falls in the middle of some of them. A
    consumer group, a worker, or a consumer that starts at an offset receives the rest of those transactions
    on its next run. Any other consumer logs a warning and omits those transactions; in that case, resume from
    `Consumer.position`, not from the last record.
    """

    def __init__(self, inner: asyncio_consumer.Consumer[K, V], thread: LoopThread) -> None:
        self._inner: asyncio_consumer.Consumer[K, V] = inner
        self._thread = thread
        self._owner = threading.get_ident()
        inner._record_reader.share_with_thread()  # noqa: SLF001 - `__next__` takes its records
        if isinstance(inner, GroupConsumer):
            inner._reading_task.stay_with_thread()  # noqa: SLF001 - its asyncio counterpart
            inner._callbacks.stay_with_thread()  # noqa: SLF001 - likewise
        thread.run(inner._opened)  # noqa: SLF001 - what awaiting it does

    def _check(self) -> None:
        self._thread.check()
        if threading.get_ident() != self._owner:
            raise InvalidRequest(reason="a consumer belongs to the thread that made it; make one in each")

    def _read_with_callbacks(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a read in the loop's thread. If `on_assign` or `on_lost` is due, call it in this thread, where
        it may use the client, and read again.
        """
        while True:
            try:
                return self._thread.run(work)
            except CallbacksDue as due:
                call = due
            try:
                call.function(call.keys)
            except BaseException:  # re-raised to the reader
                self._thread.call(call.undo)
                raise

    def _read_or_put_back(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Like `_read_with_callbacks`, for a call that returns records.

        If an interrupt comes too late to cancel the call, the program never gets the records that were read.
        They are then put back, so that they are read again and a group does not count them as finished.
        """
        inner = self._inner
        taken: Any = None

        async def noting() -> T:
            nonlocal taken
            taken = found = await work()
            return found

        async def put_back() -> None:
            if not taken or inner._closed:  # noqa: SLF001 - its asyncio counterpart
                return
            if isinstance(inner, GroupConsumer):
                inner._put_back()  # noqa: SLF001 - likewise
                return
            for key, offset in _first_offsets(taken).items():
                inner._read_again(TopicPartition(*key), offset)  # noqa: SLF001 - likewise

        try:
            return self._read_with_callbacks(noting)
        except BaseException as error:  # whatever a signal handler raises; re-raised
            if taken or not isinstance(error, Exception):
                self._thread.finish(put_back)
            raise

    def __iter__(self) -> Iterator[Record[K, V]]:
        self._begin_loop()
        return iter(self.__next__, None)  # passing this to another loop, or to `islice`, continues it

    def _begin_loop(self) -> None:
        if self._inner._has_group:  # noqa: SLF001 - its asyncio counterpart
            self._check()
            self._thread.call(self._inner._begin_loop)  # noqa: SLF001 - likewise

    def __next__(self) -> Record[K, V]:
        inner = self._inner
        reader = inner._record_reader  # noqa: SLF001 - read its list of records directly
        while True:
            if threading.get_ident() == self._owner and (at := reader.at) < inner._until:  # noqa: SLF001 - likewise
                record: Any = reader.records[at]
                has_failed = False
                if reader.is_raw:
                    record = reader.deserialize(raw := record)
                    if type(record) is not Record:
                        has_failed = isinstance(record, DeserializationError)
                        # The error may be a signal handler's. No handler runs in the loop's thread, so the
                        # record is bad only if it fails there too.
                        if type(self._thread.call(partial(reader.deserialize, raw))) is Record:
                            error: Any = record if has_failed else record.error
                            raise error.__cause__
                # The loop's thread may have revoked the partition meanwhile. No call comes between this check
                # of `_until` and the return, so neither that thread nor a signal handler runs in between.
                if not (inner._has_group and inner._is_fenced()) and at < inner._until:  # noqa: SLF001 - likewise
                    reader.at = at + 1
                    if has_failed:
                        if isinstance(inner, GroupConsumer):
                            self._thread.call(partial(inner._stay_before, record))  # noqa: SLF001 - likewise
                        raise record
                    return record  # type: ignore[no-any-return]  # it is not the error
            self._check()
            if not self._read_with_callbacks(inner._more):  # noqa: SLF001 - likewise
                raise StopIteration

    def run(
        self,
        handler: Callable[[Any], object],
        *,
        batch: int | None = None,
        retries: Retries = (1, 5),
        on_error: Callable[[Record[Any, Any], Exception], object] | None = None,
    ) -> None:
        """Call `handler` with each record of a consumer group, and commit only those that succeed.

        If the handler raises, or a record cannot be deserialized, the record is retried. After its retries,
        its partition waits, and tries it again at least every ten seconds. The other partitions continue
        meanwhile, and `millpond group describe` shows the record and its error. The wait ends when the
        record succeeds, or when `on_error` or `millpond group skip` skips it.

        The call returns at `stop`, after SIGTERM, or when the consumer is closed. The handler's current call
        first finishes and is committed, unless it closes the consumer itself. `close` waits up to 25 seconds
        for that. After SIGTERM has ended the run, the program has ten seconds to exit.

        Args:
            handler: A function, plain or `async`, that takes a record. It is called for one record or batch
                at a time. The asyncio client calls a plain function in a thread.
            batch: Pass lists of up to this many records of one partition instead, as far as they have
                arrived. After its retries, a failing list is passed again in parts, to find its first
                failing record. So the handler must be atomic or idempotent.
            retries: The seconds before each retry, or a number of retries.
            on_error: Called with the record and the error, whenever a record fails after its retries. The
                record is skipped only if it returns `"skip"`.

        Raises:
            InvalidConfig: The consumer has no `group`, or has `commit="manual"` or a `producer`.
            Exception: With `stop`, the error of a record that has waited for `trouble_timeout`, once the
                other partitions are finished.

        Example:
            ```python
            def handle(record):
                print(record.value.decode())

            with client.consumer("orders", group="billing", stop="end") as consumer:
                consumer.run(handle)
            ```

            ```text
            placed
            paid
            sent
            ```
        """
        self._thread.check()
        run = self._inner._new_run(handler, batch, retries, on_error)  # noqa: SLF001 - its asyncio counterpart
        owner, self._owner = self._owner, threading.get_ident()
        try:
            run.in_this_thread(self._read_with_callbacks)
        finally:
            self._owner = owner

    def batches(self) -> Iterator[RecordBatch[K, V]]:
        """Iterate over batches of records in columnar form. This is the fastest way to read.

        Iteration ends at `stop`; without `stop`, it keeps waiting for new records. Small batches that have
        already arrived are joined.

        In a consumer group, a batch counts as processed when you request the next one. To collect several
        batches, pass `commit="manual"`, and call `commit` after you have written them.

        Yields:
            A `RecordBatch` with records from one partition, in offset order.

        Example:
            ```python
            values = []
            with client.consumer("orders", stop="end") as consumer:
                for batch in consumer.batches():
                    values.extend(batch.values)
            print(values)
            ```

            ```text
            [b'placed', b'paid', b'sent']
            ```
        """
        self._begin_loop()
        while True:
            self._check()
            batch = self._read_or_put_back(self._inner._next_batch)  # noqa: SLF001 - its asyncio counterpart
            if batch is None:
                return
            yield batch

    def read_all(self) -> ArrowRecords:
        """Read all remaining records up to `stop` into memory, in Arrow format.

        Requires the `arrow` extra. If reading fails partway, call it again: it resumes, and the result
        includes the records read before the error.

        In a consumer group, pass `commit="manual"`, write the records, and then call `commit`. If other
        members are running, the result has only the records that this member has read.

        Returns:
            The records, ready for a data frame: `polars.DataFrame(consumer.read_all())`.

        Raises:
            InvalidConfig: The consumer has no `stop`, commits automatically, or has a deserializer.
            ImportError: The `arrow` extra is not installed.
        """
        self._check()
        inner = self._inner

        async def keeping() -> ArrowRecords:
            # If an interrupt comes too late to cancel the call, the next call returns these records.
            inner._collected = records = await inner.read_all()  # noqa: SLF001 - its asyncio counterpart
            return records

        records = self._read_with_callbacks(keeping)
        inner._collected = None  # noqa: SLF001 - likewise
        return records

    def poll(
        self, max_records: int | None = None, timeout: Duration | None = 1.0, *, min_records: int = 1
    ) -> list[Record[K, V]]:
        """Wait for records and return those that are ready.

        In a consumer group, calling `poll` marks the records from the previous call as processed.

        Args:
            max_records: Maximum records to return. None means 500, or `min_records` if that is larger.
            timeout: Seconds to wait for `min_records` records. None means the client's timeout.
            min_records: The number of records to wait for. Records collected while waiting are not committed
                and do not count toward `buffer_bytes`.

        Returns:
            The records. There may be fewer than `min_records` after a timeout, at `stop`, or next to an
            error, a gap in the log or a growth of the topic. The list is empty if nothing arrives in time.
            Once `finished` is true, an empty list is returned immediately.

        Raises:
            ValueError: `min_records` is less than 1 or greater than `max_records`.
            DeserializationError: A record cannot be deserialized, and `on_bad_record` is `"raise"`.
            ClientClosed: The consumer is closed.

        Note:
            Interrupting the call, for example with Ctrl-C, loses no records.

        Example:
            ```python
            with client.consumer("orders") as consumer:
                records = consumer.poll(min_records=3, timeout=10)
            print([record.value for record in records])
            ```

            ```text
            [b'placed', b'paid', b'sent']
            ```
        """
        self._check()
        connection = self._inner._connection  # noqa: SLF001 - its asyncio counterpart
        deadline = cache(partial(connection.deadline, timeout))  # the poll begins again after each callback
        return self._read_or_put_back(
            lambda: self._inner.poll(max_records, connection.left_s(deadline()), min_records=min_records)
        )

    @property
    def finished(self) -> bool:
        """Whether all records up to `stop` have been returned. Always False without `stop`.

        In a consumer group, the whole group must have read up to `stop`.
        """
        self._check()
        return self._thread.call(lambda: self._inner.finished)

    @property
    def records_skipped(self) -> int:
        """The number of records that retention deleted before this consumer could read them."""
        return self._inner.records_skipped

    def commit(
        self,
        what: Record[Any, Any] | Mapping[TopicPartition, int] | None = None,
        *,
        timeout: Duration | None = None,
    ) -> None:
        """Commit the group's offsets and wait until they are durable.

        Only a consumer with a `group` can commit.

        Args:
            what: What to commit. None commits all records returned so far. A `Record` commits that record and
                the earlier ones in its partition. A mapping gives the next offset to read for each
                `TopicPartition`.
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            CommitFenced: This consumer no longer reads one of the partitions, or the records are from a
                deleted topic.
            OffsetOutOfRange: An offset is past the end of its partition.
            InvalidConfig: The consumer has no `group`.

        Example:
            ```python
            with client.consumer("orders", group="billing", commit="manual", stop="end") as consumer:
                for record in consumer:
                    print(record.value.decode())
                    consumer.commit(record)
            ```

            ```text
            placed
            paid
            sent
            ```
        """
        self._check()
        self._thread.run(lambda: self._inner.commit(what, timeout=timeout))

    @property
    def assignment(self) -> list[TopicPartition]:
        """The partitions that this consumer currently reads, in sorted order."""
        self._check()
        return self._thread.call(lambda: self._inner.assignment)

    def position(self, topic: str, partition: int) -> int:
        """Return the offset of the next record to read from a partition.

        Args:
            topic: The name of a topic that this consumer reads.
            partition: The partition number.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            InvalidRequest: This consumer does not read the partition.
        """
        self._check()
        return self._thread.call(lambda: self._inner.position(topic, partition))

    def seek(
        self,
        topic: str,
        partition: int,
        *,
        offset: int | None = None,
        timestamp: int | datetime | None = None,
        to: Literal["beginning", "end"] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Move a partition's read position to an offset, a timestamp, or its beginning or end.

        Pass exactly one of `offset`, `timestamp` and `to`. In a consumer group, the new position becomes the
        group's position once it is committed.

        Args:
            topic: The name of a topic that this consumer reads.
            partition: The partition number.
            offset: The offset of the next record to read. If it was deleted, `on_gap` applies. An
                offset past the end raises `OffsetOutOfRange` on the next read; in a consumer group, it means
                the end.
            timestamp: The time to read from, as milliseconds since the Unix epoch (UTC) or a timezone-aware
                datetime. A time after the last record means the end.
            to: `"beginning"` or `"end"`.
            timeout: Seconds to wait for the offset lookup. None means the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            InvalidRequest: This consumer does not read the partition.
        """
        self._check()
        seek = partial(
            self._inner.seek, topic, partition, offset=offset, timestamp=timestamp, to=to, timeout=timeout
        )
        self._thread.run(seek)

    def pause(self, *partitions: TopicPartition) -> None:
        """Stop returning records from partitions until `Consumer.resume` is called.

        Paused partitions keep their positions, and other partitions are unaffected. In a consumer group, a
        pause ends when the consumer loses the partition, and partitions that are not currently assigned to it
        are ignored.

        Args:
            *partitions: The partitions to pause. With no arguments, all currently assigned partitions.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            InvalidRequest: The consumer has no `group` and does not read the partition.
        """
        self._check()
        self._thread.call(lambda: self._inner.pause(*partitions))

    def resume(self, *partitions: TopicPartition) -> None:
        """Resume reading from paused partitions.

        Args:
            *partitions: The partitions to resume. With no arguments, all of them.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownPartition: The topic has no such partition.
            InvalidRequest: The consumer has no `group` and does not read the partition.
        """
        self._check()
        self._thread.call(lambda: self._inner.resume(*partitions))

    @property
    def paused(self) -> list[TopicPartition]:
        """The partitions that are currently paused, in sorted order."""
        self._check()
        return self._thread.call(lambda: self._inner.paused)

    def close(self, timeout: Duration | None = None) -> None:
        """Close the consumer and stop its background work.

        A consumer with a `group` first commits its processed records (with `commit="auto"`) and leaves the
        group. A second call only waits for the first to finish.

        Args:
            timeout: Maximum seconds to wait. None means about two seconds, or about seven with a `group`.
        """
        self._end(lambda: self._inner.close(timeout))


def _first_offsets(taken: list[Record[Any, Any]] | RecordBatch[Any, Any]) -> dict[tuple[str, int], int]:
    if isinstance(taken, RecordBatch):
        return {(taken.topic, taken.partition): taken.offsets[0]}
    return {(each.topic, each.partition): each.offset for each in reversed(taken)}
