"""Group commit on the event loop: the only place in the broker where appended bytes become durable.

Partitions request a sync when they have appended something. One sync at a time covers all partitions that are
due, in another thread; its results are applied on the event loop, where the partitions then send their
acknowledgements. While a sync is running, further partitions gather for the next one, so load makes syncs
larger, not more frequent. With flush=interval, a log is synced `flush_interval_ms` after its first unsynced
byte.

When a few records are all that waits and the last sync was quick, the event loop stands still for the sync
instead of being woken by it. The sync still runs in the thread, so a disk that hangs stalls no heartbeat.

If a sync fails, nothing that it covered is acknowledged, and the log is out of service until it was cut and
reopened (rule 40; `replica_manager` sees to that).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.group_commit import GroupCommit, Synced
from millpond_broker.storage.log import PendingSync
from millpond_broker.system import Blocking, Clock, run_then

QUICK_SECONDS: Final = 0.001
"""The event loop waits for a sync only if the one before took no longer than this."""
BLOCK_SECONDS_MAX: Final = 0.002
"""How long the event loop waits for a sync before it goes on."""
AGAIN_SECONDS: Final = 0.05
"""The pause before a sync is repeated that lacked a descriptor."""
FEW_RECORDS: Final = 4
"""With more unsynced records, the next ones are probably arriving, and are better read during the sync."""


class Syncer:
    """Syncs the partitions that request it. `run` is its task; `failed` is called for partitions whose log
    failed.
    """

    def __init__(
        self,
        group_commit: GroupCommit,
        disk: Blocking,
        clock: Clock,
        metrics: BrokerMetrics,
        failed: Callable[[Partition], None],
    ) -> None:
        self._group_commit = group_commit
        self._disk = disk
        self._clock = clock
        self._metrics = metrics
        self._failed = failed
        # The partitions to sync next, each once; at most those of this broker.
        self._due: dict[Partition, None] = {}
        self._timers: dict[Partition, asyncio.TimerHandle] = {}
        # What `run` waits for while nothing is due.
        self._idle: asyncio.Future[None] | None = None
        # Logs that are being synced: they must not be closed or reopened.
        self._syncing: dict[Partition, PendingSync] = {}
        # Set when the current sync has ended; None unless somebody waits for that.
        self._synced: asyncio.Event | None = None
        # The monotonic time at which the current sync began; None if there is none.
        self._began: float | None = None
        self._was_quick = False
        self.on_synced: Callable[[float], None] = lambda _seconds: None
        """Is told how long each sync took."""

    def request(self, partition: Partition) -> None:
        """Schedule a sync after an append, or a repair after a failure. Repeated requests cost next to
        nothing.
        """
        if partition in self._due:
            return
        log = partition.log
        if partition.options.waits_for_sync or log is None or log.failure is not None or log.is_sealing:
            self._make_due(partition)
        else:
            self._make_due_in(partition.options.flush_interval_ms / 1000, partition)

    def _make_due_in(self, seconds: float, partition: Partition) -> None:
        if partition not in self._timers:
            self._timers[partition] = asyncio.get_running_loop().call_later(
                seconds, self._make_due, partition
            )

    def _make_due(self, partition: Partition) -> None:
        if partition in self._timers:
            self._timers.pop(partition).cancel()
        self._due[partition] = None
        idle, self._idle = self._idle, None
        if idle is not None and not idle.cancelled():
            idle.set_result(None)

    @property
    def pending_seconds(self) -> float:
        """How long the current sync has been running; 0 if there is none."""
        return 0.0 if self._began is None else self._clock.monotonic() - self._began

    async def forget(self, partition: Partition) -> None:
        """Cancel requests for the partition and wait for its sync, so that its log may be closed or
        truncated.
        """
        if (timer := self._timers.pop(partition, None)) is not None:
            timer.cancel()
        self._due.pop(partition, None)
        while partition in self._syncing:
            await self.next_sync()

    async def next_sync(self) -> None:
        """Wait until a sync has ended."""
        self._synced = self._synced or asyncio.Event()
        await self._synced.wait()

    async def run(self) -> None:
        """Sync until cancelled. A running sync is finished and its results are applied before this
        returns.
        """
        block_seconds, new_future = 0.0, asyncio.get_running_loop().create_future
        while True:
            if not self._due:
                self._idle = new_future()
                await self._idle
            elif block_seconds:
                await asyncio.sleep(0)  # the event loop never stands still twice in a row
            records = self._begin_due_syncs()
            if not self._syncing:
                self._end_round()
                continue
            block_seconds = BLOCK_SECONDS_MAX if self._was_quick and records <= FEW_RECORDS else 0.0
            self._began = self._clock.monotonic()
            try:
                sync = partial(self._group_commit.sync, [*self._syncing.values()])
                await run_then(self._disk, sync, self._apply_sync_results, block_seconds)
            finally:
                self._began, self._syncing = None, {}
                self._end_round()

    def _end_round(self) -> None:
        if self._synced is not None:
            self._synced.set()
            self._synced = None

    def _begin_due_syncs(self) -> int:
        """Move the partitions that are due to `_syncing`. Return the number of their unsynced records."""
        due, records = self._due, 0
        self._due = {}
        for partition in due:
            log = partition.log
            if log is None:
                continue
            if log.failure is not None:
                self._failed(partition)
            elif (part := log.begin_sync()) is not None:
                self._syncing[partition] = part
                records += part.next_offset - log.durable_end
            else:
                partition.advance()  # the log has synced itself: it does so to remove a refused append
        return records

    def _apply_sync_results(self, results: Sequence[Synced]) -> None:
        assert self._began is not None, "a sync is running"
        seconds, self._began = self._clock.monotonic() - self._began, None
        self._was_quick = seconds <= QUICK_SECONDS
        self._metrics.sync_seconds.observe(seconds)
        self._metrics.syncs += 1
        self.on_synced(seconds)
        for partition, result in zip(self._syncing, results, strict=True):
            result.settle()
            log = partition.log
            if log is None:
                continue
            if log.failure is not None:
                self._metrics.sync_failures += 1
                self._failed(partition)
                continue
            partition.advance()
            if result.error is not None:
                self._make_due_in(AGAIN_SECONDS, partition)
            elif log.is_dirty:
                self.request(partition)
