"""Compares the logs of replicas, to choose a leader when the eligible ones have stopped uncleanly (rule 50),
or when a leader must be relieved (rule 51).

A disk may forget writes that it has confirmed, and leave no trace of them. Only another replica can tell.
Replicas send a `LogReport` with their heartbeats.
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
        if not self.epoch_ends:
            return -1, self.log_end
        last_epoch, _ = self.epoch_ends[-1]
        return last_epoch, self.log_end

    def has_all_of(self, other: LogReport) -> bool:
        """Whether this log has the last batch of the other, and so all before it."""
        epoch, end = other.rank
        if not other.epoch_ends:  # an empty log, which may have been trimmed to its end
            return self.log_end >= end
        return dict(self.epoch_ends).get(epoch, -1) >= end

    def continues(self, other: LogReport) -> bool:
        """Whether this log has all of the other and more, and no record that the other has deleted.

        A report has only `EPOCHS_MAX` epochs. If all of them are later than the other log's last one, this
        log counts as continuing it: an eligible replica that is so far behind has lost records, for example
        because its disk was restored from an old snapshot.
        """
        is_longer = self.log_end > other.log_end and self.log_start >= other.log_start
        if not is_longer:
            return False
        if len(self.epoch_ends) >= EPOCHS_MAX:
            oldest_epoch, _ = self.epoch_ends[0]
            others_last_epoch, _ = other.rank
            if oldest_epoch > others_last_epoch:
                return True
        return self.has_all_of(other)


def is_complete(partition: PartitionImage, reports: Mapping[int, LogReport]) -> bool:
    """Whether all replicas have reported whose logs could show that a disk has forgotten records.

    Those are the members of the ELR, or all replicas if the ELR has only one.
    """
    awaited = partition.elr if len(partition.elr) > 1 else partition.replicas
    return reports.keys() >= set(awaited)


def longest_log(partition: PartitionImage, reports: Mapping[int, LogReport]) -> int:
    """Return the replica that should lead. `reports` are by broker id, and one is from a member of the ELR.

    Of equal logs, one from which recovery cut nothing wins, and then the first in the order of the replicas.
    """
    present = [member for member in partition.replicas if member in reports]
    eligible = [member for member in present if member in partition.elr]
    truncated = {cut.broker_id for cut in partition.cuts}
    # A log that was trimmed to its end has no epoch, but shows how far the partition got.
    trimmed_to = max(reports[member].log_start for member in eligible)

    def merit(member: int) -> tuple[bool, tuple[int, int], bool]:
        report = reports[member]
        return report.log_end >= trimmed_to, report.rank, member not in truncated

    best = max(eligible, key=merit)
    # A later epoch alone proves nothing of a replica that is not eligible: its tail may never have been
    # committed, and stand where committed records belong.
    longer = [member for member in present if reports[member].continues(reports[best])]
    return max(longer, key=lambda member: reports[member].rank, default=best)


def can_relieve(partition: PartitionImage, leaders: LogReport, member: int, report: LogReport) -> bool:
    """Whether a replica has all that its leader may have committed (rule 51).

    `leaders` is the leader's report, and `report` that of the replica `member`. A replica outside the ELR
    must also have no records that the leader lacks, since it could be truncating its log right now, and no
    records that the leader has trimmed.
    """
    if member in partition.elr:
        is_trimmed_to_leaders_end = report.log_start == report.log_end == leaders.log_end
        return report.has_all_of(leaders) or is_trimmed_to_leaders_end
    last_epoch, _ = report.rank
    is_prefix = report.log_end == leaders.log_end or last_epoch == partition.leader_epoch
    has_trimmed_records = report.log_start < leaders.log_start
    if not is_prefix or has_trimmed_records:
        return False
    return report.has_all_of(leaders)
