"""The embedded queue, which `millpond.embedded.open` returns."""

from __future__ import annotations

import logging
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import datetime, tzinfo
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal, Self, TypeVar, overload

from millpond._core.consumer.arrow import ArrowRecords
from millpond._core.consumer.options import checked_stop
from millpond._core.consumer.record_batch import PackedBatch, Reading
from millpond._core.consumer.subscription import Stop
from millpond._core.durations import Duration, Retries, in_seconds, waits_of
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
from millpond._core.serdes import Deserializer, Key, Serializer, Value
from millpond.embedded._places import TOPIC, Places
from millpond.embedded.backup import Source, back_up
from millpond.embedded.columns import Pair, check_record, columns_of, results_of
from millpond.embedded.commits import Commits
from millpond.embedded.keys import Keys
from millpond.embedded.lazy_table import LazyTable
from millpond.embedded.logs import close_logs, open_log_whole
from millpond.embedded.offsets import GroupOffsets
from millpond.embedded.partition import Partition, PendingAppend, RawRecord
from millpond.embedded.retention import needs_of
from millpond.embedded.scheduled import Scheduler
from millpond.embedded.sending import HeadersLike, SendOptions, at_once, later
from millpond.embedded.settings import load_settings
from millpond.embedded.shield import Arrivals, Shield
from millpond.embedded.single_messages import SingleMessages, WorkCounts
from millpond.embedded.spool import POLL_SECONDS, Intake
from millpond.embedded.stats import GroupStats, QueueStats, lag_records, partition_stats, with_shares
from millpond.embedded.stopping import Stops, records_before
from millpond.embedded.table import Table
from millpond.embedded.upkeep import Upkeep
from millpond.embedded.work_queues import PROGRESS, WorkQueues, beside_workers
from millpond.embedded.worker import Worker, check_options
from millpond.wire.batch import encode_batch
from millpond.wire.companions import Priority
from millpond.wire.errors import (
    ClientClosed,
    CorruptBatch,
    InvalidConfig,
    InvalidRecord,
    MillpondError,
    OffsetOutOfRange,
    OperationTimeout,
    StorageFailed,
    StorageFull,
    UnknownPartition,
)
from millpond.wire.fair import checked_fair
from millpond.wire.names import check_group_name
from millpond.wire.partitioner import partition_for
from millpond.wire.record import NO_HEADERS, TopicPartition, mark_consumed
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.inventory import Inventory
from millpond_broker.storage.log import LogOptions
from millpond_broker.storage.options import log_options_of

T = TypeVar("T")


_OFFSETS_TOPIC: Final = "__offsets"
_OFFSETS_SEGMENT_BYTES: Final = 1 << 20
_READ_BYTES: Final = 1 << 20
_CLOSE_SECONDS_MAX: Final = 130.0
"""Slightly longer than a producer waits for a hanging disk, so that running calls end first."""

_logger = logging.getLogger("millpond.embedded")


