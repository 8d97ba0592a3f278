"""Reads from a replica that does not lead, for consumers that ask for it.

A follower serves only while its log is known to match the leader's. Otherwise the consumer gets NotLeader,
and turns to the leader. `serving/fetch.py` is the caller.
"""

from __future__ import annotations

from millpond.wire.errors import CorruptBatch, NotLeader, StorageFailed
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.log import Log
from millpond_broker.storage.scan import StoredBatch


def log_of_follower(partition: Partition, leader_epoch: int) -> Log:
    """Return the log while this replica follows the leader of that epoch. Raises NotLeader otherwise."""
    log = partition.log
    following = partition.following
    name = partition.name
    is_serving = following is not None and following.serves(leader_epoch)
    if log is None or not is_serving:
        raise NotLeader(topic=name.topic, partition=name.partition)
    return log


def read_as_follower(partition: Partition, log: Log, offsets: range, bytes_max: int) -> list[StoredBatch]:
    """Return batches as `Partition.read`. Raises OffsetOutOfRange for an offset before the log start, and
    NotLeader if the leader has to be asked.
    """
    try:
        return partition.without_erased(log.read(offsets.start, bytes_max, offsets.stop))
    except (StorageFailed, CorruptBatch):
        if log.corruption is not None and partition.following is not None:
            partition.following.log_corrupt()
        raise NotLeader(topic=partition.name.topic, partition=partition.name.partition) from None
