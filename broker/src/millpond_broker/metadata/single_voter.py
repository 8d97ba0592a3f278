"""The metadata log of a cluster with one voter: everything in its Raft log is committed.

The Raft log has the same format as for several voters, so this broker can become the first of several.
Proposals wait in a queue. One task takes all of them, appends them, syncs once, applies them in order,
replaces the image, and reports the results. Nothing is reported or visible before the sync.

`broker` opens this log if it runs alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from millpond.wire.errors import NotADataDirectory, StorageFull, UnsupportedFormat
from millpond.wire.feature_levels import PREVIOUS_LEVEL
from millpond_broker.core.metadata.apply import EMPTY, CommandResult, MetadataImage, apply
from millpond_broker.core.metadata.commands import (
    AddVoter,
    Envelope,
    InitCluster,
    RemoveVoter,
    Voter,
)
from millpond_broker.core.metadata.outcomes import NotApplied, Ok, Unknown
from millpond_broker.metadata.command_codec import decode, decode_snapshot, encode, encode_snapshot
from millpond_broker.metadata.log import PROPOSALS_IN_FLIGHT_MAX, CommittedEntry, MetadataLogFailed
from millpond_broker.metadata.raft_log import BeforeAppend, Entry, EntryKind
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import Store, format_directory, is_formatted
from millpond_broker.metadata.voter_base import (
    PendingOutcome,
    RunBlocking,
    VoterLogBase,
    settle,
    storage_errors,
)
from millpond_broker.observe.logs import event
from millpond_broker.storage.files import Files

_log: Final = logging.getLogger(__name__)

PARTITIONS: Final = "partitions"
"""The directory of the partition logs. If there are any, there must have been metadata."""
COMPACT_RETRIES: Final = 16
"""How often a failed snapshot is tried again before the Raft log reaches twice its normal length."""


@dataclass(frozen=True, kw_only=True)
class SoloOptions:
    """Limits on the proposals in flight and on the Raft log's growth, for a single voter."""

    in_flight_max: int = PROPOSALS_IN_FLIGHT_MAX
    compact_entries: int = 4096
    """The number of entries after which the next snapshot is taken. A start replays up to this many, and up
    to twice as many are kept in memory."""
    compact_bytes: int = 16 << 20
    """The growth of the Raft log's file after which the next snapshot is taken, in case entries are large."""


