"""Copies one moment of a running cluster to a `Destination`, for backups (`writing`) and for a mirror.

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
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from crc32c import crc32c

from millpond._core.backup import chains
from millpond._core.backup.divergence import may_lose_records
from millpond._core.backup.planning import fallback_copy, usable, within
from millpond._core.backup.snapshot import (
    NO_TERM,
    Chain,
    Gap,
    LogStamp,
    PartitionCopy,
    Piece,
    Snapshot,
    Stamps,
    TopicCopy,
)
from millpond._transport.admin.ends import Logs, is_wait_for_transaction
from millpond._transport.admin.offsets import leadership_of
from millpond._transport.backup import calls
from millpond._transport.backup.cut import Cut, find_cut
from millpond._transport.backup.holding import CommitsSeen, Hold
from millpond._transport.backup.records import CREDIT_BYTES, Diverged, RecordReader, find_last_record
from millpond.backup._beginnings import BEGINNINGS, beginnings_of
from millpond.backup._concurrency import SMALL_AT_ONCE, both, run_bounded
from millpond.backup._group_repairs import repairs_of
from millpond.backup._losses import find_losses, marks_of
from millpond.backup._moment import MomentFinder
from millpond.backup._scheduled import ScheduledReader
from millpond.backup._scope import Scope
from millpond.backup.schemas import read_schemas
from millpond.client import Client
from millpond.producer import TRANSACTION_SECONDS_MAX
from millpond.wire.errors import (
    BrokerNotReady,
    CorruptBatch,
    MillpondError,
    OffsetOutOfRange,
    OperationTimeout,
)
from millpond.wire.records.record import TopicPartition
from millpond.wire.schemas.framing import SCHEMAS_TOPIC

PIECE_BYTES: Final = 4 << 20
SHORT_RECORDS: Final = 2000
"""Partitions that lack at most this many records are copied many at a time."""
SHORT_BYTES: Final = 1 << 20
"""The credit, and the size of a piece, for each of those. It bounds the memory if their records are large."""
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


class Records(NamedTuple):
    """Whole batches that follow each other in one partition, from offset `start` up to `end`."""

    key: TopicPartition
    parts: Sequence[bytes]
    start: int
    end: int
    epoch: int
    """The leader epoch of the last batch."""
    is_stable: bool
    """Whether they lie below the last stable offset, so that no moment from now on leaves any of them out."""
    after: PartitionCopy
    """The copy that they continue."""


class Destination(Protocol):
    """Where a run puts what it copies."""

    async def begin_round(self, topics: Mapping[str, calls.StoredTopic]) -> None:
        """Prepare for the records of these topics."""

    async def note_loss(self, key: TopicPartition) -> None:
        """A log has lost records that were copied, although its settings do not allow that. Unless this
        raises, the run goes on without them.
        """

    async def add_records(self, records: Records) -> Piece:
        """Store records. They are durable after the next `flush`, at the latest."""

    async def add_scheduled(self, page: bytes, partition: int) -> Piece:
        """Store a page of scheduled messages. It has to be quick, since commits may be held."""

    async def flush(self) -> None:
        """Make all pieces durable."""

    async def save_progress(self, unfinished: Snapshot) -> None:
        """Store how far a run has got, for the next. Some of its pieces may not be durable yet."""


class Earlier(NamedTuple):
    """What a run continues from."""

    snapshots: Sequence[Snapshot] = ()
    """The newest first."""
    copies: Mapping[str, TopicCopy] = {}
    """By topic id."""
    files: Container[str] = ()
    """The files of those that are intact."""
    spent: Container[tuple[str, int]] = ()
    """By topic id and partition, the copies that are to be made anew if their logs have ever grown since."""
    commits: CommitsSeen | None = None
    """Given by a program whose runs follow each other within seconds."""
    leaderships: Mapping[TopicPartition, int | None] = {}
    """Likewise: under which leader each copy was last compared with its log."""
    has_gone_back: bool = False
    """Whether the cluster is known to have lost records since those copies."""
    outdated: Mapping[str, TopicCopy] = {}
    """By topic id, copies from before an erasure. Their logs are read again, and only equal pieces stay."""


class Copied(NamedTuple):
    """The result of a run."""

    snapshot: Snapshot
    began_at: float
    """The snapshot has all that was acknowledged before this time, by the loop's clock."""
    logs: Logs
    """The offsets of the logs at the snapshot's moment."""
    hold: Hold | None
    held_s: float
    """For how long the run has held commits in all."""
    records: int
    new_records: int
    scheduled: int
    doubt: str
    """Why the snapshot may have a message twice, which another run may avoid. Empty if there is no reason."""


