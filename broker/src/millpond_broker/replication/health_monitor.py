"""Collects the health problems of this broker in one place.

A problem gets here in one of two ways. Code that notices an event calls `report`, and later `clear`. States,
such as a damaged log, are found by the `check_` methods, which `broker.py` calls once a second.

`/readyz`, the metrics and `cluster status` show `current`. The log gets one event when a kind of problem
begins, and one when it ends.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Final

from millpond.wire.errors import CorruptBatch, StorageFailed
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.cluster.health_problems import (
    NAMED_MAX,
    HealthProblem,
    HealthProblemKind,
    Symptom,
    first_names,
    summary,
)
from millpond_broker.core.replication.isr import CommittedPartitionState
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.replication.disk_stalls import FLUSH_STALL_SECONDS
from millpond_broker.replication.group_sync import Syncer
from millpond_broker.replication.partition import Key, Partition, State
from millpond_broker.storage.inventory import LostRange
from millpond_broker.storage.reserve import Reserve
from millpond_broker.storage.set_aside import DAMAGED_JOURNAL
from millpond_broker.storage.space import WatchedFiles
from millpond_broker.system import ClusterClock

_log: Final = logging.getLogger(__name__)

LOW_SHARE: Final = 10
"""A disk is low once less than one part in this many is free, of the space that the logs have or can get."""
RECOUNT_SHARE: Final = 0.01
"""The sizes of all logs are added up again when the free space has changed by this share."""
POLL_SECONDS: Final = 1.0
"""How often states are checked, so what is shown is at most this old."""
FEW_CHECKS_MIN: Final = 3
"""Too few in-sync replicas, or an unreachable broker, are reported only when more than this many checks in a
row have found them. Both happen for a moment when brokers stop or leaders change."""
DOUBT_CHECKS: Final = 3600
"""For how many checks an election in doubt is reported. It ends by time, since nothing can ever show that the
election has lost no records."""
_WARNINGS: Final = (
    HealthProblemKind.ELECTION_IN_DOUBT,
    HealthProblemKind.DUPLICATE_BROKER,
    HealthProblemKind.OVERLOADED,
    HealthProblemKind.LOSING_GROUND,
    HealthProblemKind.DISK_LOW,
    HealthProblemKind.QUEUE_UNATTENDED,
    HealthProblemKind.DEAD_LETTERS_EXPIRE,
    HealthProblemKind.GROUP_UNATTENDED,
    HealthProblemKind.SPLIT_KEYS,
    HealthProblemKind.TOKEN_EXPIRES,
    HealthProblemKind.ISSUER_UNREACHABLE,
    HealthProblemKind.CLIENT_CERTIFICATE,
    HealthProblemKind.LIMIT_NEAR,
)
"""The kinds that are not logged as errors, since nothing is known to have failed."""


class HealthMonitor:
    """Collects this broker's current health problems. Used only on the event loop's thread."""

    def __init__(self) -> None:
        # What `report` was told, by kind and partition.
        self._reported: dict[tuple[HealthProblemKind, str], Symptom] = {}
        # What the last `check_states` has found.
        self._found_by_check: list[Symptom] = []
        # How many checks in a row have found too few in-sync replicas, by partition that is led here.
        self._too_few_checks: dict[Key, int] = {}
        # How many checks in a row have found a broker unreachable, by broker id.
        self._unreached_checks: dict[int, int] = {}
        # The number of calls of `check_states`.
        self._checks = 0
        # The elections in doubt, at most one for each partition, with the last check that reports each.
        self._doubts: dict[Symptom, int] = {}
        # The size of all logs, and the free space when it was last computed.
        self._used_bytes = 0
        self._counted_at_free_bytes = 0
        self._current: tuple[HealthProblem, ...] = ()
        self.is_stopping = False
        """Whether this broker was told to stop. When a whole cluster stops, each broker sees the others leave
        for as long as its own stop takes. So missing replicas and peers no longer become problems, while
        those that were reported before remain."""

    @property
    def current(self) -> tuple[HealthProblem, ...]:
        """The current problems, the most urgent first."""
        return self._current

    def report(
        self, kind: HealthProblemKind, partition: TopicPartition | None = None, *, reason: str = ""
    ) -> None:
        """Report a problem until it is cleared. Reporting it again replaces the reason."""
        symptom = Symptom(kind, _partition_label(partition), reason)
        if self._reported.get((kind, symptom.partition)) != symptom:
            self._reported[kind, symptom.partition] = symptom
            self._update()

    def clear(self, kind: HealthProblemKind, partition: TopicPartition | None = None) -> None:
        """Clear a problem. One that was not reported is ignored."""
        if self._reported.pop((kind, _partition_label(partition)), None) is not None:
            self._update()

    def report_election_in_doubt(self, partition: TopicPartition, leader_epoch: int | None) -> None:
        """Warn that a partition has got a leader that may lack acknowledged records (rule 5)."""
        name = _partition_label(partition)
        event(_log, logging.WARNING, "election_in_doubt", log=name, leader_epoch=leader_epoch)
        self._doubts[Symptom(HealthProblemKind.ELECTION_IN_DOUBT, name, "")] = self._checks + DOUBT_CHECKS

    def check_states(self, partitions: Iterable[Partition], syncer: Syncer, files: WatchedFiles) -> None:
        """Check the disk, and the partitions that may have problems."""
        self._checks += 1
        self._doubts = {problem: until for problem, until in self._doubts.items() if self._checks <= until}
        symptoms = [*_disk_problems(syncer, files), *self._doubts]
        too_few_checks: dict[Key, int] = {}
        for partition in partitions:
            log = partition.log
            leader = partition.leader
            is_log_intact = log is not None and log.corruption is None and log.failure is None
            if not is_log_intact or partition.damage.lost_records:
                symptoms += _log_problems(partition)
            if leader is not None and not leader.isr_tracker.has_enough:
                checks = self._count_check(self._too_few_checks.get(partition.key, 0))
                too_few_checks[partition.key] = checks
                if checks > FEW_CHECKS_MIN:
                    symptoms.append(_too_few_in_sync_problem(partition, leader.isr_tracker.committed))
        self._too_few_checks = too_few_checks
        if symptoms != self._found_by_check:
            self._found_by_check = symptoms
            self._update()

    def check_space(self, reserve: Reserve, partitions: Iterable[Partition]) -> None:
        """Report a disk that is down to its reserve, or on its way there."""
        if (free_bytes := reserve.free_bytes) is None:
            return
        if abs(free_bytes - self._counted_at_free_bytes) >= free_bytes * RECOUNT_SHARE:
            self._counted_at_free_bytes = free_bytes
            self._used_bytes = sum(each.log.size_bytes for each in partitions if each.log is not None)
        is_low = reserve.is_near or free_bytes * LOW_SHARE < free_bytes + self._used_bytes
        reason = f"{free_bytes >> 20:,} MiB are free, and the reserve is {reserve.size_bytes >> 20:,} MiB"
        reserve_reason = ""
        low_reason = ""
        if reserve.is_reached:
            reserve_reason = reason
        elif is_low:
            low_reason = reason
        self.announce(HealthProblemKind.DISK_RESERVE, reserve_reason)
        self.announce(HealthProblemKind.DISK_LOW, low_reason)

    def check_set_aside(self, copies: Sequence[Path]) -> None:
        """Report the files with records that replicas had to cut (rule 5)."""
        if not copies:
            self.clear(HealthProblemKind.RECORDS_SET_ASIDE)
            return
        first, *others = copies
        reason = f"see {first}"
        if first.name == DAMAGED_JOURNAL:
            reason = f"this broker's journal was damaged or missing; {reason}"
        if others:
            reason += f" and {len(others):,} more beside it"
        self.report(HealthProblemKind.RECORDS_SET_ASIDE, reason=reason)

    def check_peers(self, unreached: Iterable[int]) -> None:
        """Report the running brokers that this one cannot connect to (rule 51), unless they have only just
        come back.
        """
        before = self._unreached_checks
        self._unreached_checks = {
            broker_id: self._count_check(before.get(broker_id, 0)) for broker_id in sorted(unreached)
        }
        names = [
            f"broker {broker_id}"
            for broker_id, checks in self._unreached_checks.items()
            if checks > FEW_CHECKS_MIN
        ]
        if names:
            self.report(HealthProblemKind.PEER_UNREACHABLE, reason=", ".join(names))
        else:
            self.clear(HealthProblemKind.PEER_UNREACHABLE)

    def check_catch_up(self, losing: Iterable[tuple[Partition, int]]) -> None:
        """Report the followers, each after its partition, that keep falling further behind (rule 79)."""
        names = [f"{_partition_label(partition.name)} on broker {follower}" for partition, follower in losing]
        self.announce(HealthProblemKind.LOSING_GROUND, first_names(names))

    def check_clock_skew(self, clock: ClusterClock, *, is_serving: bool) -> None:
        """Check whether this machine's clock disagrees with the others, or has jumped (rule 45)."""
        report = clock.report()
        if report.is_off:
            skew = timedelta(seconds=round(abs(report.correction_ms) / 1000))
            where = "ahead of" if report.correction_ms < 0 else "behind"
            self.report(HealthProblemKind.CLOCK, reason=f"it is {skew} {where} the other brokers")
        elif not report.is_confirmed and is_serving:
            reason = "no majority of the brokers has confirmed it, so no records are deleted for their age"
            self.report(HealthProblemKind.CLOCK, reason=reason)
        elif clock.held_ms():
            reason = "it has jumped ahead; no records are deleted for their age in the hour after that"
            self.report(HealthProblemKind.CLOCK, reason=reason)
        else:
            self.clear(HealthProblemKind.CLOCK)

    def announce(self, kind: HealthProblemKind, reason: str) -> None:
        """Report a problem of the whole broker, or clear it if the reason is empty."""
        if reason:
            self.report(kind, reason=reason)
        else:
            self.clear(kind)

    def gauges(self) -> Iterator[Gauge]:
        """Yield 1 for each kind of problem that exists, and 0 for all others."""
        kinds = {problem.kind for problem in self._current}
        for kind in HealthProblemKind:
            yield "trouble", {"kind": kind.value}, int(kind in kinds)

    def _count_check(self, checks: int) -> int:
        return checks if self.is_stopping else checks + 1

    def _update(self) -> None:
        """Bring `current` up to date, and log the kinds of problems that have begun or ended."""
        before = self._current
        self._current = summary((*self._reported.values(), *self._found_by_check))
        kinds_before = {problem.kind for problem in before}
        kinds_now = {problem.kind for problem in self._current}
        for problem in self._current:
            if problem.kind not in kinds_before:
                level = logging.WARNING if problem.kind in _WARNINGS else logging.ERROR
                event(_log, level, "trouble", kind=problem.kind.value, reason=problem.text)
        for problem in before:
            if problem.kind not in kinds_now:
                event(_log, logging.INFO, "trouble_over", kind=problem.kind.value)


