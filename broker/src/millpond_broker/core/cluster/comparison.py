"""Chooses a leader by comparing the logs of replicas, when the eligible ones have stopped uncleanly (rule
50).

A disk may forget writes that it has confirmed, and leave no trace of them. Only another replica can tell.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from millpond_broker.core.metadata.image import PartitionImage

EPOCHS_MAX: Final = 8
"""How many of its latest leader epochs a replica reports. A disk's cache holds seconds of writes."""


class LogReport(NamedTuple):
    """What a replica has, while its partition has unverified members."""

    topic_id: bytes
    partition: int
    partition_epoch: int
    """The report counts only in this one, since nothing is committed during it."""
    log_start: int
    log_end: int
    """From a leader: the end of what may be committed."""
    epoch_ends: tuple[tuple[int, int], ...]
    """The latest (leader epoch, end of its batches), the oldest first. Empty for an empty log."""
    high_watermark: int = 0
    """Only from a leader."""

    @property
    def rank(self) -> tuple[int, int]:
        """The epoch of the last batch, and the log end."""
        return self.epoch_ends[-1][0] if self.epoch_ends else -1, self.log_end

    def continues(self, other: LogReport) -> bool:
        """Whether this log has all of the other and more, and no record that the other has deleted."""
        epoch, end = other.rank
        has_all = not other.epoch_ends or dict(self.epoch_ends).get(epoch, -1) >= end
        return has_all and self.log_end > end and self.log_start >= other.log_start


def is_complete(partition: PartitionImage, reports: Mapping[int, LogReport]) -> bool:
    """Whether all have reported whose logs could show that a disk has forgotten something."""
    return reports.keys() >= set(partition.elr if len(partition.elr) > 1 else partition.replicas)


def longest_log(partition: PartitionImage, reports: Mapping[int, LogReport]) -> int:
    """Return the replica that should lead. `reports` are by broker id, and one is from a member of the ELR.

    Of equal logs, one from which recovery cut nothing wins, and then the first in the order of the replicas.
    """
    present = [member for member in partition.replicas if member in reports]
    eligible = [member for member in present if member in partition.elr]
    cut = {each.broker_id for each in partition.cuts}
    # A log that was trimmed to its end has no epoch, but shows how far the partition got.
    trimmed_to = max(reports[member].log_start for member in eligible)
    best = max(eligible, key=lambda at: (reports[at].log_end >= trimmed_to, reports[at].rank, at not in cut))
    # A later epoch alone proves nothing of a replica that is not eligible: its tail may never have been
    # committed, and stand where committed records belong.
    longer = [member for member in present if reports[member].continues(reports[best])]
    return max(longer, key=lambda member: reports[member].rank, default=best)


def has_witness(partition: PartitionImage, reports: Mapping[int, LogReport], winner: int) -> bool:
    """Whether a second log shows that the winner's disk has forgotten nothing that was committed."""
    equal = [report for report in reports.values() if report.rank == reports[winner].rank]
    return len(equal) > 1 or len(reports.keys() & partition.elr) > 1
