"""Statistics of an embedded queue."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from millpond.embedded.partition import Partition


@dataclass(frozen=True)
class PartitionStats:
    """Statistics for one partition of an embedded queue."""

    partition: int
    log_start: int
    """The first offset that has not been removed by retention."""
    readable_end: int
    """The offset below which consumers can read.

    With `flush="commit"`, records become readable only once they are durable.
    """
    log_end: int
    """The offset that the next record will get."""
    size_bytes: int
    """The partition's size on disk, in bytes."""
    segments: int
    """The number of segment files."""
    share: float
    """This partition's fraction of the queue's records, from 0 to 1.

    With evenly distributed keys, it is 1 divided by the number of partitions.
    """
    state: Literal["ok", "corrupt", "failed"]
    """`"ok"`, `"corrupt"` if the log has corrupt data, or `"failed"` after a disk failure."""


@dataclass(frozen=True)
class GroupStats:
    """Per-partition statistics for a consumer group that has committed offsets."""

    committed: dict[int | str, int]
    """The committed offset by partition number, and by name for priorities other than normal."""
    lag_records: dict[int | str, int]
    """The number of records that the group has not yet committed, with keys like those of `committed`."""


@dataclass(frozen=True)
class QueueStats:
    """Statistics for an embedded queue, returned by `Queue.stats`.

    This is not an atomic snapshot: partitions are read one at a time, while producers may still be writing.
    """

    partitions: list[PartitionStats]
    """The statistics for each partition."""
    groups: dict[str, GroupStats]
    """The statistics for each consumer group that has committed offsets, by group name."""

    @property
    def records(self) -> int:
        """The number of records in all partitions, including those that are not yet readable."""
        return sum(entry.log_end - entry.log_start for entry in self.partitions)

    @property
    def skew(self) -> float:
        """The record count of the largest partition divided by the mean.

        It is 1.0 for a balanced or empty queue.
        """
        if not self.records:
            return 1.0
        return max(entry.share for entry in self.partitions) * len(self.partitions)


def partition_stats(number: int, partition: Partition) -> PartitionStats:
    """Read the statistics of one partition. `with_shares` sets its share."""
    with partition.lock:
        log = partition.log
        return PartitionStats(
            partition=number,
            log_start=log.log_start,
            readable_end=partition.readable_end,
            log_end=log.log_end,
            size_bytes=log.size_bytes,
            segments=len(log.segments()),
            share=0.0,
            state="corrupt" if log.corruption else "failed" if log.failure else "ok",
        )


def with_shares(partitions: Sequence[PartitionStats]) -> list[PartitionStats]:
    """Return the statistics with `share` set to each partition's fraction of all records."""
    total = sum(entry.log_end - entry.log_start for entry in partitions)
    return [
        replace(entry, share=(entry.log_end - entry.log_start) / total if total else 0.0)
        for entry in partitions
    ]


def lag_records(committed: Mapping[int, int], partitions: Sequence[PartitionStats]) -> dict[int, int]:
    """The lag of a group that has committed these offsets, by partition."""
    return {
        entry.partition: max(0, entry.log_end - max(entry.log_start, committed.get(entry.partition, 0)))
        for entry in partitions
    }
