"""Shows readers the gaps that missing files have left in a log, as records that were given up (rule 52).

Nothing is stored for such a gap. In a log that is not compacted, every gap is one, so any replica can tell.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from millpond.wire.compacted import marked_as_lost
from millpond.wire.errors import MillpondError
from millpond.wire.ranges import Range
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
            for first, end in partition.lost_records if is_compacted else [(offset, header.base_offset)]:
                marked += _marks(Range(max(first, offset), min(end, header.base_offset)), each)
        marked.append(each)
        offset = header.next_offset
    return marked


async def past_gap(partition: Partition, offset: int) -> int:
    """Return the end of the gap in which an offset lies; the offset itself if there is none, or if the log
    cannot be read. The gaps of a compacted log do not count.
    """
    with suppress(MillpondError):
        await partition.warmth.wait(offset)
        if partition.leading()[0].options.compaction is None:
            stored = partition.read(offset, 1)
            return max(offset, stored[0].batch.header.base_offset if stored else partition.high_watermark)
    return offset


async def known_gaps(partition: Partition) -> list[Range]:
    """Return the gaps that this replica has left for its missing files, with the offsets that it skipped."""
    gaps = [Range(first, await past_gap(partition, first)) for first, _ in partition.lost_records]
    return [gap for gap in gaps if gap.start < gap.end]


def _marks(gap: Range, following: StoredBatch) -> Iterator[StoredBatch]:
    epoch = following.batch.header.leader_epoch
    for first in range(gap.start, gap.end, SPAN_MAX):
        empty = batch_without_records(first, min(first + SPAN_MAX, gap.end), epoch)
        yield StoredBatch(following.position, marked_as_lost(empty), memoryview(b""))
