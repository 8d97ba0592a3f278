"""Measures how far readers are behind in the partitions that this broker leads (rule G8).

A lag has two parts. The number of records is counted without a read, and leaves out transaction markers and
aborted records. The arrival of the first unread record needs its timestamp, which takes a read of its batch.
So callers first ask `preload_for_lag` or `is_cached_for_lag`, and the event loop does not wait for the disk
(rule 70).
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from millpond.wire.errors import CorruptBatch, MillpondError
from millpond.wire.records.batch import decode_times
from millpond_broker.core.groups.lag import Lag, ReadPosition
from millpond_broker.core.replication.leader import Leader
from millpond_broker.core.transactions.log import LogTransactions
from millpond_broker.replication.partition import Key, Partition
from millpond_broker.replication.preloader import Wake
from millpond_broker.replication.replica_manager import ReplicaManager

BATCHES_MAX: Final = 2
"""The maximum number of batches decoded for one position. Compaction may have removed the rest of the first
batch.
"""
PASSED_MAX: Final = 50
"""The most batches skipped for one position because they have no records for readers, such as transaction
markers.
"""
KNOWN_MAX: Final = 10_000
"""The maximum number of partitions for which a `LagReader` caches a timestamp."""


def hidden_offset_counter(partition: Partition) -> Callable[[int, int], int]:
    """Return a function that counts the offsets in a range that readers do not see. See `LogTransactions`."""
    log = partition.log
    if log is None:
        return _count_nothing
    return log.producers.transactions.count_hidden


def _count_nothing(_start: int, _end: int) -> int:
    return 0


class _TimestampRun(NamedTuple):
    """A range of consecutive records that have the same timestamp."""

    start: int
    end: int
    timestamp: int

    def covers(self, offset: int) -> bool:
        return self.start <= offset < self.end


class _CachedRun(NamedTuple):
    """A run, with the leadership in which it was read. Under another leader, the records may differ."""

    leader: Leader[Any] | None
    run: _TimestampRun | None


_NOTHING_CACHED: Final = _CachedRun(None, None)


class Waiting(NamedTuple):
    """The records that a reader has yet to read."""

    age_ms: int
    """How long the first of them has waited; 0 if there is none."""
    records: int
    first_offset: int
    """There is no such record before this offset."""


def _transactions_of(partition: Partition) -> LogTransactions:
    """Return what the leader's log knows of transactions. Raises as `Partition.leading`."""
    log, _ = partition.leading()
    return log.producers.transactions


def lag_at(partition: Partition, next_offset: int) -> Lag:
    """Return the lag of a reader that continues at this offset, or at the log start if that is later. Raises
    as `Partition.offsets` and `Partition.read`.
    """
    lag, _ = _lag_at(partition, next_offset, None)
    return lag


def timestamp_at(partition: Partition, next_offset: int) -> int | None:
    """Return the timestamp of the record whose arrival `lag_at` reports. Raises as that does."""
    _, run = _lag_at(partition, next_offset, None)
    return None if run is None else run.timestamp


async def preload_for_lag(partition: Partition, next_offset: int) -> None:
    """Return when `lag_at` would not wait for the disk. Raises as `Preloader.wait`."""
    if partition.leader is not None:
        for offset in _offsets_read_for_lag(partition, next_offset):
            await partition.preloader.wait(offset)


def is_cached_for_lag(partition: Partition, next_offset: int, wake: Wake) -> bool:
    """Whether `lag_at` would not wait for the disk. See `Preloader.is_cached`."""
    return all(
        partition.is_cached(offset, 1, wake) for offset in _offsets_read_for_lag(partition, next_offset)
    )


def _offsets_read_for_lag(partition: Partition, next_offset: int) -> Iterator[int]:
    """Yield each offset that `lag_at` may read. The caller preloads an offset before it asks for the next,
    since finding the next one reads the batch there.
    """
    offset = first_visible(partition, next_offset)
    with suppress(MillpondError):  # `lag_at` meets the same error, and raises it
        for _ in range(PASSED_MAX):
            yield offset
            if partition.is_recent(offset):
                return
            stored = partition.read(offset, 1)
            if not stored:
                return
            header = stored[0].batch.header
            is_aborted = _transactions_of(partition).is_aborted(header)
            has_records = header.record_count > 0 and not is_aborted
            # Compaction may have removed the batch's records from `offset` on, unless it is whole.
            is_whole = header.record_count == header.next_offset - header.base_offset
            has_records_from_offset = is_whole or offset <= header.base_offset
            if has_records and has_records_from_offset:
                return
            offset = header.next_offset


def first_visible(partition: Partition, offset: int) -> int:
    """Return where `lag_at` reads: behind the markers and aborted batches that are known without a read."""
    if (log := partition.log) is None:
        return offset
    offset = max(offset, log.log_start)
    end = partition.high_watermark
    records_before = partial(log.producers.transactions.count_records, offset)
    if records_before(offset + 1):
        return offset
    # Find the least end of a range from `offset` on that has a record. That record is the range's last.
    return offset + bisect_left(range(offset + 1, end + 1), 1, key=records_before)


