"""Fills the model with what happens in the cluster: topics as the metadata have them, and records as high
watermarks pass them.

Batches are noted as replicas append them, since faults corrupt what is on disks, and compaction rewrites it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from millpond.wire.companions import DEAD_LETTERS, companion_id
from millpond.wire.names import is_reserved_name
from millpond.wire.records.batch import Batch, decode_batch
from millpond.wire.records.frame import FRAME_BYTES
from millpond.wire.records.header import Attributes, BatchHeader
from millpond_broker.core.cluster.internal_topics import is_internal
from millpond_broker.core.metadata.apply import TopicImage
from millpond_broker.replication.partition import Partition
from millpond_broker.storage import missing
from millpond_broker.storage.inventory import Inventory, LostRange
from millpond_broker.storage.log import Log as StoredLog
from tests.sim.cluster.invariants import Invariants
from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.world import Anomaly, World
from tests.sim.loop import OWNER
from tests.sim.mixed.model import EXPIRING, Act, Entry, Log, Model, Part, Topic, Write, name_of

SHORT_LIVED = "bank-expiring"
"""An unwatched topic with a short retention."""
UNWATCHED = "bank-"
"""Begins the names of topics that the model leaves out."""
ANYWHERE = 1 << 62


class Watch:
    """Copies the cluster's topics and committed records into the model. It raises Anomaly after a round."""

    def __init__(self, world: World, model: Model, invariants: Invariants) -> None:
        self.counts_compaction = True
        """Not that of the last inspection."""
        self.on_internal: Callable[[BrokerHost, Partition], None] = lambda *_told: None
        """Told of the leader of an internal topic whose log or high watermark has moved."""
        self.on_lost: Callable[[Log, list[Entry], BrokerHost], None] = lambda *_told: None
        """Told of the committed records that a new leader lacks."""
        self._world = world
        self._model = model
        self._invariants = invariants
        self._version = 0
        self._has_stopped = False
        self._asked_to_trim: dict[tuple[str, int], int] = {}
        self._appended: dict[tuple[int, str], list[Batch]] = {}
        """By broker and directory: what is not in the model yet."""
        invariants.on_leader = self._leader_moved
        invariants.on_lost = self._lost
        invariants.on_deposed = self._deposed_moved
        world.on_round.append(self._look_at_metadata)
        world.on_round.append(invariants.look)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """While it lasts, logs tell what they append, lose, trim and clean."""
        put, trim, note_cleaned = StoredLog._write_batches, StoredLog.trim, StoredLog.note_cleaned
        note_lost = missing._note_lost

        def putting(log: StoredLog, headers: Sequence[BatchHeader], buffers: Any, *rest: Any) -> None:
            put(log, headers, buffers, *rest)
            if self._is_watched and not is_reserved_name(log.directory.name):
                self._put(log, headers, b"".join(buffers))

        def losing(inventory: Inventory, log: StoredLog, lost: LostRange) -> None:
            note_lost(inventory, log, lost)
            if self._is_watched:  # the high watermark will pass these batches, but they are never committed
                batches = self._appended.get((self._broker_id, log.directory.name), [])
                offsets = range(lost.first_offset, lost.next_offset)
                batches[:] = [each for each in batches if each.header.base_offset not in offsets]

        def trimming(log: StoredLog, log_start: int) -> None:
            if self._is_watched and log_start > log.log_start:
                self._invariants.look_again(self._broker_id, log)
            trim(log, log_start)

        def cleaned(log: StoredLog, report: Any) -> None:
            note_cleaned(log, report)
            for topic in self._model.topics.values():
                if report.records_removed and self.counts_compaction and topic.id.hex() in log.directory.name:
                    topic.features.add("compaction")

        with (
            patch.multiple(StoredLog, _write_batches=putting, trim=trimming, note_cleaned=cleaned),
            patch.object(missing, "_note_lost", losing),
        ):
            yield

    def stop(self) -> None:
        """Keep the model as it is, because the cluster is about to become a standby."""
        self._has_stopped = True
        self._world.on_round.remove(self._look_at_metadata)
        self._world.on_round.remove(self._invariants.look)

    @property
    def _is_watched(self) -> bool:
        """Whether the broker whose code runs is none of a second cluster."""
        return not self._has_stopped and OWNER.get() in self._world.network.hosts_of

    @property
    def _broker_id(self) -> int:
        """Of the broker whose code runs."""
        owner = OWNER.get()
        assert owner is not None, "some process does it"
        return self._world.network.hosts_of[owner]

    def may_trim(self, name: str, partition: int, offset: int) -> None:
        """Somebody is about to ask for that. The request may reach a later topic of this name."""
        self._asked_to_trim[name, partition] = max(offset, self._asked_to_trim.get((name, partition), 0))
        for topic in self._model.topics.values():
            self._allow_trims(topic)

    def _allow_trims(self, topic: Topic) -> None:
        is_free = topic.image.config.retention_bytes is not None or topic.restored_from is not None
        for log in topic.logs:
            asked = log.asked_trim = self._asked_to_trim.get((topic.name, log.number), 0)
            self._invariants.trimmed[topic.id, log.number] = ANYWHERE if is_free else asked

    # --- topics -----------------------------------------------------------------------------------------

    def _look_at_metadata(self) -> None:
        if self._version == self._world.voters.last_index:
            return
        self._version, image = self._world.voters.last_index, self._world.image
        for topic in self._model.living():
            if topic.id not in image.topics:
                topic.deleted_at = self._model.now()
                topic.features.add("deletion")
        for topic_id, found in image.topics.items():
            if not (is_internal(topic_id) or found.name.endswith(DEAD_LETTERS) or UNWATCHED in found.name):
                self._follow(found)
            elif (UNWATCHED in found.name and found.config.restoring) or found.name.endswith(SHORT_LIVED):
                # It begins where its backup did, or its own program checks what retention deletes.
                for number in range(len(found.partitions)):
                    self._invariants.trimmed[topic_id, number] = ANYWHERE

    def _follow(self, image: TopicImage) -> None:
        topic = self._model.topics.get(image.topic_id)
        if topic is None:
            topic = self._model.topics[image.topic_id] = Topic(image.topic_id, image.name, self._model.now())
            topic.image = image
            owners = (it for it in self._model.topics.values() if companion_id(topic.id, it.id) == topic.id)
            topic.owner = next(owners, None)
            if image.config.restoring:
                topic.restored_from = self._model.restoring[image.name]
                topic.features |= {"backup", "restore"}
        before, topic.image = topic.image, image
        if len(image.partitions) > len(before.partitions) or image.config.has_grown == "true":
            topic.features.add("growth")
        if any(
            old.replicas != new.replicas
            for old, new in zip(before.partitions, image.partitions, strict=False)
        ):
            topic.features.add("reassignment")
        topic.logs += [Log(topic, number) for number in range(len(topic.logs), len(image.partitions))]
        self._allow_trims(topic)

    # --- records ----------------------------------------------------------------------------------------

    def _put(self, log: StoredLog, headers: Sequence[BatchHeader], data: bytes) -> None:
        batches = self._appended.setdefault((self._broker_id, log.directory.name), [])
        while batches and batches[-1].header.next_offset > headers[0].base_offset:
            batches.pop()  # the log was cut
        at = 0
        for header in headers:
            at += FRAME_BYTES
            batches.append(Batch(header, data[at : at + header.size_bytes]))
            at += header.size_bytes

    def _leader_moved(self, host: BrokerHost, partition: Partition) -> None:
        topic, stored = self._model.topics.get(partition.key[0]), partition.log
        if topic is None or stored is None:
            self.on_internal(host, partition)
            return
        log = topic.logs[partition.key[1]]
        batches = self._appended.get((host.broker_id, stored.directory.name), [])
        if log.was_cut or log.lost:
            self._take_returned(log, partition, batches[0].header.base_offset if batches else stored.log_end)
        while batches and batches[0].header.next_offset <= partition.high_watermark:
            batch = batches.pop(0)
            if batch.header.base_offset >= log.end:
                self._take(log, batch)
        if stored.log_start > log.start:
            self._begins_later(log, stored.log_start, batches)
            known = host.broker._feed.image.topics.get(topic.id) if host.broker else None
            if known is not None and log.start <= known.trimmed_to.get(log.number, 0):
                log.trimmed_starts.add(log.start)

    def _take_returned(self, log: Log, partition: Partition, appended_from: int) -> None:
        """Take the lost records that are committed again, since a replica that had kept them leads now."""
        stored = partition.log
        assert stored is not None, "it leads"
        start, end = max(log.end, stored.log_start), min(appended_from, partition.high_watermark)
        if start >= end:
            return
        for each in stored._segments.batches_from(start):
            if each.batch.header.next_offset > end:
                break
            if each.batch.header.base_offset >= log.end:
                self._take(log, each.batch)

    def _lost(self, host: BrokerHost, partition: Partition, offset: int) -> None:
        topic, stored, now = self._model.topics.get(partition.key[0]), partition.log, self._model.now()
        self._world.note(f"{partition.name} has lost its records from {offset} on")
        if topic is None or stored is None:
            self._model.letters_lost_at = now
            return
        log = topic.logs[partition.key[1]]
        log.restored_to = min(log.restored_to, offset)
        # After a second loss, the log may have records again that were lost in the first.
        later = (
            stored._segments.batches_from(max(offset, stored.log_start)) if offset < stored.log_end else ()
        )
        self._appended[host.broker_id, stored.directory.name] = [each.batch for each in later]
        if entries := log.lose_from(offset, now):
            self.on_lost(log, entries, host)

    def _deposed_moved(self, host: BrokerHost, partition: Partition) -> None:
        topic, stored = self._model.topics.get(partition.key[0]), partition.log
        if topic is None or stored is None:
            return
        log = topic.logs[partition.key[1]]
        for batch in self._appended.get((host.broker_id, stored.directory.name), []):
            header = batch.header
            if header.next_offset > partition.high_watermark or header.attributes & Attributes.CONTROL:
                continue
            for record in decode_batch(batch).records(topic.name, log.number):
                write = self._model.writes[name_of(record.key or b"", record.value)]
                if not write.entries and not write.is_lost:
                    part = Part(header.base_offset) if header.attributes & Attributes.TRANSACTIONAL else None
                    now = self._model.now()
                    log.add_lost(Entry(log, record.offset, record.key, record.value, write, part, now), now)

    def _begins_later(self, log: Log, start: int, ahead: Sequence[Batch]) -> None:
        log.start = start
        topic = log.topic
        if not topic.image.config.restoring:
            is_asked = start <= self._asked_to_trim.get((topic.name, log.number), 0)
            topic.features.add("trimming" if is_asked else "retention")
        ending = {_name(batch.header) for batch in ahead if batch.header.attributes & Attributes.CONTROL}
        for name, part in log.open.items():
            if part.first_offset < start and name not in ending:
                told = f"{log} begins at {start}, and a transaction is open from {part.first_offset} on"
                raise Anomaly("cut-transaction", told)

    def _take(self, log: Log, batch: Batch) -> None:
        header, part = batch.header, None
        log.end = header.next_offset
        if header.attributes & Attributes.CONTROL:
            if header.attributes & Attributes.TRANSACTIONAL and (part := log.open.pop(_name(header), None)):
                part.is_committed = header.base_sequence == 1
                part.marker_offset = header.base_offset
                log.topic.features.add("transactions")
            return
        if header.attributes & Attributes.TRANSACTIONAL:
            part = log.open.setdefault(_name(header), Part(header.base_offset, name=_name(header)))
        for record in decode_batch(batch).records(log.topic.name, log.number):
            write = self._model.writes.get(name_of(record.key or b"", record.value))
            if record.key in EXPIRING:
                log.topic.features.add("keys")
                write = write or self._deletion(log, record)
            if write is None or record.key is None or write.topic != log.topic.name:
                raise Anomaly("phantom-write", f"{log} has {record}, which nobody has sent there")
            entry = Entry(log, record.offset, record.key, record.value, write, part, self._model.now())
            entry.timestamp, entry.stored_at = record.timestamp, entry.at
            entry.headers, entry.batch = record.headers, bytes(batch.data)
            entry.leader_epoch = header.leader_epoch
            entry.has_returned = any(each.batch == entry.batch for each in log.lost)
            if log.topic.owner is not None:
                log.topic.owner.features.add("priorities")
            log.entries[entry.offset] = entry
            log.by_key.setdefault(entry.key, []).append(entry)
            self._trace_back(entry)

    def _deletion(self, log: Log, record: Any) -> Write | None:
        """The write of a tombstone for a key that may have several. `registers` judges who has caused it."""
        backup = log.topic.restored_from
        if backup is not None and (origin := backup.entries.get((log.number, record.offset))) is not None:
            return origin.write
        name, act = name_of(record.key, None), Act("a deletion", is_transaction=False)
        return Write(name, log.topic.name, act, self._model.now()) if record.value is None else None

    def _trace_back(self, entry: Entry) -> None:
        log, backup = entry.log, entry.log.topic.restored_from
        has_copy = backup is not None and log.number < len(backup.ends)
        if has_copy and log.topic.image.config.restoring:  # the restore may write again what was lost
            log.restored_to = max(log.restored_to, entry.offset + 1)
        if not has_copy or entry.offset >= min(backup.ends[log.number], log.restored_to):
            entry.write.entries.append(entry)
            if entry.write.is_scheduled:
                log.topic.features.add("cron" if entry.write.recurs_until else "schedules")
            return
        entry.origin = backup.entries.get((log.number, entry.offset))
        if entry.origin is None or entry.origin.write is not entry.write:
            raise Anomaly("restore-differs", f"{entry} is restored, and the backup has {entry.origin}")
        entry.at = entry.origin.at


def _name(header: BatchHeader) -> tuple[int, int]:
    return header.producer_id, header.producer_epoch
