"""Reads what a backup needs of work queues, and restores records and queues from one.

Records are appended at the offsets that they had, so that whatever was committed still fits. Only topics with
the setting `restoring` take them, and those are closed to everybody else.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from millpond.wire.errors import (
    CorruptBatch,
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    StorageFailed,
    StorageFull,
)
from millpond_broker.core.queues.machine import Key, Loaded, LoadProgress, ReadProgress, StoreProgress
from millpond_broker.core.queues.messages import Answer, Request, decode_reply, encode_reply
from millpond_broker.core.queues.restoring import restore_steps
from millpond_broker.core.replication.leader import Acks
from millpond_broker.queues.dispatcher import Dispatchers
from millpond_broker.replication.partition import Bounds, Partition, WaitingCaller
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.storage.replica import parse_restored

BATCHES_MAX: Final = 1000
"""The maximum number of batches in one request, which take a few milliseconds to append."""
WAIT_SECONDS_MAX: Final = 60.0
"""How long a request waits for the disk and the replicas, whatever its own deadline."""


class Restoring:
    """Writes a backup's records and queue states into the partitions that this broker leads."""

    def __init__(
        self,
        partitions: ReplicaManager,
        ask: Callable[[Request], Awaitable[Answer]],
        dispatchers: Dispatchers,
    ) -> None:
        """`ask`: the coordinators of work queues."""
        self._partitions = partitions
        self._ask = ask
        self._dispatchers = dispatchers

    # --- records --------------------------------------------------------------------------------------

    async def append(self, topic_id: bytes, number: int, log_end: int, batches: bytes) -> Bounds:
        """Append batches, unless the log ends elsewhere than at `log_end`. Return its bounds once every
        replica in sync has everything. Raises InvalidRequest for a topic that is not being restored,
        CorruptBatch, OperationTimeout, and as an append of a producer.
        """
        partition = self._find_restoring_partition(topic_id, number)
        async with _deadline():
            while batches and partition.bounds().log_end == log_end and not self._append(partition, batches):
                await self._partitions.bookkeeper.written(partition)
                partition = self._find_restoring_partition(topic_id, number)
            return await _wait_until_committed(partition)

    def _append(self, partition: Partition, data: bytes) -> bool:
        """Return False if the log has to write something first."""
        log, leader = partition.leading()
        batches = parse_restored(data, leader.term.leader_epoch)
        if len(batches.headers) > BATCHES_MAX:
            raise InvalidRequest(
                reason=f"{len(batches.headers)} batches in a request; {BATCHES_MAX} are allowed"
            )
        if batches.bounds.base_offset < log.log_end:
            raise InvalidRequest(reason=f"the log ends at {log.log_end}, after {batches.bounds.base_offset}")
        leader.check_in_sync(has_lease=self._partitions.has_lease())
        try:
            if not log.prepare_replica(batches):
                return False
            log.append_replica(batches)
        except (StorageFailed, CorruptBatch) as error:
            self._handle_log_failure(partition, error)
            raise
        partition.note_restored(log.log_end)
        self._partitions.request_sync(partition)
        partition.advance()
        return True

    async def begin(self, topic_id: bytes, number: int, offset: int) -> Bounds:
        """Make an empty log start at `offset`; leave any other as it is. Otherwise like `append`."""
        partition = self._find_restoring_partition(topic_id, number)
        log, leader = partition.leading()
        if log.log_start == log.log_end < offset:
            leader.check_in_sync(has_lease=self._partitions.has_lease())
            try:
                log.skip_to(offset)
            except (StorageFailed, StorageFull) as error:
                self._handle_log_failure(partition, error)
                raise
            leader.begin_at(offset)
            partition.advance()
        async with _deadline():
            await self._partitions.bookkeeper.written(partition)
            return await _wait_until_committed(partition)

    def _find_restoring_partition(self, topic_id: bytes, number: int) -> Partition:
        partition = self._partitions.find(topic_id, number)
        partition.leading()
        if not partition.options.is_restoring:
            raise InvalidRequest(reason=f"topic {partition.name.topic!r} is not being restored")
        return partition

    def _handle_log_failure(self, partition: Partition, error: MillpondError) -> None:
        partition.fail(error)
        self._partitions.request_sync(partition)  # this also schedules the repair of failed logs

    # --- work queues ----------------------------------------------------------------------------------

    async def read_progress(self, key: Key) -> tuple[bytes, int]:
        """Return a group's encoded progress in one partition, and the first offset never leased."""
        loaded = await self._ask(ReadProgress(key))
        assert isinstance(loaded, Loaded), "it was a request to read"
        return encode_reply(loaded), max(loaded.progress.leased_to, loaded.progress.head)

    async def restore_progress(self, key: Key, stored: bytes) -> None:
        """Store the progress that `read_progress` returned, unless it is restored already. Raises
        UnsupportedFormat, and the errors of `Ask`.
        """
        _, topic_id, number = key
        partition = self._find_restoring_partition(bytes.fromhex(topic_id), number)
        log, leader = partition.leading()
        epochs = [*log.epochs.entries()]
        if not epochs or epochs[-1][0] < leader.term.leader_epoch:
            epochs.append((leader.term.leader_epoch, leader.epoch_start))
        try:
            wanted = decode_reply(stored)
        except (ValueError, TypeError, LookupError) as error:
            raise InvalidRequest(reason=f"this is not the state of a work queue: {error!r}") from None
        loaded = await self._ask(LoadProgress(key, tuple(epochs), log.log_end))
        assert isinstance(loaded, Loaded) and isinstance(wanted, Loaded), "both are states"  # noqa: PT018 - one fact
        # As if the records had been leased and settled in this leadership.
        self._dispatchers.unleased_from.setdefault(leader, {})[key[0]] = log.log_end, True
        if loaded.progress.leased_to:
            return
        for step, change in enumerate(restore_steps(wanted.progress, log.log_end), 1):
            await self._ask(StoreProgress(key, loaded.load, step, change))


@asynccontextmanager
async def _deadline() -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            yield
    except TimeoutError:
        raise OperationTimeout(what="storing restored records", timeout=WAIT_SECONDS_MAX) from None


async def _wait_until_committed(partition: Partition) -> Bounds:
    """Wait until every replica in sync has the whole log. The caller has the deadline."""
    _, leader = partition.leading()
    answer = WaitingCaller(asyncio.get_running_loop().create_future())
    if not leader.wait(partition.bounds().log_end, Acks.ALL, answer):
        await answer.done
    # Without records, only its start says where the log goes on. The next leader must not begin again at 0.
    await partition.wait_until_isr_trimmed(partition.bounds().log_start)
    return partition.bounds()
