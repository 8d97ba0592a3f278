"""Makes snapshots of a running cluster, for `millpond backup`.

`_copying` finds the moment and reads its records. This module keeps the files: it says what earlier snapshots
have, writes the new one, and removes old ones.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import NamedTuple

from millpond._core.backup import chains
from millpond._core.backup.planning import durable, lacking, merged
from millpond._core.backup.rights import HAS_WITHDRAWALS, IS_SECURED
from millpond._core.backup.snapshot import (
    ERASURES,
    Piece,
    Snapshot,
    TopicCopy,
    decode,
    encode,
)
from millpond._transport.admin import erasures
from millpond._transport.admin.metadata import catch_up, wait_for_all_leaders
from millpond._transport.backup import calls
from millpond._transport.backup.not_standby import check_not_standby
from millpond._transport.backup.standby import requires_credentials
from millpond.backup._copying import Copier, Earlier, Records
from millpond.backup._copying import Progress as Progress  # noqa: PLC0414 - programs import it from here
from millpond.backup._copying import Silent as Silent  # noqa: PLC0414 - as above
from millpond.backup._pieces import PieceWriter
from millpond.backup._scope import Scope, Stopped
from millpond.backup.store import (
    FILE_NAME,
    FILES,
    KEEP,
    SNAPSHOT_ID,
    SNAPSHOTS,
    UNFINISHED,
    Store,
    new_name,
    sizes_in,
)
from millpond.client import Client
from millpond.wire.as_dict import AsDict
from millpond.wire.errors import (
    CorruptBatch,
    OperationTimeout,
)
from millpond.wire.records.record import TopicPartition
from millpond.wire.schedules import SCHEDULED_TOPIC


@dataclass(frozen=True, kw_only=True)
class Saved(AsDict):
    """The result of a backup.

    Record counts are based on offsets, so they include aborted records and those removed by compaction.
    """

    id: str
    """The snapshot's ID."""
    topics: int
    records: int
    """The number of records in the snapshot, including those that earlier snapshots copied."""
    new_records: int
    """The number of records that this run copied."""
    new_bytes: int
    """The number of bytes that this run copied."""
    groups: int
    queues: int
    scheduled: int
    """The number of scheduled messages."""
    notes: tuple[str, ...] = ()
    """Unexpected conditions that the operator should know about."""
    missing: tuple[str, ...] = ()
    """Data that could not be read. If not empty, the snapshot is incomplete."""


async def snapshots(store: Store) -> list[str]:
    """The ids of all snapshots, the oldest first: a number, and when it was made."""
    names = [name.partition("/")[2] for name in await store.names(SNAPSHOTS)]
    return [name for name in names if SNAPSHOT_ID.fullmatch(name)]


async def read_snapshot(store: Store, snapshot_id: str) -> Snapshot:
    """Read a snapshot. Raises the errors of `decode`."""
    try:
        return decode(await store.read(f"{SNAPSHOTS}/{snapshot_id}"))
    except CorruptBatch as error:
        raise CorruptBatch(reason=f"snapshot {snapshot_id} is damaged: {error.reason}") from None


class _Counts(NamedTuple):
    snapshot: str
    topics: int | None
    records: int | None


class Listed(_Counts):
    """A named tuple `(snapshot, topics, records)` with a snapshot's ID and counts.

    The counts are `None` if the snapshot is damaged. The attributes below are not part of the tuple.
    """

    missing: tuple[str, ...] = ()
    """The data that an incomplete snapshot lacks."""
    cluster: str | None = None
    """The ID of the backed-up cluster, or `None` if the snapshot is damaged."""


async def list_snapshots(store: Store) -> list[Listed]:
    """List all snapshots in a store, oldest first.

    Args:
        store: A store from `opened`.

    Returns:
        A `(snapshot, topics, records)` named tuple for each snapshot: its ID and its counts. The counts are
        `None` if the snapshot is damaged.

    Raises:
        UnsupportedFormat: A snapshot was written by a later version.
        OSError: The store cannot be read.
    """
    found = []
    for name in await snapshots(store):
        try:
            snapshot = await read_snapshot(store, name)
            found.append(Listed(name, len(snapshot.topics), snapshot.records))
            found[-1].missing = tuple(gap.text for gap in snapshot.missing)
            found[-1].cluster = snapshot.cluster
        except CorruptBatch:
            found.append(Listed(name, None, None))
    return found


