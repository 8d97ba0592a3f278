"""Decides which batches of producers may use the disk's reserve (rule 73).

`Broker.produce_stream` has each batch checked here before it is appended. A batch is unpacked only when the
disk is nearly full.
"""

from __future__ import annotations

from millpond.wire.batch import decode_batch, parse_batch
from millpond.wire.jobs import has_jobs, is_follow_up
from millpond.wire.mqtt_rights import SESSIONS
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.reserve import Reserve


def check_space(reserve: Reserve, partition: Partition, data: bytes, first_epoch: int | None) -> None:
    """Raise StorageFull if the disk has no room for this kind of batch. Also raises the errors of
    `Partition.leading` and `Producers.check`.
    """
    if reserve.has_room(len(data)):
        return
    log, _ = partition.leading()
    batch = parse_batch(data)
    if log.producers.check(batch.header, first_epoch) is not None:
        return  # it is in the log already, and its producer has to learn that
    is_compacted = log.options.compaction is not None
    is_queue = has_jobs(partition.name.topic)
    may_use_reserve = is_compacted or is_queue
    if not may_use_reserve or batch.header.record_count == 0:
        partition.check_space(len(data), "new work")
        return

    values = decode_batch(batch).values
    if is_compacted and all(value is None for value in values):
        return  # tombstones are never refused
    has_follow_up = is_queue and any(map(is_follow_up, values))
    is_mqtt_session = partition.name.topic == SESSIONS  # MQTT clients must be able to reconnect
    if has_follow_up or is_mqtt_session:
        partition.check_space(len(data), "follow-ups")
    else:
        partition.check_space(len(data), "new work")
