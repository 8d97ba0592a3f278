"""Saves the records that a replica is about to remove, if it may be the last to have them (rule 5).

Apart from retention, compaction, trims and the deletion of a topic, records leave a broker in three ways, and
each passes through here first:

    before_cut     a follower truncates or empties its log
    before_drop    the partition was moved away, and its log is deleted
    rescue_for     a damaged log was copied anew, and its old segments are deleted

The records go to files in `set-aside/`, which are reported until an administrator removes them. They are read
from the log's files, so it does not matter whether the log is damaged or could be opened.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from millpond.wire.errors import MillpondError, UnsupportedFormat
from millpond.wire.records.frame import FRAME_BYTES
from millpond.wire.records.header import BatchHeader, parse_header
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.replication.doubt import SharedEndSearch, predates_doubt
from millpond_broker.core.storage.segment_repair import FetchedBatches
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import ReplicaFetch
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication.partition import Key, Partition
from millpond_broker.storage.files import Files
from millpond_broker.storage.log import Log
from millpond_broker.storage.salvage import Rescue, aside_files
from millpond_broker.storage.set_aside import copies_in, intact_batches, segments_from, set_aside
from millpond_broker.system import Blocking

_log: Final = logging.getLogger(__name__)

ATTEMPTS_MAX: Final = 3
"""How often the replicas in sync are asked for one batch. Other operations on logs wait meanwhile."""
FETCH_BACKOFF: Final = Backoff.fixed(0.5)
"""The pause after such a request failed, before the next replica is asked."""


def known_in(partition: Partition, log: Log | None) -> int:
    """Return the latest leader epoch whose leader is known to have had all of this replica's committed
    records: one in which the replica has led or followed, or that of its last batch. -1 if there is none.
    """
    if log is None or log.last_epoch is None:
        return partition.known_in_epoch
    return max(partition.known_in_epoch, log.last_epoch)


class LastCopies:
    """Sets records aside, and knows the files that wait for an administrator."""

    def __init__(
        self,
        files: Files,
        data_dir: Path,
        disk: Blocking,
        others: OtherBrokers,
        in_sync: Callable[[Key], Sequence[int]],
    ) -> None:
        """`in_sync` returns the other replicas of a partition that are in sync and can serve batches."""
        self._files = files
        self._data_dir = data_dir
        self._disk = disk
        self._others = others
        self._in_sync = in_sync
        self.paths: tuple[Path, ...] = ()
        """The files in `set-aside`, and the logs that stay because their records could not be copied."""
        self._kept_logs: set[Path] = set()
        self._has_rescued = False
        """Whether a callback from `rescue_for` has ever written a file. That callback runs in another thread,
        so it leaves `paths` to `refresh_paths`.
        """

    def read_directory(self) -> None:
        """Find the files of earlier starts. It blocks. Raises OSError."""
        self.paths = copies_in(self._files, self._data_dir)

    async def refresh_paths(self, *, has_journal_damage: bool) -> None:
        """Drop the `paths` that an administrator has removed, and add those that other threads have made."""
        known = self.paths
        may_have_new_files = has_journal_damage or self._has_rescued
        if not known and not may_have_new_files:
            return
        kept_logs = list(self._kept_logs)

        def existing() -> list[Path]:
            return [*copies_in(self._files, self._data_dir), *filter(self._files.exists, kept_logs)]

        with suppress(OSError):  # the next round of log maintenance tries again
            on_disk = await self._disk.run(existing)
            added_meanwhile = set(self.paths).difference(known)
            self.paths = tuple(sorted({*on_disk, *added_meanwhile}))

    def note_opened(self, directory: Path) -> None:
        """Note that a log is in use again, if it had to stay after a move."""
        self._kept_logs.discard(directory)

    # --- the three ways -------------------------------------------------------------------------------

    async def before_cut(self, log: Log, offset: int) -> None:
        """Copy the records from `offset` on. If that is impossible, the log fails and keeps its records."""
        try:
            self._add(await self._disk.run(partial(self._copy_segments, log.directory, log, offset)))
        except OSError as error:
            raise log.fail(error) from error

    async def before_drop(
        self, partition: Partition, directory: Path, log: Log | None, recovering_epoch: int | None
    ) -> None:
        """Copy the records that the remaining replicas may lack, before the log is deleted.

        That takes an election in doubt, whose epoch is `recovering_epoch`. After an ordinary move, nothing is
        copied and nobody is asked. Raises OSError and UnsupportedFormat; the directory must stay then.
        """
        if recovering_epoch is None:
            return
        is_in_doubt = predates_doubt(known_in(partition, log), recovering_epoch)
        if log is None:
            shared_end = 0
        elif is_in_doubt:
            shared_end = await self._find_shared_end(partition.key, log)
        else:
            shared_end = log.log_end

        def copy() -> list[Path | None]:
            if not self._files.exists(directory):
                return []
            asides = aside_files(self._files, directory)
            copies = [self._copy_old_segment(aside, log, shared_end, recovering_epoch) for aside in asides]
            if is_in_doubt:
                copies.append(self._copy_segments(directory, log, shared_end))
            return copies

        try:
            self._add(*await self._disk.run(copy))
        except (OSError, UnsupportedFormat):
            self._kept_logs.add(directory)
            self._add(directory)
            raise

    def rescue_for(self, log: Log, recovering_epoch: int | None) -> Rescue | None:
        """For a damaged log that was copied anew: return the callback that must get each old segment before
        that is deleted. Return None if the partition has had no election in doubt.
        """
        if recovering_epoch is None:
            return None

        def rescue(aside: Path) -> None:
            if self._copy_old_segment(aside, log, log.durable_end, recovering_epoch) is not None:
                self._has_rescued = True

        return rescue

    # --- which records --------------------------------------------------------------------------------

    async def _find_shared_end(self, key: Key, log: Log) -> int:
        """Return the offset below which the replicas in sync have this log, as far as they answer."""
        search = SharedEndSearch(log.log_start, log.log_end)
        while (offset := search.next_offset) is not None:
            fetched = await self._fetch(key, offset)
            if fetched is None:
                break
            # The same offset from the same epoch is the same batch: an epoch has one leader, which gives out
            # no offset twice (rule 12).
            epoch = -1
            if fetched.framed:
                epoch = parse_header(fetched.framed, FRAME_BYTES).leader_epoch
            search.answered(offset, is_shared=epoch == log.epochs.at(offset))
        return search.shared_end

    async def _fetch(self, key: Key, offset: int) -> FetchedBatches | None:
        """Ask the replicas in sync, in turn, for the batches at an offset. Return None if none answers."""
        for attempt in range(ATTEMPTS_MAX):
            sources = self._in_sync(key)
            if not sources:
                break
            source = sources[attempt % len(sources)]
            try:
                return FetchedBatches.decode(await self._others.ask(source, ReplicaFetch(*key, offset)))
            except MillpondError:
                await asyncio.sleep(FETCH_BACKOFF.fixed_s)
        return None

    # --- copying, in another thread -------------------------------------------------------------------

    def _copy_segments(self, directory: Path, log: Log | None, offset: int) -> Path | None:
        """Copy a log's records from `offset` on, except aborted ones. Return the file, if one was written."""
        near = None
        if log is None:  # the size tells this copy from an earlier one of the partition
            label = f"unopened-{sum(self._files.list(directory).values())}"
        else:
            with suppress(OSError):  # the files then are as after a crash, and have all records too
                log.postponed.catch_up()
            offset = max(offset, log.log_start)
            label = f"{offset}-{log.log_end}-epoch-{log.last_epoch}"
            near = log.index_entry_before(min(offset, log.log_end))
        batches = intact_batches(self._files, segments_from(self._files, directory, offset), near)
        if log is not None:
            is_aborted = log.producers.transactions.is_aborted
            batches = (batch for batch in batches if not is_aborted(batch.header))
        path = set_aside(self._files, self._data_dir, directory, label, batches, offset=offset)
        if path is not None:
            next_offset = None if log is None else log.log_end
            _report(path, directory, log, from_offset=offset, next_offset=next_offset)
        return path

    def _copy_old_segment(
        self, aside: Path, log: Log | None, shared_end: int, recovering_epoch: int
    ) -> Path | None:
        """Copy the batches of an old segment that are from before the election in doubt, unless the new log
        has them below `shared_end`. Return the file, if one was written.
        """

        def may_be_last(header: BatchHeader) -> bool:
            if not predates_doubt(header.leader_epoch, recovering_epoch):
                return False
            if log is None or header.next_offset > shared_end:
                return True
            return log.epochs.at(header.base_offset) != header.leader_epoch

        batches = (batch for batch in intact_batches(self._files, [aside]) if may_be_last(batch.header))
        # The name of an old segment begins with its offsets, and ends with the log's count of truncations.
        first_offset, next_offset, *_, truncations = map(int, aside.stem.split("-"))
        label = f"{first_offset}-{next_offset}-damaged-{truncations}"
        path = set_aside(self._files, self._data_dir, aside.parent, label, batches)
        if path is not None:
            _report(path, aside.parent, log, from_offset=first_offset, next_offset=next_offset)
        return path

    def _add(self, *paths: Path | None) -> None:
        self.paths = tuple(sorted({*self.paths, *filter(None, paths)}))


def _report(copy: Path, directory: Path, log: Log | None, **offsets: int | None) -> None:
    name = directory.name if log is None else str(log.partition)
    event(_log, logging.ERROR, "records_set_aside", log=name, file=str(copy), **offsets)
