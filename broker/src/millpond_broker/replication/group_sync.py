"""Group commit on the event loop: the only place in the broker where appended bytes become durable.

Partitions request a sync when they have appended something. A *round* syncs some of them in another thread;
its results are applied on the event loop, where the partitions then send their acknowledgements. A log is in
one round at a time, and what it takes meanwhile shares its next one, so load makes syncs larger, not more
frequent. With flush=interval, a log is synced `flush_interval_ms` after its first unsynced byte.

- Each log gets a round of its *own* at once, so that no write waits for the sync of another file.
- If there are more logs than threads, their small appends go to the *journal*, in one sync (rule 72).
- The rest then have a *shared* round. So do all if the disk is so quick that waking threads would cost more.

When a few records are all that waits and the last sync was quick, the event loop stands still for the sync
instead of being woken by it. The sync still runs in the thread, so a disk that hangs stalls no heartbeat.

If a sync fails, nothing that it covered is acknowledged, and the log is out of service until it was cut and
reopened (rule 40; `replica_manager` sees to that).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Final, Literal

from millpond_broker.core.backoff import Backoff
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.group_commit import GroupCommit, Synced
from millpond_broker.storage.journal import Journal
from millpond_broker.storage.log import PendingSync
from millpond_broker.system import Blocking, Calls, Clock

_log: Final = logging.getLogger(__name__)

OWN_ROUNDS_MAX: Final = 16
"""How many logs are synced side by side, each by itself."""
SYNC_THREADS: Final = OWN_ROUNDS_MAX + 4
"""The others are for the shared round, the journal's, writing the journal back, and noting its ends."""
JOURNAL_LOGS_MIN: Final = 8
"""Fewer logs are not worth a round of the journal, which writes their bytes twice."""
JOURNAL_LOGS_MAX: Final = 1024
"""Bounds the size of its round."""
WRITE_BACK_SECONDS: Final = 10.0
"""How long the journal keeps its copies, also of records that were deleted meanwhile."""
ENDS_SECONDS: Final = 1.0
"""How often the ends of the journal's files are noted. A new file is noted at once."""
QUICK_SECONDS: Final = 0.001
"""The event loop waits for a sync only if the one before took no longer than this."""
BLOCK_SECONDS_MAX: Final = 0.002
"""How long the event loop waits for a sync before it goes on."""
SYNC_BACKOFF: Final = Backoff.fixed(0.05)
"""The pause before a sync is repeated that lacked a descriptor, or that the journal did not take."""
FEW_RECORDS: Final = 4
"""With more unsynced records, the next ones are probably arriving, and are better read during the sync."""

Kind = Literal["own", "shared", "journal"]


