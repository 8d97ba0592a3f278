"""Makes snapshots of a running cluster.

The commits of groups and queues are read first, then the ends of the logs (the *cut*), and then the records
up to the cut. So no position of a snapshot lies past its records. Transactions do not commit while positions
are read, and later ones are left out (rule 60). Only what earlier snapshots lack is copied, and an
interrupted run is resumed. If a topic is created or grows, or compaction passes the cut meanwhile, all of
this is repeated for the newer records (rule 25). A partition that is down does not stop a backup: the
snapshot keeps the earlier copy of it, and is marked as incomplete.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from crc32c import crc32c

from millpond._core.as_dict import AsDict
from millpond._core.backup.planning import durable, lacking, merged, stand_in, usable, within
from millpond._core.backup.snapshot import (
    NO_TERM,
    Gap,
    GroupPosition,
    PartitionCopy,
    Piece,
    QueueProgress,
    Snapshot,
    TopicCopy,
    decode,
    encode,
)
from millpond._core.queue_lanes import dead_letters, lanes
from millpond._transport.admin.ends import Logs, written_ends
from millpond._transport.admin.offsets import OffsetQuestion
from millpond._transport.backup import calls
from millpond._transport.backup.cut import Cut, find_cut
from millpond._transport.backup.holding import Hold, between_commits
from millpond._transport.backup.outage import Outage
from millpond._transport.backup.records import Diverged, RecordReader
from millpond._transport.consumer.membership import GROUPS_TOPIC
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
    MillpondError,
    OffsetOutOfRange,
    UnknownTopic,
)
from millpond.wire.record import TopicPartition
from millpond.wire.schedules import PARTITIONS, SCHEDULED_TOPIC
from millpond.wire.schemas import SCHEMAS_TOPIC

T = TypeVar("T")

AT_ONCE: Final = 8
"""Partitions that are read at the same time."""
PIECE_BYTES: Final = 4 << 20
FILE_BYTES: Final = 64 << 20
"""A file holds pieces of many partitions, because each file costs an object store the same."""
SAVE_SECONDS: Final = 30.0
"""The interval at which a run saves its progress."""
LAST_NOTE_SECONDS: Final = 10.0
"""How long a failed run may take to save its progress."""
ROUNDS_MAX: Final = 20
"""The most rounds of a run whose cut compaction keeps passing. Each round has less to copy."""
QUEUES_TOPIC: Final = "__queues"
"""The internal topic in which brokers store the progress of work queues."""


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


@dataclass(frozen=True, kw_only=True)
class Stopped:
    """The data missing from a stopped broker's data directory. The temporary broker that serves a copy of the
    directory does not report it.
    """

    absent: Sequence[TopicPartition] = ()
    """Partitions that the directory does not have."""
    doubts: Sequence[tuple[str, str]] = ()
    """Other things that may be missing, as (topic, description). An empty topic means all."""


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
    saved = await _BackupRun(client, store, progress or Silent(), stopped).run(topics, is_dry=dry_run)
    if keep is not None and not dry_run:
        await prune(store, keep, _sorted_topic_names(topics))
    return saved


def _cleanup_policy(topic: calls.StoredTopic) -> str:
    return str(topic.request.get("config", {}).get("cleanup_policy", "delete"))


def _sorted_topic_names(topics: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({*topics}))


async def prune(store: Store, keep: int, choice: tuple[str, ...] = ()) -> None:
    """Remove all but the last `keep` snapshots of these topics, and the files that only they used. Nothing is
    removed if a kept one is damaged, because its files are unknown. The last complete one always stays.
    """
    needed: set[str] = set()
    with suppress(FileNotFoundError, CorruptBatch):
        needed |= decode(await store.read(UNFINISHED)).files
    old, has_complete = [], False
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


class _Moment(NamedTuple):
    """All that transactions change, as it was between two commits."""

    stored: calls.Stored
    positions: Mapping[str, Sequence[GroupPosition]]
    queues: tuple[QueueProgress, ...]
    scheduled: tuple[Piece, ...]
    waiting: int
    """The number of scheduled messages."""
    logs: Logs


class _BackupRun:
    """One run of `back_up`: copies the records that earlier snapshots lack, and writes a new snapshot."""

    def __init__(self, client: Client, store: Store, progress: Progress, stopped: Stopped | None) -> None:
        self._client = client
        self._stopped = stopped
        self._connection = client.connection
        self._store = store
        self._progress = progress
        self._id = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
        """The snapshot's id. Its number is prepended once that is known."""
        self._writer = _PieceWriter(store, new_name(self._id), self._save_progress_if_due)
        self._copies: dict[TopicPartition, PartitionCopy] = {}
        self._begun: dict[TopicPartition, tuple[float, int]] = {}
        """When each copy began, and how far its log was compacted then."""
        self._topics: Mapping[str, calls.StoredTopic] = {}
        self._topic_names: tuple[str, ...] = ()
        self._notes: list[str] = []
        self._noted_at = time.monotonic()
        self._earlier: list[Snapshot] = []
        self._before: Mapping[str, TopicCopy] = {}
        """The copies to continue from, by topic id."""
        self._files: set[str] = set()
        """The intact files of earlier runs."""
        self._outage = Outage(client.connection)
        self._damaged = dict.fromkeys(stopped.absent if stopped else (), "is not in the directory")
        self._missing_texts: set[str] = set()
        """Descriptions of missing things other than records."""

    async def run(self, topics: Sequence[str], *, is_dry: bool) -> Saved:
        self._topic_names = _sorted_topic_names(topics)
        await self._read_earlier_snapshots()
        connection = self._connection
        stored = await calls.read_metadata(connection, connection.deadline(None))
        self._topics = self._select_topics(stored.topics, topics)
        new_records, rounds, has_begun = 0, 0, False
        while True:
            rounds += 1
            moment, hold = await self._find_moment(is_dry=is_dry)
            cut = await self._ask_readable(partial(find_cut, connection, moment.logs))
            if await self._add_new_partitions() or (not is_dry and await self._add_new_topics()):
                if rounds >= ROUNDS_MAX:
                    raise BrokerNotReady(reason="topics are created faster than the backup finds their ends")
                continue
            if hold is Hold.KEPT:
                cut.end_at_first_look()
            wanted = self._plan_copies(cut)
            new_records += sum(max(0, each.end - each.copy.end) for each in wanted.values())
            if is_dry:
                break
            if not has_begun:
                has_begun = True
                self._progress.begin(new_records)
            new_records -= await self._copy_all(wanted, cut)
            if not await self._adopt_changed_policies() and not cut.is_spoilt:
                break
            if rounds >= ROUNDS_MAX:
                await self._save_progress()
                raise BrokerNotReady(
                    reason="topics are compacted or trimmed faster than the backup reads them"
                )
        self._report(hold)
        requests, queues = {**moment.stored.requests}, moment.queues
        if not is_dry:
            self._leave_out_deleted()
            wanted = {key: each for key, each in wanted.items() if key.topic in self._topics}
            requests |= await self._read_schemas()  # last, because records name them
        ends = {key: each.end for key, each in wanted.items()}
        cut_short = {key: end for key, end in sorted(ends.items()) if not self._is_readable(key)}
        snapshot = replace(
            self._snapshot(stored.cluster, self._copies),
            groups=dict(within(moment.positions, ends, self._notes.append, cut_short)),
            queues=tuple(each for each in queues if each.topic in self._topics),
            scheduled=moment.scheduled,
            requests=requests,
            left_out=cut.left_out(),
            missing=(
                *self._describe_gaps(cut_short),
                *(Gap("", text) for text in sorted(self._missing_texts)),
            ),
        )
        if not is_dry:
            await self._store.write(f"{SNAPSHOTS}/{self._id}", encode(snapshot))
            await self._store.remove(UNFINISHED)
        return Saved(
            id=self._id,
            topics=len(self._topics),
            records=sum(each.end - each.copy.log_start for each in wanted.values()),
            new_records=new_records,
            new_bytes=self._writer.written_bytes,
            groups=len(snapshot.groups),
            queues=len({(each.topic, each.group) for each in queues}),
            scheduled=moment.waiting,
            notes=tuple(self._notes),
            missing=tuple(gap.text for gap in snapshot.missing),
        )

    async def _find_moment(self, *, is_dry: bool) -> tuple[_Moment, Hold | None]:
        """Read the moment, and say whether commits stood still; None if there was no need."""
        connection = self._connection

        async def read() -> _Moment:
            stored = await calls.read_metadata(connection, connection.deadline(None))
            positions = await self._read_positions()
            queues = await self._read_queues(stored.requests.get("queues", ()))
            scheduled, waiting = ((), 0) if is_dry else await self._read_scheduled()
            # Ends come last, so that no position lies past the records.
            logs = await self._ask_readable(
                lambda asked: written_ends(connection, asked, connection.deadline(None))
            )
            return _Moment(stored, positions, queues, scheduled, waiting, logs)

        if is_dry or self._stopped:
            return await read(), None
        chosen = [topic.id for topic in self._topics.values()] if self._topic_names else []
        return await between_commits(connection, self._outage, chosen, read)

    def _report(self, hold: Hold | None) -> None:
        risk = "transactions that committed during the backup may lack their offsets and acknowledgements"
        if hold is Hold.BROKEN:
            self._missing_texts.add(f"commits could not be held: {risk}")
        elif hold is Hold.UNSUPPORTED:
            self._notes.append(f"until all brokers are upgraded, {risk}")

    # --- what is down ---------------------------------------------------------------------------------

    def _is_readable(self, key: TopicPartition) -> bool:
        return key not in self._outage.down and key not in self._damaged

    def _plan_for_unreadable(self, key: TopicPartition) -> _CopyPlan:
        before = self._before.get(self._topics[key.topic].id.hex())
        copy = stand_in(self._copies.get(key), before, key.partition, self._files)
        return _CopyPlan(copy, copy.end)

    def _describe_gaps(self, ends: Mapping[TopicPartition, int]) -> Iterator[Gap]:
        for key, end in ends.items():
            has = f"its records from offset {end} on are missing" if end else "all its records are missing"
            why = self._damaged.get(key, "has no leader")
            yield Gap(key.topic, f"{key.topic}-{key.partition} {why}: {has}, also those of transactions")
        for topic, text in self._stopped.doubts if self._stopped else ():
            if not topic or topic in self._topics:
                yield Gap(topic, text)

    def _earlier_progress(self, key: TopicPartition, group: str) -> QueueProgress | None:
        """The progress of a queue in the last snapshot that has it."""
        for snapshot in self._earlier:
            topic = snapshot.topics.get(key.topic)
            if topic is not None and topic.id == self._topics[key.topic].id.hex():
                for each in snapshot.queues:
                    if (each.topic, each.partition, each.group) == (*key, group):
                        return each
        return None

    # --- what there is --------------------------------------------------------------------------------

    async def _read_earlier_snapshots(self) -> None:
        """Read earlier snapshots and any unfinished run, to find which records are already copied."""
        found, names = self._earlier, await snapshots(self._store)
        # Snapshots are numbered, because clocks can be set back, and two may be made in one second.
        number = 1 + (int(names[-1].partition("-")[0]) if names else 0)
        self._id = f"{number:06}-{self._id}"
        for name in reversed(names):
            try:
                found.append(await read_snapshot(self._store, name))
            except CorruptBatch as error:
                self._notes.append(f"{error.reason}; this one does not rely on it")
                continue
            if found[-1].choice in ((), self._topic_names):
                break  # the newer snapshots covered only some of the topics
        with suppress(FileNotFoundError, CorruptBatch):
            found.append(decode(await self._store.read(UNFINISHED)))
        copies, sizes = merged(found), await sizes_in(self._store, FILES)
        if lost := lacking(copies.values(), sizes):
            which = min(lost) + (" and others" if len(lost) > 1 else "")
            self._notes.append(f"earlier snapshots have lost data ({which}); this one does not rely on them")
        self._before, self._files = copies, sizes.keys() - lost

    def _select_topics(
        self, found: Mapping[str, calls.StoredTopic], names: Sequence[str]
    ) -> Mapping[str, calls.StoredTopic]:
        """The topics of these names and their companions, or all. Those that are being restored are left
        out.
        """
        known, chosen = self._connection.view.topics, found
        if names:
            if missing := [name for name in names if name not in found or name not in known]:
                raise UnknownTopic(topic=missing[0])
            together = {one for name in names for one in (*lanes(name, known), *dead_letters(name, known))}
            chosen = {name: topic for name, topic in found.items() if name in together}
        restoring = [name for name, topic in chosen.items() if "restoring" in topic.request.get("config", {})]
        note = f"left out, because they are being restored: {', '.join(restoring)}"
        if restoring and note not in self._notes:
            self._notes.append(note)
        return {name: topic for name, topic in chosen.items() if name in known and name not in restoring}

    async def _add_new_topics(self) -> bool:
        """Add the topics that were created meanwhile, since a transaction before the cut may have written to
        them. Return whether there are any.
        """
        now = await calls.read_metadata(self._connection, self._connection.deadline(None))
        self._leave_out_deleted()
        names = [name for name in self._topic_names if name in self._topics and name in now.topics]
        chosen = self._select_topics(now.topics, names) if names or not self._topic_names else {}
        if not (new := {name: topic for name, topic in chosen.items() if name not in self._topics}):
            return False
        self._copies = {key: copy for key, copy in self._copies.items() if key.topic not in new}
        self._topics = {**self._topics, **new}
        return True

    async def _add_new_partitions(self) -> bool:
        """As `_add_new_topics`, for topics that have grown."""
        grown = await calls.read_grown(self._connection, self._topics)
        self._topics = {**self._topics, **grown}
        self._leave_out_deleted()
        return bool(grown)

    async def _adopt_changed_policies(self) -> bool:
        """Adopt the settings of topics that have become compacted meanwhile, because their copies may have
        gaps. Return whether there are any.
        """
        now = await calls.read_metadata(self._connection, self._connection.deadline(None))
        changed = {
            name: topic._replace(request={**topic.request, "config": later.request["config"]})
            for name, topic in self._topics.items()
            if (later := now.topics.get(name))
            and later.id == topic.id
            and _cleanup_policy(later) != _cleanup_policy(topic)
        }
        self._topics = {**self._topics, **changed}
        return bool(changed)

    def _leave_out_deleted(self) -> bool:
        """Leave out the topics that were deleted since this run began. Return whether there are any."""
        gone = sorted(filter(self._is_deleted, self._topics))
        if gone:
            self._notes.append(f"left out, because they were deleted meanwhile: {', '.join(gone)}")
            self._topics = {name: topic for name, topic in self._topics.items() if name not in gone}
        return bool(gone)

    def _is_deleted(self, name: str) -> bool:
        """Whether a topic was deleted, even if another topic has its name now."""
        topic = self._connection.view.topics.get(name)
        return topic is None or name not in self._topics or topic.topic_id != self._topics[name].id

    @contextmanager
    def _unless_deleted(self, name: str) -> Iterator[None]:
        """Leave the block without an error if it fails because the topic was deleted."""
        try:
            yield
        except UnknownTopic:
            if not self._is_deleted(name):
                raise

    async def _read_positions(self) -> Mapping[str, Sequence[GroupPosition]]:
        found = await calls.read_positions(self._connection, self._outage)
        if self._outage.affects(GROUPS_TOPIC):
            self._missing_texts.add(
                f"a partition of {GROUPS_TOPIC} has no leader: the offsets of its groups are missing"
            )
        return found

    async def _read_schemas(self) -> Mapping[str, Any]:
        if SCHEMAS_TOPIC not in self._connection.view.topics:
            return {}
        if not self._outage.affects(SCHEMAS_TOPIC):
            with self._outage.tolerated(SCHEMAS_TOPIC):
                return await read_schemas(self._client)
        self._missing_texts.add(f"{SCHEMAS_TOPIC} has no leader: schemas and their settings are missing")
        return {}

    async def _read_queues(self, requests: Iterable[Mapping[str, Any]]) -> tuple[QueueProgress, ...]:
        self._leave_out_deleted()
        known = self._connection.view.topics
        keys = {
            (TopicPartition(name, number), request["group"]): None
            for request in requests
            if request["topic"] in self._topics
            for name in (*lanes(request["topic"], known), *dead_letters(request["topic"], known))
            if name in self._topics
            for number in range(len(known[name].partitions))
        }
        found: dict[tuple[TopicPartition, str], QueueProgress] = {}

        async def read(key: tuple[TopicPartition, str]) -> None:
            outage, (partition, group) = self._outage, key
            if partition not in outage.down:
                with outage.tolerated(partition, QUEUES_TOPIC), self._unless_deleted(partition.topic):
                    deadline = outage.deadline(QUEUES_TOPIC)
                    progress, end = await calls.read_progress(self._connection, *key, deadline)
                    if end:
                        found[key] = progress
                    return
            if self._is_deleted(partition.topic):
                return
            self._missing_texts.add(
                f"workers of {group} may get messages of {partition.topic} again that were settled"
            )
            if (earlier := self._earlier_progress(*key)) is not None:
                found[key] = earlier

        await side_by_side(read, keys)
        return tuple(found[key] for key in sorted(found))

    async def _read_scheduled(self) -> tuple[tuple[Piece, ...], int]:
        """Write the scheduled messages to files. Return their pieces, and how many there are."""
        pieces, waiting = [], 0
        there = SCHEDULED_TOPIC in self._connection.view.topics
        ids = {topic.id for topic in self._topics.values()}
        for number in range(PARTITIONS if there else 0):
            key, offset = TopicPartition(SCHEDULED_TOPIC, number), None
            with self._outage.tolerated(key):
                while key not in self._outage.down:
                    data, messages, offset = await calls.read_scheduled(self._connection, number, offset, ids)
                    if messages:
                        pieces.append(await self._writer.add([data], number, number + 1))
                        waiting += messages
                    if offset is None:
                        break
            if key in self._outage.down:
                self._missing_texts.add(
                    f"{SCHEDULED_TOPIC}-{number} has no leader: its scheduled messages are missing"
                )
        return tuple(pieces), waiting

    async def _ask_readable(self, ask: Callable[[Sequence[OffsetQuestion]], Awaitable[T]]) -> T:
        """Ask about all partitions, and again without those that turn out to be deleted or down."""
        self._leave_out_deleted()
        while True:
            questions = [
                OffsetQuestion(self._connection.view.topics[name], partition)
                for name, topic in self._topics.items()
                for partition in range(topic.request["partitions"])
                if self._is_readable(TopicPartition(name, partition))
            ]
            try:
                return await ask(questions)
            except UnknownTopic:
                if not self._leave_out_deleted():
                    raise
            except MillpondError as error:
                self._outage.look(error)
                if all(
                    self._is_readable(TopicPartition(each.topic.name, each.partition)) for each in questions
                ):
                    raise

    def _plan_copies(self, cut: Cut) -> dict[TopicPartition, _CopyPlan]:
        self._leave_out_deleted()
        known = self._connection.view.topics
        wanted = {
            key: self._plan_for_unreadable(key)
            for name, topic in self._topics.items()
            for number in range(topic.request["partitions"])
            if (key := TopicPartition(name, number)) not in cut.ends
        }
        for key, answer in sorted(item for item in cut.ends.items() if item[0].topic in self._topics):
            if (own := self._copies.get(key)) is not None and answer.log_start <= own.end:
                wanted[key] = _CopyPlan(own.from_here_on(answer.log_start), answer.high_watermark)
                continue
            topic, copied = known[key.topic], self._before.get(known[key.topic].topic_id.hex())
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
        """Copy the `wanted` partitions; cut short unreadable ones. Return the number of records missed."""
        self._copies = {key: each.copy for key, each in wanted.items()}

        async def if_there(work: Callable[[TopicPartition], Any], key: TopicPartition) -> None:
            if self._is_deleted(key.topic) or not self._is_readable(key):
                return  # another topic may have its name, and fewer partitions
            try:
                with self._outage.tolerated(key), self._unless_deleted(key.topic):
                    await work(key)
            except CorruptBatch as error:
                self._damaged[key] = f"is damaged ({error})"

        try:
            for work in (cut.scan, lambda key: self._copy(key, wanted[key].end, cut)):
                await side_by_side(partial(if_there, work), wanted)
            await self._writer.flush()
        except BaseException:  # any failure, even an interrupt, saves the progress; re-raised
            with suppress(OSError, DirectoryInUse):
                async with asyncio.timeout(LAST_NOTE_SECONDS):
                    await self._save_progress()
            raise
        fewer = 0
        for key in [key for key in wanted if key.topic in self._topics and not self._is_readable(key)]:
            fewer += max(0, wanted[key].end - self._copies[key].end)
            wanted[key] = self._plan_for_unreadable(key)
            self._copies[key] = wanted[key].copy
        return fewer

    async def _copy(self, key: TopicPartition, end: int, cut: Cut) -> None:
        """Copy what a partition lacks. Records that the log loses meanwhile are left out."""
        topic = calls.topic_of(self._connection, key.topic)
        term = topic.partitions[key.partition].leader_epoch
        while True:
            copy, now = self._copies[key], self._connection.loop.time()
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
                    cut.is_spoilt = True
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
                parts, size = [], 0
        if parts:
            await self._store_piece(key, parts, start, reader)

    async def _store_piece(
        self, key: TopicPartition, parts: Sequence[bytes], start: int, reader: RecordReader
    ) -> None:
        end, epoch = reader.offset, -1 if reader.last_epoch is None else reader.last_epoch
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
        files = {file for copy in self._copies.values() for file in _files_of_copy(copy)} - {
            self._writer.name
        }
        copies = {key: durable(copy, files) for key, copy in self._copies.items()}
        snapshot = replace(self._snapshot(b"", copies), is_whole=False)
        await self._store.write(UNFINISHED, encode(snapshot))

    def _snapshot(self, cluster: bytes, copies: Mapping[TopicPartition, PartitionCopy]) -> Snapshot:
        by_topic: dict[str, list[PartitionCopy]] = {name: [] for name in self._topics}
        for key, copy in sorted(copies.items()):
            if key.topic in by_topic:
                by_topic[key.topic].append(replace(copy, term=NO_TERM) if self._stopped else copy)
        return Snapshot(
            id=self._id,
            created_ms=time.time_ns() // 1_000_000,
            choice=self._topic_names,
            cluster=cluster.hex(),
            topics={
                name: TopicCopy(id=topic.id.hex(), request=topic.request, partitions=tuple(by_topic[name]))
                for name, topic in self._topics.items()
            },
        )


