"""Compacts the logs of compacted topics, one after the other, while they are in use (rules 34 and 43).
It also rewrites logs for erasures (rule E3).

Every replica cleans its own log. In a *pass*, a `Cleaning` writes new segments in another thread or process.
The event loop only decides which logs are worth a pass, and puts the new segments in place. A pass whose log
has been truncated or closed meanwhile is dropped.

`replica_manager` runs the task, and `serving/admin_topics.py` asks for a pass on an administrator's behalf.
`log_tasks` and `segment_repairer` end a pass before they change its log.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, Protocol

from millpond.wire.erasures import Erasing
from millpond.wire.errors import (
    BrokerNotReady,
    CorruptBatch,
    InvalidRequest,
    MillpondError,
    StorageFailed,
    StorageFull,
)
from millpond_broker.core.backoff import Backoff
from millpond_broker.observe.logs import event
from millpond_broker.replication.group_sync import Syncer
from millpond_broker.replication.partition import Partition, State
from millpond_broker.storage.cleaning import CleanedSegment, CleaningJob, CleaningReport, clean
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.storage.log import Log
from millpond_broker.storage.replacing import remove_outputs
from millpond_broker.storage.scan import LogDamaged
from millpond_broker.storage.segment import segment_path
from millpond_broker.system import Blocking, ClusterClock
from millpond_broker.ticks import next_tick

_log: Final = logging.getLogger(__name__)

POLL_SECONDS: Final = 10.0
"""How often it is checked which logs are due. That reads nothing from disk."""
SOON_SECONDS: Final = 0.5
"""How often logs with a maximum compaction lag are checked. They are also cleaned first."""
MAKE_ROOM_SECONDS: Final = 2.0
MAKE_ROOM_PAUSE_FACTOR: Final = 3
"""While disk space is short, all logs are compacted in rounds. The pause after a round is MAKE_ROOM_SECONDS,
or this many times the round's length if that is longer."""
PASS_BACKOFF: Final = Backoff.between(SOON_SECONDS, 60.0)
"""The pause after a pass that failed, for instance because the disk is full. It is a quarter of the
log's maximum compaction lag, within these bounds."""
IN_THREAD_BYTES_MAX: Final = 256 << 10
"""An erasure of up to this size runs in a thread, since starting a process would take longer."""


class Cleaning(Protocol):
    """Runs compaction jobs without blocking the event loop."""

    async def run(self, job: CleaningJob, take: Callable[[CleanedSegment], None]) -> CleaningReport:
        """Do the job. `take` is called on the event loop for each new segment; if that raises, the job ends.

        Raises LogDamaged and OSError. When this returns, raises or was cancelled, nothing works on the log
        any more.
        """


class BlockingCleaning:
    """Runs compaction jobs in this process, with one blocking call for each new segment."""

    def __init__(self, files: Files, blocking: Blocking) -> None:
        self._files = files
        self._blocking = blocking

    async def run(self, job: CleaningJob, take: Callable[[CleanedSegment], None]) -> CleaningReport:
        results = clean(self._files, job)
        while True:
            result = await self._blocking.run(lambda: next(results))
            if isinstance(result, CleaningReport):
                return result
            take(result)


class PassResult(NamedTuple):
    """What a pass over one log has removed, or would remove."""

    size_bytes: int
    """The size of the log before the pass."""
    removed_bytes: int
    records_removed: int
    cleaned_to: int = 0
    """As in `CleaningReport`."""


class _RunningPass(NamedTuple):
    """The pass that is running, and its task."""

    partition: Partition
    task: asyncio.Task[PassResult | MillpondError]


class _PassOutdated(Exception):
    """The log has changed, so the results of the pass are of no use."""


