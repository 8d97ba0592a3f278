"""Makes snapshots of a running cluster, for `millpond backup`.

A run works in *rounds*. Each round:

- reads the positions of groups and queues, while transactions are kept from committing (`_moment`, rule 60);
- finds the ends of the logs, the *cut*, so that no position lies past the snapshot's records;
- copies the records up to the cut, as far as earlier snapshots, rounds and interrupted runs lack them.

Transactions that commit later are left out. Another round follows if meanwhile a topic was created or has
grown, compaction has passed the cut, or a log has lost records (rule 25).

A partition that is down does not stop a backup: the snapshot keeps the earlier copy of it, and is marked as
incomplete.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from millpond._core.as_dict import AsDict
from millpond._core.backup.planning import durable, fallback_copy, lacking, merged, usable, within
from millpond._core.backup.snapshot import (
    NO_TERM,
    Gap,
    PartitionCopy,
    Snapshot,
    TopicCopy,
    decode,
    encode,
)
from millpond._transport.backup import calls
from millpond._transport.backup.cut import Cut, find_cut
from millpond._transport.backup.holding import Hold
from millpond._transport.backup.records import Diverged, RecordReader
from millpond.backup._losses import find_losses, marks_of
from millpond.backup._moment import MomentFinder
from millpond.backup._pieces import PieceWriter
from millpond.backup._scope import Scope, Stopped
from millpond.backup._side_by_side import side_by_side
from millpond.backup.schemas import read_schemas
from millpond.backup.store import (
    FILE_NAME,
    FILES,
    SNAPSHOT_ID,
    SNAPSHOTS,
    UNFINISHED,
    Store,
    new_name,
    sizes_in,
)
from millpond.client import Client
from millpond.wire.errors import (
    BrokerNotReady,
    CorruptBatch,
    DirectoryInUse,
    OffsetOutOfRange,
)
from millpond.wire.record import TopicPartition
from millpond.wire.schemas import SCHEMAS_TOPIC

PIECE_BYTES: Final = 4 << 20
SAVE_SECONDS: Final = 30.0
"""The interval at which a run saves its progress."""
LAST_NOTE_SECONDS: Final = 10.0
"""How long a failed run may take to save its progress."""
ROUNDS_MAX: Final = 20
"""The most rounds of one run, as when compaction keeps passing the cut. Each round has less to copy."""


class Progress(Protocol):
    """Receives the progress of a backup or restore."""

    def begin(self, records: int) -> None:
        """Announce the total number of records."""

    def add(self, records: int, size_bytes: int) -> None:
        """Count records that are done."""


class Silent:
    """A `Progress` that discards all updates."""

    def begin(self, records: int) -> None:
        pass

    def add(self, records: int, size_bytes: int) -> None:
        pass


@dataclass(frozen=True, kw_only=True)
class Saved(AsDict):
    """The result of a backup. `new_records` and `new_bytes` count what this run copied; the other records
    were in earlier snapshots.
    """

    id: str
    topics: int
    records: int
    new_records: int
    new_bytes: int
    groups: int
    queues: int
    scheduled: int
    notes: tuple[str, ...] = ()
    """Unexpected things that the operator should know."""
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
    """A snapshot's id with its counts of topics and records. The counts are None if it is damaged."""

    missing: tuple[str, ...] = ()
    """What an incomplete snapshot lacks. Not a field, since programs unpack the tuple."""


