"""The periodic maintenance of a broker's partitions: retention, checkpoints, and retries of failed logs.

A round visits the partitions that have changed or have a problem, and some of the idle ones in turn. It lets
other tasks run in between. A step that fails is logged or left to the log's repair, and a later round tries
again.

`broker.py` starts a round every `limits.upkeep_ms`, through `replica_manager`.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from millpond.wire.errors import MillpondError, UnsupportedFormat
from millpond_broker.observe.logs import event
from millpond_broker.replication.active_replicas import Rotation
from millpond_broker.replication.deletion import IsNeeded, retain
from millpond_broker.replication.idempotency import KeyWindows
from millpond_broker.replication.log_tasks import LogWork
from millpond_broker.replication.metadata_view import MetadataView
from millpond_broker.replication.partition import Key, Partition, State
from millpond_broker.storage.log import Log
from millpond_broker.storage.salvage import Rescue
from millpond_broker.system import ClusterClock

_log: Final = logging.getLogger(__name__)

CHECKPOINTS_MAX: Final = 32
"""How many logs store their high watermark in each round: those whose checkpoints are furthest behind. Each
takes two to four syncs. An old checkpoint only makes the next start verify more batches."""

IDLE_PARTITIONS: Final = 256
"""How many idle partitions each round visits. With 4,096, retention checks each once in 16 rounds."""

READS_SECONDS_MAX: Final = 1.0
"""How long a round waits in total for the indexes that retention needs. The retention of a log whose indexes
are not in memory by then is left to a later round.
"""

TURN_SECONDS: Final = 0.001
"""How long a round runs before other tasks get a turn. Yielding costs more than maintaining an idle
partition.
"""


class LogMaintenance:
    """Runs rounds of log maintenance over all partitions."""

    def __init__(
        self,
        held: Mapping[Key, Partition],
        view: MetadataView,
        work: LogWork,
        clock: ClusterClock,
        key_windows: KeyWindows,
        *,
        resign_if_damaged: Callable[[Partition], bool],
        log_failed: Callable[[Partition], None],
        assign_role_again: Callable[[Key], None],
    ) -> None:
        """`resign_if_damaged` handles damage in a leader's log, and `log_failed` a log that is out of
        service. `assign_role_again` gives a replica its role again.
        """
        self._held = held
        self._view = view
        self._work = work
        self._clock = clock
        self._key_windows = key_windows
        self._resign_if_damaged = resign_if_damaged
        self._log_failed = log_failed
        self._assign_role_again = assign_role_again
        self._rotation = Rotation(held)
        # What each log looked like when the previous round began.
        self._seen: dict[Key, object] = {}

    async def run(self, is_needed: IsNeeded) -> None:
        """Run one round of log maintenance, yielding to other tasks in between."""
        self._key_windows.tend(self._held.values())
        behind = self._clock.take_times_behind()
        visited = self._select() if behind is None else list(self._held.values())
        checkpointed = set(heapq.nlargest(CHECKPOINTS_MAX, visited, key=_checkpoint_lag))
        turn_until = 0.0
        reads_until = self._clock.monotonic() + READS_SECONDS_MAX
        for partition in visited:
            can_retain = False
            if partition.state is State.LEADING:
                now_ms = self._clock.retention_ms()
                seconds_left = reads_until - self._clock.monotonic()
                can_retain = await partition.preloader.wait_for_retention(now_ms, seconds_left)
            # The role and the log may have changed during that wait.
            log = partition.log
            if log is not None:
                if partition.state in (State.LEADING, State.FOLLOWING):
                    self._maintain_files(partition, log, behind, may_checkpoint=partition in checkpointed)
                if log.postponed.is_due:  # this also retries writes that have failed
                    self._work.background_writer.request(partition)
            if partition.state is State.LEADING:
                if log is not None and log.corruption is not None:
                    self._resign_if_damaged(partition)
                if can_retain:
                    self._apply_retention(partition, is_needed)
            else:
                self._retry_if_failed(partition)
            if self._clock.monotonic() >= turn_until:
                await asyncio.sleep(0)
                turn_until = self._clock.monotonic() + TURN_SECONDS
        await self._work.forget_removed_copies()
        await self._work.record_log_ends(visited)

    def _select(self) -> list[Partition]:
        """Return the partitions for this round."""
        selected = dict.fromkeys(self._rotation.take(IDLE_PARTITIONS))
        before, self._seen = self._seen, {}
        for key, partition in self._held.items():
            log = partition.log
            is_serving = partition.state is State.LEADING or partition.state is State.FOLLOWING
            if log is not None and is_serving and not log.postponed.is_due:
                self._seen[key] = (
                    log.log_start,
                    log.durable_end,
                    log.generation,
                    log.failure,
                    log.corruption,
                )
            if key not in self._seen or self._seen[key] != before.get(key):
                selected[partition] = None
        return list(selected)

    def _maintain_files(
        self, partition: Partition, log: Log, behind: range | None, *, may_checkpoint: bool
    ) -> None:
        """Do what the log of a leader or a follower needs. `behind` has the times that the machine's clock
        has shown while it was behind, if any.
        """
        if behind is not None:
            self._correct_file_times(partition, log, behind)
        self._seal_for_retention(partition, log)
        log.note_high_watermark(partition.high_watermark)
        if may_checkpoint or not _checkpoint_lag(partition):  # without a lag, it only stores snapshots
            self._checkpoint(partition, log)
        if log.has_asides and not log.postponed.is_due:
            # The log is being recopied after damage. Old segments are deleted as the copy passes them
            # (rule 48).
            is_in_sync = self._view.is_in_sync(partition)
            rescue = self._work.last_copies.rescue_for(log, self._view.recovering_epoch_of(partition))
            log.postponed.add(partial(self._drop_asides, log, rescue, is_in_sync=is_in_sync))
        self._release_idle_space(partition, log)

    def _retry_if_failed(self, partition: Partition) -> None:
        """Try again to bring back a replica whose log has failed or could not be opened."""
        if self._work.is_due(partition) or partition.state is State.CLOSED:
            return
        if partition.log is not None and partition.log.failure is not None:
            self._log_failed(partition)
        elif partition.state is State.OFFLINE:
            self._assign_role_again(partition.key)

    def _correct_file_times(self, partition: Partition, log: Log, behind: range) -> None:
        """Correct the times of segment files that were written while the machine's clock was behind, since
        retention depends on them (rules 35 and 45).
        """
        try:
            log.redate(behind, self._clock.now_ms())
        except OSError as error:
            event(_log, logging.WARNING, "not_redated", log=str(partition.name), error=str(error))

    def _seal_for_retention(self, partition: Partition, log: Log) -> None:
        """Seal a segment that is old, or that a wrong clock has dated far ahead (rule 35)."""
        now_ms = self._clock.now_ms()
        try:
            if not partition.options.takes_times_far_ahead:
                log.seal_if_ahead(now_ms)
            log.seal_if_old(now_ms)
        except MillpondError as error:  # the log has failed, which its next write reports
            event(_log, logging.WARNING, "not_retained", log=str(partition.name), error=str(error))

    def _apply_retention(self, partition: Partition, is_needed: IsNeeded) -> None:
        try:
            retain(partition, is_needed, self._clock)
        except MillpondError as error:
            event(_log, logging.WARNING, "not_retained", log=str(partition.name), error=str(error))
            if partition.log is not None and partition.log.failure is not None:
                self._log_failed(partition)

    def _drop_asides(self, log: Log, rescue: Rescue | None, *, is_in_sync: bool) -> None:
        try:
            log.drop_asides(is_in_sync=is_in_sync, rescue=rescue)
        except (OSError, UnsupportedFormat) as error:  # the next round tries again
            event(_log, logging.WARNING, "asides_not_removed", log=str(log.partition), error=str(error))

    def _release_idle_space(self, partition: Partition, log: Log) -> None:
        try:
            log.release_idle_space()
        except MillpondError:  # unless the log has failed, the next round tries again
            if log.failure is not None:
                self._log_failed(partition)

    def _checkpoint(self, partition: Partition, log: Log) -> None:
        try:
            log.checkpoint()
        except MillpondError as error:
            event(_log, logging.WARNING, "no_checkpoint", log=str(partition.name), error=str(error))
            if log.failure is not None:
                self._log_failed(partition)


def _checkpoint_lag(partition: Partition) -> int:
    """Return how many committed offsets a log has beyond its checkpoint."""
    log = partition.log
    if log is None or partition.state not in (State.LEADING, State.FOLLOWING):
        return 0
    return max(0, min(partition.high_watermark, log.durable_end) - log.checkpointed_high_watermark)
