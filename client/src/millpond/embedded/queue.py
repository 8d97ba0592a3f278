"""The embedded queue, which `millpond.embedded.open` returns: the methods that users call.

`Queue` checks arguments and hands each call on: to `_writer`, `_reader`, `scheduled`, `work_queues` or
`single_messages`. `_store` owns the directory and its logs.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, tzinfo
from pathlib import Path
from types import TracebackType
from typing import Any, Literal, Self, TypeVar, overload

from millpond._core.consumer.arrow import ArrowRecords
from millpond._core.consumer.record_batch import Reading
from millpond._core.consumer.subscription import Stop
from millpond._core.option_names import with_checked_options
from millpond._core.priorities import Priorities, weights_of
from millpond._core.queue_messages import (
    Cancellation,
    MessageState,
    MessageStatus,
    ScheduledMessage,
    checked_key,
    checked_wait,
)
from millpond._core.schedule_times import when_of
from millpond._core.tables.keys.coding import Coding
from millpond._core.tables.keys.entries import check_lazy_options
from millpond._core.tables.stored_values import value_serdes
from millpond._runner.polling import check_on_bad_record
from millpond._serde.serdes import Deserializer, Key, Serializer, Value, table_key_deserializer
from millpond.embedded._consumer import Consumer
from millpond.embedded._places import TOPIC
from millpond.embedded._reader import Reader
from millpond.embedded._store import Store
from millpond.embedded._writer import Writer
from millpond.embedded.columns import Pair
from millpond.embedded.lazy_table import LazyTable
from millpond.embedded.partition import RawRecord
from millpond.embedded.scheduled import Scheduler
from millpond.embedded.sending import HeadersLike, at_once, later
from millpond.embedded.single_messages import Filter, SingleMessages, WorkCounts
from millpond.embedded.stats import QueueStats
from millpond.embedded.table import Table
from millpond.embedded.worker import Worker, check_options
from millpond.wire.companions import Priority
from millpond.wire.durations import Duration, Retries, in_seconds, waits_of
from millpond.wire.errors import (
    InvalidConfig,
)
from millpond.wire.fair import checked_fair
from millpond.wire.names import check_group_name
from millpond.wire.partitioner import partition_for
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.storage.files import Files

T = TypeVar("T")


class Queue:
    """An open embedded queue, returned by `millpond.embedded.open`.

    Close it after use, or use it in a `with` block.

    All methods can be called from any thread and from signal handlers. A call that is interrupted by Ctrl-C
    still completes in the background, so its record may be written. Methods raise `ClientClosed` after
    `close`, and `ForkedClient` in a forked child process.
    """

    def __init__(
        self,
        files: Files,
        path: Path,
        partitions: int | None,
        config: TopicConfig,
        letters_ms: float | None = None,
        *,
        _is_of_app: bool = False,
    ) -> None:
        self.path = path
        self._store = Store(files, path, partitions, config, letters_ms, is_of_app=_is_of_app)
        self._writer = Writer(self._store)
        self._reader = Reader(self._store)
        self._messages = SingleMessages(self._store.work)
        self._run = self._store.shield.run

    # --- producing ------------------------------------------------------------------------------------

    def produce(
        self,
        key: bytes | None,
        value: bytes | None,
        *,
        priority: Priority | None = None,
        ttl: Duration | None = None,
        headers: HeadersLike | None = None,
    ) -> tuple[int, int]:
        """Append one record to the queue.

        The record is on disk when this returns, unless the queue was opened with `flush="interval"`.
        Concurrent calls from several threads share disk syncs.

        Args:
            key: The record's key. Records with the same key go to the same partition, in order. With None,
                the record can go to any partition.
            value: The record's value. None writes a tombstone.
            priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`. None means `"normal"`.
                Every other priority has one separate partition.
            ttl: Seconds after which workers no longer process the message. None means no expiry.
            headers: Header names with `bytes` values, as a mapping or as pairs.

        Returns:
            The record's `(partition, offset)`.

        Raises:
            TypeError: A key or value is not `bytes` or None.
            RecordTooLarge: A record exceeds the queue's `record_bytes_max`.
            InvalidRecord: The queue is compacted and a record has no key.
            InvalidConfig: The queue is compacted and the priority is not `"normal"`.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            DeliveryTimeout: The disk sync took too long. Its `outcome` says whether the write may have
                succeeded.
            CorruptBatch: The partition is corrupt and rejects writes.
        """
        if priority is None and ttl is None and headers is None:
            return self._run(self._writer.produce, key, value)
        return self.produce_many([(key, value)], priority=priority, ttl=ttl, headers=headers)[0]

    def partition_of(self, key: bytes) -> int:
        """Return the partition that a key maps to.

        Args:
            key: A record key.

        Returns:
            The partition number, which you can pass in the `partitions` of `Queue.consume`.

        Raises:
            TypeError: The key is not `bytes`.
        """
        if not isinstance(key, bytes):
            raise TypeError(f"key must be bytes, not {type(key).__name__}")
        return partition_for(key, len(self._store.data))

    def produce_many(
        self,
        pairs: Iterable[Pair],
        *,
        priority: Priority | None = None,
        ttl: Duration | None = None,
        headers: HeadersLike | None = None,
    ) -> list[tuple[int, int]]:
        """Append several records with a single disk sync.

        All records are held in memory during the call. The records for each partition are appended
        atomically. Records without a key all go to one partition, in order. The options apply to every
        record.

        If any record is invalid or any target partition rejects writes, nothing is written.

        Args:
            pairs: The records, as `(key, value)` tuples of `bytes` or None.
            priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`. None means `"normal"`.
                Every other priority has one separate partition.
            ttl: Seconds after which workers no longer process the messages. None means no expiry.
            headers: Headers for every record, as a mapping or as pairs of names and `bytes` values.

        Returns:
            Each record's `(partition, offset)`, in input order.

        Raises:
            PartialDelivery: Only some partitions were written. Its `result` has None at the indexes in
                `failed`.
            TypeError: A key or value is not `bytes` or None.
            RecordTooLarge: A record exceeds the queue's `record_bytes_max`.
            InvalidRecord: The queue is compacted and a record has no key.
            InvalidConfig: The queue is compacted and the priority is not `"normal"`.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            DeliveryTimeout: The disk sync took too long. Its `outcome` says whether the write may have
                succeeded.
            CorruptBatch: The partition is corrupt and rejects writes.
        """
        # Consumed in the caller's thread, since the iterable may use this queue itself.
        taken = list(pairs)
        return self._run(self._writer.produce_many, taken, at_once(priority, ttl, headers))

    def schedule(
        self,
        key: bytes | None,
        value: bytes | None,
        *,
        delay: Duration | None = None,
        at: int | datetime | None = None,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str | tzinfo = "UTC",
        id: str | None = None,  # noqa: A002 - as on a cluster
        priority: Priority | None = None,
        ttl: Duration | None = None,
        headers: HeadersLike | None = None,
    ) -> None:
        """Schedule a record to be added to the queue later, exactly once.

        Pass exactly one of `delay`, `at`, `cron` and `every`. When this returns, the scheduled record is as
        durable as a produced one.

        Once due, the record is added when a reader polls, or when the queue is opened, backed up or closed.
        Until then it uses about 300 bytes of memory.

        Args:
            key: The record's key. Records with the same key go to the same partition, in order. With None,
                the record can go to any partition.
            value: The record's value. None writes a tombstone.
            delay: Seconds from now until the record is due.
            at: When the record is due, as a timezone-aware `datetime` or in milliseconds since the Unix
                epoch. A time in the past means now.
            cron: A five-field cron expression, or a name such as `"@daily"`. The record repeats until it is
                cancelled, and missed runs are replaced by a single run. Requires `id`.
            every: Like `cron`, but repeats at every multiple of this many seconds (at least 1) since the Unix
                epoch. Requires `id`.
            timezone: The time zone for `cron`, as a name or a `ZoneInfo`.
            id: A name of up to 200 bytes, for `Queue.cancel` and `Queue.find_scheduled`. An existing
                scheduled record with this ID is replaced.
            priority: `"critical"`, `"high"`, `"normal"`, `"low"` or `"background"`. None means `"normal"`.
                Every other priority has one separate partition.
            ttl: Seconds after which workers no longer process the message, counted from when it is due. None
                means no expiry.
            headers: Header names with `bytes` values, as a mapping or as pairs.

        Raises:
            TypeError: The key or value is not `bytes` or None, the call does not have exactly one of `delay`,
                `at`, `cron` and `every`, or a recurring record has no `id`.
            ValueError: A time or the `id` is invalid, or the record would be due in more than ten years.
            InvalidRequest: The cron expression or time zone is invalid.
            RecordTooLarge: A record exceeds the queue's `record_bytes_max`.
            InvalidRecord: The queue is compacted and a record has no key.
            InvalidConfig: The queue is compacted and the priority is not `"normal"`.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            DeliveryTimeout: The disk sync took too long. Its `outcome` says whether the write may have
                succeeded.
            CorruptBatch: The partition is corrupt and rejects writes.
        """
        when = when_of(delay=delay, at=at, cron=cron, every=every, timezone=timezone, ttl=ttl)
        # Produce a run that is due first, so that declaring the schedule again does not replace that run.
        if when.cron:
            self._with_scheduler(Scheduler.produce_due)
        self._run(self._writer.produce_many, [(key, value)], later(when, id, priority, headers))

    def cancel(self, id: str, *, if_version: str | None = None) -> bool:  # noqa: A002 - as on a cluster
        """Cancel a scheduled record.

        Args:
            id: The ID that was passed to `Queue.schedule`.
            if_version: Cancel it only if it still has this `ScheduledMessage.version`.

        Returns:
            True if the record was cancelled. False if there is no such record, or it is too late to cancel
            it.
        """
        return bool(self._with_scheduler(lambda scheduler: scheduler.cancel([id], if_version)))

    def find_scheduled(self, id: str) -> ScheduledMessage | None:  # noqa: A002 - as on a cluster
        """Look up a scheduled record.

        Args:
            id: The ID that was passed to `Queue.schedule`.

        Returns:
            The scheduled record, or None if it does not exist or has already been added to the queue.
        """
        return self._with_scheduler(lambda scheduler: scheduler.find(id))

    def list_scheduled(self, *, limit: int = 100, values: bool = False) -> list[ScheduledMessage]:
        """List the scheduled records that are due soonest.

        Args:
            limit: The maximum number of records to return.
            values: Include each record's value and headers.

        Raises:
            InvalidConfig: `limit` is less than 1.
        """
        if limit < 1:
            raise InvalidConfig(key="limit", reason=f"must be at least 1, not {limit}")
        found = self._with_scheduler(lambda scheduler: scheduler.first(limit))
        return found if values else [replace(each, value=None, headers={}) for each in found]

    def _with_scheduler(self, function: Callable[[Scheduler], T]) -> T:
        """Call a function with the scheduler, after taking in what other processes have scheduled."""

        def call() -> T:
            with self._store.tracked_call():
                self._store.intake.take_in(waits=True)
                try:
                    return function(self._store.intake.scheduler)
                finally:
                    # The scheduler may have produced records.
                    self._store.arrivals.notify()

        return self._run(call)

    # --- consuming ------------------------------------------------------------------------------------

    @with_checked_options
    def consume(
        self,
        group: str,
        *,
        partitions: Sequence[int] | None = None,
        timeout: Duration | None = None,
        stop: Stop | None = None,
        on_gap: Literal["warn", "raise"] = "raise",
    ) -> Consumer:
        """Read records as a log, starting at a group's last committed offsets.

        Records arrive in order within each partition. A new group starts at the beginning. Reading does not
        commit, so call `Queue.commit` after processing.

        After the last record, the consumer waits for more. Iteration ends at `timeout` or `stop`, or when the
        queue is closed.

        Args:
            group: The name under which offsets are committed.
            partitions: The partitions to read. None means all, and the messages of all priorities. Consumers
                in the same group must use different partitions, or they receive the same records.
            timeout: End the iteration after this many seconds without a record. None waits indefinitely.
            stop: `"end"` ends the iteration after the records that exist now. An offset or a `datetime` can
                end each partition earlier: before that offset, or before its first record at or after that
                time.
            on_gap: What to do if retention has deleted records before the group read them. `"warn"` skips
                them.

        Returns:
            A consumer to iterate over or poll.

        Raises:
            InvalidGroupName: The group name is invalid.
            UnknownPartition: A partition in `partitions` does not exist.
            OffsetOutOfRange: Unread records were deleted. Raised during iteration.
            StorageFailed: The disk cannot be read. Raised during iteration.
            CorruptBatch: A partition is corrupt. This is logged immediately, and raised during iteration once
                the other partitions have no more records.
        """
        return self._reader.consume(group, partitions, timeout, stop, on_gap)

    def read_all(self, *, stop: Stop = "end") -> ArrowRecords:
        """Read the queue from the beginning into memory, as Arrow data.

        Requires the `arrow` extra.

        Args:
            stop: `"end"` reads all records that exist now. An offset ends each partition before that offset.
                A `datetime` selects the records stamped before it.

        Returns:
            The records, ready for a data frame: `polars.DataFrame(queue.read_all())`.

        Raises:
            CorruptBatch: A partition is corrupt.
            StorageFailed: The disk cannot be read.
        """
        return self._reader.read_all(stop)

    def commit(self, group: str, record: RawRecord | list[RawRecord]) -> None:
        """Mark a record, and all earlier records in its partition, as processed by a group.

        When this returns, the commit is as durable as a produced record. If that is too slow, commit less
        often. Committing an earlier record rewinds the group.

        Args:
            group: The name of the consumer group.
            record: A record, or a list such as the result of `Consumer.poll`. For a list, the last record of
                each partition is committed, one partition at a time.

        Raises:
            InvalidGroupName: The group name is invalid.
            UnknownPartition: The record's partition does not exist.
            InvalidRecord: The record is not in this queue.
            StorageFull: The disk is full. Nothing was written.
            StorageFailed: The disk failed. Its `outcome` says whether the write may have succeeded.
            DeliveryTimeout: The disk sync took too long. Its `outcome` says whether the write may have
                succeeded.
            CorruptBatch: The log of committed offsets is corrupt.
        """
        check_group_name(group)
        records = record if isinstance(record, list) else [record]
        for last in {(it.topic, it.partition): it for it in records}.values():
            self._run(self._reader.commit, group, last)

    @overload
    def table(
        self,
        *,
        lazy: Literal[False] = False,
        key_serializer: Serializer[Key] | None = None,
        value_serializer: Serializer[Value] | None = None,
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
        on_change: Callable[[Key, Value | None], object] | None = None,
    ) -> Table[Key, Value]: ...

    @overload
    def table(
        self,
        *,
        lazy: Literal[True],
        key_serializer: Serializer[Key] | None = None,
        value_serializer: Serializer[Value] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
    ) -> LazyTable[Key, Value]: ...

    @with_checked_options
    def table(
        self,
        *,
        lazy: bool = False,
        key_serializer: Serializer[Key] | None = None,
        value_serializer: Serializer[Value] | None = None,
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
        on_change: Callable[[Key, Value | None], object] | None = None,
    ) -> Table[Key, Value] | LazyTable[Key, Value]:
        """Open a dictionary-like view of the latest value for each key.

        The table stays up to date until it is closed. The queue must be compacted, as with
        `{"cleanup_policy": "compact"}` in its `config`. Otherwise it would lose keys over time or grow
        without limit.

        Args:
            lazy: Return a `LazyTable`, which keeps values on disk instead of loading them. Requires
                `{"key_index": "true"}` in the queue's `config`.
            key_serializer: Converts keys to bytes: a type such as `str` or a dataclass, a function, or a
                `Serde`. Without one, keys must be `bytes`.
            value_serializer: Converts values to bytes: a type such as `dict` or a dataclass, a function, or a
                `Serde`. Without one, values must be `bytes`.
            key_deserializer: Converts keys from bytes: a type such as `str` or a dataclass, a function, or a
                `Serde`. By default, `key_serializer` does that, unless it is a function. Not supported with
                `lazy`.
            value_deserializer: Converts values from bytes: a type such as `dict` or a dataclass, a function,
                or a `Serde`. Without one, values are `bytes`.
            on_change: A plain function that is called with the key and value of each later change, on the
                table's background thread. The value is None if the key was deleted. Not supported with
                `lazy`.

        Raises:
            InvalidConfig: The queue is not compacted, `lazy` is set without a key index, or `on_change` is an
                `async` function.
        """
        if self._store.config.cleanup_policy == "delete":
            raise InvalidConfig(key="cleanup_policy", reason="must be 'compact' or 'both' for a table")
        if lazy:
            check_lazy_options(key_deserializer=key_deserializer, on_change=on_change)
            return self._lazy_table(Coding(TOPIC, key_serializer, value_serializer, value_deserializer))
        value_serializer, value_deserializer = value_serdes(value_serializer, value_deserializer)
        return Table(
            self._store.data,
            self._store.arrivals,
            self._store.take_in_spooled,
            self.produce,
            on_change,
            reading=Reading.of(table_key_deserializer(key_serializer, key_deserializer), value_deserializer),
            key_serializer=key_serializer,
            value_serializer=value_serializer,
        )

    def _lazy_table(self, coding: Coding[Key, Value]) -> LazyTable[Key, Value]:
        if self._store.keys is None:
            raise InvalidConfig(key="key_index", reason="must be 'true' for a lazy table")
        return LazyTable(
            self._store.keys,
            coding,
            lambda call: self._run(self._store.call_after_intake, call),
            look=lambda: self._run(self._store.take_in_spooled),
            arrivals=self._store.arrivals,
            record_bytes_max=self._store.config.record_bytes_max,
        )

    # --- working --------------------------------------------------------------------------------------

    @with_checked_options
    def worker(
        self,
        group: str,
        concurrency: int = 1,
        retries: Retries | None = None,
        time_limit: Duration | None = None,
        *,
        priorities: Priorities | None = None,
        rate: float | None = None,
        fair: str | None = None,
        on_bad_record: Literal["deliver", "reject"] = "reject",
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
    ) -> Worker[Key, Value]:
        """Create a worker that receives messages and settles each one individually.

        All workers in a group share the queue's messages, starting from the beginning of the queue.

        After a crash, each message that was being processed counts as one failed attempt. To wait until an
        acknowledgement is durable, call `message.ack().result()`.

        Args:
            group: The name of the worker group.
            concurrency: The number of threads in which `Worker.run` calls the handler, from 1 to 1,000.
            retries: Seconds to wait before each retry of a failed message. After the last retry, the message
                becomes a dead letter. None means 5 s, 15 s, 1 min, 5 min, 15 min and then hourly, for half a
                day in total. A number, such as 3, uses that many of these delays.
            time_limit: Seconds that a handler may spend on one message before the attempt fails. None means
                no limit.
            priorities: One or more priority names, to receive only those priorities. A mapping such as
                `{"high": 3, "low": 1}` receives them in that proportion.
            rate: The maximum messages per second for all workers in the group combined. None means no limit.
            fair: `"key"` delivers waiting messages round-robin by key, and `"header:NAME"` by the value of
                that header.
            on_bad_record: What `Worker.poll` and iteration do with a message that cannot be deserialized.
                `"deliver"` returns it as bytes with `error` set, and acknowledging it without checking
                `error` dead-letters it. `"reject"` dead-letters it without returning it, as `Worker.run`
                always does.
            key_deserializer: Converts keys from bytes: a type such as `str` or a dataclass, a function, or a
                `Serde`. Without one, keys are `bytes`.
            value_deserializer: Converts values from bytes: a type such as `dict` or a dataclass, a function,
                or a `Serde`. Without one, values are `bytes`.

        Raises:
            InvalidGroupName: The group name is invalid.
            InvalidConfig: An option is invalid, or the queue is compacted.
            StorageFull: The disk is full.
            StorageFailed: The disk failed.
            DeliveryTimeout: A disk sync took too long.
            CorruptBatch: The log of message outcomes is corrupt.
        """
        check_group_name(group)
        waits = waits_of(retries)
        limit_s = in_seconds(time_limit)
        weights = weights_of(priorities)
        check_options(concurrency, limit_s, rate)
        check_on_bad_record(on_bad_record)
        reading = Reading.of(key_deserializer, value_deserializer, deliver_bad=True)

        def make() -> Worker[Any, Any]:
            with self._store.tracked_call():
                return self._store.work.worker(
                    group,
                    concurrency=concurrency,
                    retries=waits,
                    time_limit=limit_s,
                    weights=weights,
                    rate=rate or 0.0,
                    fair=checked_fair(fair),
                    reading=reading,
                    rejects_bad=on_bad_record == "reject",
                )

        return self._run(make)

    def _lane_worker(
        self,
        group: str,
        concurrency: int,
        retries: Sequence[float],
        *,
        rate: float | None,
        fair: str | None,
        handlers: int,
    ) -> Worker[Any, Any]:
        """Return a worker for the jobs of tasks, which at first holds messages for only `handlers` handlers.

        A call of `_hold_at_most` would come too late, since the group's thread prefetches at once.
        """
        check_options(concurrency, None, rate)

        def make() -> Worker[Any, Any]:
            with self._store.tracked_call():
                return self._store.work.worker(
                    group,
                    concurrency=concurrency,
                    retries=waits_of(retries),
                    time_limit=None,
                    weights=weights_of(None),
                    rate=rate or 0.0,
                    fair=checked_fair(fair),
                    reading=Reading.of(None, None, deliver_bad=True),
                    handlers=handlers,
                )

        return self._run(make)

    def find_message(self, group: str, *, key: bytes) -> MessageStatus | None:
        """Find a message by key and return its state in a group.

        The search covers all priorities and the dead letters. If several messages have the key, the newest
        one in each partition is considered, and an unsettled message is preferred.

        Args:
            group: The name of the worker group.
            key: The message's key.

        Returns:
            The message and its state, or None if no message has the key.
        """
        return self._run(self._with_messages, self._messages.find, group, checked_key(key))

    def _retry_now(self, group: str, key: bytes) -> None:
        self._run(self._with_messages, self._messages.retry_now, group, key)

    def cancel_message(self, group: str, *, key: bytes, wait: Duration = 2.0) -> Cancellation | None:
        """Cancel a message by key, for one group.

        This cancels the message that `Queue.find_message` returns. If no handler has started it, none ever
        will. If a handler is running, `message.is_cancelled` becomes true, an `async` handler is cancelled,
        and a pool process is killed.

        Args:
            group: The name of the worker group.
            key: The message's key.
            wait: Seconds to wait for a running handler to stop.

        Returns:
            The result of the cancellation, or None if no message has the key.
        """
        cancel = self._messages.cancel
        return self._run(self._with_messages, cancel, group, checked_key(key), checked_wait(wait))

    def redrive(
        self,
        group: str,
        *,
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as on a cluster
        dry_run: bool = False,
    ) -> int:
        """Redeliver a group's dead letters to its workers.

        Without filters, all of the group's dead letters are redriven. Redriven messages have normal priority,
        and other groups do not receive them.

        Args:
            group: The name of the worker group.
            since: Select only messages dead-lettered at or after this time, given as a timezone-aware
                `datetime` or in milliseconds since the Unix epoch.
            reason: Select only messages whose failure reason contains this string.
            keys: Select only messages with one of these keys.
            limit: The maximum number of messages to select. None means no limit.
            id: Select only the message with this ID, such as `"queue-0-17"`.
            dry_run: Count the messages without redriving them.

        Returns:
            The number of messages redriven, or that would be with `dry_run`.

        Raises:
            UnknownGroup: The group has never had a worker.
            InvalidConfig: A filter is invalid.
        """
        wanted = Filter.of(since, reason, limit, id, keys=keys)
        return self._run(self._with_messages, self._messages.redrive_all, group, wanted, dry_run)

    def _redrive_newest(self, group: str, key: bytes) -> None:
        """Redrive the message that `find_message` returns, without reading the other dead letters."""
        self._run(self._with_messages, self._messages.redrive_newest, group, key)

    def purge(
        self,
        group: str,
        *,
        state: MessageState | None = None,
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as on a cluster
        dry_run: bool = False,
    ) -> int:
        """Discard a group's messages without processing them.

        Other groups still receive the messages. A purged dead letter may stay on disk until all earlier dead
        letters are gone or its retention period ends.

        Args:
            group: The name of the worker group.
            state: Select only messages that are `"ready"`, `"leased"`, `"waiting"` or `"dead"`. None selects
                all except dead letters.
            since: Select only messages written or dead-lettered at or after this time, given as a
                timezone-aware `datetime` or in milliseconds since the Unix epoch.
            reason: Select only messages whose latest failure reason contains this string.
            keys: Select only messages with one of these keys.
            limit: The maximum number of messages to select. None means no limit.
            id: Select only the message with this ID, such as `"queue-0-17"`.
            dry_run: Count the messages without discarding them.

        Returns:
            The number of messages discarded, or that would be with `dry_run`.

        Raises:
            UnknownGroup: The group has never had a worker.
            InvalidConfig: The state or a filter is invalid.
        """
        wanted = Filter.of(since, reason, limit, id, keys=keys)
        return self._run(self._with_messages, self._messages.purge, group, state, wanted, dry_run)

    def describe(self, group: str, *, keys: Iterable[bytes] | None = None) -> WorkCounts:
        """Count a group's messages by state.

        Args:
            group: The name of the worker group. If it has never had a worker, the counts show what its first
                worker will receive.
            keys: Count only messages with one of these keys. `expired` still counts all keys.
        """
        wanted = Filter.of(None, None, None, keys=keys)
        return self._run(self._with_messages, self._messages.count, group, wanted)

    def peek(
        self,
        group: str,
        *,
        state: MessageState = "ready",
        since: int | datetime | None = None,
        reason: str | None = None,
        keys: Iterable[bytes] | None = None,
        limit: int = 100,
        after: Mapping[TopicPartition, int] | None = None,
    ) -> list[MessageStatus]:
        """List a group's messages in one state, without leasing them.

        Args:
            group: The name of the worker group.
            state: `"ready"`, `"leased"`, `"waiting"` or `"dead"`.
            since: Select only messages written or dead-lettered at or after this time, given as a
                timezone-aware `datetime` or in milliseconds since the Unix epoch.
            reason: Select only messages whose latest failure reason contains this string.
            keys: Select only messages with one of these keys.
            limit: The maximum number of messages to return, across all partitions.
            after: The offset at which to start in each partition. To get the next page, pass the offset after
                each partition's last result.

        Returns:
            The first matching messages of each partition, sorted by timestamp.

        Raises:
            InvalidConfig: The state is invalid, or `limit` is less than 1.
        """
        return self._run(
            self._with_messages,
            self._messages.peek,
            group,
            state,
            Filter.of(since, reason, limit, keys=keys),
            after or {},
        )

    def _with_messages(self, function: Callable[..., T], group: str, *given: object) -> T:
        check_group_name(group)
        with self._store.tracked_call():
            self._store.intake.take_in(waits=True)
            return function(group, *given)

    def dead_letters(self) -> Iterator[RawRecord]:
        """Iterate over the dead letters of all groups, oldest first.

        Dead letters that were purged, cancelled, or processed after a redrive are omitted.

        Yields:
            Each dead letter. Its headers contain the group and the failure reason (`millpond-dead-reason`).
        """
        offset = 0
        while records := self._run(self._dead_letters, offset):
            yield from records
            offset = records[-1].offset + 1

    def _dead_letters(self, offset: int) -> list[RawRecord]:
        with self._store.tracked_call():
            return self._store.work.dead_letters(offset)

    # --- statistics -----------------------------------------------------------------------------------

    def stats(self) -> QueueStats:
        """Return each partition's size and share of the records, and each consumer group's lag."""
        return self._run(self._reader.stats)

    def backup(self, to: str | os.PathLike[str]) -> None:
        """Copy the queue and its groups to another directory while it is in use.

        Records produced during the backup are not included. The copy is itself a queue: to restore it, open
        it or move it to the original location.

        Later backups to the same directory are incremental, and if one fails, the copy remains usable. A
        compacted queue needs a new directory for each backup.

        Args:
            to: The destination directory. It must be outside the queue's directory.

        Raises:
            NotADataDirectory: `to` contains other data, or a copy that has been used since the last backup.
            DirectoryInUse: The destination is open in this or another process.
            InvalidConfig: `to` is inside the queue, or the queue is compacted and `to` already has a copy.
            CorruptBatch: A partition is corrupt.
            StorageFull: The disk is full.
            StorageFailed: The disk failed.
        """
        self._run(self._store.backup, Path(to).absolute())

    # --- closing --------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the queue and release its directory.

        Waits for running calls and makes all records durable. Iterators returned by `Queue.consume` end.
        Closing again does nothing.

        Raises:
            OperationTimeout: A running call did not finish. The directory stays locked, and you can call
                `close` again.
            StorageFailed: The final disk sync failed or, with `flush="interval"`, an earlier one did. The
                directory is still released.
        """
        self._store.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