async def back_up(
    client: Client,
    store: Store,
    *,
    topics: Sequence[str] = (),
    keep: int | None = None,
    dry_run: bool = False,
    progress: Progress | None = None,
    stopped: Stopped | None = None,
) -> Saved:
    """Add a snapshot of a running cluster to a backup store.

    A partition that is damaged, or has no leader within the client's timeout, does not stop the backup. Check
    the result's `missing` field to see whether the snapshot is complete.

    The first backup after an `admin.erase` reads that topic again, and replaces the files that have erased
    records. Its snapshot needs none of them.

    If a partition's last copied record no longer matches the cluster's, the partition is copied again and the
    result has a note. The last snapshot from before that data loss is kept until you delete
    `snapshots/ID.keep`. A topic that has disappeared entirely counts as deleted, and no snapshot is kept for
    it.

    A backup can delay the cluster's work:

    - Transaction commits may wait for up to 8 seconds at a time, without expiring. If that is not long enough
      to read the groups and queues, the snapshot is incomplete.
    - Scheduled messages that are due may wait for 3 seconds, or 20 on overloaded brokers. The result has a
      note if one may be in the snapshot both as sent and as still scheduled.

    Errors that the brokers report are raised as they are.

    Args:
        client: A client with the `administer` permission on the cluster.
        store: A store from `opened`, with `is_new=True`.
        topics: The topics to back up, with everything that belongs to them. Empty means the whole cluster.
        keep: The number of snapshots to keep of this cluster with the same `topics`. Older ones are removed
            before the backup starts, which frees space on a full disk. The last complete snapshot is always
            kept, and so is the last one with records that the cluster has lost. `None` keeps all.
        dry_run: Report what would be backed up, without writing anything.
        progress: An object that receives progress updates, through its methods `begin(records)` and
            `add(records, size_bytes)`.
        stopped: The data missing from a stopped broker's directory. Used by `millpond backup --data-dir`.

    Raises:
        UnknownTopic: One of `topics` does not exist.
        InvalidRequest: The cluster is a standby.
        OperationTimeout: Committed records are blocked behind a transaction that does not finish.
        OSError: The store cannot be read or written.
    """
    connection = client.connection
    await check_not_standby(connection)
    choice = _sorted_topic_names(topics)
    run = _BackupRun(store, Scope(connection, choice, stopped))
    if keep is None or dry_run:
        return await run.run(client, progress or Silent(), is_dry=dry_run)
    cluster = (await calls.read_metadata(connection, connection.deadline(None))).cluster.hex()
    await prune(store, keep, cluster, choice)
    saved = await run.run(client, progress or Silent(), is_dry=False)
    notes = await prune(store, keep, cluster, choice)
    return replace(saved, notes=(*saved.notes, *notes))


def _sorted_topic_names(topics: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({*topics}))


async def prune(store: Store, keep: int, cluster: str, choice: tuple[str, ...]) -> list[str]:
    """Remove all but the last `keep` snapshots of this cluster and these topics, and the files that only they
    used. Nothing is removed if a kept one is damaged, because its files are unknown. The last complete one
    always stays. Returns notes on the snapshots that only the operator can remove.
    """
    needed: set[str] = set()
    with suppress(FileNotFoundError, CorruptBatch):
        needed |= decode(await store.read(UNFINISHED)).files
    entries = {*await store.names(SNAPSHOTS)}
    old = []
    notes = []
    of_others: dict[str, list[str]] = {}
    has_complete = False
    for name in reversed(await snapshots(store)):
        try:
            snapshot = await read_snapshot(store, name)
        except CorruptBatch:
            if keep > 0 or not has_complete:
                return []
            old.append(name)
            continue
        if snapshot.cluster != cluster:
            of_others.setdefault(snapshot.cluster, []).append(name)
        is_counted = (snapshot.cluster, snapshot.choice) == (cluster, choice)
        keep -= is_counted
        is_surplus = is_counted and keep < 0 and (has_complete or bool(snapshot.missing))
        has_complete |= is_counted and not snapshot.missing
        if is_surplus and _keep_file(name) not in entries:
            old.append(name)
            continue
        needed |= snapshot.files
        if is_surplus:
            notes.append(
                f"snapshot {name} stays, because it may have records that the cluster has lost;"
                f" to let it go, delete the file {_keep_file(name)}"
            )
    for name in old:
        await store.remove(f"{SNAPSHOTS}/{name}")
    for file in await store.names(FILES):
        if file not in needed and FILE_NAME.fullmatch(file):
            await store.remove(file)
    return [*notes, *(_note_on_other_cluster(other, names) for other, names in of_others.items())]