class SoloMetadataLog(VoterLogBase):
    """The `MetadataLog` of a single voter: a command is committed once it is synced to the local Raft log.
    Created by `open`.
    """

    _FIRST_STEP = "written"

    def __init__(
        self,
        store: Store,
        image: MetadataImage,
        proposer: bytes,
        *,
        broker_id: int,
        run_blocking: RunBlocking,
        options: SoloOptions,
    ) -> None:
        super().__init__(image, proposer, options.in_flight_max)
        self._store = store
        self._broker_id = broker_id
        self._run_blocking = run_blocking
        self._options = options
        self._queue: dict[PendingOutcome, bytes] = {}  # in order; at most in_flight_max
        self._writing: list[PendingOutcome] = []  # the proposals of the write in progress
        self._wake = asyncio.Event()
        # The last index and the size of the Raft log at which the next snapshot is due.
        snapshot_index = store.snapshot.last_index if store.snapshot else 0
        self._compact_index_at = snapshot_index + options.compact_entries
        self._compact_bytes_at = options.compact_bytes
        # This object owns the task: `close` awaits it.
        self._task: asyncio.Task[None] = asyncio.Task(self._run(), name="metadata log")

    @classmethod
    async def open(
        cls,
        files: Files,
        directory: Path,
        *,
        broker_id: int,
        directory_id: str,
        new_id: Callable[[], bytes],
        run_blocking: RunBlocking,
        options: SoloOptions | None = None,
        before_append: BeforeAppend | None = None,
    ) -> SoloMetadataLog:
        """Open the log in `<directory>/metadata` in a new term.

        A data directory that never had metadata is formatted: it becomes a new cluster with this broker as
        its only voter. Raises NotADataDirectory if it belongs to another broker, or has logs but no metadata;
        StorageFailed if the disk has failed or durable data are damaged; StorageFull, UnsupportedFormat.
        """
        opened: list[Store] = []  # kept here, so that it is closed after a cancellation
        voter = Voter(broker_id, directory_id)
        cluster_id = new_id()
        try:
            image = await run_blocking(lambda: _open_in_new_term(files, directory, voter, cluster_id, opened))
        except BaseException:  # closes the descriptor in every case; re-raised
            for store in opened:
                store.raft_log.abandon()
            raise
        opened[0].raft_log.before_append = before_append
        return cls(
            opened[0],
            image,
            new_id(),
            broker_id=broker_id,
            run_blocking=run_blocking,
            options=options or SoloOptions(),
        )

    # --- interface --------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self._store.raft_log.term

    @property
    def leader(self) -> int | None:
        return self._broker_id

    @property
    def stored_from(self) -> int:
        return self._store.stored_from

    async def barrier(self, timeout: float) -> int:
        # A single voter has applied everything that it has reported.
        if self._failure is not None:
            raise MetadataLogFailed(str(self._failure))
        return self._image.version

    def committed(self, from_index: int) -> Iterator[CommittedEntry]:
        raft_log = self._store.raft_log
        if from_index < raft_log.first_index:
            raise LookupError(f"entries begin at {raft_log.first_index}, not {from_index}")
        through = self._image.version  # another thread may be appending more
        return (
            CommittedEntry(entry.index, entry.term, decode(entry.data))
            for entry in raft_log.entries(from_index)
            if entry.kind is not EntryKind.NO_OP and entry.index <= through
        )

    def snapshot(self) -> Snapshot:
        return _make_snapshot(self._store, self._image)

    async def close(self) -> None:
        self._closing = True
        self._wake.set()
        await asyncio.wait([self._task])
        self._refuse_queue("the metadata log is closed")
        raft_log = self._store.raft_log
        await self._run_blocking(raft_log.close if self._failure is None else raft_log.abandon)

    # --- proposals --------------------------------------------------------------------------------------

    def _submit(self, envelope: Envelope, data: bytes, outcome: PendingOutcome) -> None:
        if isinstance(envelope.command, AddVoter | RemoveVoter):
            settle(outcome, NotApplied("this broker has no cluster.secret_file, so its voters cannot change"))
        else:
            self._queue[outcome] = data
            self._wake.set()

    def _withdraw(self, outcome: PendingOutcome) -> bool:
        if self._queue.pop(outcome, None) is None:
            return False
        settle(outcome, NotApplied("withdrawn"))
        return True

    def _refuse_queue(self, reason: str) -> None:
        for outcome in self._queue:
            settle(outcome, NotApplied(reason))
        self._queue.clear()

    # --- task -------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            while True:
                await self._wake.wait()
                self._wake.clear()
                while self._queue:
                    await self._commit()
                    await self._compact_if_due()
                if self._closing:
                    return
        except BaseException as error:  # the top level of the task: after any error, the process must end
            self._fail(error)
            if isinstance(error, asyncio.CancelledError):
                raise

    async def _commit(self) -> None:
        """Write all waiting proposals with one write and one sync."""
        queue = self._queue
        self._queue = {}
        self._writing = list(queue)
        first = self._store.raft_log.last_index + 1
        entries = [
            Entry(index, self.term, EntryKind.COMMAND, data)
            for index, data in enumerate(queue.values(), start=first)
        ]
        try:
            await self._run_blocking(lambda: _append_and_sync(self._store, entries))
        except StorageFull as error:
            for outcome in self._writing:
                settle(outcome, NotApplied(str(error)))
            self._writing = []
            return
        results = self._apply(entries)
        self._watchers.notify(self._image)
        for outcome, entry, result in zip(self._writing, entries, results, strict=True):
            settle(outcome, Ok(entry.index, result))
        self._writing = []

    def _apply(self, entries: list[Entry]) -> list[CommandResult]:
        image = self._image
        results = []
        for entry in entries:  # decoded from their bytes, as at every later start
            image, result = apply(image, entry.index, decode(entry.data))
            results.append(result)
        self._image = image
        return results

    async def _compact_if_due(self) -> None:
        store = self._store
        options = self._options
        image = self._image
        has_many_entries = store.raft_log.last_index > self._compact_index_at
        has_many_bytes = store.raft_log.size_bytes > self._compact_bytes_at
        if not has_many_entries and not has_many_bytes and not store.has_past_of(image):
            return
        try:
            await self._run_blocking(lambda: store.compact(_make_snapshot(store, image)))
            self._compact_index_at = image.version + options.compact_entries
        except (OSError, StorageFull) as error:
            event(_log, logging.WARNING, "metadata_not_compacted", error=str(error))
            self._compact_index_at = image.version + options.compact_entries // COMPACT_RETRIES
        # The Raft log keeps the entries since the previous snapshot, so this is its smallest size.
        self._compact_bytes_at = store.raft_log.size_bytes + options.compact_bytes

    def _fail(self, error: BaseException) -> None:
        """Stop for good after an error (rule 40). The write in progress may or may not be durable."""
        self._failure = error if isinstance(error, Exception) else MetadataLogFailed(repr(error))
        event(_log, logging.CRITICAL, "metadata_log_failed", error=str(error))
        for outcome in self._writing:
            settle(outcome, Unknown(f"the metadata log failed: {error}"))
        self._writing = []
        self._refuse_queue(f"the metadata log has failed: {error}")
        self._has_failed.set()


