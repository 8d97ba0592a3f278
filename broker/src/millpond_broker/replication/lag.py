"""How far readers are behind in the partitions that this broker leads (rule G8)."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from millpond.wire.batch import decode_times
from millpond.wire.errors import CorruptBatch, MillpondError
from millpond_broker.core.groups.lag import Lag, ReadPosition
from millpond_broker.core.replication.leader import Leader
from millpond_broker.replication.partition import Partition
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
    return _count_nothing if log is None else log.producers.transactions.count_hidden


def _count_nothing(_start: int, _end: int) -> int:
    return 0


class _TimestampRun(NamedTuple):
    """A range of consecutive records that have the same timestamp."""

    start: int
    end: int
    timestamp: int


def lag_at(partition: Partition, next_offset: int) -> Lag:
    """Return the lag of a reader that continues at this offset, or at the log start if that is later. Raises
    as `Partition.offsets` and `Partition.read`.
    """
    return _lag_at(partition, next_offset, None)[0]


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
    """Yield each offset that `lag_at` may read. The batch there is read only after that, to find the next."""
    offset = first_visible(partition, next_offset)
    with suppress(MillpondError):  # `lag_at` meets it too
        for _ in range(PASSED_MAX):
            yield offset
            if partition.is_recent(offset) or not (stored := partition.read(offset, 1)):
                return
            header = stored[0].batch.header
            is_aborted = partition.leading()[0].producers.transactions.is_aborted(header)
            has_records = header.record_count > 0 and not is_aborted
            is_whole = header.record_count == header.next_offset - header.base_offset
            if has_records and (is_whole or offset <= header.base_offset):
                return
            offset = header.next_offset


def first_visible(partition: Partition, offset: int) -> int:
    """Return where `lag_at` reads: behind the markers and aborted batches that are known without a read."""
    if (log := partition.log) is None:
        return offset
    offset = max(offset, log.log_start)
    end = partition.high_watermark
    count = partial(log.producers.transactions.count_records, offset)
    return offset if count(offset + 1) else offset + bisect_left(range(offset + 1, end + 1), 1, key=count)


def _lag_at(
    partition: Partition, next_offset: int, known: _TimestampRun | None
) -> tuple[Lag, _TimestampRun | None]:
    bounds, _ = partition.offsets(None)
    offset = max(next_offset, bounds.log_start)
    records = partition.leading()[0].producers.transactions.count_records(offset, bounds.high_watermark)
    if not records:
        return Lag(0, None), known
    if known is None or not known.start <= offset < known.end:
        _, known = _first_record(partition, offset)
    return Lag(records, None if known is None else known.timestamp), known


def _first_record(partition: Partition, offset: int) -> tuple[int, _TimestampRun | None]:
    """Return the offset of the first record from `offset` on, and the run of records known to share its
    timestamp. If no record is found, return the offset that the search has reached, and None.
    """
    transactions = partition.leading()[0].producers.transactions
    decoded = 0
    offset = first_visible(partition, offset)
    for _ in range(PASSED_MAX):
        for stored in partition.read(offset, 1):
            header = stored.batch.header
            if not header.record_count or transactions.is_aborted(header):
                offset = header.next_offset
                continue
            if (decoded := decoded + 1) > BATCHES_MAX:
                return offset, None
            try:
                timestamps, offsets = decode_times(stored.batch)
            except CorruptBatch:  # the producer encoded the records badly; the header was checked
                return offset, _TimestampRun(offset, header.next_offset, header.base_timestamp)
            first = bisect_left(offsets, offset)
            if first < len(offsets):
                is_same = min(timestamps) == max(timestamps)
                end = header.next_offset if is_same else offset + 1
                return offsets[first], _TimestampRun(offset, end, timestamps[first])
            offset = header.next_offset
    return offset, None


class Counter:
    """Counts the records of a partition for one request. Raises as `lag_at`."""

    def __init__(self, partition: Partition, now_ms: int) -> None:
        self._partition = partition
        self._now_ms = now_ms
        self._transactions = partition.leading()[0].producers.transactions
        self._bounds = partition.bounds()

    def waiting(self, next_offset: int) -> tuple[int, int, int]:
        """Return the age in ms of the first record from this offset on, the number of records, and the offset
        before which there is none.
        """
        offset = max(next_offset, self._bounds.log_start)
        end = self._bounds.high_watermark
        if not (records := self._transactions.count_records(offset, end)):
            return 0, 0, max(offset, end)
        first, known = _first_record(self._partition, offset)
        lag = Lag(records, None if known is None else known.timestamp)
        return round(lag.seconds(self._now_ms) * 1000), records, first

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
        self._known: dict[tuple[bytes, int], tuple[Leader[Any], _TimestampRun | None]] = {}
        """The cached timestamps, each with the leadership in which it was read: under another leader the
        records may differ.
        """

    async def lags_at(self, positions: Sequence[ReadPosition]) -> list[Lag | None]:
        """Return the lag at each position; None where this broker does not know it."""
        found: list[Lag | None] = []
        for topic_id, number, committed, leader_epoch in positions:
            try:
                partition = self._partitions.find(topic_id, number)
                partition.note_lag_asked()
                next_offset = partition.resumed_at(committed, leader_epoch)
                before, known = self._known.get((topic_id, number), (None, None))
                if before is not partition.leader or not (known and known.start <= next_offset < known.end):
                    await preload_for_lag(partition, next_offset)
                _, leader = partition.leading()
                lag, known = _lag_at(partition, next_offset, known if before is leader else None)
                if len(self._known) >= KNOWN_MAX:
                    self._known.clear()
                self._known[topic_id, number] = leader, known
                found.append(lag)
            except MillpondError:  # this broker no longer leads the partition, or the log has a problem
                found.append(None)
            await asyncio.sleep(0)  # this may have decoded a batch: let other tasks run
        return found