async def list_snapshots(store: Store) -> list[Listed]:
    """List all snapshots, the oldest first. Raises UnsupportedFormat and OSError."""
    found = []
    for name in await snapshots(store):
        try:
            snapshot = await read_snapshot(store, name)
            found.append(Listed(name, len(snapshot.topics), snapshot.records))
            found[-1].missing = tuple(gap.text for gap in snapshot.missing)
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
    """Add a snapshot of the cluster, or only of some topics with what belongs to them. With `keep`, only that
    many snapshots of the same topics are kept; older ones are removed first, which makes room on a full disk.
    The last complete snapshot always stays. With `dry_run`, nothing is written, and the result says what
    would be.

    Partitions that have no leader for the client's time-out, or are damaged, do not stop the backup: check
    `missing` of the result. `stopped` is for `millpond backup --data-dir`.

    The client needs the right to administer the cluster. Raises UnknownTopic, OSError, what the brokers
    report, and OperationTimeout if committed records wait behind a transaction that does not end.
    """
    if keep is not None and not dry_run:
        await prune(store, keep, _sorted_topic_names(topics))
    scope = Scope(client.connection, _sorted_topic_names(topics), stopped)
    saved = await _BackupRun(client, store, progress or Silent(), scope).run(is_dry=dry_run)
    if keep is not None and not dry_run:
        await prune(store, keep, _sorted_topic_names(topics))
    return saved


def _sorted_topic_names(topics: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({*topics}))


async def prune(store: Store, keep: int, choice: tuple[str, ...] = ()) -> None:
    """Remove all but the last `keep` snapshots of these topics, and the files that only they used. Nothing is
    removed if a kept one is damaged, because its files are unknown. The last complete one always stays.
    """
    needed: set[str] = set()
    with suppress(FileNotFoundError, CorruptBatch):
        needed |= decode(await store.read(UNFINISHED)).files
    old = []
    has_complete = False
    for name in reversed(await snapshots(store)):
        try:
            snapshot = await read_snapshot(store, name)
        except CorruptBatch:
            if keep > 0 or not has_complete:
                return
            old.append(name)
            continue
        if snapshot.choice == choice:
            keep -= 1
        if snapshot.choice == choice and keep < 0 and (has_complete or snapshot.missing):
            old.append(name)
        else:
            needed |= snapshot.files
        has_complete |= snapshot.choice == choice and not snapshot.missing
    for name in old:
        await store.remove(f"{SNAPSHOTS}/{name}")
    for file in await store.names(FILES):
        if file not in needed and FILE_NAME.fullmatch(file):
            await store.remove(file)


class _CopyPlan(NamedTuple):
    """A partition to copy: the part that is copied already, and the offset up to which to copy."""

    copy: PartitionCopy
    end: int


