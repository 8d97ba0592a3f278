"""Compares the logs of replicas, to choose a leader when the eligible ones have stopped uncleanly (rule 50),
or when a leader must be relieved (rule 51).

A disk may forget writes that it has confirmed, and leave no trace of them. Only another replica can tell.
Replicas send a `LogReport` with their heartbeats, and `planner` calls the comparisons.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from millpond_broker.core.metadata.image import PartitionImage

EPOCHS_MAX: Final = 8
"""How many of its latest leader epochs a replica reports."""


class LogReport(NamedTuple):
    """The extent of a replica's log. It is reported while `partition_transitions.are_logs_wanted` holds."""

    topic_id: bytes
    partition: int
    partition_epoch: int
    """The partition epoch in which the report was made. It counts only in that epoch, in which nothing is
    committed.
    """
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

    def has_all_of(self, other: LogReport) -> bool:
        """Whether this log has the last batch of the other, and so all before it."""
        epoch, end = other.rank
        return (dict(self.epoch_ends).get(epoch, -1) if other.epoch_ends else self.log_end) >= end

    def continues(self, other: LogReport) -> bool:
        """Whether this log has all of the other and more, and no record that the other has deleted. An
        eligible log that ends before all epochs of a full report has lost them, as by an old snapshot.
        """
        is_far_ahead = len(self.epoch_ends) >= EPOCHS_MAX and self.epoch_ends[0][0] > other.rank[0]
        is_longer = self.log_end > other.log_end and self.log_start >= other.log_start
        return is_longer and (is_far_ahead or self.has_all_of(other))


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


def can_relieve(partition: PartitionImage, leaders: LogReport, member: int, report: LogReport) -> bool:
    """Whether a replica has all that its leader may have committed (rule 51). One outside the ELR must have
    nothing else, since it could be cutting its log right now, and nothing that was trimmed.
    """
    if member in partition.elr:
        return report.has_all_of(leaders) or report.log_start == report.log_end == leaders.log_end
    is_prefix = report.log_end == leaders.log_end or report.rank[0] == partition.leader_epoch
    return is_prefix and report.has_all_of(leaders) and report.log_start >= leaders.log_start
