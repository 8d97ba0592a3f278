"""Shows readers the gaps that missing files have left in a log, as records that were given up (rule 52).

No batch is stored for such a gap. In a log that is not compacted, every gap is one, so any replica can tell.
"""

from __future__ import annotations

from collections.abc import Iterator

from millpond.wire.compacted import marked_as_lost
from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.storage.compaction import SPAN_MAX, batch_without_records
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.scan import StoredBatch


def with_gaps_marked(partition: Partition, offset: int, stored: list[StoredBatch]) -> list[StoredBatch]:
    """Add marks for lost records to the batches that were read from `offset`. The marks have no frames."""
    marked: list[StoredBatch] = []
    for each in stored:
        header = each.batch.header
        if header.base_offset > offset and partition.log is not None:
            is_compacted = partition.log.options.compaction is not None
            for first, end in (
                partition.damage.lost_records if is_compacted else [(offset, header.base_offset)]
            ):
                marked += _marks(Range(max(first, offset), min(end, header.base_offset)), each)
        marked.append(each)
        offset = header.next_offset
    return marked


def gaps_of(partition: Partition) -> OffsetSet:
    """Return the offsets whose records are lost or never existed, without a read. Do not change the result.

    The gaps of a compacted log do not count: they look like those that compaction leaves.
    """
    log = partition.log
    if log is None or log.options.compaction is not None:
        return OffsetSet()
    return log.producers.gaps


def _marks(gap: Range, following: StoredBatch) -> Iterator[StoredBatch]:
    epoch = following.batch.header.leader_epoch
    for first in range(gap.start, gap.end, SPAN_MAX):
        empty = batch_without_records(first, min(first + SPAN_MAX, gap.end), epoch)
        yield StoredBatch(following.position, marked_as_lost(empty), memoryview(b""))
