"""Describes this broker's logs for the controller, which needs that to choose a leader after a stop.

`Recovered` goes into the registration, and lists the logs that have lost records (rule 15). The reports of
`ComparedLog` go into heartbeats while the controller compares the logs of a partition (rules 50 and 51).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Self

from millpond_broker.core.cluster.comparison import EPOCHS_MAX, LogReport
from millpond_broker.core.metadata.commands import TruncationReport
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.core.replication.leader import Leader
from millpond_broker.replication.partition import AckReceiver, Key, Partition
from millpond_broker.storage.log import Log


def partitions_relying_on(image: MetadataImage, broker_id: int) -> Iterator[tuple[Key, TopicImage]]:
    """Yield the partitions in whose ISR or ELR this broker is, so that its log is relied on."""
    for topic_id, topic in image.topics.items():
        for number, state in enumerate(topic.partitions):
            if broker_id in state.isr or broker_id in state.elr:
                yield (topic_id, number), topic


@dataclass(slots=True)
class ComparedLog:
    """A replica whose log the controller wants to compare in one partition epoch.

    Appends and trims show in the log's bounds. After any other operation on the log, create a new object.
    """

    partition: Partition
    partition_epoch: int
    _last: LogReport | None = None

    def report(self) -> LogReport | None:
        """Return what the replica has; None if it could not lead with its log."""
        partition, last = self.partition, self._last
        log = partition.log
        if log is None or partition.damage.has_lost:
            return None
        if log.failure is not None or log.corruption is not None:
            return None
        if partition.leader is not None:
            return _leaders_report(partition.key, self.partition_epoch, log, partition.leader)
        if last is None or last.log_start != log.log_start or last.log_end != log.log_end:
            ends = _epoch_ends(log)
            self._last = LogReport(*partition.key, self.partition_epoch, log.log_start, log.log_end, ends)
        return self._last


def _leaders_report(key: Key, partition_epoch: int, log: Log, leader: Leader[AckReceiver]) -> LogReport:
    # A leader reports only what may be committed, by itself or by an earlier leader.
    end = max(leader.high_watermark, leader.epoch_start)
    epoch_ends: tuple[tuple[int, int], ...] = ()
    if end > log.log_start:
        last_epoch = log.epochs.at(end - 1)
        if last_epoch is not None:
            epoch_ends = ((last_epoch, end),)
    return LogReport(*key, partition_epoch, log.log_start, end, epoch_ends, leader.high_watermark)


def _epoch_ends(log: Log) -> tuple[tuple[int, int], ...]:
    """Return the last EPOCHS_MAX leader epochs of a log's batches with their end offsets, oldest first."""
    last_epoch = log.last_epoch
    if last_epoch is None:
        return ()
    # The record of epochs may be ahead of the batches (rule 4).
    starts = [(epoch, start) for epoch, start in log.epochs.entries() if epoch <= last_epoch]
    ends = {epoch: next_start for (epoch, _), (_, next_start) in pairwise(starts[-EPOCHS_MAX:])}
    ends[last_epoch] = log.log_end
    return tuple(ends.items())


@dataclass(frozen=True, slots=True)
class Recovered:
    """How the logs were closed at the previous stop, and which ones have lost records."""

    previous_epoch: int
    """The broker epoch in which all logs were closed cleanly; 0 if some were not, or not in the same one."""
    cuts: tuple[TruncationReport, ...]
    """The logs that lost records, with their new ends."""

    @classmethod
    def of(cls, partitions: Iterable[Partition], *, has_lost_journal: bool = False) -> Self:
        """Collect the results of partitions whose logs have just been opened.

        If the journal has lost records, all logs count as cut, since nothing tells whose they were (rule 72).
        """
        epochs = set()
        cuts = []
        for partition in partitions:
            log = partition.log
            if log is None:
                epochs.add(0)
                continue
            report = log.recovery
            epochs.add(report.clean_epoch or 0)
            has_lost_records = report.may_have_lost or partition.damage.missing is not None
            if has_lost_records or has_lost_journal:
                cuts.append(TruncationReport(*partition.key, log.last_epoch, log.log_end))
        previous_epoch = epochs.pop() if len(epochs) == 1 else 0
        return cls(previous_epoch, tuple(cuts))