def _partition_label(partition: TopicPartition | None) -> str:
    """Return the name of a partition in a symptom, which is empty for a problem of the whole broker."""
    if partition is None:
        return ""
    return f"{partition.topic}-{partition.partition}"


def _disk_problems(syncer: Syncer, files: WatchedFiles) -> Iterator[Symptom]:
    if (full_at := files.full_at) is not None:
        yield Symptom(HealthProblemKind.DISK_FULL, "", f"no space left for {full_at}")
    if (not_opened := files.not_opened) is not None:
        yield Symptom(HealthProblemKind.OPEN_FILES, "", f"no descriptor left for {not_opened}")
    if syncer.pending_seconds > FLUSH_STALL_SECONDS:
        yield Symptom(
            HealthProblemKind.DISK_HANGS, "", f"a sync has taken more than {FLUSH_STALL_SECONDS:g} s"
        )


def _log_problems(partition: Partition) -> Iterator[Symptom]:
    """Yield the problems of one replica's log."""
    log = partition.log
    name = _partition_label(partition.name)
    if log is not None and log.corruption is not None:
        yield Symptom(HealthProblemKind.LOG_DAMAGED, name, log.corruption.reason)
    elif log is not None and log.failure is not None:
        yield Symptom(HealthProblemKind.LOG_FAILED, name, log.failure.reason)
    elif partition.state is State.OFFLINE and isinstance(partition.error, CorruptBatch):
        yield Symptom(HealthProblemKind.LOG_DAMAGED, name, partition.error.reason)
    elif partition.state is State.OFFLINE and isinstance(partition.error, StorageFailed):
        yield Symptom(HealthProblemKind.LOG_FAILED, name, partition.error.reason)
    if lost := partition.damage.lost_records[:NAMED_MAX]:
        yield Symptom(HealthProblemKind.RECORDS_LOST, name, ", ".join(map(_describe_lost_range, lost)))


def _describe_lost_range(lost: LostRange) -> str:
    if lost.first_offset < lost.next_offset:
        return f"from offset {lost.first_offset} to {lost.next_offset}"
    # The range is empty if nothing is known of how far the log went. It may never have existed: an earlier
    # version, which keeps no inventory, may have crashed before it created the log.
    return "everything in its missing log, which is nothing if the topic was created just before a crash"


def _too_few_in_sync_problem(partition: Partition, committed: CommittedPartitionState) -> Symptom:
    reason = f"{len(committed.isr)} in sync, {committed.min_insync} needed"
    return Symptom(HealthProblemKind.TOO_FEW_IN_SYNC, _partition_label(partition.name), reason)
