"""Runs the operations on logs that block, in other threads: opening, truncating, emptying, closing, deleting.

- A log has one operation at a time, and at most one more waits for it.
- While an operation is running, `Partition.log` is None, so nothing else uses the log. Its compaction and its
  sync have ended before.
- The inventory, which lists the logs that should exist, is kept here too.

`roles`, `replica_repair`, `segment_repairer` and `replica_manager` ask for operations. `replica_manager` is
told when each has ended.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, TypeVar

from millpond.wire.errors import MillpondError, UnsupportedFormat
from millpond_broker.observe.logs import event
from millpond_broker.replication.background_writer import BackgroundWriter
from millpond_broker.replication.cleaner import Cleaner
from millpond_broker.replication.group_sync import Syncer
from millpond_broker.replication.last_copies import LastCopies
from millpond_broker.replication.partition import Key, Partition
from millpond_broker.storage import shared_sync
from millpond_broker.storage.directory import DataDirectory, partition_of, remove_log
from millpond_broker.storage.files import Files
from millpond_broker.storage.inventory import Inventory, KnownEnd
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.missing import go_on, inventory_entry_of
from millpond_broker.storage.opening import Opened, Opener
from millpond_broker.storage.segment_repair import SegmentRepair
from millpond_broker.storage.set_aside import copies_in
from millpond_broker.system import Blocking

_log: Final = logging.getLogger(__name__)
T = TypeVar("T")

GROUP_LOGS_MAX: Final = 128
"""The most logs that are opened with one shared sync. Each holds a file descriptor meanwhile."""
GROUPS_AT_ONCE: Final = 2
"""How many such groups are opened concurrently. More threads would mostly take the GIL from each other, and
from heartbeats."""
SYNCS_PER_OPEN: Final = 4
"""About how many syncs it takes to open or create a single log."""


@dataclass(frozen=True, slots=True)
class Open:
    """Open the log, and create it if it does not exist."""

    options: LogOptions
    is_anew: bool = False
    """Drop the open log first, as a crash would."""
    may_share_sync: bool = True


@dataclass(frozen=True, slots=True)
class Reopen:
    """Open the log again after a failed sync, without the bytes whose state is unknown (rule 40)."""


@dataclass(frozen=True, slots=True)
class Truncate:
    """Truncate the log at the offset (rule 4)."""

    offset: int
    sets_aside: bool = False
    """Copy the records first (rule 5)."""


@dataclass(frozen=True, slots=True)
class Clear:
    """Delete all records and start at the offset (rules 4 and 15)."""

    offset: int
    sets_aside: bool = False
    """As in `Truncate`."""


@dataclass(frozen=True, slots=True)
class ReplaceSegment:
    """Replace the damaged segment by the repaired one, and open the log again (rule 48)."""

    repair: SegmentRepair


@dataclass(frozen=True, slots=True)
class SkipMissing:
    """Continue without records whose files are missing and that no other replica has."""


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete the log of a partition that was removed from this broker."""

    recovering_epoch: int | None = None
    """The partition's latest election in doubt, if its topic still exists (rule 5)."""


Work = Open | Reopen | Truncate | Clear | ReplaceSegment | SkipMissing | Delete


