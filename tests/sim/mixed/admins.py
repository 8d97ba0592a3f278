"""Programs that administer the topics while others use them. Faults of brokers and networks strike them, but
they do not die: what they have deleted, they bring back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextvars import Context
from typing import Final

from millpond._core.backup.snapshot import Piece, Snapshot
from millpond.backup import back_up, restore
from millpond.backup.writing import Silent, read_snapshot
from millpond.client import Client
from millpond.wire.errors import MillpondError, TopicExists
from millpond.wire.records.batch import decode_batch, parse_batch
from millpond.wire.records.copied_batches import parts_of
from millpond.wire.records.header import Attributes, parse_header
from millpond.wire.records.record import Record
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Program, RunContext
from tests.sim.mixed.judge import acknowledged, judge_deleted, judge_read, judge_whole
from tests.sim.mixed.model import Backup, Log, Topic

PARTITIONS_MAX: Final = 4
LEASE_SECONDS: Final = 3.0
"""Two minutes by default, which would make runs long."""

Action = Callable[["Admin", Client, Topic], Awaitable[object]]


class Admin(Program):
    """It does one action every so many seconds, to some topic."""

    def __init__(self, context: RunContext, name: str, action: Action, seconds: float) -> None:
        super().__init__(context, name)
        self._action = action
        self._seconds = self.knob(f"{name} every", seconds)

    async def once(self, client: Client) -> None:
        await self.rest(self._seconds)
        topic = self.known(client, self.random.choice(list(self.context.topics)))
        if self.goes_on and topic is not None and topic.name not in self.context.away:
            await self._action(self, client, topic)

    async def insist(self, call: Callable[[], Awaitable[object]]) -> None:
        """Try until it is done."""
        while True:
            try:
                await call()
            except* MillpondError as errors:
                self.heard(errors.exceptions[0])
                await self.back_off()
            else:
                return


class TopicCreator(Admin):
    """It makes the topics."""

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "founder", remake, 0.0)

    async def once(self, client: Client) -> None:
        await self.insist(lambda: client.admin.set_queue_defaults("*", lease=LEASE_SECONDS))
        for name, made in (self.context.topics | self.context.own_topics).items():
            await self.insist(lambda: client.admin.create_topic(name, **made, exist_ok=True))  # noqa: B023 - called now
        self.stopping = True


async def trim(admin: Admin, client: Client, topic: Topic) -> None:
    """Remove the first records of a partition, or all."""
    log = admin.random.choice(topic.logs)
    offset = admin.knob("trims to", log.end, admin.random.randint(min(log.start, log.end), log.end))
    offset = log.end if offset == "end" else offset
    admin.context.watch.may_trim(topic.name, log.number, offset)
    await client.admin.trim_topic(topic.name, before=offset, partition=log.number)


async def grow(_admin: Admin, client: Client, topic: Topic) -> None:
    """Add a partition."""
    if len(topic.logs) < PARTITIONS_MAX:
        await client.admin.alter_topic(topic.name, partitions=len(topic.logs) + 1, reorder_keys=True)


async def reassign(admin: Admin, client: Client, topic: Topic) -> None:
    """Move a partition, or put its replicas in another order."""
    replicas = admin.random.sample(list(admin.world.hosts), topic.image.replicas)
    await client.admin.reassign(topic.name, {admin.random.randrange(len(topic.logs)): replicas})


async def compact(admin: Admin, client: Client, topic: Topic) -> None:
    """Have a compacted topic cleaned now, or another one compacted from now on: also one with a queue."""
    if not topic.is_compacted:
        is_due = topic.name in admin.context.compacted and "growth" in topic.features
        if not (is_due or admin.chance("alters", 0.15)):
            return
        policy = "compact" if topic.image.config.retention_bytes is None else "both"
        await client.admin.alter_topic(topic.name, config={"cleanup_policy": policy})
    await client.admin.compact_topic(topic.name, timeout=5)


async def remake(admin: Admin, client: Client, topic: Topic) -> None:
    """Delete a topic, and make another one with its name."""
    admin.context.away.add(topic.name)
    await _delete(admin, client, topic)
    await admin.rest(admin.knob("remakes after", 0.0, 0.5))
    made = admin.context.topics[topic.name]
    while not admin.model.living(topic.name):
        await admin.insist(lambda: client.admin.create_topic(topic.name, **made, exist_ok=True))
        await admin.back_off()
    admin.context.away.remove(topic.name)


async def _delete(admin: Admin, client: Client, topic: Topic) -> None:
    while not topic.is_deleted:
        try:
            await client.admin.delete_topic(topic.name)
        except MillpondError as error:
            admin.heard(error)
            await admin.back_off()


# --- backups --------------------------------------------------------------------------------------------


class MemoryStore:
    """A store of backups in memory."""

    where = "memory"

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}

    async def names(self, folder: str) -> list[str]:
        return sorted(name for name in self.files if name.startswith(f"{folder}/"))

    async def read(self, name: str, at: int = 0, size: int | None = None) -> bytes:
        if name not in self.files:
            raise FileNotFoundError(name)
        return self.files[name][at : None if size is None else at + size]

    async def write(self, name: str, data: bytes) -> None:
        self.files[name] = data

    async def remove(self, name: str) -> None:
        self.files.pop(name, None)


class _Busy(Silent):
    """Lets a process stand still before it copies records, like a backup that is busy with other topics."""

    def __init__(self, program: Program, seconds: float) -> None:
        self._program = program
        self._seconds = seconds

    def begin(self, _records: int) -> None:
        if self._seconds:
            Context().run(self._program.pause, self._seconds)  # the timer that ends it must not stand still


class BackupTaker(Admin):
    """It adds snapshots of the cluster to one store. Where the run has restores, it then deletes a topic now
    and then, and restores it while the others go on.
    """

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "backup", BackupTaker._back_up, 2.0)  # type: ignore[arg-type]  # it is the admin
        self._store = MemoryStore()

    async def _back_up(self, client: Client, topic: Topic) -> None:
        began_at = self.model.now()
        promised = {each: acknowledged(each, began_at) for each in self.model.living()}
        starts = {log: log.start for each in promised for log in each.logs}
        first_version = self.world.image.version
        saved = await back_up(
            client, self._store, progress=_Busy(self, self.knob("backup stands still", 0.0, 0.5))
        )
        snapshot = await read_snapshot(self._store, saved.id)
        backups = {each.topic: each for each in self._read(snapshot, began_at)}
        self._note_returned(snapshot, starts)
        is_partial = False
        for each, backup in backups.items():
            each.features.add("backup")
            if not each.is_deleted:
                down = self._down_and_reported(each, first_version, saved.missing)
                down |= self._rotten_and_reported(each, saved.missing)
                is_partial |= bool(down)
                wanted = [entry for entry in promised.get(each, ()) if entry.log.number not in down]
                judge_read("backup-lacks", saved.id, wanted, set(backup.entries.values()))
                judge_deleted(saved.id, wanted, set(backup.entries.values()))
        if is_partial:
            self.world.count("incomplete backups")
            return
        judge_whole(saved.id, backups)
        self.world.count("backups")
        is_free = topic.name not in self.context.away and not topic.is_deleted
        wants = "restore" in self.context.features and self.goes_on and self.chance("restores", 0.6)
        if wants and is_free and topic in backups:
            await self._restore(client, backups[topic])

    def _note_returned(self, snapshot: Snapshot, starts: Mapping[Log, int]) -> None:
        """A loss can undo a trim. A snapshot then has records that groups have passed with good reason."""
        for log, start in starts.items():
            copy = snapshot.topics.get(log.topic.name)
            if log.was_cut and copy is not None and copy.id == log.topic.id.hex():
                for offset in log.entries.keys() & range(copy.partitions[log.number].log_start, start):
                    log.entries[offset].has_returned = True

    def _rotten_and_reported(self, topic: Topic, missing: Sequence[str]) -> set[int]:
        """The partitions that rot has really struck, and that the backup says are damaged (rule 25)."""
        return {
            log.number
            for log in topic.logs
            if (topic.id, log.number) in self.world.rotted
            and any(text.startswith(f"{topic.name}-{log.number} is damaged") for text in missing)
        }

    def _down_and_reported(self, topic: Topic, first_version: int, missing: Sequence[str]) -> set[int]:
        """The partitions that really had no leader, and that the backup says it lacks (rule 25)."""
        images = [image for image in self.world.voters.snapshots.values() if image.version >= first_version]
        return {
            number
            for image in (images if missing else ())
            if topic.id in image.topics
            for number, state in enumerate(image.topics[topic.id].partitions)
            if state.leader is None
            and any(text.startswith(f"{topic.name}-{number} has no leader") for text in missing)
        }

    def _read(self, snapshot: Snapshot, began_at: float) -> Iterator[Backup]:
        for copy in snapshot.topics.values():
            topic = self.model.topics.get(bytes.fromhex(copy.id))
            if topic is None:
                continue  # dead letters
            entries = {
                (number, record.offset): self.model.entry(snapshot.id, topic.id, record)
                for number, partition in enumerate(copy.partitions)
                for piece in partition.pieces
                for record in _records(self._batches(snapshot, piece), topic, number)
            }
            yield Backup(snapshot.id, topic, began_at, entries, tuple(each.end for each in copy.partitions))

    def _batches(self, snapshot: Snapshot, piece: Piece) -> bytes:
        stored = self._store.files[piece.file][piece.at : piece.at + piece.size]
        return b"".join(part.data for part in parts_of(stored, piece.start, snapshot.left_out))

    async def _restore(self, client: Client, backup: Backup) -> None:
        context, name = self.context, backup.topic.name
        context.away.add(name)
        context.restoring.add(name)
        self.model.restoring[name] = backup
        await _delete(self, client, backup.topic)

        async def bring_back() -> None:
            try:
                await restore(client, self._store, snapshot=backup.snapshot, topics=[name])
            except TopicExists:
                found = self.model.living(name)
                if not found or found[0].image.config.restoring:
                    raise  # unless the last attempt has done it all, and did not hear of it

        await self.insist(bring_back)
        for restored in self.model.living(name):
            got = {entry.origin for log in restored.logs for entry in (*log.entries.values(), *log.lost)}
            if lacking := [entry for entry in backup.entries.values() if entry not in got]:
                raise Anomaly("restore-differs", f"{restored} lacks {lacking[0]}")
        context.restoring.remove(name)
        context.away.remove(name)


def _records(data: bytes, topic: Topic, partition: int) -> Iterator[Record[bytes | None, bytes | None]]:
    at = 0
    while at < len(data):
        header = parse_header(data, at)
        if not header.attributes & Attributes.CONTROL:
            yield from decode_batch(parse_batch(data[at : at + header.size_bytes])).records(
                topic.name, partition
            )
        at += header.size_bytes