# --- on the disk thread ----------------------------------------------------------------------------------


def _open_in_new_term(
    files: Files, directory: Path, voter: Voter, cluster_id: bytes, opened: list[Store]
) -> MetadataImage:
    """Open the store, formatting it if it is new, and begin the next term. Return the image.

    The store is appended to `opened` as soon as it is open, so that the caller can close it after any error.
    """
    with storage_errors(directory):
        if not is_formatted(files, directory):
            _format_new_cluster(files, directory, voter, cluster_id)
        store = Store.open(files, directory)
        opened.append(store)
        image = replayed(store)
        voters = [(known.broker_id, known.directory_id) for known in image.voters.values()]
        if voters != [(voter.broker_id, voter.directory_id)]:
            owners = ", ".join(
                f"broker {broker_id} of directory {directory_id}" for broker_id, directory_id in voters
            )
            raise NotADataDirectory(
                path=str(directory),
                reason=f"its metadata belong to {owners}, not to broker {voter.broker_id} of directory"
                f" {voter.directory_id}",
            )
        term = max(store.raft_log.term, image.controller_epoch) + 1
        store.raft_log.set_term(term, str(voter.broker_id))
    _log_repairs(store)
    return image


def _format_new_cluster(files: Files, directory: Path, voter: Voter, cluster_id: bytes) -> None:
    """Create the metadata of a new cluster. A data directory that has lost its metadata is refused, because
    its logs would belong to no topic and be deleted.
    """
    partitions = directory / PARTITIONS
    if files.exists(partitions) and files.list(partitions):
        reason = "it contains partitions, but its metadata are missing"
        raise NotADataDirectory(path=str(directory), reason=reason)
    command = InitCluster(cluster_id, (voter,), PREVIOUS_LEVEL)
    first = encode(Envelope(proposer=cluster_id, sequence=1, controller_epoch=0, command=command))
    format_directory(files, directory, first, term=1, vote=str(voter.broker_id))


def replayed(store: Store, entries_max: int | None = None) -> MetadataImage:
    """Rebuild the metadata image by applying the Raft log, or its first `entries_max` entries, to the
    snapshot. With a single voter, all entries are committed.
    """
    image = EMPTY
    if store.snapshot is not None:
        try:
            image = decode_snapshot(store.snapshot.data)
        except ValueError as error:
            raise UnsupportedFormat(what=f"{store.home}: {error}") from None
        assert image.version == store.snapshot.last_index, "a snapshot is named by its version"
    for entry in store.raft_log.entries(image.version + 1, entries_max):
        if entry.kind is not EntryKind.NO_OP:
            image, _ = apply(image, entry.index, decode(entry.data))
    return image


def _append_and_sync(store: Store, entries: list[Entry]) -> None:
    store.raft_log.append(entries)
    store.raft_log.sync()
    store.raft_log.set_commit_index(entries[-1].index)


def _make_snapshot(store: Store, image: MetadataImage) -> Snapshot:
    term = store.raft_log.term_at(image.version)
    assert term is not None, "the Raft log has the last applied entry, or begins after it"
    return Snapshot(image.version, term, encode_snapshot(image))


def _log_repairs(store: Store) -> None:
    if store.raft_log.cut_bytes:
        event(_log, logging.WARNING, "metadata_journal_cut", cut_bytes=store.raft_log.cut_bytes)
    if store.damaged_snapshots:
        event(_log, logging.ERROR, "metadata_snapshots_damaged", last_indexes=list(store.damaged_snapshots))