class LogWork:
    """Runs operations on logs, one at a time for each log. `run` is its task; `done` is called after each
    operation, whether it succeeded or not.
    """

    def __init__(
        self,
        files: Files,
        directory: DataDirectory,
        disk: Blocking,
        syncer: Syncer,
        done: Callable[[Partition, Work], None],
        *,
        cleaner: Cleaner,
        background_writer: BackgroundWriter,
        last_copies: LastCopies,
        at_once: int = 1,
    ) -> None:
        """`at_once` is the number of concurrent operations; `disk` must support as many."""
        self._files = files
        self._directory = directory
        self._disk = disk
        self._syncer = syncer
        self._cleaner = cleaner
        self.background_writer: Final = background_writer
        self._done = done
        # The next operation for each partition, in the order of the requests.
        self._due: dict[Partition, Work] = {}
        # The partitions whose operation is running.
        self._under_way: set[Partition] = set()
        self._at_once = at_once
        self._group_slots = asyncio.Semaphore(GROUPS_AT_ONCE)
        self._wake = asyncio.Event()
        self._inventory: Inventory | None = None
        self.last_copies: Final = last_copies

    def ask(self, partition: Partition, work: Work) -> None:
        """Schedule an operation. It replaces one for the same partition that has not begun yet, unless that
        is a `Delete`.
        """
        if not isinstance(self._due.get(partition), Delete):
            self._due[partition] = work
            self._wake.set()

    def is_due(self, partition: Partition) -> bool:
        """Whether an operation on the partition's log is scheduled or running."""
        return partition in self._under_way or partition in self._due

    @property
    def is_idle(self) -> bool:
        """Whether no operation is scheduled or running."""
        return not self._due and not self._under_way

    async def run(self) -> None:
        """Carry out operations until cancelled. Running ones are finished."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._at_once):
                tasks.create_task(self._run_worker(), name=f"log work {number}")
            tasks.create_task(self.background_writer.run(), name="background writer")

    async def _run_worker(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while (partition := self._next_due()) is not None:
                if group := self._take_group(partition):
                    for left in await self._open_together(group):
                        self._due.setdefault(left, Open(group[left].options, may_share_sync=False))
                        self._wake.set()
                else:
                    await self._run_and_report(partition, self._due.pop(partition))

    def _take_group(self, first: Partition) -> dict[Partition, Open]:
        """Take the next logs to open, if `first` is one of them and they are enough to share a sync."""
        group = {}
        for partition, work in islice(self._due.items(), GROUP_LOGS_MAX):
            is_closed = partition.log is None and partition not in self._under_way
            if is_closed and isinstance(work, Open) and work.may_share_sync:
                group[partition] = work
        if first not in group or len(group) < shared_sync.LOGS_MIN:
            return {}
        for partition in group:
            del self._due[partition]
        return group

    def _next_due(self) -> Partition | None:
        """Return the first partition whose operation can begin. One with a running operation is passed over,
        since the worker that runs it also takes its next.
        """
        for partition in self._due:
            if partition not in self._under_way:
                return partition
        return None

    @property
    def inventory(self) -> Inventory:
        """The inventory, which lists the logs that should exist and the records that they have lost."""
        assert self._inventory is not None, "`names` has read it"
        return self._inventory

    async def names(self) -> list[str]:
        """Return the directories of all logs that exist or should exist. Must be called first."""

        def read() -> list[str]:
            self._inventory = Inventory(self._files, self._directory.path)
            self.last_copies.read_directory()
            return sorted({*self._files.list(self._directory.partitions), *self._inventory})

        return await self._disk.run(read)

    async def existing_paths(self) -> list[Path]:
        """Return the directories of all logs here, and the files that were set aside. Raises OSError."""
        files, directory = self._files, self._directory

        def read() -> list[Path]:
            logs = map(directory.partitions.joinpath, files.list(directory.partitions))
            return sorted([*logs, *copies_in(files, directory.path)])

        return await self._disk.run(read)

    async def record_log_ends(self, partitions: Iterable[Partition]) -> None:
        """Record in the inventory where these logs end, and which losses are still to be reported. A later
        start judges by these ends how much a missing log had. They may be out of date, so the timing of this
        call does not matter.
        """
        inventory = self.inventory
        for partition in partitions:
            log = partition.log
            if log is None:
                continue
            # The end of such a log may be less than the one that the inventory has to remember.
            is_broken = log.failure is not None or log.corruption is not None
            lacks_records = log.is_skipping or partition.damage.missing is not None
            if is_broken or lacks_records:
                continue
            inventory.note(log.directory.name, inventory_entry_of(log))
            if inventory.lost(log.directory.name) != partition.damage.lost_records:
                inventory.note_lost(log.directory.name, partition.damage.lost_records)
        try:
            await self._disk.run(inventory.save)
        except OSError as error:
            event(_log, logging.WARNING, "inventory_not_written", error=str(error))

    async def open_all(self, partitions: Sequence[Partition], options: LogOptions) -> None:
        """Open all these logs. Must be called before `run`."""
        work = Open(options)
        left: list[Partition] = []

        async def open_group(start: int) -> None:
            left.extend(
                await self._open_together(dict.fromkeys(partitions[start : start + GROUP_LOGS_MAX], work))
            )

        if len(partitions) < shared_sync.LOGS_MIN:
            left += partitions
        else:
            await self._for_each(range(0, len(partitions), GROUP_LOGS_MAX), open_group)
        await self._for_each(left, lambda partition: self._run_and_report(partition, work))
        await self._disk.run(self.inventory.begin)

    async def open_missing(self, partitions: Sequence[Partition], options: LogOptions) -> None:
        """Create logs that this broker has according to the metadata, but of which there is no other
        trace.
        """
        for partition in partitions:
            self.inventory.note(self.directory_of(partition).name, KnownEnd(0, 0, 0))
        await self._for_each(partitions, lambda partition: self._run_and_report(partition, Open(options)))

    async def _for_each(self, items: Iterable[T], call: Callable[[T], Coroutine[None, None, None]]) -> None:
        """Await `call` for each item, with up to `at_once` calls at a time."""
        remaining = iter(items)  # shared, so that each item is taken by one task

        async def work_through() -> None:
            for item in remaining:
                await call(item)

        async with asyncio.TaskGroup() as tasks:
            for _ in range(self._at_once):
                tasks.create_task(work_through())

    async def _run_and_report(self, partition: Partition, work: Work) -> None:
        assert partition not in self._under_way, "operations on one log do not overlap"
        self._under_way.add(partition)
        try:
            log = partition.log
            clears_removed_log = isinstance(work, Clear) and partition.damage.is_gone
            may_be_gone = isinstance(work, Reopen) or clears_removed_log
            if log is not None and may_be_gone:
                is_abandoned = await self._abandon_if_gone(partition, log)
                if is_abandoned:
                    work = Open(log.options)
                    partition.log = None
            await self._run_task(partition, work)
        except MillpondError as error:
            event(_log, logging.ERROR, "log_work_failed", log=str(partition.name), error=str(error))
            partition.fail(error)
        finally:
            self._under_way.discard(partition)
        if partition.log is not None:
            self._resume_writes(partition, partition.log)
        self._done(partition, work)

    def _resume_writes(self, partition: Partition, log: Log) -> None:
        """Ask again for the syncs and postponed writes of a log. Requests were dropped while an operation had
        the log, so its last bytes might otherwise never become durable.
        """
        if log.failure is None and log.is_dirty:
            self._syncer.request(partition)
        log.postponed.on_added = partial(self.background_writer.request, partition)
        # A follower may be waiting to hear that the writes are done.
        if log.postponed.added or partition.following is not None:
            self.background_writer.request(partition)

    async def _abandon_if_gone(self, partition: Partition, log: Log) -> bool:
        """Deal with a failed log whose files may have been removed. Return whether the log was abandoned, and
        has to be opened from what is left.

        The call that finds the files gone only records that, because the replica may have to leave the ISR
        first. The next call abandons the log.
        """
        await self._syncer.forget(partition)
        if not partition.damage.is_gone:
            partition.damage.is_gone = await self._disk.run(log.is_gone)
            if partition.damage.is_gone:
                event(_log, logging.ERROR, "log_was_removed", log=str(log.directory), log_end=log.log_end)
                partition.damage.reopened_at = float("-inf")  # so that the next attempt need not wait
            return False
        known = KnownEnd(log.log_start, log.log_end, log.cuts)
        self.inventory.note(log.directory.name, known, is_exact=True)
        log.abandon()
        return True

    async def _run_task(self, partition: Partition, work: Work) -> None:
        await self._cleaner.forget(partition)
        await self._syncer.forget(partition)
        log = partition.log
        if isinstance(work, Open):
            if log is not None and work.is_anew:
                partition.log = None
                await self._disk.run(log.leave)
            if partition.log is None:
                await self._open(partition, work.options)
            return
        if isinstance(work, Delete):
            partition.log = None
            await self._delete(partition, log, work)
            return
        if log is None:
            return  # it could not be opened
        if isinstance(work, Reopen):
            was_requested_twice = log.failure is None
            if was_requested_twice or partition.damage.is_gone:
                return
        partition.log = None
        await self._release_from_journal(partition, log)
        if isinstance(work, SkipMissing):
            await self._skip_missing_records(partition, log)
            return
        if isinstance(work, ReplaceSegment):
            await self._replace_segment(partition, log, work.repair)
            return
        cuts_committed = isinstance(work, Truncate) and work.offset < log.high_watermark
        if cuts_committed and log.options.compaction is not None:
            # This happens after an election in doubt. The records to truncate may have replaced older ones
            # that this log has compacted away, and that the leader still has. So the log is emptied and
            # copied anew. The logs may also diverge before this offset, which only a further round would
            # show, so all records are set aside (rule 5).
            work = Clear(log.log_start, sets_aside=True)
        try:
            if isinstance(work, Truncate | Clear) and work.sets_aside:
                first_removed = work.offset if isinstance(work, Truncate) else log.log_start
                await self.last_copies.before_cut(log, first_removed)
            match work:
                case Reopen():
                    await self._disk.run(log.reopen)
                    event(_log, logging.WARNING, "log_reopened", log=str(partition.name), log_end=log.log_end)
                case Truncate(offset):
                    await self._disk.run(lambda: log.truncate(offset))
                case Clear(offset):
                    await self._disk.run(lambda: log.restart_at(offset))
        finally:
            partition.log = log

    async def _release_from_journal(self, partition: Partition, log: Log) -> None:
        """Have the journal write back its copies of a log, which must precede any change but an append (rule
        72). If this raises, the partition has its log back.
        """
        if not self._syncer.journal.holds(log.directory):
            return
        try:
            await self._disk.run(partial(self._syncer.journal.release, log.directory))
        except BaseException as error:  # of any kind; re-raised
            partition.log = log
            if isinstance(error, OSError):
                raise log.fail(error) from error
            raise

    async def forget_removed_copies(self) -> None:
        """Bring the list of files that wait for an administrator up to date."""
        await self.last_copies.refresh_paths(has_journal_damage=self._syncer.journal.has_found_damage)

    @property
    def _opener(self) -> Opener:
        return Opener(self._files, self.inventory, self._syncer.journal)

    async def _open(self, partition: Partition, options: LogOptions) -> None:
        directory = self.directory_of(partition)
        self.last_copies.note_opened(directory)
        # The thread leaves its result here, so that the partition gets the log even if this task is
        # cancelled. `close_all` then closes the log properly.
        opened: list[Opened] = []

        def open_in_thread() -> None:
            opened.append(self._opener.open(directory, partition.name, options))
            opened[0].log.read_ahead()

        try:
            await self._disk.run(open_in_thread)
        finally:
            if opened:
                self._hand_over(partition, opened[0])

    async def _open_together(self, group: Mapping[Partition, Open]) -> list[Partition]:
        """Open logs with one shared sync. Return the partitions whose logs have to be opened one by one."""
        partitions = {self.directory_of(partition): partition for partition in group}
        wanted = {directory: (each.name, group[each].options) for directory, each in partitions.items()}
        for directory in wanted:
            self.last_copies.note_opened(directory)
        opened: dict[Path, Opened] = {}  # as in `_open`

        def open_in_thread() -> None:
            if self._syncer.journal.shared_sync.is_worthwhile(len(wanted), syncs_each=SYNCS_PER_OPEN):
                opened.update(self._opener.open_many(wanted))
            for log, _ in opened.values():
                log.read_ahead()

        self._under_way.update(group)
        try:
            async with self._group_slots:
                await self._disk.run(open_in_thread)
        finally:
            self._under_way.difference_update(group)
            for directory, each in opened.items():
                self._hand_over(partitions[directory], each)
        for directory, (log, _) in opened.items():
            partition = partitions[directory]
            self._resume_writes(partition, log)
            self._done(partition, group[partition])
        return [partition for directory, partition in partitions.items() if directory not in opened]

    def _hand_over(self, partition: Partition, opened: Opened) -> None:
        """Give a partition its log, and report what recovery has found."""
        log, missing = opened
        directory = log.directory
        partition.opened(log)
        partition.damage.missing = missing
        partition.damage.is_gone = False
        partition.damage.lost_records = self.inventory.lost(directory.name)
        report = log.recovery
        # A crash just before a new segment is created leaves an empty range, and no offset is skipped.
        if missing is not None and missing.resumes_at > missing.lost.first_offset:
            event(_log, logging.WARNING, "log_incomplete", log=str(directory), **missing.lost._asdict())
        if report.cut_bytes or report.corruption is not None:
            event(
                _log,
                logging.WARNING,
                "log_recovered",
                log=str(directory),
                verified_bytes=report.verified_bytes,
                cut_bytes=report.cut_bytes,
                cut_offset=report.cut_offset,
                corruption=None if report.corruption is None else report.corruption.reason,
            )

    async def _replace_segment(self, partition: Partition, log: Log, repair: SegmentRepair) -> None:
        await self._disk.run(log.leave)
        try:
            await self._disk.run(repair.put_in_place)
        except OSError as error:  # opening the log completes the repair, or finds the damage again
            event(_log, logging.WARNING, "not_mended", log=str(partition.name), reason=str(error))
        else:
            event(
                _log, logging.WARNING, "log_mended", log=str(partition.name), batches=repair.fetched_batches
            )
            for first, end in repair.given_up:
                event(
                    _log,
                    logging.ERROR,
                    "records_lost",
                    log=str(log.directory),
                    first_offset=first,
                    next_offset=end,
                )
        await self._open(partition, log.options)
        assert partition.log is not None, "it was opened"
        if partition.log.corruption is None and partition.log.log_end < log.log_end:
            partition.damage.has_lost = True  # the repaired log is intact, but shorter

    async def _skip_missing_records(self, partition: Partition, log: Log) -> None:
        opened: list[Log] = []  # as in `_open`
        try:
            await self._disk.run(
                lambda: opened.append(go_on(self._files, self.inventory, log, partition.damage.missing))
            )
        finally:
            if opened:
                partition.damage.missing = None
                partition.opened(opened[0])
        known = partition.damage.lost_records
        partition.damage.lost_records = self.inventory.lost(log.directory.name)
        for lost in partition.damage.lost_records:
            if lost not in known:
                event(_log, logging.ERROR, "records_lost", log=str(log.directory), **lost._asdict())

    def directory_of(self, partition: Partition) -> Path:
        """Return where the log of a partition is."""
        return self._directory.log_directory(partition.name, partition.topic_id.hex())

    async def _delete(self, partition: Partition, log: Log | None, work: Delete) -> None:
        directory = self.directory_of(partition)
        try:
            await self.last_copies.before_drop(partition, directory, log, work.recovering_epoch)
        except (OSError, UnsupportedFormat) as error:  # the next start tries again
            event(_log, logging.ERROR, "log_not_removed", log=str(directory), error=str(error))
            may_remove = False
        except BaseException:  # of any kind; re-raised
            partition.log = log  # `close_all` closes its files
            raise
        else:
            may_remove = True
        if log is not None:
            await self._disk.run(log.abandon)  # it waits for a postponed write that is under way
        if may_remove:
            await self._remove_log_directory(directory)

    async def close_all(self, partitions: Mapping[Partition, int | None]) -> None:
        """Close the logs. Each becomes durable, and is marked as closed cleanly in the broker epoch that
        `partitions` has for it. With None instead of an epoch, it is left as it is. `run` must have ended.
        """
        await self._for_each(partitions, lambda partition: self._close(partition, partitions[partition]))
        try:
            await self._disk.run(self._syncer.journal.retire)
        except OSError as error:  # the next start does it
            event(_log, logging.ERROR, "journal_not_written_back", error=str(error))
        if self._inventory is not None and None not in partitions.values():
            try:
                await self._disk.run(self._inventory.close)
            except OSError as error:  # the next start will treat the recorded ends as outdated
                event(_log, logging.WARNING, "inventory_not_closed", error=str(error))

    async def _close(self, partition: Partition, broker_epoch: int | None) -> None:
        await self._cleaner.forget(partition)
        await self._syncer.forget(partition)
        log = partition.log
        partition.log = None
        if log is None:
            return
        if broker_epoch is None:
            log.abandon()
            return

        def close() -> None:
            try:
                self._syncer.journal.release_to_open(log.directory)
            except OSError as error:  # the log is then left as by a crash
                event(_log, logging.ERROR, "log_not_closed", log=str(log.directory), error=str(error))
                log.fail(error)
            log.close(broker_epoch)
            if partition.damage.missing is None and log.corruption is None:
                self.inventory.note(log.directory.name, inventory_entry_of(log))

        try:
            await self._disk.run(close)
        except MillpondError as error:
            event(_log, logging.ERROR, "log_not_closed", log=str(log.directory), error=str(error))

    async def remove_orphans(self, is_orphan: Callable[[Key], bool]) -> None:
        """Delete the logs whose deletion was interrupted. `is_orphan` is asked about each when its turn
        comes, since topics come and go meanwhile.

        This broker has registered by now, and so has reported its missing logs and a damaged journal. That is
        recorded first, so that the next start does not report them again.
        """
        try:
            await self._disk.run(self.inventory.complete)
            if self._syncer.journal.has_lost:
                await self._disk.run(self._syncer.journal.note_loss_reported)
        except OSError as error:  # the next start checks again
            event(_log, logging.WARNING, "inventory_not_written", error=str(error))
        for name in await self._disk.run(lambda: self._files.list(self._directory.partitions)):
            parsed = partition_of(name)
            if parsed is None:
                continue
            (_, number), topic_id = parsed
            if is_orphan((bytes.fromhex(topic_id), number)):
                await self._remove_log_directory(self._directory.partitions / name)

    async def _remove_log_directory(self, directory: Path) -> None:
        def remove() -> None:
            self._syncer.journal.release_to_delete(directory)
            self.inventory.forget(directory.name)
            remove_log(self._files, directory)

        try:
            if self._files.exists(directory):
                await self._disk.run(remove)
        except OSError as error:
            # The topic is deleted in any case, and the next start tries again.
            event(_log, logging.ERROR, "log_not_removed", log=str(directory), error=str(error))
            return
        event(_log, logging.INFO, "log_removed", log=str(directory))
