"""Reads an embedded queue as a log, for groups of consumers that commit their offsets."""

from __future__ import annotations

import logging
import time
from collections.abc import Generator, Sequence
from typing import Final

from millpond._core.consumer.arrow import ArrowRecords
from millpond._core.consumer.options import checked_stop
from millpond._core.consumer.record_batch import PackedBatch
from millpond._core.consumer.subscription import Stop
from millpond.embedded._consumer import Consumer, Polling
from millpond.embedded._places import TOPIC
from millpond.embedded._store import Store
from millpond.embedded.partition import RawRecord
from millpond.embedded.spool import POLL_SECONDS
from millpond.embedded.stats import GroupStats, QueueStats, lag_records, partition_stats, with_shares
from millpond.embedded.stopping import Stops, records_before
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import (
    ClientClosed,
    CorruptBatch,
    InvalidRecord,
    OffsetOutOfRange,
    UnknownPartition,
)
from millpond.wire.names import check_group_name
from millpond.wire.record import NO_HEADERS, mark_consumed

_READ_BYTES: Final = 1 << 20
_logger = logging.getLogger("millpond.embedded")


class Reader:
    """The consumers' side of a queue. `Queue` describes the arguments and errors."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def consume(
        self, group: str, partitions: Sequence[int] | None, timeout: Duration | None, stop: Stop | None
    ) -> Consumer:
        """Check the arguments and fix the positions now, and return an iterator that reads later."""
        check_group_name(group)
        numbers = list(range(len(self._store.data)) if partitions is None else partitions)
        for number in numbers:
            self._check_partition(number)
        timeout = in_seconds(timeout)
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"timeout must be at least 0, not {timeout}")
        positions = self._store.shield.run(self._start_offsets, group, numbers)
        stop = checked_stop(stop)
        stops = None if stop is None else Stops(stop, self._store.shield.run(self._end_offsets))
        polling = Polling()
        return Consumer(self._iterate_records(group, positions, timeout, stops, polling), polling)

    def read_all(self, stop: Stop) -> ArrowRecords:
        """Read all partitions up to `stop`."""
        checked_stop(stop)
        stops = Stops(stop, self._store.shield.run(self._end_offsets))
        return records_before(
            stops,
            len(self._store.data),
            lambda number, offset: self._store.shield.run(self._read_packed, number, offset),
        )

    def _read_packed(self, number: int, offset: int) -> list[PackedBatch]:
        with self._store.tracked_call():
            return self._store.data[number].read_packed(offset, _READ_BYTES)

    def _end_offsets(self) -> list[int]:
        with self._store.tracked_call():
            self._store.intake.take_in()
            return [partition.readable_end for partition in self._store.data]

    def _start_offsets(self, group: str, numbers: Sequence[int]) -> dict[int, int]:
        with self._store.tracked_call():
            return {number: self._committed_or_log_start(group, number) for number in numbers}

    def _iterate_records(
        self,
        group: str,
        positions: dict[int, int],
        timeout: float | None,
        stops: Stops | None,
        polling: Polling,
    ) -> Generator[RawRecord | None]:
        # A damaged partition is dropped, and its error is raised only once the others have no more records.
        damage: CorruptBatch | None = None
        idle_since = time.monotonic()
        while positions or damage is not None:
            arrivals = self._store.arrivals.count
            handed_out = 0
            for number in list(positions):
                try:
                    position, records = self._store.shield.run(self._read, group, number, positions[number])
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
                    if self._store.closing or self._store.is_forked():
                        break  # the next read ends the iteration or raises ForkedClient
                    yield record
                    positions[number] = record.offset + 1
                    handed_out += 1
                if is_last and not self._store.is_forked():
                    del positions[number]
            if handed_out:
                idle_since = time.monotonic()
            elif damage is not None:
                yield from polling.end()  # a poll first returns the records that it has
                raise damage
            elif stops is None and not (yield from self._idle(arrivals, idle_since, timeout, polling)):
                return

    def _idle(
        self, arrivals: int, idle_since: float, timeout: float | None, polling: Polling
    ) -> Generator[None, None, bool]:
        """As `_await_arrival`, but end a running poll if its time is up first."""
        poll_timeout = None if polling.wait_until is None else polling.wait_until - idle_since
        if poll_timeout is None or (timeout is not None and timeout <= poll_timeout):
            return self._await_arrival(arrivals, idle_since, timeout)
        if not self._await_arrival(arrivals, idle_since, poll_timeout):
            yield from polling.end()
        return True

    def _read(self, group: str, number: int, position: int) -> tuple[int, list[RawRecord]]:
        """Read records from `position`, or from the log start if that is later. Returns the position too."""
        with self._store.tracked_call():
            self._store.intake.poll()
            position = self._clamp_to_log_start(group, number, position)
            records = self._store.data[number].read(position, _READ_BYTES)
            return position, [
                it
                if it.headers is NO_HEADERS or (marked := mark_consumed(it.headers)) is it.headers
                else it._replace(headers=marked)
                for it in records
            ]

    def _await_arrival(self, arrivals: int, idle_since: float, timeout: float | None) -> bool:
        """Wait for new records. Returns False when the time is up or the queue is closing."""
        while not self._store.closing:
            left = None if timeout is None else idle_since + timeout - time.monotonic()
            if self._store.arrivals.wait(arrivals, POLL_SECONDS if left is None else min(left, POLL_SECONDS)):
                return not self._store.closing
            if self._store.shield.run(self._store.intake.poll):  # other processes have produced records
                return True
            if left is not None and left <= 0:
                return False
        return False

    def commit(self, group: str, record: RawRecord) -> None:
        """Store the offset after `record` for a group. Call it in the store's shield."""
        with self._store.tracked_call():
            self._check_partition(record.partition)
            _, log_end = self._store.data[record.partition].bounds()
            if record.topic != TOPIC or not 0 <= record.offset < log_end:
                raise InvalidRecord(
                    reason=f"{record.topic}-{record.partition} offset {record.offset} is not in this queue"
                )
            self._store.offsets.commit(group, record.partition, record.offset + 1)

    def stats(self) -> QueueStats:
        """Measure the partitions, and the lag of each group. Call it in the store's shield."""
        with self._store.tracked_call():
            partitions = [partition_stats(number, entry) for number, entry in enumerate(self._store.data)]
            groups = {
                group: GroupStats(committed, lag_records(committed, partitions))
                for group, committed in self._store.offsets.groups().items()
            }
            return QueueStats(with_shares(partitions), groups)

    def _committed_or_log_start(self, group: str, number: int) -> int:
        committed = self._store.offsets.get(group, number)
        return self._store.data[number].bounds()[0] if committed is None else committed

    def _clamp_to_log_start(self, group: str, number: int, position: int) -> int:
        log_start, _ = self._store.data[number].bounds()
        if position < log_start:
            _logger.warning(
                "group %s skips %d records of partition %d, which were deleted or lost",
                *(group, log_start - position, number),
            )
        return max(position, log_start)

    def _check_partition(self, number: int) -> None:
        if not 0 <= number < len(self._store.data):
            raise UnknownPartition(topic=TOPIC, partition=number, partitions=len(self._store.data))