class _BackupRun:
    """One run of `back_up`: copies the records that earlier snapshots lack, and writes a new snapshot."""

    def __init__(self, client: Client, store: Store, progress: Progress, scope: Scope) -> None:
        self._client = client
        self._scope = scope
        self._connection = client.connection
        self._store = store
        self._progress = progress
        self._id = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
        """The snapshot's id. Its number is prepended once that is known."""
        self._writer = PieceWriter(store, new_name(self._id), self._save_progress_if_due)
        self._copies: dict[TopicPartition, PartitionCopy] = {}
        self._begun: dict[TopicPartition, tuple[float, int]] = {}
        """When each copy began, and how far its log was compacted then."""
        self._noted_at = time.monotonic()
        self._earlier: list[Snapshot] = []
        self._before: Mapping[str, TopicCopy] = {}
        """The copies to continue from, by topic id."""
        self._files: set[str] = set()
        """The intact files of earlier runs."""

    async def run(self, *, is_dry: bool) -> Saved:
        await self._read_earlier_snapshots()
        connection = self._connection
        stored = await calls.read_metadata(connection, connection.deadline(None))
        self._scope.begin(stored)
        moments = MomentFinder(connection, self._scope, self._writer, self._earlier)
        new_records = 0
        rounds = 0
        has_begun = False
        while True:
            rounds += 1
            moment, hold = await moments.find(is_dry=is_dry)
            cut = await self._scope.ask_readable(partial(find_cut, connection, moment.logs))
            if await self._scope.add_new_partitions() or (not is_dry and await self._add_new_topics()):
                if rounds >= ROUNDS_MAX:
                    raise BrokerNotReady(reason="topics are created faster than the backup finds their ends")
                continue
            if hold is Hold.KEPT:
                cut.end_at_first_reading()
            wanted = self._plan_copies(cut)
            new_records += sum(max(0, each.end - each.copy.end) for each in wanted.values())
            if is_dry:
                break
            if not has_begun:
                has_begun = True
                self._progress.begin(new_records)
            new_records -= await self._copy_all(wanted, cut)
            has_lost = await self._drop_lost_records([*moment.marks, *marks_of(cut.ends)])
            if not await self._scope.adopt_changed_policies() and not cut.is_invalidated and not has_lost:
                break
            if rounds >= ROUNDS_MAX:
                await self._save_progress()
                raise BrokerNotReady(
                    reason="topics are compacted or trimmed faster than the backup reads them"
                )
        moments.report(hold)
        positions = await moments.resumed_positions(moment)
        requests = {**moment.stored.requests}
        queues = moment.queues
        if not is_dry:
            self._scope.leave_out_deleted()
            wanted = {key: each for key, each in wanted.items() if key.topic in self._scope.topics}
            # Schemas are read last, so that the snapshot has every schema that its records name.
            requests |= await self._read_schemas()
        ends = {key: each.end for key, each in wanted.items()}
        cut_short = {key: end for key, end in sorted(ends.items()) if not self._scope.is_readable(key)}
        snapshot = replace(
            self._snapshot(stored.cluster, self._copies),
            groups=dict(within(positions, ends, self._scope.notes.append, cut_short)),
            queues=tuple(each for each in queues if each.topic in self._scope.topics),
            scheduled=moment.scheduled,
            requests=requests,
            left_out=cut.left_out(),
            missing=(
                *self._scope.describe_gaps(cut_short),
                *(Gap("", text) for text in sorted(self._scope.missing_texts)),
            ),
        )
        if not is_dry:
            await self._store.write(f"{SNAPSHOTS}/{self._id}", encode(snapshot))
            await self._store.remove(UNFINISHED)
        return Saved(
            id=self._id,
            topics=len(self._scope.topics),
            records=sum(each.end - each.copy.log_start for each in wanted.values()),
            new_records=new_records,
            new_bytes=self._writer.written_bytes,
            groups=len(snapshot.groups),
            queues=len({(each.topic, each.group) for each in queues}),
            scheduled=moment.waiting,
            notes=tuple(self._scope.notes),
            missing=tuple(gap.text for gap in snapshot.missing),
        )

    async def _drop_lost_records(self, marks: Sequence[calls.Mark]) -> bool:
        """Return whether a log has lost records during this round. They are taken out of its copy."""
        losses = await find_losses(self._connection, self._scope, marks)
        for mark, start in losses.items():
            if mark.key in self._copies and start < self._copies[mark.key].end:
                self._copies[mark.key] = self._copies[mark.key].up_to(start)
        return bool(losses)

    async def _add_new_topics(self) -> bool:
        """Return whether there are new topics. Copies of deleted ones with their names are dropped."""
        new = await self._scope.add_new_topics()
        self._copies = {key: copy for key, copy in self._copies.items() if key.topic not in new}
        return bool(new)

    def _plan_for_unreadable(self, key: TopicPartition) -> _CopyPlan:
        before = self._before.get(self._scope.topics[key.topic].id.hex())
        copy = fallback_copy(self._copies.get(key), before, key.partition, self._files)
        return _CopyPlan(copy, copy.end)

    async def _read_earlier_snapshots(self) -> None:
        """Read earlier snapshots and any unfinished run, to find which records are already copied."""
        found = self._earlier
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
        with suppress(FileNotFoundError, CorruptBatch):
            found.append(decode(await self._store.read(UNFINISHED)))
        copies = merged(found)
        sizes = await sizes_in(self._store, FILES)
        if lost := lacking(copies.values(), sizes):
            which = min(lost) + (" and others" if len(lost) > 1 else "")
            self._scope.notes.append(
                f"earlier snapshots have lost data ({which}); this one does not rely on them"
            )
        self._before, self._files = copies, sizes.keys() - lost

    async def _read_schemas(self) -> Mapping[str, Any]:
        if SCHEMAS_TOPIC not in self._connection.view.topics:
            return {}
        if not self._scope.outage.affects(SCHEMAS_TOPIC):
            with self._scope.outage.tolerated(SCHEMAS_TOPIC):
                return await read_schemas(self._client)
        self._scope.missing_texts.add(
            f"{SCHEMAS_TOPIC} has no leader: schemas and their settings are missing"
        )
        return {}

    def _plan_copies(self, cut: Cut) -> dict[TopicPartition, _CopyPlan]:
        self._scope.leave_out_deleted()
        known = self._connection.view.topics
        wanted = {
            key: self._plan_for_unreadable(key)
            for name, topic in self._scope.topics.items()
            for number in range(topic.request["partitions"])
            if (key := TopicPartition(name, number)) not in cut.ends
        }
        for key, answer in sorted(item for item in cut.ends.items() if item[0].topic in self._scope.topics):
            if (own := self._copies.get(key)) is not None and answer.log_start <= own.end:
                wanted[key] = _CopyPlan(own.from_here_on(answer.log_start), answer.high_watermark)
                continue
            topic = known[key.topic]
            copied = self._before.get(known[key.topic].topic_id.hex())
            has_copy = copied is not None and key.partition < len(copied.partitions)
            copy = usable(
                copied.partitions[key.partition] if copied is not None and has_copy else None,
                self._files,
                log_start=answer.log_start,
                end=answer.high_watermark,
                term=topic.partitions[key.partition].leader_epoch,
                is_compacted=topic.config.get("cleanup_policy", "delete") != "delete",
            )
            wanted[key] = _CopyPlan(copy, answer.high_watermark)
        return wanted

    # --- copying --------------------------------------------------------------------------------------

    async def _copy_all(self, wanted: dict[TopicPartition, _CopyPlan], cut: Cut) -> int:
        """Copy the `wanted` partitions. The plan of one that turns out to be unreadable is shortened to what
        there is. Returns how many planned records were not copied.
        """
        self._copies = {key: each.copy for key, each in wanted.items()}

        async def if_there(work: Callable[[TopicPartition], Any], key: TopicPartition) -> None:
            if self._scope.is_deleted(key.topic) or not self._scope.is_readable(key):
                # Another topic may have the deleted one's name by now, and fewer partitions.
                return
            try:
                with self._scope.outage.tolerated(key), self._scope.unless_deleted(key.topic):
                    await work(key)
            except CorruptBatch as error:
                self._scope.damaged[key] = f"is damaged ({error})"

        try:
            for work in (cut.scan, lambda key: self._copy(key, wanted[key].end, cut)):
                await side_by_side(partial(if_there, work), wanted)
            await self._writer.flush()
        except BaseException:  # any failure, even an interrupt, saves the progress and is raised again
            with suppress(OSError, DirectoryInUse):
                async with asyncio.timeout(LAST_NOTE_SECONDS):
                    await self._save_progress()
            raise
        fewer = 0
        for key in [
            key for key in wanted if key.topic in self._scope.topics and not self._scope.is_readable(key)
        ]:
            fewer += max(0, wanted[key].end - self._copies[key].end)
            wanted[key] = self._plan_for_unreadable(key)
            self._copies[key] = wanted[key].copy
        return fewer

    async def _copy(self, key: TopicPartition, end: int, cut: Cut) -> None:
        """Copy what a partition lacks. Records that the log loses meanwhile are left out."""
        topic = calls.topic_of(self._connection, key.topic)
        term = topic.partitions[key.partition].leader_epoch
        while True:
            copy = self._copies[key]
            now = self._connection.loop.time()
            if copy.end >= end and copy.term == term:
                return
            try:
                async with RecordReader(
                    self._connection,
                    topic,
                    key.partition,
                    start=copy.end,
                    end=end,
                    last_epoch=copy.last_epoch,
                ) as reader:
                    await self._read(key, reader)
                cut.check(key, reader)
                began, compacted_to = self._begun.setdefault(key, (now, reader.first_compacted_to))
                kept_ms = int(topic.config.get("delete_retention_ms", -1))
                took_ms = 1000 * (self._connection.loop.time() - began)
                if reader.compacted_to > compacted_to and 0 <= kept_ms <= took_ms:
                    # The tombstone of a value that was copied may have expired unread (rule 25).
                    self._copies[key] = PartitionCopy(log_start=copy.log_start, end=copy.log_start, term=term)
                    del self._begun[key]
                    cut.is_invalidated = True
                    return
                self._copies[key] = replace(self._copies[key], end=max(end, reader.offset), term=term)
            except Diverged as error:
                self._copies[key] = self._copies[key].up_to(error.offset)
            except OffsetOutOfRange as error:
                if error.log_start > self._copies[key].end:
                    self._copies[key] = PartitionCopy(
                        log_start=error.log_start, end=error.log_start, term=term
                    )
                else:
                    self._copies[key] = self._copies[key].up_to(error.log_end)

    async def _read(self, key: TopicPartition, reader: RecordReader) -> None:
        parts: list[bytes] = []
        start = size = 0
        while (taken := await reader.next()) is not None:
            self._progress.add(taken.end - taken.start, len(taken.data))
            start = start if parts else taken.start
            parts.append(taken.data)
            size += len(taken.data)
            if size >= PIECE_BYTES:
                await self._store_piece(key, parts, start, reader)
                parts = []
                size = 0
        if parts:
            await self._store_piece(key, parts, start, reader)

    async def _store_piece(
        self, key: TopicPartition, parts: Sequence[bytes], start: int, reader: RecordReader
    ) -> None:
        end = reader.offset
        epoch = -1 if reader.last_epoch is None else reader.last_epoch
        piece = (await self._writer.add(parts, start, end))._replace(epoch=epoch)
        copy = self._copies[key]
        self._copies[key] = replace(copy, end=end, pieces=(*copy.pieces, piece))

    async def _save_progress_if_due(self) -> None:
        """Save the run's progress, at most every SAVE_SECONDS."""
        if time.monotonic() - self._noted_at >= SAVE_SECONDS:
            self._noted_at = time.monotonic()
            await self._save_progress()

    async def _save_progress(self) -> None:
        """Save the run's progress, so that another run can continue from there."""
        # The file that is being filled is not durable yet, so its pieces do not count.
        files = {file for copy in self._copies.values() for file in _files_of_copy(copy)} - {
            self._writer.name
        }
        copies = {key: durable(copy, files) for key, copy in self._copies.items()}
        snapshot = replace(self._snapshot(b"", copies), is_whole=False)
        await self._store.write(UNFINISHED, encode(snapshot))

    def _snapshot(self, cluster: bytes, copies: Mapping[TopicPartition, PartitionCopy]) -> Snapshot:
        by_topic: dict[str, list[PartitionCopy]] = {name: [] for name in self._scope.topics}
        for key, copy in sorted(copies.items()):
            if key.topic in by_topic:
                by_topic[key.topic].append(replace(copy, term=NO_TERM) if self._scope.stopped else copy)
        return Snapshot(
            id=self._id,
            created_ms=time.time_ns() // 1_000_000,
            choice=self._scope.topic_names,
            cluster=cluster.hex(),
            topics={
                name: TopicCopy(id=topic.id.hex(), request=topic.request, partitions=tuple(by_topic[name]))
                for name, topic in self._scope.topics.items()
            },
        )


def _files_of_copy(copy: PartitionCopy) -> set[str]:
    return {piece.file for piece in copy.pieces}
