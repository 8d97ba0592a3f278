"""The key indexes of an embedded queue: reads, conditional writes and expiry (rules K1 to K5).

An index catches up with its log whenever it is used, under the partition's lock. A result is returned only
once the records that it was decided from are durable, unless the queue flushes at intervals.

`lazy_table` reads and writes keys, and a thread of `upkeep` expires them.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from millpond._core.backoff import Deadline
from millpond._jobs.owner.change import Write
from millpond.embedded._open_days import OpenDays
from millpond.embedded.commits import Commits
from millpond.embedded.partition import Partition, PendingAppend
from millpond.embedded.shield import Arrivals
from millpond.wire.errors import MillpondError, OperationTimeout, Outcome, TooManyKeys
from millpond.wire.keys import ROUND_WRITES_MAX, KeyOutcome, KeyResult, KeyWrite
from millpond.wire.partitioner import partition_for
from millpond_broker.core.keys.index import KeyIndex, digest_of
from millpond_broker.core.keys.writes import batch_of, current, decide, tombstones, with_kept_expiry
from millpond_broker.storage.job_records import JobRecords
from millpond_broker.storage.job_records import batch_of as job_batch_of
from millpond_broker.storage.keys import (
    OVERFLOW,
    RecordReader,
    catch_up,
    expiring_keys,
    is_current,
    with_their_uptime,
)
from millpond_broker.storage.reserve import Reserve
from millpond_broker.storage.scan import StoredBatch

_ROUND_BYTES_MAX: Final = 256 << 10
"""The size at which a round of writes is cut off. It bounds batches, because reading one value takes as long
as reading its whole batch.
"""


class _Thread(threading.local):
    has_turn = False
    """Whether this thread is inside `Keys.turn`."""


_thread: Final = _Thread()


class Keys:
    """The indexes of a queue's partitions. Thread-safe."""

    def __init__(
        self,
        partitions: Sequence[Partition],
        commits: Commits,
        arrivals: Arrivals,
        keys_max: int,
        *,
        reserve: Reserve,
        open_days: OpenDays | None,
    ) -> None:
        """`open_days` is given only for the state of an app. That queue has one partition, whose lock also
        guards `open_days`.
        """
        self._open_days = open_days
        self._reserve = reserve
        self._partitions = partitions
        self._commits = commits
        self._arrivals = arrivals
        self._keys_max = keys_max
        # Each partition's index, with the generation of the log from which it was built. A failed sync
        # truncates the log and begins a new generation, which makes the index invalid.
        self._indexes = {each: (each.log.generation, KeyIndex(each.log.log_start)) for each in partitions}
        self._turns: WeakValueDictionary[bytes, threading.Lock] = WeakValueDictionary()
        self._turns_lock = threading.Lock()
        self._records: JobRecords | None = None

    @contextmanager
    def turn(self, key: bytes, deadline: Deadline) -> Iterator[None]:
        """Let one update of a key run at a time, so that threads do not conflict. Raises OperationTimeout.

        An update that is made inside the `change` function of another update does not wait for its turn. If
        it did, two threads could each hold the key that the other waits for.
        """
        if _thread.has_turn:
            yield
            return
        with self._turns_lock:
            lock = self._turns.setdefault(key, threading.Lock())
        if not lock.acquire(timeout=min(deadline.left_s(time.monotonic()), threading.TIMEOUT_MAX)):
            what = "waiting for earlier updates of a key"
            raise OperationTimeout(what=what, timeout=deadline.timeout, outcome=Outcome.NOT_WRITTEN)
        try:
            _thread.has_turn = True
            yield
        finally:
            _thread.has_turn = False
            lock.release()

    def indexed_end(self, partition: Partition) -> int:
        """Return how far a partition's index has got. Compaction keeps the tombstones from there on."""
        generation, index = self._indexes[partition]
        return index.end if generation == partition.log.generation else 0

    def partition_of(self, key: bytes) -> int:
        """Return the number of a key's partition."""
        return partition_for(key, len(self._partitions))

    def _too_many(self, partition: Partition) -> TooManyKeys:
        topic, number = partition.log.partition
        return TooManyKeys(topic=topic, partition=number, limit=self._keys_max)

    def _step(self, partition: Partition) -> KeyIndex | None:
        """Let the index read one more piece of its log. Return the index if it has reached the log's end, and
        otherwise None. The caller holds the partition's lock.
        """
        partition.ensure_writable()
        log, (generation, index) = partition.log, self._indexes[partition]
        if generation != log.generation:
            index = KeyIndex(log.log_start)
            self._indexes[partition] = log.generation, index
        if not is_current(index, log):
            if index.entries.count > OVERFLOW * self._keys_max:
                raise self._too_many(partition)
            catch_up(index, log, partial(_read, partition))
        return index if is_current(index, log) else None

    @contextmanager
    def _locked(self, partition: Partition, deadline: Deadline) -> Iterator[KeyIndex]:
        """Hold the partition's lock, and yield its index at the end of the log."""
        while True:
            with partition.lock:
                if (index := self._step(partition)) is not None:
                    yield index
                    return
            if deadline.expired(time.monotonic()):
                raise OperationTimeout(
                    what="indexing the keys", timeout=deadline.timeout, outcome=Outcome.NOT_WRITTEN
                )
            time.sleep(0)  # other threads get the lock

    def _by_partition(self, keys: Iterable[bytes]) -> dict[Partition, list[int]]:
        """Group keys by partition, as their positions in `keys`."""
        positions: dict[Partition, list[int]] = {}
        for position, key in enumerate(keys):
            partition = self._partitions[self.partition_of(key)]
            positions.setdefault(partition, []).append(position)
        return positions

    def _delete_expired(self, partition: Partition, index: KeyIndex, keys: Iterable[bytes]) -> bool:
        """Append the tombstones that are due. Return whether there were any. The caller holds the lock."""
        now_ms = _now_ms()
        due = index.expired_among(keys, now_ms)
        if due and self._open_days is not None:
            due = with_their_uptime(index, due, partial(_read, partition), self._open_days.uptime, now_ms)
        if not (batches := list(tombstones(due, now_ms))):
            return False
        partition.append_locked(batches)
        while self._step(partition) is None:
            pass
        return True

    def _wait_for_disk(self, tickets: list[PendingAppend]) -> dict[Partition, MillpondError]:
        """Wait for the appends as far as `flush` requires, and wake consumers. Return each partition's
        failure.
        """
        failed = self._commits.wait([ticket for ticket in tickets if ticket.partition.waits_for_sync])
        if tickets:
            self._arrivals.notify()
        return {ticket.partition: error for ticket, error in failed.items()}

    def read(self, keys: Sequence[bytes], deadline: Deadline) -> list[KeyResult]:
        """Return a result for each key. Raises the errors of `Queue.produce`."""
        results: list[KeyResult] = []
        tickets: list[PendingAppend] = []
        for partition, positions in self._by_partition(keys).items():
            with self._locked(partition, deadline) as index:
                has_deleted = self._delete_expired(partition, index, (keys[at] for at in positions))
                found = [
                    current(at, KeyOutcome.READ, index.entries.get(digest_of(keys[at]))) for at in positions
                ]
                results += _with_values(partition, found)
                # Wait for the disk if an answer depends on a record that is not durable yet. For an absent
                # key, that is the latest tombstone.
                if (
                    has_deleted
                    or max(each.version or index.deleted_end for each in found) > partition.readable_end
                ):
                    tickets.append(_all_of(partition))
        for error in self._wait_for_disk(tickets).values():
            raise error
        return sorted(results)

    def write(self, writes: Sequence[KeyWrite], deadline: Deadline) -> list[KeyResult]:
        """Decide writes in order, with one sync. Return a result for each."""
        results: dict[int, KeyResult] = {}
        tickets: list[PendingAppend] = []
        by_partition = self._by_partition(write.key for write in writes)
        for partition, positions in by_partition.items():
            left = positions
            try:
                while left:
                    with self._locked(partition, deadline) as index:
                        count = _round_size(writes[at] for at in left)
                        try:
                            self._write_round(
                                partition, index, {at: writes[at] for at in left[:count]}, results
                            )
                        finally:
                            tickets.append(_all_of(partition))
                    left = [at for at in left[:count] if at not in results] + left[count:]
            except MillpondError as error:
                results |= {
                    at: KeyResult(at, KeyOutcome.FAILED, error=error) for at in left if at not in results
                }
        for partition, failure in self._wait_for_disk(tickets).items():
            results |= {at: KeyResult(at, KeyOutcome.FAILED, error=failure) for at in by_partition[partition]}
        return [results[at] for at in range(len(writes))]

    def _write_round(
        self,
        partition: Partition,
        index: KeyIndex,
        round_: dict[int, KeyWrite],
        results: dict[int, KeyResult],
    ) -> None:
        """Decide and append a round of writes, which `round_` has by their positions in the call.

        Their results are added to `results`. A write that must be decided again (`KeyOutcome.AGAIN`) gets no
        result, and the caller puts it into the next round. The caller holds the partition's lock.
        """
        positions = list(round_)
        writes = list(round_.values())
        too_many = partial(self._too_many, partition)
        self._delete_expired(partition, index, (write.key for write in writes))
        now_ms = _now_ms()
        writes = [with_kept_expiry(write, index, now_ms) for write in writes]
        runs, others = decide(writes, index, first_id=0, keys_max=self._keys_max, too_many=too_many)
        others = _with_values(partition, [each for each in others if each.outcome is not KeyOutcome.AGAIN])
        results |= {positions[each.id]: each for each in others}
        for run in runs:
            offset = partition.append_locked([batch_of(writes[run.start : run.stop], now_ms)]).base_offset
            for version, at in enumerate(positions[run.start : run.stop], offset + 1):
                results[at] = KeyResult(at, KeyOutcome.WRITTEN, version)

    def apply(self, change: Callable[[JobRecords], Sequence[Write]], deadline: Deadline) -> None:
        """Call `change`, a decision of the owner of jobs, and append the writes that it returns, all under
        the partition's lock (rule J1). Returns when all that it has read and written is durable. Raises the
        errors of `Queue.produce`.
        """
        (partition,) = self._partitions
        with self._locked(partition, deadline) as index:

            def no_room(share: float) -> TooManyKeys | None:
                return self._too_many(partition) if index.weight >= share * self._keys_max else None

            if self._records is None or self._records.keys is not index:
                self._records = JobRecords(
                    index,
                    partial(_read, partition),
                    log_start=lambda: partition.log.log_start,
                    is_cached=lambda _offset, _bytes_max: True,
                    is_local=lambda _: True,
                    no_room=no_room,
                    check_space=self._reserve.check,
                )
            writes = change(self._records)
            if writes:
                appended = partition.append_locked([job_batch_of(writes, _now_ms())])
                self._records.appended(writes, appended.base_offset)
                while self._step(partition) is None:  # the owner reads the index for its timers
                    pass
            tickets = [_all_of(partition)] if partition.log.log_end > partition.readable_end else []
        for error in self._wait_for_disk(tickets).values():
            raise error

    def work(self, partition: Partition) -> Iterator[None]:
        """Bring a partition's index up to date, and delete the keys that have expired. This generator yields
        between its steps, without the lock, so that other threads can use the partition.
        """
        expiring: Iterator[list[bytes]] | None = None
        tickets: list[PendingAppend] = []
        while True:
            with partition.lock:
                if self._open_days is not None:
                    self._open_days.count_today(_now_ms())
                if (index := self._step(partition)) is not None:
                    if expiring is None and index.entries.next_expiry_ms <= _now_ms():
                        expiring = expiring_keys(index, partial(_read, partition), _now_ms())
                    if expiring is None or (keys := next(expiring, None)) is None:
                        break
                    if self._delete_expired(partition, index, keys):
                        tickets = [_all_of(partition)]
            yield
        for error in self._wait_for_disk(tickets).values():
            raise error


def _read(partition: Partition, offset: int, bytes_max: int) -> list[StoredBatch]:
    return partition.log.read(offset, bytes_max, partition.log.log_end)


def _all_of(partition: Partition) -> PendingAppend:
    """Return a ticket for all that the log has now."""
    log = partition.log
    return PendingAppend(partition, log.generation, log.log_start, log.log_end)


def _with_values(partition: Partition, results: list[KeyResult]) -> list[KeyResult]:
    """Return the results with their values, which are read from the log, in the order of their versions."""
    reader = RecordReader(partial(_read, partition))
    found = []
    for result in sorted(results, key=lambda each: each.version):
        value = reader.value(result.version) if result.version else b""
        assert value is not None, "compaction keeps the latest record of a key"
        found.append(result._replace(value=value))
    return found


def _round_size(writes: Iterable[KeyWrite]) -> int:
    """Return how many of these writes go into the next round."""
    count = size_bytes = 0
    for count, write in enumerate(writes, 1):
        size_bytes += len(write.key) + len(write.value or b"")
        if count == ROUND_WRITES_MAX or size_bytes >= _ROUND_BYTES_MAX:
            break
    return count


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