class Queue:
    """An open queue, made by `millpond.embedded.open`. Close it after use, or use it in a `with` block.

    All methods can be called from any thread, and from signal handlers. If Ctrl-C interrupts a call, the call
    still completes in the background, so its record may be written. Methods raise ClientClosed after `close`,
    and ForkedClient in a forked child process.
    """

    def __init__(self, files: Files, path: Path, partitions: int | None, config: TopicConfig) -> None:
        self.path = path
        self._config = config
        self._pid = os.getpid()
        self._shield = Shield("queue")
        self._arrivals = Arrivals()
        # Guards the next two attributes. It is never used in the main thread; see `shield`.
        self._changed = threading.Condition()
        self._closing = False
        self._calls = 0
        # Held by `close`, so that a second call returns only when the first has released everything.
        self._close_turn = threading.RLock()
        self._closed = False
        self._next_keyless = 0
        self._partitions: list[Partition] = []
        self._keys: Keys | None = None
        # If opening fails at any point, the stack releases everything in reverse order.
        with ExitStack() as taken:
            taken.callback(self._shield.stop)
            try:
                self._directory = DataDirectory.open(files, path, role="embedded", new_id=uuid.uuid4().hex)
                taken.callback(self._directory.close)
                group_commit = GroupCommit(files, self._directory.partitions)
                taken.callback(group_commit.close)
                self._commits = Commits(group_commit)
                taken.callback(self._abandon_logs)
                self._open_logs(files, partitions)
                self._intake.take_in()
                self._upkeep = self._create_upkeep(files)
                self._upkeep.retain()
            except OSError as error:
                full = error.errno in DISK_FULL
                raise (
                    StorageFull(path=str(path)) if full else StorageFailed(path=str(path), reason=str(error))
                ) from error
            self._upkeep.start()
            self._taken = taken.pop_all()

    def _open_logs(self, files: Files, partitions: int | None) -> None:
        settings = load_settings(files, self._directory, partitions, self._config.flush)
        config = self._config
        options = log_options_of(config, prepares_space=False)  # nothing runs when it is idle

        def place(topic: str, number: int) -> Path:
            return self._directory.partitions / f"{topic}-{number}-{settings.topic_id}"

        inventory = self._inventory = Inventory(files, self._directory.path)
        if files.exists(place(PROGRESS, 0)):
            options = beside_workers(options, settings, self.path)
        # The log of offsets is created last. If it exists, all others existed too.
        was_whole = files.exists(place(_OFFSETS_TOPIC, 0))

        def open_log(topic: str, number: int, options: LogOptions) -> Partition:
            directory = place(topic, number)
            if was_whole and inventory.known(directory.name) is None and not files.exists(directory):
                _logger.error("%s is missing; its records are lost, and it starts again empty", directory)
            log = open_log_whole(files, inventory, directory, TopicPartition(topic, number), options)
            partition = Partition(log, waits_for_sync=config.flush == "commit")
            self._partitions.append(partition)
            return partition

        for number in range(settings.partitions):
            open_log(TOPIC, number, options)
        offsets = open_log(
            _OFFSETS_TOPIC, 0, LogOptions(segment_bytes=_OFFSETS_SEGMENT_BYTES, segment_ms=None)
        )
        was_whole = False  # the remaining logs are created on demand
        inventory.begin()
        self._data = self._partitions[: settings.partitions]
        self._files, self._offsets_log = files, offsets
        self._offsets = GroupOffsets(offsets, self._commits, _now_ms)
        self._offsets.clamp([each.log for each in self._data])

        def open_single(topic: str, options: LogOptions) -> Partition:
            return open_log(topic, 0, options)

        def exists(topic: str) -> bool:
            return place(topic, 0).name in set(inventory) or files.exists(place(topic, 0))

        self._places = Places(self._data, options, open_log=open_single, exists=exists)
        self._intake = Intake(files, self.path, self._places, self._commits, self._arrivals)
        self._work = WorkQueues(
            files,
            self.path,
            topic=TOPIC,
            settings=settings,
            places=self._places,
            is_compacted=config.cleanup_policy != "delete",
            commits=self._commits,
            intake=self._intake,
            open_log=open_single,
            exists=exists,
        )
        self._messages = SingleMessages(self._work)

    def _create_upkeep(self, files: Files) -> Upkeep:
        if self._config.key_index == "true":
            self._keys = Keys(self._data, self._commits, self._arrivals, self._config.keys_max)
        return Upkeep(
            files,
            self.path,
            self._config,
            partitions=self._partitions,
            places=self._places,
            needs=needs_of(self._work, self._offsets),
            inventory=self._inventory,
            commits=self._commits,
            keys=self._keys,
        )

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
            return self._shield.run(self._produce, key, value)
        return self.produce_many([(key, value)], priority=priority, ttl=ttl, headers=headers)[0]

    def partition_of(self, key: bytes) -> int:
        """Return the partition that records with this key go to, for `consume(partitions=…)`."""
        if not isinstance(key, bytes):
            raise TypeError(f"key must be bytes, not {type(key).__name__}")
        return partition_for(key, len(self._data))

    def _produce(self, key: bytes | None, value: bytes | None) -> tuple[int, int]:
        with self._tracked_call():
            check_record(key, value, self._config.record_bytes_max)
            if key is None:
                self._check_keyless_allowed()
            keyless = self._next_keyless_partition()
            number = keyless if key is None else partition_for(key, len(self._data))
            batch = encode_batch([value], _now_ms(), keys=None if key is None else [key])
            ticket = self._data[number].append([batch])
            for error in self._confirm_writes([ticket]).values():
                raise error
            return number, ticket.base_offset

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
        return self._shield.run(self._produce_many, taken, at_once(priority, ttl, headers))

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
        """
        when = when_of(delay=delay, at=at, cron=cron, every=every, timezone=timezone, ttl=ttl)
        if when.cron:  # a run that is due is not replaced
            self._with_scheduler(Scheduler.post_due)
        self._shield.run(self._produce_many, [(key, value)], later(when, id, priority, headers))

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
        def call() -> T:
            with self._tracked_call():
                self._intake.take_in(waits=True)
                try:
                    return function(self._intake.scheduler)
                finally:  # it may have posted records
                    self._arrivals.notify()

        return self._shield.run(call)

    def _produce_many(self, pairs: Sequence[Pair], way: SendOptions) -> list[tuple[int, int]]:
        with self._tracked_call():
            bytes_max = self._config.record_bytes_max
            if way.priority != "normal" and self._config.cleanup_policy != "delete":
                raise InvalidConfig(key="priority", reason="is for workers, and a compacted queue has none")
            if any(key is None for key, _ in pairs):
                self._check_keyless_allowed()
            columns = columns_of(pairs, self._next_keyless_partition(), len(self._data), bytes_max, way)
            for number in columns:
                self._places.at(number).check_takes_appends()
            tickets: dict[int, PendingAppend] = {}
            failed: dict[int, MillpondError] = {}
            now_ms = _now_ms()
            for number, column in columns.items():
                try:
                    tickets[number] = self._places.at(number).append(column.batches(now_ms))
                except (StorageFull, StorageFailed, CorruptBatch) as error:
                    failed[number] = error
            unconfirmed = self._confirm_writes(list(tickets.values()))
            for number, ticket in tickets.items():
                if ticket in unconfirmed:
                    failed[number] = unconfirmed[ticket]
            return results_of(columns, tickets, failed)

    def _confirm_writes(self, tickets: list[PendingAppend]) -> Mapping[PendingAppend, MillpondError]:
        """Wait for the disk if `flush` requires it, and wake consumers. Returns the failed tickets."""
        failed = self._commits.wait(tickets) if self._config.flush == "commit" else {}
        self._arrivals.notify()
        self._work.look()
        self._upkeep.retain_if_due()
        return failed

    def _check_keyless_allowed(self) -> None:
        if self._config.cleanup_policy != "delete":
            reason = "this queue is compacted, so every record needs a key, and this one has none"
            raise InvalidRecord(reason=reason, keyless_in=TOPIC)

    def _next_keyless_partition(self) -> int:
        """The partition for records without a key: the next in turn, skipping corrupt ones if possible."""
        first = self._next_keyless = (self._next_keyless + 1) % len(self._data)
        turns = (*range(first, len(self._data)), *range(first))
        return next((number for number in turns if self._data[number].log.corruption is None), first)

    # --- consuming ------------------------------------------------------------------------------------

    def consume(
        self,
        group: str,
        *,
        partitions: Sequence[int] | None = None,
        timeout: Duration | None = None,
        stop: Stop | None = None,
    ) -> Iterator[RawRecord]:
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
        check_group_name(group)
        numbers = list(range(len(self._data)) if partitions is None else partitions)
        for number in numbers:
            self._check_partition(number)
        timeout = in_seconds(timeout)
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"timeout must be at least 0, not {timeout}")
        positions = self._shield.run(self._start_offsets, group, numbers)
        stop = checked_stop(stop)
        stops = None if stop is None else Stops(stop, self._shield.run(self._end_offsets))
        return self._iterate_records(group, positions, timeout, stops)

    def read_all(self, *, stop: Stop = "end") -> ArrowRecords:
        """Read the records from the beginning up to `stop` into memory: `polars.DataFrame(queue.read_all())`.

        `stop` is as in `consume`. Raises CorruptBatch and StorageFailed. Needs the extra `arrow`.
        """
        checked_stop(stop)
        stops = Stops(stop, self._shield.run(self._end_offsets))
        return records_before(
            stops, len(self._data), lambda number, offset: self._shield.run(self._read_packed, number, offset)
        )

    def _read_packed(self, number: int, offset: int) -> list[PackedBatch]:
        with self._tracked_call():
            return self._data[number].read_packed(offset, _READ_BYTES)

    def _end_offsets(self) -> list[int]:
        with self._tracked_call():
            self._intake.take_in()
            return [partition.readable_end for partition in self._data]

    def _start_offsets(self, group: str, numbers: Sequence[int]) -> dict[int, int]:
        with self._tracked_call():
            return {number: self._committed_or_log_start(group, number) for number in numbers}

    def _iterate_records(
        self, group: str, positions: dict[int, int], timeout: float | None, stops: Stops | None
    ) -> Iterator[RawRecord]:
        damage: CorruptBatch | None = None
        idle_since = time.monotonic()
        while positions or damage is not None:
            arrivals = self._arrivals.count
            handed_out = 0
            for number in list(positions):
                try:
                    position, records = self._shield.run(self._read, group, number, positions[number])
                except ClientClosed:
                    return
                except OffsetOutOfRange:
                    continue  # it was trimmed meanwhile; the next round continues from the new log start
                except CorruptBatch as error:
                    _logger.error(  # noqa: TRY400 - a traceback would not help
                        "group %s cannot continue in partition %d: %s", group, number, error
                    )
                    damage = damage or error
                    del positions[number]
                    continue
                positions[number] = position
                is_last = False
                if stops is not None:
                    records, is_last = stops.cut(number, records)
                for record in records:
                    if self._closing or self._is_forked():
                        break  # the next read ends the iteration or raises ForkedClient
                    yield record
                    positions[number] = record.offset + 1
                    handed_out += 1
                if is_last and not self._is_forked():
                    del positions[number]
            if handed_out:
                idle_since = time.monotonic()
            elif damage is not None:
                raise damage
            elif stops is None and not self._await_arrival(arrivals, idle_since, timeout):
                return

    def _read(self, group: str, number: int, position: int) -> tuple[int, list[RawRecord]]:
        """Read records from `position`, or from the log start if that is later. Returns the position too."""
        with self._tracked_call():
            self._intake.look()
            position = self._clamp_to_log_start(group, number, position)
            records = self._data[number].read(position, _READ_BYTES)
            return position, [
                it
                if it.headers is NO_HEADERS or (marked := mark_consumed(it.headers)) is it.headers
                else it._replace(headers=marked)
                for it in records
            ]

    def _await_arrival(self, arrivals: int, idle_since: float, timeout: float | None) -> bool:
        """Wait for new records. Returns False when the time is up or the queue is closing."""
        while not self._closing:
            left = None if timeout is None else idle_since + timeout - time.monotonic()
            if self._arrivals.wait(arrivals, POLL_SECONDS if left is None else min(left, POLL_SECONDS)):
                return not self._closing
            if self._shield.run(self._intake.look):  # other processes have produced records
                return True
            if left is not None and left <= 0:
                return False
        return False

    def commit(self, group: str, record: RawRecord) -> None:
        """Commit `record`: `group` has processed it and all records before it in its partition.

        The commit is as durable as a produced record when this returns. If that is too slow, commit less
        often. Committing an earlier record moves the group back. Raises InvalidGroupName, UnknownPartition,
        InvalidRecord if the record is not in this queue, and the errors of `produce`.
        """
        check_group_name(group)
        self._shield.run(self._commit, group, record)

    def _commit(self, group: str, record: RawRecord) -> None:
        with self._tracked_call():
            self._check_partition(record.partition)
            _, log_end = self._data[record.partition].bounds()
            if record.topic != TOPIC or not 0 <= record.offset < log_end:
                raise InvalidRecord(
                    reason=f"{record.topic}-{record.partition} offset {record.offset} is not in this queue"
                )
            self._offsets.commit(group, record.partition, record.offset + 1)

    def _committed_or_log_start(self, group: str, number: int) -> int:
        committed = self._offsets.get(group, number)
        return self._data[number].bounds()[0] if committed is None else committed

    def _clamp_to_log_start(self, group: str, number: int, position: int) -> int:
        log_start, _ = self._data[number].bounds()
        if position < log_start:
            _logger.warning(
                "group %s skips %d records of partition %d, which were deleted or lost",
                *(group, log_start - position, number),
            )
        return max(position, log_start)

    def _check_partition(self, number: int) -> None:
        if not 0 <= number < len(self._data):
            raise UnknownPartition(topic=TOPIC, partition=number, partitions=len(self._data))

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
        if self._config.cleanup_policy == "delete":
            raise InvalidConfig(key="cleanup_policy", reason="must be 'compact' or 'both' for a table")
        if lazy:
            check_lazy_options(key_deserializer=key_deserializer, on_change=on_change)
            return self._lazy_table(Coding(TOPIC, key_serializer, value_serializer, value_deserializer))
        return Table(
            self._data,
            self._arrivals,
            self._take_in_spooled,
            self.produce,
            on_change,
            reading=Reading.of(key_deserializer, value_deserializer),
            key_serializer=key_serializer,
            value_serializer=value_serializer,
        )

    def _lazy_table(self, coding: Coding[Key, Value]) -> LazyTable[Key, Value]:
        if self._keys is None:
            raise InvalidConfig(key="key_index", reason="must be 'true' for a lazy table")
        return LazyTable(
            self._keys,
            coding,
            lambda call: self._shield.run(self._call_after_intake, call),
            look=lambda: self._shield.run(self._take_in_spooled),
            arrivals=self._arrivals,
            record_bytes_max=self._config.record_bytes_max,
        )

    def _call_after_intake(self, call: Callable[[], T]) -> T:
        with self._tracked_call():
            self._intake.take_in(waits=True)
            self._upkeep.retain_if_due()
            return call()

    def _take_in_spooled(self) -> bool:
        """Append spooled and due scheduled records. Return whether there were any. Raises ClientClosed."""
        with self._tracked_call():
            return self._intake.look()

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
        key_deserializer, value_deserializer: as in a cluster. `run` rejects a message that they cannot read.

        Raises InvalidGroupName, InvalidConfig (also if the queue is compacted), the errors of an append, and
        CorruptBatch if the log of message outcomes is damaged.
        """
        check_group_name(group)
        waits, limit_s, weights = waits_of(retries), in_seconds(time_limit), weights_of(priorities)
        check_options(concurrency, limit_s, rate)
        reading = Reading.of(key_deserializer, value_deserializer, deliver_bad=True)

        def make() -> Worker[Any, Any]:
            with self._tracked_call():
                return self._work.worker(
                    group,
                    concurrency=concurrency,
                    retries=waits,
                    time_limit=limit_s,
                    weights=weights,
                    rate=rate or 0.0,
                    fair=checked_fair(fair),
                    reading=reading,
                )

        return self._shield.run(make)

    def find_message(self, group: str, *, key: bytes) -> MessageStatus | None:
        """Return the message with this key and its state for a group, as `Admin.find_message` does."""
        return self._shield.run(self._with_messages, self._messages.find, group, checked_key(key))

    def cancel_message(self, group: str, *, key: bytes, wait: Duration = 2.0) -> Cancellation | None:
        """Cancel the message with this key for a group, as `Admin.cancel_message` does."""
        cancel = self._messages.cancel
        return self._shield.run(self._with_messages, cancel, group, checked_key(key), checked_wait(wait))

    def redrive(self, group: str, *, key: bytes) -> int:
        """Deliver the message with this key to a group again if it is a dead letter. Returns 1 or 0."""
        return self._shield.run(self._with_messages, self._messages.redrive, group, checked_key(key))

    def describe(self, group: str) -> WorkCounts:
        """Count a group's messages by state."""
        return self._shield.run(self._with_messages, self._messages.count, group)

    def peek(
        self,
        group: str,
        *,
        state: MessageState = "ready",
        limit: int = 100,
        after: Mapping[TopicPartition, int] | None = None,
    ) -> list[MessageStatus]:
        """List a group's messages in one state without taking them, as `Admin.peek` does."""
        return self._shield.run(self._with_messages, self._messages.peek, group, state, limit, after or {})

    def _with_messages(self, function: Callable[..., T], group: str, *given: object) -> T:
        check_group_name(group)
        with self._tracked_call():
            self._intake.take_in(waits=True)
            return function(group, *given)

    def dead_letters(self) -> Iterator[RawRecord]:
        """Iterate over the messages that no worker could handle, the oldest first. Their headers give the
        reason (`millpond-dead-reason`) and the group.
        """
        offset = 0
        while records := self._shield.run(self._dead_letters, offset):
            yield from records
            offset = records[-1].offset + 1

    def _dead_letters(self, offset: int) -> list[RawRecord]:
        with self._tracked_call():
            return self._work.dead_letters(offset)

    # --- statistics -----------------------------------------------------------------------------------

    def stats(self) -> QueueStats:
        """Return the sizes and shares of partitions, and the lag of each group."""
        return self._shield.run(self._stats)

    def _stats(self) -> QueueStats:
        with self._tracked_call():
            partitions = [partition_stats(number, entry) for number, entry in enumerate(self._data)]
            groups = {
                group: GroupStats(committed, lag_records(committed, partitions))
                for group, committed in self._offsets.groups().items()
            }
            return QueueStats(with_shares(partitions), groups)

    def backup(self, to: str | os.PathLike[str]) -> None:
        """Copy the queue, with its groups, to the directory `to` while it is in use. Records produced
        meanwhile are left out. The copy is a queue: open it, or put it in the place of a lost one.

        Later calls add what is new to the copy. If one fails, the copy can still be used. A compacted queue
        needs a new directory each time. Raises NotADataDirectory if `to` has something else, or a copy that
        was used since; DirectoryInUse, InvalidConfig, CorruptBatch, StorageFull, StorageFailed.
        """
        self._shield.run(self._backup, Path(to).absolute())

    def _backup(self, to: Path) -> None:
        with self._tracked_call():
            self._intake.take_in()
            progress, _ = self._work.logs()
            scheduled = [] if self._places.scheduled is None else [self._places.scheduled]
            source = Source(
                self.path,
                records=lambda: [*self._places.messages.values(), *self._work.logs()[1]],
                positions=[*progress, *scheduled, self._offsets_log],
                pause=self._intake.scheduler.turn,
                is_compacted=self._config.cleanup_policy != "delete",
            )
            back_up(self._files, source, to)

    # --- closing and background work ------------------------------------------------------------------

    @contextmanager
    def _tracked_call(self) -> Iterator[None]:
        """Count a running call, for which `close` waits. Raises ClientClosed after `close`."""
        with self._changed:
            if self._closing:
                raise ClientClosed(what="queue")
            self._calls += 1
        try:
            yield
        finally:
            with self._changed:
                self._calls -= 1
                if self._closing:
                    self._changed.notify_all()

    def _is_forked(self) -> bool:
        return os.getpid() != self._pid

    def close(self) -> None:
        """Wait for running calls, make all records durable, and release the directory. Closing again does
        nothing.

        Iterators of `consume` end. Raises OperationTimeout if a call does not end; the directory then stays
        locked, and `close` can be called again. Raises StorageFailed if the last sync fails or, with
        flush="interval", if an earlier one has failed; the directory is released nevertheless.
        """
        self._shield.run(self._close)
        self._shield.join(_CLOSE_SECONDS_MAX)

    def _close(self) -> None:
        with self._close_turn:
            with self._changed:
                self._closing = True
                self._changed.notify_all()
                self._arrivals.notify()
                if not self._changed.wait_for(lambda: not self._calls, _CLOSE_SECONDS_MAX):
                    raise OperationTimeout(what="closing the queue", timeout=_CLOSE_SECONDS_MAX)
            if self._closed:
                return
            self._closed = True
            with self._taken:  # releases everything, also after an error
                self._work.close()
                self._intake.take_in(is_last=True)
                self._upkeep.stop()
                close_logs(self._partitions, self._inventory, self.path)

    def _abandon_logs(self) -> None:
        for partition in self._partitions:
            partition.log.abandon()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