def _files_of_copy(copy: PartitionCopy) -> set[str]:
    return {piece.file for piece in copy.pieces}


class _PieceWriter:
    """Packs pieces of partitions into backup files of about FILE_BYTES."""

    def __init__(self, store: Store, run: str, on_written: Callable[[], Any]) -> None:
        self.written_bytes = 0
        self._store = store
        self._run = run
        self._on_written = on_written
        self._number = 0
        self._parts: list[bytes] = []
        self._size = 0
        self._lock = asyncio.Lock()

    @property
    def name(self) -> str:
        """The name of the file being filled."""
        return f"{FILES}/{self._run}-{self._number:05}"

    async def add(self, parts: Sequence[bytes], start: int, end: int) -> Piece:
        """Add a piece. It is durable after the next `flush`."""
        data = b"".join(parts)
        async with self._lock:
            if self._size and self._size + len(data) > FILE_BYTES:
                await self._flush()
            piece = Piece(self.name, self._size, len(data), crc32c(data), start, end)
            self._parts.append(data)
            self._size += len(data)
            return piece

    async def flush(self) -> None:
        """Write the buffered pieces to the current file, if there are any."""
        async with self._lock:
            if self._size:
                await self._flush()

    async def _flush(self) -> None:
        await self._store.write(self.name, b"".join(self._parts))
        self.written_bytes += self._size
        self._number += 1
        self._parts, self._size = [], 0
        await self._on_written()


async def side_by_side(work: Callable[[Any], Any], items: Iterable[Any]) -> None:
    """Await `work(item)` for every item, with at most AT_ONCE running concurrently."""
    left = iter([*items])

    async def some() -> None:
        for item in left:
            await work(item)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(AT_ONCE):
            tasks.create_task(some())
