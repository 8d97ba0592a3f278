"""Statistics of an embedded queue."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from millpond.embedded.partition import Partition


@dataclass(frozen=True)
class PartitionStats:
    """Statistics of one partition. End offsets are exclusive, and sizes are bytes on disk."""

    partition: int
    log_start: int
    readable_end: int
    """Consumers can read offsets below this. With flush="commit", records must be durable first."""
    log_end: int
    size_bytes: int
    segments: int
    share: float
    """The fraction of the queue's records in this partition, 0 to 1. Evenly spread keys give 1/partitions."""
    state: Literal["ok", "corrupt", "failed"]


@dataclass(frozen=True)
class GroupStats:
    """Statistics of one consumer group that has committed offsets, by partition."""

    committed: dict[int, int]
    """The committed offsets, for partitions that have one."""
    lag_records: dict[int, int]
    """The number of records that the group has not consumed yet, for every partition."""


@dataclass(frozen=True)
class QueueStats:
    """Statistics of a queue. Partitions are read one after the other, while producers may go on writing."""

    partitions: list[PartitionStats]
    groups: dict[str, GroupStats]

    @property
    def records(self) -> int:
        """The number of records in all partitions, including those that cannot be read yet."""
        return sum(entry.log_end - entry.log_start for entry in self.partitions)

    @property
    def skew(self) -> float:
        """The number of records in the fullest partition, divided by the mean. 1.0 for an even or empty
        queue.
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