class _CopyPlan(NamedTuple):
    """A partition to copy: the part that is copied already, and the offset up to which to copy."""

    copy: PartitionCopy
    end: int


def _is_short(copy: PartitionCopy, end: int) -> bool:
    return end - copy.end <= SHORT_RECORDS


class _TombstoneLost(Exception):
    """The tombstone of a value that was copied may have expired unread (rule 25)."""


class Copier:
    """One run: copies the records that earlier runs lack, and describes the moment as a snapshot."""

    def __init__(
        self,
        client: Client,
        destination: Destination,
        scope: Scope,
        *,
        snapshot_id: str,
        earlier: Earlier,
        progress: Progress,
        on_waiting: Callable[[OperationTimeout], Awaitable[None]] | None = None,
    ) -> None:
        """With `on_waiting`, open transactions are waited for beyond the client's time-out, until their own.
        It is called each time that the client's has passed.
        """
        self._on_waiting = on_waiting
        self._leaderships = earlier.leaderships
        self._has_gone_back = earlier.has_gone_back
        self._unproven: set[TopicPartition] = set()
        """The copies that were continued although compaction kept them from being compared."""
        self._client = client
        self._scope = scope
        self._connection = client.connection
        self._destination = destination
        self._progress = progress
        self._id = snapshot_id
        self._copies: dict[TopicPartition, PartitionCopy] = {}
        self._clock_offset_ms = time.time_ns() // 1_000_000 - round(1000 * self._connection.loop.time())
        self._moment_ms = 0
        """When the current round began."""
        self._noted_at = self._connection.loop.time()
        self._earlier = earlier.snapshots
        self._before = earlier.copies
        self._files = earlier.files
        self._spent = earlier.spent
        self._outdated = {
            (topic.id, number): copy
            for topic in earlier.outdated.values()
            for number, copy in enumerate(topic.partitions)
            if copy.pieces and copy.term != NO_TERM
        }
        self._old_pieces = {
            place: {piece.start: piece for piece in copy.pieces if piece.file in earlier.files}
            for place, copy in self._outdated.items()
        }
        self._commits = earlier.commits or CommitsSeen()
        self._logs: Logs = {}
        """The offsets of the logs at the current round's moment."""

    async def run(self, *, is_dry: bool = False) -> Copied:
        """With `is_dry`, nothing reaches the destination. Raises as `back_up`."""
        connection = self._connection
        stored = await calls.read_metadata(connection, connection.deadline(None))
        self._scope.begin(stored)
        last = next((each for each in self._earlier if each.cluster == stored.cluster.hex()), None)
        scheduled = ScheduledReader(connection, self._scope, self._destination.add_scheduled)
        if last is not None:
            scheduled.continue_from(last, self._files)
        moments = MomentFinder(connection, self._scope, scheduled, self._earlier, self._commits)
        new_records = 0
        rounds = 0
        has_begun = False
        while True:
            rounds += 1
            began_at = connection.loop.time()
            self._moment_ms = self._now_ms()
            moment, hold = await moments.find(is_dry=is_dry)
            self._logs = moment.logs
            cut = await self._find_cut(hold)
            if any(await both(self._scope.add_new_partitions(), self._add_new_topics(is_dry=is_dry))):
                if rounds >= ROUNDS_MAX:
                    raise BrokerNotReady(reason="topics are created faster than the backup finds their ends")
                continue
            wanted = self._plan_copies(cut)
            new_records += sum(max(0, each.end - each.copy.end) for each in wanted.values())
            if is_dry:
                break
            if not has_begun:
                has_begun = True
                self._progress.begin(new_records)
            await self._destination.begin_round(self._scope.topics)
            new_records -= await self._copy_all(wanted, cut)
            marks = [*moment.marks, *marks_of(cut.ends)]
            changes = await both(self._drop_lost_records(marks), self._scope.adopt_changed_policies())
            has_dropped_copies = self._drop_unproven_copies()
            if not any(changes) and not has_dropped_copies and not cut.is_invalidated:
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
        schemas_stamp = None
        if not is_dry:
            self._scope.leave_out_deleted()
            wanted = {key: each for key, each in wanted.items() if key.topic in self._scope.topics}
            # Schemas are read last, so that the snapshot has every schema that its records name.
            schemas, schemas_stamp = await self._read_schemas(last)
            requests |= schemas
        if not self._scope.topic_names:
            requests[BEGINNINGS] = beginnings_of(moment.positions, self._scope.topics)
        ends = {key: each.end for key, each in wanted.items()}
        requests |= repairs_of(moment.positions, ends)
        cut_short = {key: end for key, end in sorted(ends.items()) if not self._scope.is_readable(key)}
        snapshot = replace(
            self._snapshot(stored.cluster, self._copies),
            groups=dict(within(positions, ends, self._scope.notes.append, cut_short)),
            queues=tuple(each for each in queues if each.topic in self._scope.topics),
            scheduled=moment.scheduled.pieces,
            stamps=Stamps(moment.scheduled.copies, schemas_stamp),
            requests=requests,
            left_out=cut.left_out(),
            missing=(
                *self._scope.describe_gaps(cut_short),
                *(Gap("", text) for text in sorted(self._scope.missing_texts)),
            ),
        )
        records = sum(each.end - each.copy.log_start for each in wanted.values())
        return Copied(
            snapshot,
            began_at,
            moment.logs,
            hold,
            moments.held_s,
            records,
            new_records,
            moment.scheduled.messages,
            moments.doubt,
        )

    async def _find_cut(self, hold: Hold | None) -> Cut:
        connection = self._connection
        deadline = connection.deadline(TRANSACTION_SECONDS_MAX + connection.timeout)
        while True:
            try:
                return await self._scope.ask_readable(partial(find_cut, connection, self._logs, hold))
            except OperationTimeout as error:
                may_end = is_wait_for_transaction(error) and not deadline.expired(connection.loop.time())
                if self._on_waiting is None or not may_end:
                    raise
                await self._on_waiting(error)

    def _now_ms(self) -> int:
        """The time since 1970. It goes on from the run's beginning, even if the clock is set back."""
        steady_ms = self._clock_offset_ms + round(1000 * self._connection.loop.time())
        return max(steady_ms, time.time_ns() // 1_000_000)

    async def _drop_lost_records(self, marks: Sequence[calls.Mark]) -> bool:
        """Return whether a log has lost records during this round. They are taken out of its copy."""
        losses = await find_losses(self._connection, self._scope, marks)
        for mark, start in losses.items():
            if mark.key in self._copies and start < self._copies[mark.key].end:
                await self._note_loss(mark.key)
                self._copies[mark.key] = self._copies[mark.key].up_to(start)
        return bool(losses)

    async def _note_loss(self, key: TopicPartition) -> None:
        topic = self._connection.view.topics.get(key.topic)
        if topic is not None and not may_lose_records(topic.config):
            self._has_gone_back = True
            await self._destination.note_loss(key)

    def _drop_unproven_copies(self) -> bool:
        """Once a log has gone back, drop the copies that could not be compared. True if there were any."""
        if not self._has_gone_back:
            return False
        keys = self._unproven & self._copies.keys()
        self._unproven = set()
        for key in keys:
            self._begin_anew(key, self._copies[key].log_start)
        return bool(keys)

    def _begin_anew(self, key: TopicPartition, log_start: int) -> None:
        self._copies[key] = PartitionCopy(log_start=log_start, end=log_start, term=self._copies[key].term)

    async def _add_new_topics(self, *, is_dry: bool) -> bool:
        """Return whether there are new topics. Copies of deleted ones with their names are dropped."""
        if is_dry:
            return False
        new = await self._scope.add_new_topics()
        self._copies = {key: copy for key, copy in self._copies.items() if key.topic not in new}
        return bool(new)

    def _plan_for_unreadable(self, key: TopicPartition) -> _CopyPlan:
        before = self._before.get(self._scope.topics[key.topic].id.hex())
        copy = fallback_copy(self._copies.get(key), before, key.partition, self._files)
        return _CopyPlan(copy, copy.end)

    async def _read_schemas(self, last: Snapshot | None) -> tuple[Mapping[str, Any], LogStamp | None]:
        """Return the schemas with their log's stamp. They are taken from `last` if that has not changed."""
        outage = self._scope.outage
        if SCHEMAS_TOPIC not in self._connection.view.topics:
            return {}, None
        stamp = None
        if not self._scope.stopped:
            stamp = (await calls.read_stamps(self._connection, outage, SCHEMAS_TOPIC)).get(0)
        if stamp is not None and last is not None and last.stamps.schemas == stamp:
            return {name: last.requests[name] for name in ("schemas", "schema_settings")}, stamp
        if not outage.affects(SCHEMAS_TOPIC):
            with outage.tolerated(SCHEMAS_TOPIC):
                return await read_schemas(self._client), stamp
        self._scope.missing_texts.add(
            f"{SCHEMAS_TOPIC} has no leader: schemas and their settings are missing"
        )
        return {}, None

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
            before = copied.partitions[key.partition] if copied is not None and has_copy else None
            only_at_end = None
            if before is not None and (topic.topic_id.hex(), key.partition) in self._spent:
                only_at_end = before.chain.first_end or before.end
            copy = usable(
                before,
                self._files,
                log_start=answer.log_start,
                end=answer.high_watermark,
                term=topic.partitions[key.partition].leader_epoch,
                only_at_end=only_at_end,
            )
            wanted[key] = _CopyPlan(copy, answer.high_watermark)
        return wanted

    # --- copying --------------------------------------------------------------------------------------

    async def _copy_all(self, wanted: dict[TopicPartition, _CopyPlan], cut: Cut) -> int:
        """Copy the `wanted` partitions. The plan of one that turns out to be unreadable is shortened to what
        there is. Returns how many planned records were not copied.
        """
        self._copies = {key: each.copy for key, each in wanted.items()}

        async def copy_if_there(key: TopicPartition) -> None:
            if self._scope.is_deleted(key.topic) or not self._scope.is_readable(key):
                # Another topic may have the deleted one's name by now, and fewer partitions.
                return
            try:
                with self._scope.outage.tolerated(key), self._scope.unless_deleted(key.topic):
                    await cut.scan(key)
                    if await self._has_lost_outdated(key):
                        await self._note_loss(key)
                    await self._copy(key, wanted[key].end, cut)
            except CorruptBatch as error:
                self._scope.damaged[key] = f"is damaged ({error})"

        # Compacted topics come first, so that compaction has little time to pass their ends.
        topics = self._scope.topics
        compacted = {name for name in topics if chains.is_compacted(topics[name].request.get("config", {}))}
        keys = sorted(wanted, key=lambda key: key.topic not in compacted)
        short = [key for key in keys if _is_short(*wanted[key])]
        long = [key for key in keys if not _is_short(*wanted[key])]
        try:
            await both(run_bounded(copy_if_there, short, SMALL_AT_ONCE), run_bounded(copy_if_there, long))
            await self._destination.flush()
        except BaseException:  # any failure, even an interrupt, saves the progress and is raised again
            with suppress(OSError, MillpondError):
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
        retention_ms = chains.tombstone_ms(topic.config)
        is_short = _is_short(self._copies[key], end)
        is_compared = self._is_compared(key)
        old = self._old_pieces.get((topic.topic_id.hex(), key.partition), {})
        if self._has_later_epoch(key, self._copies[key], term):
            await self._note_loss(key)
            self._begin_anew(key, self._logs[key].log_start)
        while True:
            copy = self._copies[key]
            if copy.end >= end and copy.term == term and (is_compared or not copy.pieces):
                chain = chains.caught_up(
                    copy.chain, end=copy.end, moment_ms=self._moment_ms, retention_ms=retention_ms
                )
                self._copies[key] = replace(copy, chain=chain)
                return
            try:
                async with RecordReader(
                    self._connection,
                    topic,
                    key.partition,
                    start=copy.end,
                    end=end,
                    last_epoch=copy.last_epoch,
                    last_record=copy.last_record,
                    needs_proof=self._has_gone_back,
                    credit_bytes=SHORT_BYTES if is_short else CREDIT_BYTES,
                    stops={piece.end for piece in old.values()},
                ) as reader:
                    piece_bytes = min(SHORT_BYTES, PIECE_BYTES) if is_short else PIECE_BYTES
                    await self._read(key, reader, piece_bytes, old)
                cut.check(key, reader)
                is_compared = True
                if reader.is_unproven:
                    self._unproven.add(key)
                self._copies[key] = replace(self._copies[key], end=max(end, reader.offset), term=term)
                await self._add_missing_stamp(key)
            except _TombstoneLost:
                self._copies[key] = PartitionCopy(log_start=copy.log_start, end=copy.log_start, term=term)
                cut.is_invalidated = True
                return
            except OffsetOutOfRange as error:
                if error.log_start <= self._copies[key].end:
                    await self._note_loss(key)
                self._copies[key] = PartitionCopy(log_start=error.log_start, end=error.log_start, term=term)
            except Diverged:
                # No part of the copy can stay: the epochs may agree further than the records do.
                await self._note_loss(key)
                self._begin_anew(key, self._logs[key].log_start)

    async def _has_lost_outdated(self, key: TopicPartition) -> bool:
        """Whether a log has lost records that its copy from before an erasure has."""
        topic = calls.topic_of(self._connection, key.topic)
        copy = self._outdated.pop((topic.topic_id.hex(), key.partition), None)
        if copy is None:
            return False
        if self._has_later_epoch(key, copy, topic.partitions[key.partition].leader_epoch):
            return True
        try:
            async with RecordReader(
                self._connection,
                topic,
                key.partition,
                start=copy.end,
                end=copy.end,
                last_epoch=copy.last_epoch,
                last_record=copy.last_record,
                credit_bytes=1,
            ) as reader:
                await reader.next()
        except OffsetOutOfRange as error:
            return error.log_start <= copy.end
        except Diverged:
            return True
        return False

    def _has_later_epoch(self, key: TopicPartition, copy: PartitionCopy, term: int) -> bool:
        """Whether a copy has records of a leader epoch that its log has not reached. A fetch with that
        epoch would make the leader consider itself outdated, and not respond.
        """
        log = self._logs[key]
        epoch = log.epoch_for(log.high_watermark)
        last_epoch = copy.last_epoch
        return epoch is not None and last_epoch is not None and last_epoch > max(term, epoch)

    async def _add_missing_stamp(self, key: TopicPartition) -> None:
        """Let later runs compare a copy that an earlier version has made, also while its log is idle."""
        copy = self._copies[key]
        if copy.pieces and copy.last_record is None:
            last = await find_last_record(self._connection, key, copy.log_start, copy.end)
            self._copies[key] = replace(copy, last_record=last)

    def _is_compared(self, key: TopicPartition) -> bool:
        """Whether an earlier run has compared a copy under this leader, so that the log has only grown."""
        log = self._logs[key]
        has_same_leader = self._leaderships.get(key) == leadership_of(log)
        return has_same_leader and self._copies[key].end <= log.log_end

    async def _read(
        self, key: TopicPartition, reader: RecordReader, piece_bytes: int, old: Mapping[int, Piece]
    ) -> None:
        """Store all that `reader` has. `old` has the pieces from before an erasure, by their starts.

        Raises _TombstoneLost before it stores anything behind such a gap.
        """
        parts: list[bytes] = []
        start = size = 0
        began_ms = self._now_ms()
        while (taken := await reader.next()) is not None:
            copy = self._copies[key]
            retention_ms = chains.tombstone_ms(calls.topic_of(self._connection, key.topic).config)
            if not copy.pieces and not parts:
                chain = Chain(began_ms, reader.first_compacted_to, retention_ms=retention_ms)
                copy = self._copies[key] = replace(copy, chain=chain)
            if taken.has_gaps and chains.may_lack_tombstone(
                copy, compacted_to=reader.compacted_to, retention_ms=retention_ms, now_ms=self._now_ms()
            ):
                raise _TombstoneLost
            self._progress.add(taken.end - taken.start, len(taken.data))
            start = start if parts else taken.start
            parts.append(taken.data)
            size += len(taken.data)
            if taken.end in reader.stops or size >= max(piece_bytes, old[start].size if start in old else 0):
                await self._store_piece(key, parts, start, reader, old.get(start))
                parts = []
                size = 0
        if parts:
            await self._store_piece(key, parts, start, reader, old.get(start))

    async def _store_piece(
        self, key: TopicPartition, parts: Sequence[bytes], start: int, reader: RecordReader, old: Piece | None
    ) -> None:
        end = reader.offset
        epoch = -1 if reader.last_epoch is None else reader.last_epoch
        copy = self._copies[key]
        is_stable = end <= self._logs[key].stable_end
        records = Records(key, parts, start, end, epoch, is_stable, after=copy)
        if old and (old.end, old.size, old.crc) == (end, sum(map(len, parts)), crc32c(b"".join(parts))):
            piece = old
        else:
            piece = (await self._destination.add_records(records))._replace(epoch=epoch)
        self._copies[key] = replace(
            copy, end=end, pieces=(*copy.pieces, piece), last_record=reader.last_record
        )
        now = self._connection.loop.time()
        if now - self._noted_at >= SAVE_SECONDS:
            self._noted_at = now
            await self._save_progress()

    async def _save_progress(self) -> None:
        """Save the run's progress, so that another run can continue from there."""
        await self._destination.save_progress(replace(self._snapshot(b"", self._copies), is_whole=False))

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
