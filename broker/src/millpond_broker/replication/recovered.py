"""What this broker tells the controller about its logs after a stop (rules 15 and 50)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Self

from millpond_broker.core.cluster.comparison import EPOCHS_MAX, LogReport
from millpond_broker.core.metadata.commands import TruncationReport
from millpond_broker.core.metadata.image import MetadataImage, TopicImage
from millpond_broker.replication.partition import Key, Partition


def partitions_relying_on(image: MetadataImage, broker_id: int) -> Iterator[tuple[Key, TopicImage]]:
    """Yield the partitions in whose ISR or ELR this broker is, so that its log is relied on."""
    for topic_id, topic in image.topics.items():
        for number, state in enumerate(topic.partitions):
            if broker_id in state.isr or broker_id in state.elr:
                yield (topic_id, number), topic


def log_report(partition: Partition, partition_epoch: int) -> LogReport | None:
    """Return what a replica has, for a comparison; None if its log is not fit to lead."""
    log = partition.log
    if log is None or log.failure or log.corruption or partition.damage.has_lost:
        return None
    if (leader := partition.leader) is not None:
        end = max(leader.high_watermark, leader.epoch_start)
        epoch = log.epochs.at(end - 1) if end > log.log_start else None
        last = () if epoch is None else ((epoch, end),)
        return LogReport(*partition.key, partition_epoch, log.log_start, end, last, leader.high_watermark)
    begun = [] if log.last_epoch is None else [at for at in log.epochs.entries() if at[0] <= log.last_epoch]
    ends = {before[0]: after[1] for before, after in pairwise(begun[-EPOCHS_MAX:])}
    if log.last_epoch is not None:
        ends[log.last_epoch] = log.log_end
    return LogReport(*partition.key, partition_epoch, log.log_start, log.log_end, tuple(ends.items()))


@dataclass(frozen=True, slots=True)
class Recovered:
    """How the logs were closed at the previous stop, and which ones have lost records."""

    previous_epoch: int
    """The broker epoch under which all logs were closed; 0 if some were not closed, or not under the same
    one."""
    cuts: tuple[TruncationReport, ...]
    """The logs that lost records, with their new ends."""

    @classmethod
    def of(cls, partitions: Iterable[Partition], *, has_lost_journal: bool = False) -> Self:
        """Collect the results of partitions whose logs have just been opened. Nothing tells which logs a lost
        journal had records of, so all count as cut then (rule 72).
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
            if report.may_have_lost or partition.damage.missing is not None or has_lost_journal:
                cuts.append(TruncationReport(*partition.key, log.last_epoch, log.log_end))
        return cls(epochs.pop() if len(epochs) == 1 else 0, tuple(cuts))