def _lag_at(
    partition: Partition, next_offset: int, known: _TimestampRun | None
) -> tuple[Lag, _TimestampRun | None]:
    """Return the lag, and a run for a later call. If the `known` run covers the offset, nothing is read."""
    bounds, _ = partition.offsets(None)
    offset = max(next_offset, bounds.log_start)
    records = _transactions_of(partition).count_records(offset, bounds.high_watermark)
    if not records:
        return Lag(0, None), known
    if known is None or not known.covers(offset):
        _, known = _first_record(partition, offset)
    return Lag(records, _arrival_ms(partition, offset, known)), known


def _arrival_ms(partition: Partition, offset: int, run: _TimestampRun | None) -> int | None:
    return None if run is None else partition.arrival_ms(max(offset, run.start), run.timestamp)


def _first_record(partition: Partition, offset: int) -> tuple[int, _TimestampRun | None]:
    """Return the offset of the first record from `offset` on, and the run of records known to share its
    timestamp. If no record is found, return the offset that the search has reached, and None.
    """
    transactions = _transactions_of(partition)
    decoded = 0
    offset = first_visible(partition, offset)
    for _ in range(PASSED_MAX):
        for stored in partition.read(offset, 1):
            header = stored.batch.header
            if not header.record_count or transactions.is_aborted(header):
                offset = header.next_offset
                continue
            decoded += 1
            if decoded > BATCHES_MAX:
                return offset, None
            try:
                timestamps, offsets = decode_times(stored.batch)
            except CorruptBatch:  # the producer encoded the records badly; the header was checked
                return offset, _TimestampRun(offset, header.next_offset, header.base_timestamp)
            first = bisect_left(offsets, offset)
            if first < len(offsets):
                has_one_timestamp = min(timestamps) == max(timestamps)
                end = header.next_offset if has_one_timestamp else offset + 1
                return offsets[first], _TimestampRun(offset, end, timestamps[first])
            offset = header.next_offset
    return offset, None


class Counter:
    """Counts the records of a partition for one request. Raises as `lag_at`."""

    def __init__(self, partition: Partition, now_ms: int) -> None:
        self._partition = partition
        self._now_ms = now_ms
        self._transactions = _transactions_of(partition)
        self._bounds = partition.bounds()

    def waiting(self, next_offset: int) -> Waiting:
        """Describe the records from this offset on."""
        offset = max(next_offset, self._bounds.log_start)
        end = self._bounds.high_watermark
        records = self._transactions.count_records(offset, end)
        if not records:
            return Waiting(0, 0, max(offset, end))
        first_offset, run = _first_record(self._partition, offset)
        arrival_ms = _arrival_ms(self._partition, offset, run)
        age_ms = round(Lag(records, arrival_ms).seconds(self._now_ms) * 1000)
        return Waiting(age_ms, records, first_offset)

    def total(self) -> tuple[int, bool]:
        """Return the number of records in the log, and whether it may include transaction markers."""
        start, end = self._bounds.log_start, self._bounds.high_watermark
        return self._transactions.count_records(start, end), not self._transactions.is_count_exact(start)

    def held(self) -> int:
        """Return how many records consumers cannot read yet because an open transaction precedes them."""
        return self._transactions.count_held(self._bounds.high_watermark)

    def shifted(self, offset: int, records: int) -> int:
        """Return the offset that is `records` records later, or earlier if negative, within what can be
        read.
        """
        return self._transactions.shifted(offset, records, self._bounds.log_start, self._partition.stable_end)


class LagReader:
    """Measures the lag of the same readers every few seconds. It caches the last timestamp of each partition;
    otherwise a reader that advances within a batch would cause a disk read of that batch each time.
    """

    def __init__(self, partitions: ReplicaManager) -> None:
        self._partitions = partitions
        self._cached: dict[Key, _CachedRun] = {}

    async def lags_at(self, positions: Sequence[ReadPosition]) -> list[Lag | None]:
        """Return the lag at each position; None where this broker does not know it."""
        lags: list[Lag | None] = []
        for position in positions:
            try:
                lags.append(await self._lag_at(position))
            except MillpondError:  # this broker no longer leads the partition, or the log has a problem
                lags.append(None)
            await asyncio.sleep(0)  # this may have decoded a batch: let other tasks run
        return lags

    async def _lag_at(self, position: ReadPosition) -> Lag:
        topic_id, number, committed, leader_epoch = position
        partition = self._partitions.find(topic_id, number)
        partition.note_lag_asked()
        next_offset = partition.resumed_at(committed, leader_epoch)
        cached = self._cached.get(partition.key, _NOTHING_CACHED)
        is_covered = cached.run is not None and cached.run.covers(next_offset)
        if cached.leader is not partition.leader or not is_covered:
            await preload_for_lag(partition, next_offset)
        _, leader = partition.leading()  # after the wait, in which the leadership may have changed
        known = cached.run if cached.leader is leader else None
        lag, run = _lag_at(partition, next_offset, known)
        if len(self._cached) >= KNOWN_MAX:
            self._cached.clear()
        self._cached[partition.key] = _CachedRun(leader, run)
        return lag
