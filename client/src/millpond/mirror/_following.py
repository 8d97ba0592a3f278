"""Copies one moment after the other to a standby, for one holder of its role (rules M2 and M3).

A `Follower` is the `Destination` of a backup's `Copier`. After any error it is given up: its successor sets
the role again, and goes on from the standby's last head.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Container, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from crc32c import crc32c

from millpond._core.backup.snapshot import Piece, Snapshot, TopicCopy
from millpond._core.mirror import copies
from millpond._core.mirror.head import Mark, Moment, SourceMetadata
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import leadership_of
from millpond._transport.backup.calls import StoredTopic
from millpond._transport.backup.holding import CommitsSeen, Hold
from millpond._transport.backup.records import find_last_record
from millpond.backup._concurrency import both, run_bounded
from millpond.backup._copying import Copied, Copier, Earlier, Progress, Records
from millpond.backup._scope import Scope
from millpond.client import Client
from millpond.mirror._applying import Applier
from millpond.mirror._erasing import begin_erasures, note_erasures
from millpond.mirror._losses import LossGuard
from millpond.mirror._roles import begin_empty, check_source, check_source_role, first_error
from millpond.mirror._staging import Staging, now_ms
from millpond.mirror._topics import Wanted
from millpond.wire.errors import InvalidConfig, MillpondError, OperationTimeout
from millpond.wire.records.copied_batches import parts_of
from millpond.wire.records.record import TopicPartition

_log: Final = logging.getLogger("millpond")


class _StandbyFailed(Exception):
    """Carries an error of the standby through the `Copier`, which would take it for one of the source."""


class _Everything(Container[str]):
    """The intact files of earlier runs. A head names only what is staged or applied."""

    def __contains__(self, _file: object) -> bool:
        return True


class Follower:
    """Call `open` once the role is set, and then `copy_moment` again and again."""

    def __init__(
        self,
        source: Client,
        standby: Client,
        *,
        rate: int | None,
        progress: Progress,
        accepted_loss: str | None = None,
        is_patient: bool = False,
    ) -> None:
        """`rate`: the most bytes a second. `is_patient`: wait for open transactions as long as they last."""
        self.staging: Final = Staging(standby.connection)
        self.guard: Final = LossGuard(source.connection, self.staging, accepted_loss)
        self._is_patient = is_patient
        self._leaderships: dict[TopicPartition, int | None] = {}
        """Those of the last complete moment, if this object has copied it."""
        self._source = source
        self._standby = standby
        self._applier = Applier(standby, self.staging)
        self._rate = rate
        self._progress = progress
        self._throttled_until = 0.0
        self._commits = CommitsSeen()
        self._ids: dict[str, str] = {}
        """The source's topics in the current run."""
        self._direct: set[str] = set()
        """Those of them that are filled directly."""
        self._staged: set[TopicPartition] = set()
        """Their partitions for which this run has staged records. Later records have to follow those."""
        self._diverged: set[str] = set()
        """The topics whose records in this run do not continue those that the standby has."""
        self._has_new_marks = False
        self._saving_marks = asyncio.Lock()
        self._failure: MillpondError | None = None

    async def open(self, source_id: bytes) -> None:
        """Load the standby's head, and finish applying its last complete moment."""
        connection = self._standby.connection
        await catch_up(connection, connection.deadline(None))
        await self.staging.load()
        await self.staging.release()  # each predecessor that has failed has left a head
        if self.staging.head.source != source_id.hex():
            await begin_empty(connection, self.staging, source_id.hex())
        if self.staging.head.complete is not None:
            await self._apply()
            await self.guard.check()

    async def copy_moment(self) -> Copied | None:
        """Try to complete and apply one moment. Returns None if it has to be tried again; the summary's
        `problem` then says why, if anything is wrong.
        """
        staging = self.staging
        copied = await self._copy()
        problem = _why_incomplete(copied)
        if problem or self._diverged:
            staging.head.unfinished = Snapshot(id="", created_ms=0, cluster="", topics=copied.snapshot.topics)
            for name in sorted(self._diverged & self._ids.keys()):
                self._begin_anew(name, self._ids, "the source has lost records that the standby has")
            if not problem and self.guard.is_accepted:
                problem = "the topics that lost records in the source are being copied again"
            staging.summary = staging.summary._replace(problem=problem)
            await staging.save()
            await staging.release()
            return None
        metadata = await self.guard.check()
        requests = {name: topic.request for name, topic in copied.snapshot.topics.items()}
        async with self._making_room():  # a complete moment that does not fit would block a promotion
            await self._applier.topics.check_room(requests)
        moment = await self._complete(copied, metadata)
        await self._apply()
        await self._applier.topics.keep_only(moment.copy_ids)
        copies.forget_unused(staging.head)
        await staging.release()
        return copied

    async def _copy(self) -> Copied:
        """Stage a moment, and find the topics that have diverged."""
        head = self.staging.head
        self._staged = set()
        self._diverged = set()
        self._applier.topics.forget_changed_leaders()
        await both(check_source_role(self._source.connection), self.staging.read_clock())
        source = self._source.connection
        for name in await note_erasures(source, head):
            ids = {topic.name: topic.topic_id.hex() for topic in source.view.topics.values()}
            if name in ids and copies.is_placed(head, name, ids[name]):
                self._begin_anew(name, ids, "the standby cannot repeat an erase of the source")
        snapshots = [] if head.complete is None else [head.complete.snapshot]
        earlier_copies = copies.earlier_copies(head) | await self._direct_copies()
        earlier = Earlier(
            snapshots,
            earlier_copies,
            _Everything(),
            commits=self._commits,
            leaderships=self._leaderships,
            has_gone_back=head.loss is not None,
        )
        scope = Scope(source, (), None)
        copier = Copier(
            self._source,
            self,
            scope,
            snapshot_id=f"mirror-{now_ms()}",
            earlier=earlier,
            progress=self,
            on_waiting=self._say_waiting if self._is_patient else None,
        )
        try:
            copied = await copier.run()
        except Exception:  # the `Copier` may have wrapped the failure of the standby in any error
            if self._failure is None:
                raise
            raise self._failure from None
        check_source(head, bytes.fromhex(copied.snapshot.cluster))
        self._ids = copies.ids_of(copied.snapshot)
        for name, topic in copied.snapshot.topics.items():
            if not await self._continues(name, topic):
                self._diverged.add(name)
        return copied

    async def _say_waiting(self, error: OperationTimeout) -> None:
        self.staging.summary = self.staging.summary._replace(problem=f"in the source, still {error.what}")
        await self.staging.save()

    async def _continues(self, name: str, topic: TopicCopy) -> bool:
        if not copies.is_placed(self.staging.head, name, topic.id):
            return True
        there = len(self._standby.connection.view.topics[name].partitions)
        for number, copy in enumerate(topic.partitions[:there]):
            bounds = await self._applier.topics.bounds(TopicPartition(name, number))
            if not copies.continues(copy, bounds.log_end):
                return False
        return True

    async def _direct_copies(self) -> dict[str, TopicCopy]:
        """Return how far the topics are that are being filled directly."""
        head = self.staging.head
        complete = () if head.complete is None else head.complete.copy_ids
        found = {}
        for name, (copy_id, _) in list(head.placed.items()):
            topic_id = copy_id.partition("-")[0]
            if name in complete or not copies.is_placed(head, name, topic_id):
                continue
            if not self._applier.topics.exists(name):
                found[topic_id] = TopicCopy(id=topic_id, request={}, partitions=())
                continue
            count = len(self._standby.connection.view.topics[name].partitions)
            keys = [TopicPartition(name, number) for number in range(count)]
            await run_bounded(self._applier.topics.bounds, keys)
            partitions = []
            for key in keys:
                bounds = await self._applier.topics.bounds(key)
                last = await find_last_record(self._standby.connection, key, bounds.log_start, bounds.log_end)
                mark = head.marks.get(copy_id, {}).get(str(key.partition))
                partitions.append(copies.direct_copy(bounds.log_end, mark, last))
            found[topic_id] = TopicCopy(id=topic_id, request={}, partitions=tuple(partitions))
        return found

    def _begin_anew(self, name: str, ids: Mapping[str, str], why: str) -> None:
        copies.begin_anew(self.staging.head, name, ids)
        self._note(f"{name} is copied anew, because {why}")

    def _note(self, text: str) -> None:
        self.staging.head.add_note(now_ms(), text)
        _log.warning("mirror: %s", text)

    async def _complete(self, copied: Copied, metadata: SourceMetadata) -> Moment:
        head = self.staging.head
        stable_ends = {
            name: [
                copied.logs[TopicPartition(name, number)].stable_end
                for number in range(len(topic.partitions))
            ]
            for name, topic in copied.snapshot.topics.items()
        }
        moment = copies.moment_of(
            head, copied.snapshot, self.staging.standby_ms(copied.began_at), stable_ends
        )
        for gap in copies.gaps_in(head.complete, moment):
            head.gaps += 1
            self._note(gap)
        for text in copies.made_anew(head.complete, moment):
            self._note(text)
        if head.loss is not None:
            self._note(f"the loss {head.loss.id} was accepted: the standby drops what the source has lost")
        head.complete = moment
        head.unfinished = None
        head.loss = None
        head.source_version = metadata.version
        head.source_starts = sorted(metadata.starts)
        self._leaderships = {key: leadership_of(log) for key, log in copied.logs.items()}
        self.staging.summary = self.staging.summary._replace(problem="", copied_records=0, wanted_records=0)
        await self.staging.save()
        return moment

    async def _apply(self) -> None:
        head = self.staging.head
        assert head.complete is not None, "the caller has seen to that"
        async with self._making_room():
            head.complete, lost = await self._applier.apply(head.complete)
        snapshot = head.complete.snapshot
        for name in sorted({key.topic for key in lost} - head.complete.deleted_ms.keys()):
            if copies.is_placed(head, name, snapshot.topics[name].id):
                self._begin_anew(name, copies.ids_of(snapshot), "the standby has lost records of it")
        await begin_erasures(self._standby.connection, self.staging)

    @asynccontextmanager
    async def _making_room(self) -> AsyncIterator[None]:
        """If the standby refuses further partitions, give up some deleted topics before the next try. They
        would never expire, since no further moment could be completed.
        """
        try:
            yield
        except InvalidConfig as error:
            head = self.staging.head
            if error.key == "partitions" and head.complete is not None and head.complete.deleted_ms:
                names = copies.deleted_first(head.complete)
                head.complete = copies.without_deleted(head.complete, names)
                self._note(f"deleted topics are removed early, to free partitions: {', '.join(names)}")
                await self.staging.save()
                await self._applier.topics.keep_only(head.placed.keys() - names)
            raise

    # --- the destination --------------------------------------------------------------------------------

    @contextmanager
    def _calling_standby(self) -> Iterator[None]:
        try:
            yield
        except* MillpondError as errors:
            self._failure = self._failure or first_error(errors)
            raise _StandbyFailed from None

    async def begin_round(self, topics: Mapping[str, StoredTopic]) -> None:
        head = self.staging.head
        check_source(head, self._source.connection.view.cluster_id)
        await check_source_role(self._source.connection)  # it may have changed while the moment was read
        self._ids = {name: topic.id.hex() for name, topic in topics.items()}
        self._direct = set(copies.direct_topics(head, self._ids))
        wanted = {
            name: Wanted(self._ids[name], copies.copy_id(head, self._ids[name]), topic.request)
            for name, topic in topics.items()
        }
        with self._calling_standby():
            async with self._making_room():
                await self._applier.topics.make(wanted, only=self._direct)

    async def note_loss(self, key: TopicPartition) -> None:
        with self._calling_standby():
            await self.guard.found(f"{key.topic}-{key.partition} no longer has records that were copied")

    async def add_records(self, records: Records) -> Piece:
        data = b"".join(records.parts)
        await self._throttle(len(data))
        with self._calling_standby():
            return await self._store(records, data)

    async def _store(self, records: Records, data: bytes) -> Piece:
        key = records.key
        is_direct = key.topic in self._direct and key not in self._staged
        if not (is_direct and records.is_stable):
            self._staged.add(key)
            return await self.staging.add_piece(data, records.start, records.end)

        log_end = (await self._applier.topics.bounds(key)).log_end
        if min(records.after.end, records.start) < log_end:
            self._diverged.add(key.topic)
        if key.topic not in self._diverged:
            await self._save_mark(key, Mark(records.epoch, records.after.chain))
            await self._applier.skip_to(key, records.start)
            await self._applier.append(key, parts_of(data, records.start))
        return copies.applied_piece(records.start, records.end, records.epoch)

    async def _save_mark(self, key: TopicPartition, mark: Mark) -> None:
        """Store what a successor needs to go on at the standby's log end, before records are appended.
        Partitions that come to this at the same time share a head.
        """
        head = self.staging.head
        marks = head.marks.setdefault(copies.copy_id(head, self._ids[key.topic]), {})
        if marks.get(str(key.partition)) == mark:
            return
        marks[str(key.partition)] = mark
        self._has_new_marks = True
        async with self._saving_marks:
            if self._has_new_marks:
                self._has_new_marks = False
                await self.staging.save()

    async def _throttle(self, size_bytes: int) -> None:
        if self._rate is None:
            return
        now = self._source.connection.loop.time()
        self._throttled_until = max(now, self._throttled_until) + size_bytes / self._rate
        await asyncio.sleep(self._throttled_until - now)

    async def add_scheduled(self, page: bytes, partition: int) -> Piece:
        return Piece(self.staging.put(page), 0, len(page), crc32c(page), partition, partition + 1)

    async def flush(self) -> None:
        pass  # the next head does it, and nothing is used before that

    async def save_progress(self, unfinished: Snapshot) -> None:
        self.staging.head.unfinished = unfinished
        try:
            await self.staging.save()
        except MillpondError as error:  # the `Copier` also calls this while it is failing
            _log.debug("mirror: its progress could not be saved: %s", error)

    # --- its progress -----------------------------------------------------------------------------------

    def begin(self, records: int) -> None:
        self.staging.summary = self.staging.summary._replace(copied_records=0, wanted_records=records)
        if self.staging.head.complete is None:
            self._progress.begin(records)

    def add(self, records: int, size_bytes: int) -> None:
        summary = self.staging.summary
        self.staging.summary = summary._replace(copied_records=summary.copied_records + records)
        if self.staging.head.complete is None:
            self._progress.add(records, size_bytes)


def _why_incomplete(copied: Copied) -> str:
    """Return why a run has found no whole moment, or the empty text if it has."""
    if copied.snapshot.missing:
        first, *others = copied.snapshot.missing
        return f"in the source, {first.text}" + (f" (and {len(others)} more)" if others else "")
    if copied.hold is not Hold.KEPT:
        return "in the source, commits could not be paused"
    if copied.doubt:
        return f"in the source, {copied.doubt}"
    return ""