class Cleaner:
    """Schedules and runs cleaning passes. `run` is its task; `log_failed` is called for logs that fail."""

    def __init__(
        self,
        files: Files,
        cleaning: Cleaning,
        *,
        disk: Blocking,
        syncer: Syncer,
        clock: ClusterClock,
        name: str,
        log_failed: Callable[[Partition], None],
        is_space_short: Callable[[], bool] = bool,
    ) -> None:
        """`name` is unique to this start of the broker."""
        self._files = files
        self._cleaning = cleaning
        self._disk = disk
        self._syncer = syncer
        self._clock = clock
        self._name = name
        self._log_failed = log_failed
        self._is_space_short = is_space_short
        # The monotonic time before which no further round for space begins.
        self._make_room_at = 0.0
        # Counts the passes, so that the files of each have their own names.
        self._passes = 0
        # Held during a pass: there is one at a time, which bounds memory and the load on the disk.
        self._turn = asyncio.Lock()
        self._pass: _RunningPass | None = None
        # When a pass over the log of a partition may be tried again, by a monotonic clock.
        self._retry_at: dict[Partition, float] = {}

    async def run(self, partitions: Callable[[], Iterable[Partition]]) -> None:
        """Compact the logs that are due, until cancelled."""
        check_at = self._clock.monotonic() + POLL_SECONDS
        while True:
            await next_tick(min(SOON_SECONDS, POLL_SECONDS))
            now = self._clock.monotonic()
            self._retry_at = {partition: at for partition, at in self._retry_at.items() if at > now}
            due = [partition for partition in partitions() if _lag_seconds_max(partition) < math.inf]
            if now >= check_at:
                check_at = now + POLL_SECONDS
                due += filter(_is_compacted, partitions())
            for partition in due:
                # Compaction lags and tombstone lifetimes depend on the wall clock (rule 45).
                if partition not in self._retry_at and not self._clock.is_in_doubt():
                    await self._clean_if_due(partition)
            must_make_room = self._is_space_short() and now >= self._make_room_at
            if must_make_room and not self._clock.is_in_doubt():
                await self._make_room(list(filter(_is_compacted, partitions())))

    async def _make_room(self, partitions: list[Partition]) -> None:
        """Compact every log that has anything new, however little (rule 73)."""
        began_at = self._clock.monotonic()
        for partition in partitions:
            log = partition.log
            if log is not None and log.compacted.cleaned_to < log.log_end:
                await self._clean_if_due(partition, is_forced=True)
        now = self._clock.monotonic()
        self._make_room_at = now + max(MAKE_ROOM_SECONDS, MAKE_ROOM_PAUSE_FACTOR * (now - began_at))

    async def _clean_if_due(self, partition: Partition, *, is_forced: bool = False) -> None:
        try:
            result = await self.clean(partition, is_forced=is_forced, needs_sure_time=True)
        except MillpondError as error:
            event(_log, logging.WARNING, "not_cleaned", log=str(partition.name), error=str(error))
            pause_s = PASS_BACKOFF.clamp_s(_lag_seconds_max(partition) / 4)
            self._retry_at[partition] = self._clock.monotonic() + pause_s
        else:
            if result is not None:
                event(_log, logging.INFO, "log_cleaned", log=str(partition.name), **result._asdict())

    async def clean(
        self,
        partition: Partition,
        *,
        is_forced: bool = False,
        is_dry: bool = False,
        needs_sure_time: bool = False,
    ) -> PassResult | None:
        """Make a pass over a partition's log, as soon as no other pass is running. Return None if the log is
        not worth a pass.

        With `is_forced`, everything removable is removed, however little. With `is_dry`, nothing changes, and
        the result says what would be removed. With `needs_sure_time`, None is also returned while the
        cluster's time is in doubt (rule 45).

        Raises InvalidRequest unless the topic is compacted, StorageFailed, StorageFull and CorruptBatch, and
        BrokerNotReady if the log was truncated or closed meanwhile.
        """
        async with self._turn:
            rules = None if partition.log is None else partition.log.options.compaction
            if rules is not None and rules.lag_ms_min:  # the plan looks up the offset of this time
                await partition.preloader.wait_for_time(self._clock.now_ms() - rules.lag_ms_min)
            if needs_sure_time and self._clock.is_in_doubt():  # it may have jumped during these waits
                return None
            log = partition.log
            if log is None or not _is_compacted(partition):
                if is_forced or is_dry:
                    raise InvalidRequest(reason=f"topic {partition.name.topic!r} is not compacted")
                return None
            job = self._plan(partition, log, is_forced=is_forced, is_dry=is_dry)
            if job is None:
                if is_forced or is_dry:
                    return PassResult(log.size_bytes, 0, 0)
                return None
            return await self._make_pass(partition, log, job, lambda _: None)

    async def erase(
        self,
        partition: Partition,
        erasing: Erasing,
        on_segment: Callable[[CleanedSegment], None],
        *,
        is_dry: bool = False,
    ) -> None:
        """Remove records from the files of a log, or with `is_dry` only count them. `on_segment` gets each
        new segment. Raises StorageFailed, StorageFull, CorruptBatch, and BrokerNotReady if the log has
        changed.
        """
        async with self._turn:
            log = partition.log
            found_in = None
            for _ in range(2):  # the second pass is for the segment that was open during the first
                self._passes += 1
                if log is None or partition.log is not log:
                    raise BrokerNotReady(reason="the log has changed")
                try:
                    job = log.plan_erasure(
                        erasing, f"{self._name}-{self._passes}", found_in=found_in, is_dry=is_dry
                    )
                finally:
                    self._report_log_failure(partition, log)
                if job is None:
                    raise BrokerNotReady(reason="segments are being replaced")
                found_in = (await self._make_pass(partition, log, job, on_segment)).cleaned_to
                if found_in >= erasing.end:
                    return
            assert log is not None, "it had a pass"
            raise StorageFull(path=str(log.directory))  # nothing else keeps a segment from being sealed

    async def _make_pass(
        self, partition: Partition, log: Log, job: CleaningJob, on_segment: Callable[[CleanedSegment], None]
    ) -> PassResult:
        try:
            async with asyncio.TaskGroup() as tasks:
                # A task of its own, so that `forget` can cancel the pass without cancelling its caller.
                running = tasks.create_task(
                    self._run_pass(partition, log, job, on_segment), name="clean a log"
                )
                self._pass = _RunningPass(partition, running)
        finally:
            self._pass = None
        if running.cancelled():
            raise BrokerNotReady(reason="the log has changed")
        result = running.result()
        if isinstance(result, MillpondError):
            raise result
        return result

    def _plan(self, partition: Partition, log: Log, *, is_forced: bool, is_dry: bool) -> CleaningJob | None:
        self._passes += 1
        try:
            job = log.plan_cleaning(
                below=partition.stable_end,
                settled_below=partition.settled_end,
                now_ms=self._clock.now_ms(),
                unique=f"{self._name}-{self._passes}",
                is_forced=is_forced,
                is_dry=is_dry,
            )
        finally:
            self._report_log_failure(partition, log)
        if job is None:
            return None
        if self._is_space_short():
            job = job.as_urgent()
        if self._clock.is_in_doubt():
            # An administrator has asked for this pass. It neither dates nor removes tombstones (rule 45).
            return replace(job, rules=replace(job.rules, delete_retention_ms=None))
        return job

    async def _run_pass(
        self, partition: Partition, log: Log, job: CleaningJob, on_segment: Callable[[CleanedSegment], None]
    ) -> PassResult | MillpondError:
        """Carry out a pass. Errors are returned, since an exception would end the group of this task."""
        size_bytes = log.size_bytes
        removed_bytes = 0

        def take(cleaned: CleanedSegment) -> None:
            nonlocal removed_bytes
            if not job.is_dry:
                self._install_cleaned_segment(partition, log, job, cleaned)
            removed_bytes += cleaned.size_bytes_before - cleaned.size_bytes
            on_segment(cleaned)

        try:
            if not job.is_dry:
                await self._wait_until_replaceable(partition, log, job)
            is_small = job.erasing and sum(info.size_bytes for info in job.segments) <= IN_THREAD_BYTES_MAX
            cleaning = BlockingCleaning(self._files, self._disk) if is_small else self._cleaning
            report = await cleaning.run(job, take)
            if not job.is_dry:
                if partition.log is not log or log.generation != job.generation:
                    raise _PassOutdated
                if job.erasing is None:
                    log.note_cleaned(report)
                await self._disk.run(log.postponed.catch_up)
            return PassResult(size_bytes, removed_bytes, report.records_removed, report.cleaned_to)
        except (_PassOutdated, FileNotFoundError):  # trimmed or truncated, or the leader has changed
            if partition.log is log:
                offset = self._first_missing_segment(log)
                if offset is not None:
                    return self._report_damage(partition, log, LogDamaged(offset, "a segment is missing"))
            return BrokerNotReady(reason="the log has changed")
        except MillpondError as error:
            return error
        except LogDamaged as damage:
            return self._report_damage(partition, log, damage)
        except OSError as error:
            if error.errno in DISK_FULL:
                return StorageFull(path=str(log.directory))
            return StorageFailed(path=str(log.directory), reason=str(error))
        finally:
            self._report_log_failure(partition, log)
            if not job.is_dry:
                await self._remove_leftovers(log)

    async def _wait_until_replaceable(self, partition: Partition, log: Log, job: CleaningJob) -> None:
        """Wait until the job's segments are durable, and the journal has no copies of them (rule 72)."""
        while log.durable_end < job.segments[-1].next_offset:
            if partition.log is not log or not log.is_current(job, partition.settled_end):
                raise _PassOutdated
            await self._syncer.next_sync()
        if self._syncer.journal.holds(log.directory):
            await self._disk.run(partial(self._syncer.journal.release, log.directory))

    def _install_cleaned_segment(
        self, partition: Partition, log: Log, job: CleaningJob, cleaned: CleanedSegment
    ) -> None:
        if partition.log is not log or not log.is_current(job, partition.settled_end):
            raise _PassOutdated
        if partition.leader is not None:
            partition.leader.settle(job.rules.settled_below)
        partition.forget_latest_batches()
        if not log.put_cleaned(job, cleaned):
            raise _PassOutdated

    def _first_missing_segment(self, log: Log) -> int | None:
        """Return the base offset of the first segment whose file somebody has removed."""
        for info in log.segments():
            if not self._files.exists(segment_path(log.directory, info.base_offset)):
                return info.base_offset
        return None

    def _report_damage(self, partition: Partition, log: Log, damage: LogDamaged) -> MillpondError:
        """Make the log detect the damage too, so that it is repaired (rule 15). Return the error."""
        try:
            if partition.log is log:
                log.verify_at(damage.offset)
        except MillpondError as error:
            if partition.following is not None and log.corruption is not None:
                partition.following.log_corrupt()
            return error
        return CorruptBatch(reason=damage.reason, offset=damage.offset)

    def _report_log_failure(self, partition: Partition, log: Log) -> None:
        if partition.log is log and log.failure is not None:
            self._log_failed(partition)

    async def _remove_leftovers(self, log: Log) -> None:
        """Delete the files that a pass has written and the log has not taken."""

        def remove() -> None:
            log.postponed.catch_up()  # first, since this moves the segments that were taken into place
            remove_outputs(self._files, log.directory)

        try:
            await self._disk.run(remove)
        except OSError as error:  # the next start of this broker removes the files
            event(_log, logging.WARNING, "cleaning_not_removed", log=str(log.directory), error=str(error))

    async def forget(self, partition: Partition) -> None:
        """Cancel and await any compaction of a log that is about to be truncated, closed or deleted."""
        self._retry_at.pop(partition, None)
        if self._pass is not None and self._pass.partition is partition:
            running = self._pass.task
            running.cancel()
            await asyncio.wait((running,))


def _is_compacted(partition: Partition) -> bool:
    """Whether the replica is in service, and its topic is compacted."""
    log = partition.log
    if log is None or log.options.compaction is None:
        return False
    return partition.state in (State.LEADING, State.FOLLOWING)


def _lag_seconds_max(partition: Partition) -> float:
    """Return the maximum compaction lag of the partition's log; infinity if it has none."""
    options = None if partition.log is None else partition.log.options.compaction
    if options is None or options.lag_ms_max is None:
        return math.inf
    return options.lag_ms_max / 1000
