"""Decides which batches of producers may use the disk's reserve (rule 73).

`Broker.produce_stream` has each batch checked here before it is appended. A batch is unpacked only when the
disk is nearly full.
"""

from __future__ import annotations

from millpond.wire.jobs import has_jobs, is_follow_up
from millpond.wire.needs import Need
from millpond.wire.records.batch import decode_batch, parse_batch
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.reserve import Reserve
from millpond_broker.storage.unstated_needs import need_of_batch


def check_space(
    reserve: Reserve, partition: Partition, data: bytes, first_epoch: int | None, need: Need
) -> None:
    """Raise StorageFull if the disk has no room for a batch with this need. Also raises the errors of
    `Partition.leading` and `Producers.check`.
    """
    if reserve.has_room(len(data)):
        return
    log, _ = partition.leading()
    batch = parse_batch(data)
    if log.producers.check(batch.header, first_epoch) is not None:
        return  # it is in the log already, and its producer has to learn that
    topic = partition.name.topic
    if need == "new work":
        need = need_of_batch(topic)
    is_compacted = log.options.compaction is not None
    may_have_follow_ups = need == "new work" and has_jobs(topic)
    if (is_compacted or may_have_follow_ups) and batch.header.record_count:
        values = decode_batch(batch).values
        if is_compacted and all(value is None for value in values):
            return  # tombstones are never refused
        if may_have_follow_ups and any(map(is_follow_up, values)):
            need = "follow-ups"
    partition.check_space(len(data), need)
