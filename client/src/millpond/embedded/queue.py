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
from millpond._core.keys.coding import Coding
from millpond._core.keys.entries import check_lazy_options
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
from millpond._core.serdes import Deserializer, Key, Serializer, Value, table_key_deserializer
from millpond._runner.polling import check_on_bad_record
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
from millpond.wire.record import TopicPartition
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.storage.files import Files

T = TypeVar("T")


class Queue:
    """An open queue, made by `millpond.embedded.open`. Close it after use, or use it in a `with` block.

    All methods can be called from any thread, and from signal handlers. If Ctrl-C interrupts a call, the call
    still completes in the background, so its record may be written. Methods raise ClientClosed after `close`,
    and ForkedClient in a forked child process.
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
        """Append one record and return its (partition, offset).

        The record is on disk when this returns, unless the queue flushes at intervals. Records with the same
        key go to the same partition, in order; a record without a key can go to any. A value of None is a
        tombstone. Calls from several threads share syncs to disk.

        priority: "critical", "high", "normal", "low" or "background". Each but "normal" has one partition of
            its own, which workers take from and `consume` does not read.
        ttl: seconds after which workers no longer handle the message.
        headers: names with bytes.

        Raises TypeError for anything but bytes or None, RecordTooLarge, StorageFull (nothing was written),
        StorageFailed or DeliveryTimeout (see `.outcome`), and CorruptBatch if the partition is damaged and
        accepts no more records.
        """
        if priority is None and ttl is None and headers is None:
            return self._run(self._writer.produce, key, value)
        return self.produce_many([(key, value)], priority=priority, ttl=ttl, headers=headers)[0]

    def partition_of(self, key: bytes) -> int:
        """Return the partition that records with this key go to, for `consume(partitions=…)`."""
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
        """Append (key, value) records with one sync, and return their (partition, offset) in order.

        All records are held in memory. Those of one partition are appended together or not at all. Records
        without a key go to one partition, in order. `priority` and `ttl` are as in `produce`, for all.

        Raises the errors of `produce`, with nothing written, if a record is invalid or a partition accepts
        none. Raises PartialDelivery if only some partitions were written; its `result` is None at the indexes
        in `failed`.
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
        """Schedule a record to be added later, exactly once. It is as durable as after `produce`.

        delay: seconds from now.
        at: a time, as an aware datetime or in ms since 1970; a past time means now.
        cron, timezone, every: repeat the record, as `millpond.Producer.schedule` does. Give one of `delay`,
            `at`, `cron` and `every`.
        id: replaces the scheduled record with this id, and lets `cancel` take it back.
        priority, ttl, headers: as in `produce`. The time to live begins when the record is due.

        Raises ValueError for times that make no sense, and the errors of `produce`.

        Once due, the record is added when a reader polls, or the queue is opened, backed up or closed. Until
        then it takes about 300 bytes of memory.
        """
        when = when_of(delay=delay, at=at, cron=cron, every=every, timezone=timezone, ttl=ttl)
        # Produce a run that is due first, so that declaring the schedule again does not replace that run.
        if when.cron:
            self._with_scheduler(Scheduler.produce_due)
        self._run(self._writer.produce_many, [(key, value)], later(when, id, priority, headers))

    def cancel(self, id: str) -> bool:  # noqa: A002 - as on a cluster
        """Take back the scheduled record with this id. Returns False if there is none, or it is too late."""
        return self._with_scheduler(lambda scheduler: scheduler.cancel(id))

    def find_scheduled(self, id: str) -> ScheduledMessage | None:  # noqa: A002 - as on a cluster
        """Return the scheduled record with this id; None if there is none, or it is in the queue by now."""
        return self._with_scheduler(lambda scheduler: scheduler.find(id))

    def list_scheduled(self, *, limit: int = 100, values: bool = False) -> list[ScheduledMessage]:
        """List the scheduled records that are due first. `values` includes their values and headers."""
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

    def consume(
        self,
        group: str,
        *,
        partitions: Sequence[int] | None = None,
        timeout: Duration | None = None,
        stop: Stop | None = None,
    ) -> Consumer:
        """Iterate over records from the last committed offset of `group`, in order within each partition.

        A new group starts at the beginning. Iterating does not commit; call `commit`. At the end the iterator
        waits for more records. It ends after `timeout` seconds without one, or when the queue is closed.
        Workers of the same group must use different `partitions`. Records that retention deleted before the
        group read them are skipped, with a warning in the log.

        stop: "end" ends the iteration after the records that are there now. With an offset or a time, each
            partition ends earlier: before that offset, or before its first record from that time on.

        Raises InvalidGroupName and UnknownPartition. While iterating, it raises StorageFailed if the disk
        cannot be read. A damaged partition is logged at once, and its CorruptBatch is raised when the other
        partitions have no more records.
        """
        return self._reader.consume(group, partitions, timeout, stop)

    def read_all(self, *, stop: Stop = "end") -> ArrowRecords:
        """Read the records from the beginning up to `stop` into memory: `polars.DataFrame(queue.read_all())`.

        `stop` is as in `consume`. Raises CorruptBatch and StorageFailed. Needs the extra `arrow`.
        """
        return self._reader.read_all(stop)

    def commit(self, group: str, record: RawRecord | list[RawRecord]) -> None:
        """Commit `record`: `group` has processed it and all records before it in its partition.

        With a list, such as that of `Consumer.poll`, commit its last record of each partition, one by one.

        The commit is as durable as a produced record when this returns. If that is too slow, commit less
        often. Committing an earlier record moves the group back. Raises InvalidGroupName, UnknownPartition,
        InvalidRecord if the record is not in this queue, and the errors of `produce`.
        """
        check_group_name(group)
        last_records = {it.partition: it for it in record}.values() if isinstance(record, list) else (record,)
        for last in last_records:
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
        """Return a dictionary with the latest value of each key, which is kept up to date until it is closed.

        on_change: called with key and value for each later change, in a thread of the table; the value is
            None if the key was deleted.
        lazy: return a `LazyTable` instead, which loads no values. It needs `{"key_index": "true"}`.
        key_serializer, value_serializer, key_deserializer, value_deserializer: as in `millpond.Table`.

        Raises InvalidConfig unless the queue was opened with `{"cleanup_policy": "compact"}`, since otherwise
        the queue would lose keys over time, or grow for ever.
        """
        if self._store.config.cleanup_policy == "delete":
            raise InvalidConfig(key="cleanup_policy", reason="must be 'compact' or 'both' for a table")
        if lazy:
            check_lazy_options(key_deserializer=key_deserializer, on_change=on_change)
            return self._lazy_table(Coding(TOPIC, key_serializer, value_serializer, value_deserializer))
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
        on_bad_record: Literal["deliver", "reject"] = "deliver",
        key_deserializer: Deserializer[Key] | None = None,
        value_deserializer: Deserializer[Value] | None = None,
    ) -> Worker[Key, Value]:
        """Return a worker, which takes and settles messages one by one.

        All workers of a group share the records of the queue, from its beginning on.

        concurrency: the number of threads in which `run` calls the handler.
        retries: seconds before each further attempt of a message that failed; after the last it is a dead
            letter. By default 5 s, 15 s, 1 min, 5 min, 15 min, then hourly, half a day in all. A number, such
            as 3, takes that many of these.
        time_limit: seconds that a handler may take for one message; more is a failure.
        priorities: one name or several take only those; `{"high": 3, "low": 1}` takes them in proportion.
        rate: the most messages per second that all workers of the group get together.
        fair: "key" lets the keys of waiting messages take turns, and "header:NAME" the values of that header.
        key_deserializer, value_deserializer, on_bad_record: as for `millpond.Worker`.

        Raises InvalidGroupName, InvalidConfig (also if the queue is compacted), the errors of an append, and
        CorruptBatch if the log of message outcomes is damaged.

        After a crash, the messages that were being handled count a failure. `message.ack().result()` waits
        until the outcome is durable.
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
        """Return the message with this key and its state for a group, as `Admin.find_message` does."""
        return self._run(self._with_messages, self._messages.find, group, checked_key(key))

    def cancel_message(self, group: str, *, key: bytes, wait: Duration = 2.0) -> Cancellation | None:
        """Cancel the message with this key for a group, as `Admin.cancel_message` does."""
        cancel = self._messages.cancel
        return self._run(self._with_messages, cancel, group, checked_key(key), checked_wait(wait))

    def redrive(
        self,
        group: str,
        *,
        since: int | datetime | None = None,
        reason: str | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as on a cluster
        key: bytes | None = None,
        dry_run: bool = False,
    ) -> int:
        """Deliver a group's dead letters to it again, as `Admin.redrive` does: all, or those that match.

        Returns their number. Without `key`, it raises UnknownGroup if the group has never had a worker.
        Redriven messages have normal priority.
        """
        wanted = Filter.of(since, reason, limit, id)
        if key is None:
            return self._run(self._with_messages, self._messages.redrive_all, group, wanted, dry_run)
        if wanted != Filter():
            raise InvalidConfig(key="key", reason="cannot be combined with since, reason, limit or id")
        return self._run(self._with_messages, self._messages.redrive, group, checked_key(key), dry_run)

    def purge(
        self,
        group: str,
        *,
        state: MessageState | None = None,
        since: int | datetime | None = None,
        reason: str | None = None,
        limit: int | None = None,
        id: str | None = None,  # noqa: A002 - as on a cluster
        dry_run: bool = False,
    ) -> int:
        """Discard a group's messages, as `Admin.purge` does: all but dead letters, or those in one `state`.

        Returns their number. Raises UnknownGroup if the group has never had a worker. A purged dead letter
        may stay on the disk until all letters before it have gone, or its time is over.
        """
        wanted = Filter.of(since, reason, limit, id)
        return self._run(self._with_messages, self._messages.purge, group, state, wanted, dry_run)

    def describe(self, group: str) -> WorkCounts:
        """Count a group's messages by state."""
        return self._run(self._with_messages, self._messages.count, group)

    def peek(
        self,
        group: str,
        *,
        state: MessageState = "ready",
        since: int | datetime | None = None,
        reason: str | None = None,
        limit: int = 100,
        after: Mapping[TopicPartition, int] | None = None,
    ) -> list[MessageStatus]:
        """List a group's messages in one state without taking them, as `Admin.peek` does."""
        return self._run(
            self._with_messages,
            self._messages.peek,
            group,
            state,
            Filter.of(since, reason, limit),
            after or {},
        )

    def _with_messages(self, function: Callable[..., T], group: str, *given: object) -> T:
        check_group_name(group)
        with self._store.tracked_call():
            self._store.intake.take_in(waits=True)
            return function(group, *given)

    def dead_letters(self) -> Iterator[RawRecord]:
        """Iterate over the messages that no worker could handle, the oldest first. Their headers give the
        reason (`millpond-dead-reason`) and the group. Those that were purged, cancelled, or handled after a
        redrive are left out.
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
        """Return the sizes and shares of partitions, and the lag of each group."""
        return self._run(self._reader.stats)

    def backup(self, to: str | os.PathLike[str]) -> None:
        """Copy the queue, with its groups, to the directory `to` while it is in use. Records produced
        meanwhile are left out. The copy is a queue: open it, or put it in the place of a lost one.

        Later calls add what is new to the copy. If one fails, the copy can still be used. A compacted queue
        needs a new directory each time. Raises NotADataDirectory if `to` has something else, or a copy that
        was used since; DirectoryInUse, InvalidConfig, CorruptBatch, StorageFull, StorageFailed.
        """
        self._run(self._store.backup, Path(to).absolute())

    # --- closing --------------------------------------------------------------------------------------

    def close(self) -> None:
        """Wait for running calls, make all records durable, and release the directory. Closing again does
        nothing.

        Iterators of `consume` end. Raises OperationTimeout if a call does not end; the directory then stays
        locked, and `close` can be called again. Raises StorageFailed if the last sync fails or, with
        flush="interval", if an earlier one has failed; the directory is released nevertheless.
        """
        self._store.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
