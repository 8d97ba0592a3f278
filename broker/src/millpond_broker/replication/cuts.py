"""What the leader of a partition does for a growth in order: it finds its cut, and keeps to it (rule 85)."""

from __future__ import annotations

import asyncio
from typing import Final

from millpond.wire.errors import BrokerNotReady, InvalidRecord, TopicGrown
from millpond.wire.growths import is_outdated
from millpond.wire.partitioner import KEY_HASHES
from millpond.wire.positions import positions_text
from millpond.wire.records.batch import parse_batch
from millpond.wire.records.slices import Slices
from millpond_broker.core.metadata.growths import growths_of
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.replication.leader import Acks
from millpond_broker.replication.append_coalescer import AppendCoalescer
from millpond_broker.replication.partition import Partition, WaitingCaller

POSITIONS_CHARACTERS_MAX: Final = 500


def has_cuts(topic: TopicImage) -> bool:
    """Whether the batches of a topic have to pass `check_placement`."""
    return topic.growing is not None or bool(growths_of(topic))


def check_placement(topic: TopicImage, partition: Partition, data: bytes, placed_by: int) -> None:
    """Raise unless a batch may follow the partition's cut, or repeats one that is in the log.

    `placed_by` is the number of partitions that its producer knew. With 0, its keys are checked instead.

    Raises BrokerNotReady during a growth. After it, raises TopicGrown, or InvalidRecord for the keys. These
    two are final: no attempt of the batch is in the log, or can get there.
    """
    if topic.growing is None and placed_by and not is_outdated(growths_of(topic), placed_by):
        return
    log, _ = partition.leading()
    batch = parse_batch(data)
    if log.producers.is_retry(batch.header):
        return
    if topic.growing is not None:
        raise BrokerNotReady(reason=f"topic {topic.name!r} is getting more partitions")
    count = len(topic.partitions)
    if placed_by:
        raise TopicGrown(topic=topic.name, partitions=count)
    place = KEY_HASHES[topic.config.key_hash]
    keys = enumerate(Slices(batch).keys())
    if moved := [at for at, key in keys if key is not None and place(key, count) != partition.name.partition]:
        raise InvalidRecord(
            reason=f"topic {topic.name!r} has grown to {count} partitions, and the key belongs in another"
            " one now; send the record again, or upgrade the client, which then does that itself",
            positions=positions_text(moved, POSITIONS_CHARACTERS_MAX),
        )


async def committed_end(partition: Partition, coalescer: AppendCoalescer) -> int:
    """Return the end of the log, once every later leader is certain to have the same records up to there, and
    no others that an earlier leader has accepted. The caller sets the timeout.

    Raises as `Partition.confirm`.
    """
    if coalescer.has_begun(partition):
        coalescer.append_now(partition)
    log, leader = partition.leading()
    end = log.log_end
    await partition.confirm_leadership()  # the followers that respond have truncated their logs
    committed = WaitingCaller(asyncio.get_running_loop().create_future())
    if partition.leading()[1] is not leader:
        raise BrokerNotReady(reason=f"{partition.name.topic}-{partition.name.partition} has a new leader")
    if not leader.wait(end, Acks.ALL, committed):
        await committed.done
    return end