class Syncer:
    """Syncs the partitions that request it. `run` owns the syncs; `failed` is called for partitions whose log
    failed.
    """

    def __init__(
        self,
        group_commit: GroupCommit,
        journal: Journal,
        disk: Blocking,
        clock: Clock,
        metrics: BrokerMetrics,
        *,
        failed: Callable[[Partition], None],
    ) -> None:
        self._group_commit = group_commit
        self.journal: Final = journal
        self._calls = Calls(disk)
        self._clock = clock
        self._metrics = metrics
        self._failed = failed
        # The partitions to sync next, each once in one of the two; at most those of this broker. None of
        # them is in a round. The second wait for the journal's running round.
        self._due: dict[Partition, None] = {}
        self._for_journal: dict[Partition, None] = {}
        self._timers: dict[Partition, asyncio.TimerHandle] = {}
        # Logs that are being synced, with whether they are due again. They must not be closed or reopened.
        self._syncing: dict[Partition, bool] = {}
        # The monotonic time at which each running round began, by its first partition, oldest first.
        self._began: dict[Partition, float] = {}
        self._rounds: dict[Kind, int] = {"own": 0, "shared": 0, "journal": 0}
        self._is_beginning = False
        self._call_soon: Callable[[Callable[[], None]], object] | None = None
        # Set when a round has ended; None unless somebody waits for that.
        self._synced: asyncio.Event | None = None
        self._has_journaled = asyncio.Event()
        self._is_journal_full = asyncio.Event()
        self._has_journal_grown = asyncio.Event()
        self._has_journal_begun_file = asyncio.Event()
        self._was_quick = False
        self.on_synced: Callable[[float], None] = lambda _seconds: None
        """Is told how long each sync took."""

    def request(self, partition: Partition) -> None:
        """Schedule a sync after an append, or a repair after a failure. Repeated requests cost next to
        nothing.
        """
        if partition in self._due or partition in self._for_journal:
            return
        log = partition.log
        is_awaited = partition.options.waits_for_sync or partition.options.is_restoring
        if is_awaited or log is None or log.failure is not None or log.is_sealing:
            self._make_due(partition)
        else:
            self._make_due_in(partition.options.flush_interval_ms / 1000, partition)

    def _make_due_in(self, seconds: float, partition: Partition) -> None:
        loop = asyncio.get_running_loop()
        timer = self._timers.get(partition)
        if timer is not None:
            if timer.when() <= loop.time() + seconds:
                return
            timer.cancel()  # the topic's interval has been shortened
        self._timers[partition] = loop.call_later(seconds, self._make_due, partition)

    def _make_due(self, partition: Partition) -> None:
        if partition in self._timers:
            self._timers.pop(partition).cancel()
        if partition in self._syncing:
            self._syncing[partition] = True
        elif partition not in self._for_journal:
            self._due[partition] = None
            self._begin_soon()

    def _begin_soon(self) -> None:
        """Begin rounds when the caller has returned to the event loop, so that the batches of one message
        share a sync, and the loop never stands still twice in a row.
        """
        if not self._is_beginning and self._call_soon is not None:
            self._is_beginning = True
            self._call_soon(self._begin_rounds)

    @property
    def pending_seconds(self) -> float:
        """How long the oldest round has been running; 0 if there is none."""
        began = next(iter(self._began.values()), None)
        return 0.0 if began is None else self._clock.monotonic() - began

    async def forget(self, partition: Partition) -> None:
        """Cancel requests for the partition and wait for its sync. Once the journal has released its log,
        that may be closed or truncated.
        """
        if (timer := self._timers.pop(partition, None)) is not None:
            timer.cancel()
        self._due.pop(partition, None)
        self._for_journal.pop(partition, None)
        while partition in self._syncing:
            await self.next_sync()

    async def next_sync(self) -> None:
        """Wait until a sync has ended."""
        self._synced = self._synced or asyncio.Event()
        await self._synced.wait()

    async def run(self) -> None:
        """Sync until cancelled. Running syncs are finished and their results are applied before this
        returns.
        """
        self._call_soon = partial(asyncio.get_running_loop().call_soon, context=copy_context())
        self._begin_soon()
        try:
            await self._calls.run(self._write_journal_back, self._save_journal_ends)
        finally:
            self._call_soon = None
            self._syncing = {}
            self._began = {}
            self.journal.close()
            self._tell_synced()

    def _tell_synced(self) -> None:
        if self._synced is not None:
            self._synced.set()
            self._synced = None

    # --- rounds -----------------------------------------------------------------------------------------

    def _begin_rounds(self) -> None:
        self._is_beginning = False
        if not self._calls.is_open:
            return
        try:
            free = OWN_ROUNDS_MAX - self._rounds["own"]
            if len(self._due) > free or self._for_journal or self._rounds["journal"]:
                self._offer_to_journal()
            due, is_quick = self._due, self._was_quick and not self._began
            if len(due) <= free and not is_quick:
                self._due = {}
                for partition in due:
                    self._begin_round("own", (partition,))
            elif not self._rounds["shared"]:  # otherwise its end begins the next
                self._due = {}
                self._begin_round("shared", due, may_block=is_quick)
        except Exception as error:  # a callback of the event loop: raised by `run`, in the owner's task
            self._calls.fail(error)

    def _offer_to_journal(self) -> None:
        """Move the due logs that the journal can take to it, if they are enough or its round is running."""
        is_running = self._rounds["journal"]
        device = self.journal.device
        if not is_running:  # they may have grown while they waited
            self._due = self._for_journal | self._due
            self._for_journal = {}
        if not self.journal.has_room:
            return
        small = [each for each in self._due if each.log is not None and each.log.fits_journal(device)]
        if is_running or len(small) >= JOURNAL_LOGS_MIN:
            for partition in small:
                del self._due[partition]
            taken = 0 if is_running else JOURNAL_LOGS_MAX
            self._for_journal.update(dict.fromkeys(small[taken:]))
            if not is_running:
                self._begin_round("journal", small[:taken])

    def _begin_round(self, kind: Kind, due: Iterable[Partition], *, may_block: bool = False) -> None:
        parts: dict[Partition, PendingSync] = {}
        records = 0
        for partition in due:
            log = partition.log
            if log is None:
                continue
            if log.failure is not None:
                self._failed(partition)
            elif (part := log.begin_sync(for_journal=kind == "journal")) is not None:
                parts[partition] = part
                self._syncing[partition] = False
                self._due.pop(partition, None)  # the `advance` of another may have appended to it
                records += part.next_offset - log.durable_end
            else:
                partition.advance()  # the log has synced itself: it does so to remove a refused append
        if not parts:
            self._tell_synced()
            return
        self._began[next(iter(parts))] = self._clock.monotonic()
        self._rounds[kind] += 1
        self._calls.start(
            partial(self.journal.sync if kind == "journal" else self._group_commit.sync, [*parts.values()]),
            partial(self._end_round, kind, parts),
            BLOCK_SECONDS_MAX if may_block and records <= FEW_RECORDS else 0.0,
        )

    def _end_round(self, kind: Kind, parts: Collection[Partition], results: Sequence[Synced]) -> None:
        seconds = self._clock.monotonic() - self._began.pop(next(iter(parts)))
        self._rounds[kind] -= 1
        self._was_quick = seconds <= QUICK_SECONDS
        self._apply_sync_results(parts, results)
        self._metrics.sync_seconds.observe(seconds)
        self._metrics.syncs += 1
        self.on_synced(seconds)
        for partition in parts:
            if self._syncing.pop(partition):
                self._due[partition] = None
        if kind == "journal":
            self._has_journaled.set()
            self._has_journal_grown.set()
            if self.journal.has_unlisted_file:
                self._has_journal_begun_file.set()
            if self.journal.is_full:
                self._is_journal_full.set()
        if self._due or self._for_journal:
            self._begin_soon()
        self._tell_synced()

    def _apply_sync_results(self, parts: Collection[Partition], results: Sequence[Synced]) -> None:
        for partition, result in zip(parts, results, strict=True):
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
                self._make_due_in(SYNC_BACKOFF.fixed_s, partition)
            elif log.is_dirty:
                self.request(partition)

    async def _save_journal_ends(self) -> None:
        while True:
            await self._has_journal_grown.wait()
            self._has_journal_grown.clear()
            self._has_journal_begun_file.clear()
            try:
                await self._calls.blocking.run(self.journal.save_ends)
            except OSError as error:
                event(_log, logging.WARNING, "journal_ends_not_written", error=str(error))
                self._has_journal_grown.set()
                await asyncio.sleep(ENDS_SECONDS)
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(ENDS_SECONDS):
                        await self._has_journal_begun_file.wait()

    async def _write_journal_back(self) -> None:
        while True:
            if self.journal.is_empty:
                self._has_journaled.clear()
                await self._has_journaled.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(WRITE_BACK_SECONDS):
                    await self._is_journal_full.wait()
            try:
                await self._calls.blocking.run(self.journal.write_back)
            except OSError as error:  # the journal keeps all, and is tried again
                event(_log, logging.ERROR, "journal_not_written_back", error=str(error))
            self._is_journal_full.clear()