def _keep_file(snapshot_id: str) -> str:
    return f"{SNAPSHOTS}/{snapshot_id}{KEEP}"


def _note_on_other_cluster(cluster: str, newest_first: Sequence[str]) -> str:
    return (
        f"the snapshots of another cluster, {cluster}, stay: {len(newest_first)} up to {newest_first[0]};"
        f" once you no longer need them, delete their files in {SNAPSHOTS}/ (see `millpond restore --list`)"
    )


def _spent_chains(topics: Iterable[TopicCopy]) -> Iterator[tuple[str, int]]:
    """Yield the compacted partitions to copy anew, so that snapshots stay bounded, and lose erased values."""
    now_ms = time.time_ns() // 1_000_000
    for topic in topics:
        config = topic.request.get("config", {})
        if chains.is_compacted(config):
            for number, copy in enumerate(topic.partitions):
                if chains.is_spent(copy, config, now_ms):
                    yield topic.id, number


class _BackupRun:
    """One run of `back_up`. It is the `Destination` of a `Copier`, and writes the new snapshot."""

    def __init__(self, store: Store, scope: Scope) -> None:
        self._store = store
        self._scope = scope
        self._id = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
        """The snapshot's id. Its number is prepended once that is known."""
        self._writer = PieceWriter(store, new_name(self._id))
        self._saving = asyncio.Lock()
        self._continued: Sequence[Snapshot] = ()
        """The snapshots that this run continues, the newest first."""
        self._last_erasure = 0
        """No leader serves what the cluster's erasures up to this number cover."""
        self._erasures: dict[str, int] = {}
        """By topic id, the last of those erasures."""
        self._unchecked: Mapping[str, int | None] = {}
        """The sizes of the earlier files, if their unused bytes may be erased records."""

    async def run(self, client: Client, progress: Progress, *, is_dry: bool) -> Saved:
        connection = client.connection
        await catch_up(connection, connection.deadline(None))
        last_erasure = (await erasures.of_cluster(connection)).last
        await connection.newer_than(last_erasure - 1, connection.deadline(None))
        erased = [it for it in connection.view.topics.values() if it.last_erasure]
        by_topic = {it.topic_id.hex(): min(it.last_erasure, last_erasure) for it in erased}
        earlier = await self._read_earlier_snapshots(last_erasure, by_topic)
        with suppress(OperationTimeout):  # then the next run reads the erased topics again
            if last_erasure and not earlier.snapshots:
                await wait_for_all_leaders(connection, last_erasure, connection.deadline(None))
            self._last_erasure, self._erasures = last_erasure, by_topic
        copier = Copier(client, self, self._scope, snapshot_id=self._id, earlier=earlier, progress=progress)
        copied = await copier.run(is_dry=is_dry)
        stored = await calls.read_metadata(client.connection, client.connection.deadline(None))
        stopped = self._scope.stopped
        is_secured = stopped.is_secured if stopped else await requires_credentials(client.connection)
        requests = {
            **copied.snapshot.requests,
            HAS_WITHDRAWALS: stored.has_withdrawals,
            IS_SECURED: is_secured,
            ERASURES: self._erasures,
        }
        snapshot = replace(copied.snapshot, requests=requests, last_erasure=self._last_erasure)
        if not is_dry:
            if self._unchecked:
                snapshot = await self._writer.without_unused_bytes(snapshot, self._unchecked)
            await self._store.write(f"{SNAPSHOTS}/{self._id}", encode(snapshot))
            await self._store.remove(UNFINISHED)
        return Saved(
            id=self._id,
            topics=len(snapshot.topics),
            records=copied.records,
            new_records=copied.new_records,
            new_bytes=self._writer.written_bytes,
            groups=len(snapshot.groups),
            queues=len({(each.topic, each.group) for each in snapshot.queues}),
            scheduled=copied.scheduled,
            notes=tuple(self._scope.notes),
            missing=tuple(gap.text for gap in snapshot.missing),
        )

    async def _read_earlier_snapshots(self, last_erasure: int, by_topic: Mapping[str, int]) -> Earlier:
        """Read earlier snapshots and any unfinished run, to find which records are already copied.

        A topic's copy from before its last erasure is outdated (rule E6).
        """
        found: list[Snapshot] = []
        names = await snapshots(self._store)
        # Snapshots are numbered, because clocks can be set back, and two may be made in one second.
        number = 1 + (int(names[-1].partition("-")[0]) if names else 0)
        self._id = f"{number:06}-{self._id}"
        for name in reversed(names):
            try:
                found.append(await read_snapshot(self._store, name))
            except CorruptBatch as error:
                self._scope.notes.append(f"{error.reason}; this one does not rely on it")
                continue
            if found[-1].choice in ((), self._scope.topic_names):
                # This snapshot covers all topics of this run, so older ones are not needed. The newer ones
                # had other topics.
                break
        self._continued = tuple(found)
        with suppress(FileNotFoundError, CorruptBatch):
            found.append(decode(await self._store.read(UNFINISHED)))
        topics = [
            (topic, snapshot.requests.get(ERASURES, {}).get(topic.id) == by_topic.get(topic.id))
            for snapshot in found
            for topic in snapshot.topics.values()
        ]
        copies = merged(topic for topic, is_current in topics if is_current)
        outdated = merged(topic for topic, is_current in topics if not is_current)
        sizes = await sizes_in(self._store, FILES)
        if any(it.last_erasure != last_erasure for it in found) or (last_erasure and not self._continued):
            self._unchecked = sizes
        found = [snapshot for snapshot in found if snapshot.last_erasure == last_erasure]
        every = *copies.values(), *outdated.values()
        pieces = [piece for topic in every for copy in topic.partitions for piece in copy.pieces]
        pieces += [piece for snapshot in found for piece in snapshot.scheduled]
        if lost := lacking(pieces, sizes):
            which = min(lost) + (" and others" if len(lost) > 1 else "")
            self._scope.notes.append(
                f"earlier snapshots have lost data ({which}); this one does not rely on them"
            )
        return Earlier(
            found, copies, sizes.keys() - lost, {*_spent_chains(copies.values())}, outdated=outdated
        )

    # --- the destination ------------------------------------------------------------------------------

    async def begin_round(self, topics: Mapping[str, calls.StoredTopic]) -> None:
        pass  # files need no preparation

    async def note_loss(self, key: TopicPartition) -> None:
        self._scope.notes.append(
            f"{key.topic}-{key.partition} no longer has records that were backed up, so it is copied anew;"
            " only earlier snapshots may have them"
        )
        topic_id = self._scope.topics[key.topic].id.hex()
        ends = {
            snapshot.id: topic.partitions[key.partition].end
            for snapshot in self._continued
            if (topic := snapshot.topics.get(key.topic)) is not None
            and topic.id == topic_id
            and key.partition < len(topic.partitions)
        }
        if ends:
            async with self._saving:
                await self._store.write(_keep_file(max(ends, key=ends.__getitem__)), b"")

    async def add_records(self, records: Records) -> Piece:
        return await self._writer.add(records.key.topic, records.parts, records.start, records.end)

    async def add_scheduled(self, page: bytes, partition: int) -> Piece:
        return await self._writer.add(SCHEDULED_TOPIC, [page], partition, partition + 1)

    async def flush(self) -> None:
        await self._writer.flush()

    async def save_progress(self, unfinished: Snapshot) -> None:
        files = unfinished.files - self._writer.unwritten.keys()
        topics = {
            name: replace(topic, partitions=tuple(durable(copy, files) for copy in topic.partitions))
            for name, topic in unfinished.topics.items()
        }
        saved = replace(
            unfinished, topics=topics, last_erasure=self._last_erasure, requests={ERASURES: self._erasures}
        )
        async with self._saving:  # several partitions are copied at a time
            await self._store.write(UNFINISHED, encode(saved))
