"""Shows readers the gaps that missing files have left in a log, as records that were given up (rule 52).

No batch is stored for such a gap, so an empty batch that is marked as lost is added to what is read. In a log
that is not compacted, every gap between batches is such a loss, so any replica can tell. In a compacted log,
only the ranges that this replica knows as lost are marked.

If the end of a log was lost, the gap includes millions of offsets that were never used. They count towards a
group's lag and a backup's `records`, but not towards the counts and the depth of a queue. If a partition of
`__groups` has lost its beginning or middle, its groups wait for a trim, and then start as new groups.
"""

from __future__ import annotations

from collections.abc import Iterator

from millpond.wire.ranges import OffsetSet, Range
from millpond.wire.records.compacted import marked_as_lost
from millpond_broker.core.storage.compaction import SPAN_MAX, batch_without_records
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.scan import StoredBatch


def with_gaps_marked(partition: Partition, offset: int, stored: list[StoredBatch]) -> list[StoredBatch]:
    """Add marks for lost records to the batches that were read from `offset`. The marks have no frames."""
    marked: list[StoredBatch] = []
    for entry in stored:
        header = entry.batch.header
        if header.base_offset > offset and partition.log is not None:
            if partition.log.options.compaction is None:
                marked += _marks(Range(offset, header.base_offset), entry)
            else:
                for first, end in partition.damage.lost_records:
                    lost_in_gap = Range(max(first, offset), min(end, header.base_offset))
                    marked += _marks(lost_in_gap, entry)
        marked.append(entry)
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
    """Yield the marks for a gap, with the leader epoch of the batch after it. An empty gap gets none."""
    epoch = following.batch.header.leader_epoch
    for first in range(gap.start, gap.end, SPAN_MAX):
        empty = batch_without_records(first, min(first + SPAN_MAX, gap.end), epoch)
        yield StoredBatch(following.position, marked_as_lost(empty), memoryview(b""))
