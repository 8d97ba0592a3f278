"""Reads from a replica that does not lead, for consumers that ask for it."""

from __future__ import annotations

from millpond.wire.errors import CorruptBatch, NotLeader, StorageFailed
from millpond_broker.replication.partition import Bounds, Partition
from millpond_broker.storage.scan import StoredBatch


def read_as_follower(
    partition: Partition, offset: int, bytes_max: int, *, leader_epoch: int, is_uncommitted: bool
) -> tuple[list[StoredBatch], Bounds]:
    """Return batches as `Partition.read`, and the bounds, while this replica follows the leader of that
    epoch. The result is empty for offsets that this replica does not have yet.

    Raises OffsetOutOfRange for an offset before the log start, and NotLeader if the leader has to be asked.
    """
    partition.check_restored()
    log, following, name = partition.log, partition.following, partition.name
    refusal = NotLeader(topic=name.topic, partition=name.partition)
    if log is None or following is None or not following.serves(leader_epoch):
        raise refusal
    end = following.high_watermark if is_uncommitted else partition.stable_end
    bounds = Bounds(log.log_start, end, log.log_end)
    if offset >= end:
        return [], bounds
    try:
        return log.read(offset, bytes_max, end), bounds
    except (StorageFailed, CorruptBatch):
        if log.corruption is not None:
            following.log_corrupt()
        raise refusal from None
