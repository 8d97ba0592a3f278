"""Reads all logs of this broker slowly, so that damage is found while other replicas are intact (rule 48).

Nobody reads the segments of a follower, nor old ones of a leader. The scrubber reads them in another thread,
with descriptors of its own. Where it finds damage, it has the `Log` verify that place, which starts the
repair. If no other replica is in sync, it only reports the damage, and the log stays in service.

`replica_manager` runs its task.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from millpond.wire.errors import MillpondError, UnsupportedFormat
from millpond.wire.records.record import TopicPartition
from millpond_broker.core.cluster.health_problems import HealthProblemKind
from millpond_broker.observe.logs import event
from millpond_broker.replication.health_monitor import HealthMonitor
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.files import Files
from millpond_broker.storage.log import Log
from millpond_broker.storage.scan import BadBatch, scan
from millpond_broker.storage.segment import segment_path
from millpond_broker.storage.segments import SegmentInfo
from millpond_broker.system import Blocking

_log: Final = logging.getLogger(__name__)

STEP_BYTES: Final = 256 << 10
"""How much is read between two pauses."""
BATCH_COST_BYTES: Final = 1 << 10
"""Each batch counts as so many bytes more, since small ones cost more CPU time than reading."""


@dataclass(frozen=True, kw_only=True)
class ScrubOptions:
    """How fast and how often the logs are read."""

    bytes_per_second: int = 0
    """0 turns the scrubber off."""
    pause_seconds: float = 3600.0
    """The pause before each round."""


class _ScrubProgress(NamedTuple):
    """How far a segment is intact, and the damage found there, if any."""

    position: int
    """The position in the file after the last intact batch."""
    next_offset: int
    cost_bytes: int = 0
    """What the last step counts for the rate."""
    damage: str | None = None


class Scrubber:
    """Verifies all logs in the background. `run` is its task."""

    def __init__(
        self,
        options: ScrubOptions,
        files: Files,
        disk: Blocking,
        health_monitor: HealthMonitor,
        *,
        can_be_spared: Callable[[Partition], bool],
        damaged: Callable[[Partition], None],
    ) -> None:
        """`can_be_spared` returns whether a partition can continue without this replica while it is repaired.
        `damaged` starts the repair.
        """
        self._options = options
        self._files = files
        self._disk = disk
        self._health_monitor = health_monitor
        self._can_be_spared = can_be_spared
        self._damaged = damaged
        # The partitions whose damage the last round has only reported.
        self._reported: set[TopicPartition] = set()

    async def run(self, partitions: Callable[[], Iterable[Partition]], first: int) -> None:
        """Read the logs, round after round, until cancelled. The number `first` chooses where rounds begin:
        a broker that is often restarted must not read the same logs each time.
        """
        while self._options.bytes_per_second:
            await asyncio.sleep(self._options.pause_seconds)
            held = list(partitions())
            start = first % max(1, len(held))
            await self.round(held[start:] + held[:start])

    async def round(self, partitions: Iterable[Partition]) -> None:
        """Verify each of these logs once."""
        reported: set[TopicPartition] = set()
        for partition in partitions:
            reason = await self._scrub(partition)
            if reason is not None:
                reported.add(partition.name)
                self._health_monitor.report(HealthProblemKind.LOG_DAMAGED, partition.name, reason=reason)
        for name in self._reported - reported:
            self._health_monitor.clear(HealthProblemKind.LOG_DAMAGED, name)
        self._reported = reported

    async def _scrub(self, partition: Partition) -> str | None:
        """Read one log. Return a description of damage that is only reported, not repaired."""
        offset = 0
        end = 0 if partition.log is None else partition.log.log_end
        while offset < end:
            log = partition.log
            if log is None or log.failure is not None:
                break
            info = log.segment_from(offset)
            if info is None or log.corruption is not None:
                break
            generation = log.generation
            was_replacing = log.is_replacing
            progress = await self._scrub_segment(log.directory, info)
            offset = info.next_offset
            if progress.damage is None:
                continue
            # A file that was changed during the read only looks damaged.
            if was_replacing or partition.log is not log:
                continue
            if not _is_only_appended_to(log, generation, info):
                continue
            # A log that knows of damage accepts no more records. That must not happen to a partition with no
            # other in-sync replica, just because of records that nobody reads.
            bad_offset = progress.next_offset
            is_handled = self._can_be_spared(partition) and self._verify_in_log(partition, log, bad_offset)
            if not is_handled:
                return f"at offset {bad_offset}: {progress.damage}"
        return None

    def _verify_in_log(self, partition: Partition, log: Log, offset: int) -> bool:
        """Make the log verify the batch at the offset, and start the repair if it finds damage too. Return
        False if that is still open: the verification has failed, but the log has noted no problem.
        """
        try:
            log.verify_at(offset)
        except MillpondError:
            if log.corruption is None and log.failure is None:
                return False
            event(_log, logging.WARNING, "damage_found", log=str(partition.name), offset=offset)
            self._damaged(partition)
        return True

    async def _scrub_segment(self, directory: Path, info: SegmentInfo) -> _ScrubProgress:
        progress = _ScrubProgress(0, info.base_offset)
        while progress.position < info.size_bytes and progress.damage is None:
            progress = await self._disk.run(partial(_read_next_part, self._files, directory, info, progress))
            await asyncio.sleep(progress.cost_bytes / self._options.bytes_per_second)
        return progress


def _is_only_appended_to(log: Log, generation: int, info: SegmentInfo) -> bool:
    """Whether a segment was at most appended to: not truncated, compacted or deleted."""
    current = log.segment_from(info.base_offset)
    if current is None or current.base_offset != info.base_offset:
        return False
    if log.generation != generation:
        return False
    if current == info:
        return True
    # In a compacted log, a larger segment may be one that compaction has put in its place.
    return log.options.compaction is None and current.size_bytes > info.size_bytes


def _read_next_part(
    files: Files, directory: Path, info: SegmentInfo, before: _ScrubProgress
) -> _ScrubProgress:
    """Verify about STEP_BYTES of a segment, from where the step `before` ended. Runs in another thread."""
    position = before.position
    next_offset = before.next_offset
    cost_bytes = BATCH_COST_BYTES
    try:
        file = files.open(segment_path(directory, info.base_offset))
        try:
            for stored in scan(file, position, info.size_bytes, STEP_BYTES):
                position = stored.end_position
                next_offset = stored.batch.header.next_offset
                cost_bytes += len(stored.framed) + BATCH_COST_BYTES
                if cost_bytes >= STEP_BYTES:
                    break
        finally:
            file.close()
    except (BadBatch, UnsupportedFormat, OSError) as error:
        return _ScrubProgress(position, next_offset, cost_bytes, str(error))
    return _ScrubProgress(position, next_offset, cost_bytes)
