"""The partitions on this broker, which follow the metadata: they are opened, led, followed and deleted.

Only `follow` assigns a role to a replica, for each new image, and only `LogWork` opens, truncates or closes a
log. The broker acts on no partition until the image contains the registration of this start, and it leads
only in an epoch that the image assigns to it (rule 12).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import starmap
from pathlib import Path
from typing import Final

from millpond.wire.errors import (
    BrokerNotReady,
    CorruptBatch,
    InvalidRequest,
    MillpondError,
    NotLeader,
    StorageFailed,
    StorageFull,
    UnknownPartition,
    UnknownTopic,
)
from millpond.wire.jobs import Need
from millpond.wire.record import TopicPartition
from millpond_broker.core.cluster.comparison import LogReport
from millpond_broker.core.cluster.internal_topics import shown_name
from millpond_broker.core.metadata.apply import EMPTY, MetadataImage, PartitionImage, TopicImage
from millpond_broker.core.metadata.balancing import rate_of_each_move
from millpond_broker.core.metadata.commands import (
    COMPARISON_LEVEL,
    ID_BYTES,
    REPLICA_FETCH_LEVEL,
    TruncationReport,
)
from millpond_broker.core.metadata.partition_transitions import are_logs_wanted
from millpond_broker.core.metadata.replicas import running
from millpond_broker.core.metadata.topic_changes import changed_topics
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.metadata.topics import EPOCH_MAX
from millpond_broker.core.replication.doubt import elections_in_doubt, predates_doubt
from millpond_broker.core.replication.follower import Follower
from millpond_broker.core.replication.isr import Committed, Member, WantedIsr
from millpond_broker.core.replication.leader import LeaderTerm
from millpond_broker.core.storage.batch_checks import AdmissionLimits
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.peers.control_messages import Coordinated, ReplicaFetch
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.peers.port import PeerStream, PeerStreams
from millpond_broker.replication.background_writer import BackgroundWriter
from millpond_broker.replication.cleaner import BlockingCleaning, Cleaner, Cleaning
from millpond_broker.replication.cold_reads import ColdReads
from millpond_broker.replication.deletion import IsNeeded
from millpond_broker.replication.disk_stalls import DiskStalls
from millpond_broker.replication.follower import FollowerCallbacks, Following
from millpond_broker.replication.follower_stream import StreamToLeader
from millpond_broker.replication.full_disk import FullDisk
from millpond_broker.replication.group_sync import Syncer
from millpond_broker.replication.health_monitor import HealthMonitor
from millpond_broker.replication.idempotency import IDEMPOTENCY_BYTES_MAX, KeyWindows
from millpond_broker.replication.isr_requests import Requests
from millpond_broker.replication.last_copies import LastCopies, known_in
from millpond_broker.replication.leader_stream import CatchUpThrottle, StreamsToFollowers
from millpond_broker.replication.log_tasks import Clear, Delete, LogWork, Open, ReplaceSegment, Truncate, Work
from millpond_broker.replication.partition import Key, Partition, State
from millpond_broker.replication.partition_options import PartitionOptions, TopicSettings
from millpond_broker.replication.producer_state_fetcher import ProducerStateFetcher
from millpond_broker.replication.recovered import Recovered, log_report, partitions_relying_on
from millpond_broker.replication.replica_repair import ReplicaRepair
from millpond_broker.replication.scrubber import Scrubber, ScrubOptions
from millpond_broker.replication.segment_repairer import SegmentRepairer
from millpond_broker.replication.upkeep import Upkeep
from millpond_broker.storage.directory import DataDirectory, partition_of
from millpond_broker.storage.files import Files
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.journal import Journal
from millpond_broker.storage.log import Log
from millpond_broker.storage.options import log_options_of
from millpond_broker.storage.reserve import Reserve
from millpond_broker.system import Blocking, ClusterClock, chore
from millpond_broker.ticks import next_tick

_log: Final = logging.getLogger(__name__)

TICK_SECONDS: Final = 0.25
"""How often leaders check for lagging followers and repeat unanswered requests."""


@dataclass(frozen=True, kw_only=True)
class ReplicaManagerOptions:
    """Settings that all partitions of a broker share."""

    broker_id: int
    incarnation: bytes
    limits: AdmissionLimits
    logs_at_once: int = 1
    """The number of concurrent operations on logs; `disk` must support as many."""
    catch_up_bytes_per_second: int = 64 << 20
    """The total rate at which data are pushed to replicas that are not in sync."""
    idempotency_bytes_max: int = IDEMPOTENCY_BYTES_MAX
    """The memory for the idempotency keys of all replicas."""
    scrub: ScrubOptions = field(default_factory=ScrubOptions)


class ReplicaManager:
    """The replicas on this broker, by (topic id, number). `run` is its task."""

    on_key_index: Callable[..., None] = staticmethod(lambda _partition: None)
    """See `PartitionHost`. Whoever builds the indexes sets it."""
    _slow: frozenset[int] = frozenset()
    _unhealthy: frozenset[int] = frozenset()
    _rate_of_each_move: int | None = None
    """As of the current image, once a move has needed it."""

    def __init__(
        self,
        options: ReplicaManagerOptions,
        files: Files,
        directory: DataDirectory,
        group_commit: GroupCommit,
        *,
        syncs: Blocking,
        disk: Blocking,
        clock: ClusterClock,
        metrics: BrokerMetrics,
        metadata: Proposing,
        has_lease: Callable[[], bool],
        streams: PeerStreams | None,
        health_monitor: HealthMonitor | None = None,
        cleaning: Cleaning | None = None,
        lacks_descriptors: Callable[[], bool],
        reserve: Reserve | None = None,
    ) -> None:
        """`cleaning` does the work of compaction; by default, that takes turns with other calls of `disk`.
        While it `lacks_descriptors`, the broker closes the files of idle logs.
        """
        self.broker_id = options.broker_id
        self._lacks_descriptors = lacks_descriptors
        self.reserve = reserve or Reserve(files, directory.path, 0, "", clock.now_ms)
        journal = Journal(files, directory, has_threads=group_commit.has_threads)
        self.syncer = Syncer(group_commit, journal, syncs, clock, metrics, failed=self._log_failed)
        self.has_lease, self.request_sync = has_lease, self.syncer.request
        self.health_monitor = health_monitor or HealthMonitor()
        self._options = options
        self._files = files
        self._directory = directory
        self._disk = disk
        self.cold_reads = ColdReads(disk, clock)
        self._clock = clock
        self._metrics = metrics
        self._streams = streams
        self.cleaner = self._make_cleaner(cleaning or BlockingCleaning(files, disk))
        self.background_writer = BackgroundWriter(disk, self.syncer, self._log_failed)
        self.wait_until_written = self.background_writer.written
        others = OtherBrokers(streams, self._peer_address)
        self._work = self._make_log_work(others)
        self._requests = Requests(metadata, self._me, self._state_of)
        resign = partial(self.give_up, leaves=False)
        self._stalls = DiskStalls(self.syncer, lambda: list(self), resign)
        self._full_disk = FullDisk(clock, resign, self._follow_again)
        self._repair = ReplicaRepair(
            options.broker_id,
            clock,
            work=self._work,
            requests=self._requests,
            me=self._me,
            state_of=self._state_of,
        )
        self._held: dict[Key, Partition] = {}
        # The partitions whose logs the controller wants to know, with their partition epochs.
        self._compared: dict[Partition, int] = {}
        self.segment_repairer, self.producer_state_fetcher = self._make_fetchers(others)
        self._upkeep, self.scrubber = self._make_upkeep(), self._make_scrubber()
        throttle = CatchUpThrottle(options.catch_up_bytes_per_second, clock, self._rate_of_move)
        self._followers = StreamsToFollowers(
            self._held.get, throttle, lambda: any(broker.rack for broker in self._image.brokers.values())
        )
        self.push = self._followers.push
        self.announce_high_watermark = self._followers.announce_high_watermark
        self._image: MetadataImage = EMPTY
        self._settings: dict[bytes, TopicSettings] = {}  # by topic id, as of this image
        self._leaders: dict[int, StreamToLeader] = {}  # one for each broker that was ever followed
        self._tasks: asyncio.TaskGroup | None = None
        self._stream_number = 0
        # At least as great as every session of a follower that has ended.
        self._sessions = 0
        # Each event is used once: it is set by the next change and then replaced.
        self._progress = asyncio.Event()
        self._broken: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def _make_cleaner(self, cleaning: Cleaning) -> Cleaner:
        name = self._options.incarnation.hex()
        failed = self._log_failed
        return Cleaner(
            self._files,
            cleaning,
            disk=self._disk,
            syncer=self.syncer,
            clock=self._clock,
            name=name,
            log_failed=failed,
            is_space_short=lambda: self.reserve.is_near,
        )

    def _make_log_work(self, others: OtherBrokers) -> LogWork:
        return LogWork(
            self._files,
            self._directory,
            self._disk,
            self.syncer,
            self._log_task_done,
            cleaner=self.cleaner,
            background_writer=self.background_writer,
            last_copies=LastCopies(
                self._files, self._directory.path, self._disk, others, self._sources_in_sync
            ),
            at_once=self._options.logs_at_once,
        )

    def _make_upkeep(self) -> Upkeep:
        return Upkeep(
            self._held,
            self._work,
            self._clock,
            KeyWindows(
                self._clock,
                self._options.idempotency_bytes_max,
                lambda partition: self.broker_id in self._isr_of(partition),
                self.producer_state_fetcher.request,
            ),
            corrupt=self.corrupt,
            log_failed=self._log_failed,
            place_again=self._place_again,
            is_in_sync=lambda partition: self.broker_id in self._isr_of(partition),
            recovering_epoch=self._recovering_epoch_of,
        )

    def _make_fetchers(self, others: OtherBrokers) -> tuple[SegmentRepairer, ProducerStateFetcher]:
        segment_repairer = SegmentRepairer(
            self._files,
            others,
            work=self._work,
            cleaner=self.cleaner,
            disk=self._disk,
            clock=self._clock,
            name=self._options.incarnation.hex(),
            sources=self._source_replicas,
            place_again=self._place_again,
        )
        return segment_repairer, ProducerStateFetcher(
            others, self._disk, self._clock, self._sources_of_producers
        )

    def _sources_of_producers(self, key: Key) -> list[int]:
        """Return all other replicas: one that is away may have the only copy."""
        if (found := self._state_of(key)) is None:
            return []
        state = found[1]
        others = (member for member in state.replicas if member != self._options.broker_id)
        return sorted(others, key=lambda member: (member != state.leader, member not in state.isr))

    def _make_scrubber(self) -> Scrubber:
        return Scrubber(
            self._options.scrub,
            self._files,
            self._disk,
            self.health_monitor,
            can_be_spared=lambda partition: bool(set(self._isr_of(partition)) - {self._options.broker_id}),
            damaged=self._handle_scrubbed_damage,
        )

    # --- look-up --------------------------------------------------------------------------------------

    def find(self, topic_id: bytes, number: int) -> Partition:
        """Return the partition, even if it is not led here. Raises InvalidRequest, UnknownTopic,
        UnknownPartition, NotLeader or BrokerNotReady.
        """
        partition = self._held.get((topic_id, number))
        if partition is not None:
            return partition
        topic = self._image.topics.get(topic_id)
        if topic is None:
            if len(topic_id) > ID_BYTES:
                raise InvalidRequest(reason=f"a topic id has {ID_BYTES} bytes, not {len(topic_id)}")
            raise UnknownTopic(topic=topic_id.hex())
        name = shown_name(topic)
        if not 0 <= number < len(topic.partitions):
            raise UnknownPartition(topic=name, partition=number, partitions=len(topic.partitions))
        if self._options.broker_id not in topic.partitions[number].replicas:
            leader = topic.partitions[number].leader
            raise NotLeader(topic=name, partition=number, leader=leader)
        raise BrokerNotReady(reason=f"{name}-{number} is opening")

    def __iter__(self) -> Iterator[Partition]:
        return iter(self._held.values())

    def __len__(self) -> int:
        return len(self._held)

    def _me(self) -> Member | None:
        """Return this start of the broker as it is registered in the metadata, or None."""
        broker = self._image.brokers.get(self._options.broker_id)
        if broker is None or broker.incarnation != self._options.incarnation:
            return None
        return Member(broker.broker_id, broker.epoch)

    def log_reports(self) -> tuple[LogReport, ...]:
        """Return the logs that the controller may have to compare with those of other brokers (rule 50)."""
        at_rest = (each for each in self._compared.items() if not self._work.is_due(each[0]))
        return tuple(filter(None, starmap(log_report, at_rest)))

    def unreached(self) -> tuple[int, ...]:
        """Return the running brokers to which this one cannot connect as a follower (rule 51)."""
        return tuple(
            at for at, link in self._leaders.items() if link.is_unreached and at in running(self._image)
        )

    def avoid(self, slow: frozenset[int], unhealthy: frozenset[int]) -> None:
        """Tell the leaders here which brokers have slow disks, and which cannot replace those (rule 54)."""
        if (slow, unhealthy) != (self._slow, self._unhealthy):
            self._slow = slow
            self._unhealthy = unhealthy
            for partition in [each for each in self if each.leader is not None]:
                if (found := self._state_of(partition.key)) is not None:
                    partition.committed(Committed.of(*found, self._image, slow, unhealthy))

    # --- lifecycle ------------------------------------------------------------------------------------

    async def recover(self) -> Recovered:
        """Open all logs on this disk. Must be called before this broker registers, and before `run`."""
        for name in await self._work.names():
            if (found := partition_of(name)) is None:
                continue
            (topic, number), topic_id = found
            self._new_partition((bytes.fromhex(topic_id), number), topic, TopicConfig())
        await self._work.open_all(list(self._held.values()), log_options_of(TopicConfig()))
        has_lost_journal = self.syncer.journal.has_lost
        if has_lost_journal:
            event(_log, logging.WARNING, "journal_damaged", directory=str(self._directory.path))
        return Recovered.of(self._held.values(), has_lost_journal=has_lost_journal)

    async def recover_missing_logs(
        self, latest: Callable[[], Awaitable[MetadataImage]]
    ) -> tuple[TruncationReport, ...]:
        """If the inventory was not complete, find missing logs by the metadata, before registering."""
        is_known = self._work.inventory.was_complete or self._directory.is_new
        seats = () if is_known else partitions_relying_on(await latest(), self._options.broker_id)
        missing = [
            self._new_partition(key, topic.name, topic.config)
            for key, topic in seats
            if key not in self._held
        ]
        await self._work.open_missing(missing, log_options_of(TopicConfig()))
        return Recovered.of(missing).cuts

    async def run(self) -> None:
        """Serve and replicate partitions until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            tasks.create_task(self._work.run(), name="log work")
            tasks.create_task(self._requests.run(), name="requests")
            tasks.create_task(self._tick(), name="ticks")
            tasks.create_task(chore(self._clock, lambda: self.cleaner.run(self._held.values)), name="cleaner")
            tasks.create_task(self.segment_repairer.run(), name="segment repairer")
            tasks.create_task(self.producer_state_fetcher.run(), name="producer state fetcher")
            tasks.create_task(self.cold_reads.run(), name="cold reads")
            first = int.from_bytes(self._options.incarnation)
            tasks.create_task(self.scrubber.run(self._held.values, first), name="scrubber")
            tasks.create_task(self._wait_until_broken(), name="metadata followed")
            for link in self._leaders.values():
                tasks.create_task(link.run(), name=f"stream to {link.leader}")

    async def _wait_until_broken(self) -> None:
        await asyncio.shield(self._broken)

    async def _tick(self) -> None:
        while True:
            await next_tick(TICK_SECONDS)
            self._stalls.tick()
            self._full_disk.tick()
            self._close_idle_files_if_needed()
            for partition in list(self._held.values()):
                partition.tick()

    def _close_idle_files_if_needed(self) -> None:
        if self._lacks_descriptors():
            for partition in self._held.values():
                if partition.log is not None:
                    partition.log.rest()

    async def serve_follower(self, stream: PeerStream) -> None:
        """Serve a stream of another broker that follows partitions led here, until it is closed."""
        await self._followers.serve(stream)

    async def serve_fetch(self, asked: ReplicaFetch) -> Coordinated:
        """Return batches or producer state to another replica that lacks them."""
        server = self.producer_state_fetcher if asked.wants_keys else self.segment_repairer
        return await server.serve_fetch(self._held.get((asked.topic_id, asked.partition)), asked)

    async def reached(self, version: int) -> None:
        """Wait until all partitions have applied this metadata version. The caller sets the time-out."""
        while self._image.version < version or not self._work.is_idle:
            await self._progress.wait()

    async def wait_for_topic(self, topic_id: bytes) -> None:
        """Wait until a topic exists, which may be never."""
        while topic_id not in self._image.topics:
            await self._progress.wait()

    async def wait_for_leader(self, key: Key) -> None:
        """Wait until a partition has a leader, or is gone. The caller sets the time-out."""
        while (found := self._state_of(key)) is not None and found[1].leader is None:
            await self._progress.wait()

    def _signal_progress(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()

    async def remove_orphans(self) -> None:
        """Delete logs of topics that are not in the metadata, including logs that could not be opened."""
        await self._work.remove_orphans(
            lambda key: key[0] not in self._image.topics and key not in self._held
        )

    # --- following the metadata -----------------------------------------------------------------------

    def follow(self, image: MetadataImage) -> None:
        """Apply a newer image. This does not raise: an error ends `run`."""
        try:
            self._follow_image(image)
        except Exception as error:  # raised in a callback: passed on to `run`, which has an owner
            if not self._broken.done():
                self._broken.set_exception(error)

    def _follow_image(self, image: MetadataImage) -> None:
        before = self._image
        assert image.version >= before.version, "metadata only goes forward"
        was_registered = self._me() is not None
        self._image = image
        self._settings = {}
        self._rate_of_each_move = None
        for leader, link in self._leaders.items():
            if leader in image.brokers and image.brokers[leader].epoch > before.version:
                link.leader_restarted()
        if self._me() is not None:
            if not was_registered:
                self._note_losses_reported()
            self._report_elections_in_doubt(before if was_registered else None)
            has_new_level = image.feature_level != before.feature_level
            self._follow_changes(before if was_registered and not has_new_level else EMPTY)
        self._signal_progress()

    def _report_elections_in_doubt(self, before: MetadataImage | None) -> None:
        for topic, number in elections_in_doubt(before, self._image, self.broker_id):
            name = TopicPartition(shown_name(topic), number)
            self.health_monitor.report_election_in_doubt(name, topic.partitions[number].recovering_epoch)

    def _follow_changes(self, before: MetadataImage) -> None:
        """Assign the roles that may have changed since an image, and drop the replicas that are gone."""
        image = self._image
        me = self._options.broker_id
        has_other_brokers = image.brokers is not before.brokers
        shared = self._shared_with_changed_brokers(before) if has_other_brokers else {}
        may_lose_replicas = has_other_brokers
        for topic_id in image.topics if has_other_brokers else changed_topics(before, image):
            if (topic := image.topics.get(topic_id)) is None:
                may_lose_replicas = True
                continue
            numbers = shared.get(topic_id, set())
            for number, state in topic.changed_since(before.topics.get(topic_id)):
                if me in state.replicas:
                    numbers.add(number)
                elif (topic_id, number) in self._held:
                    may_lose_replicas = True
            for number in sorted(numbers):
                self._assign_role((topic_id, number), topic, topic.partitions[number])
        if may_lose_replicas:
            for key in [key for key in self._held if not self._is_assigned_here(key)]:
                self._drop_partition(self._held[key])

    def _shared_with_changed_brokers(self, before: MetadataImage) -> dict[bytes, set[int]]:
        """Return the numbers of the partitions here that have a replica on a broker that has changed."""
        brokers = self._image.brokers
        changed = {at for at in (*brokers, *before.brokers) if brokers.get(at) is not before.brokers.get(at)}
        shared: dict[bytes, set[int]] = {}
        for key in self._held:
            if (found := self._state_of(key)) is not None and not changed.isdisjoint(found[1].replicas):
                shared.setdefault(key[0], set()).add(key[1])
        return shared

    def _note_losses_reported(self) -> None:
        """Note that the registration has reported the records that recovery removed."""
        for partition in self._held.values():
            if partition.log is not None and partition.log.recovery.may_have_lost:
                self._note_loss_reported(partition, partition.log)

    def _note_loss_reported(self, partition: Partition, log: Log, *, is_copied: bool = False) -> None:
        log.options = replace(log.options, postpones_files=self._image.feature_level >= COMPARISON_LEVEL)
        try:
            log.note_loss_reported(is_copied=is_copied)
        except MillpondError as error:  # reported again at the next start, which does no harm
            event(_log, logging.WARNING, "no_checkpoint", log=str(partition.name), error=str(error))

    def _is_assigned_here(self, key: Key) -> bool:
        state = self._state_of(key)
        return state is not None and self._options.broker_id in state[1].replicas

    def _state_of(self, key: Key) -> tuple[TopicImage, PartitionImage] | None:
        topic = self._image.topics.get(key[0])
        if topic is None or key[1] >= len(topic.partitions):
            return None
        return topic, topic.partitions[key[1]]

    def predates_doubt(self, partition: Partition, leader_epoch: int) -> bool:
        """Whether a partition has had an election in doubt after this leader epoch (rule 5)."""
        return predates_doubt(leader_epoch, self._recovering_epoch_of(partition))

    def _isr_of(self, partition: Partition) -> tuple[int, ...]:
        found = self._state_of(partition.key)
        return () if found is None else found[1].isr

    def _source_replicas(self, key: Key) -> list[int]:
        """Return the other replicas that can be asked for batches, those in sync first. A broker of an older
        version would end the stream.
        """
        if (found := self._state_of(key)) is None:
            return []
        state = found[1]
        brokers = self._image.brokers
        others = [brokers[at] for at in state.replicas if at != self._options.broker_id and at in brokers]
        able = [at.broker_id for at in others if at.feature_level >= REPLICA_FETCH_LEVEL and not at.is_lost]
        return sorted(able, key=lambda member: member not in state.isr)

    def _sources_in_sync(self, key: Key) -> list[int]:
        """Return those of `_source_replicas` that are in sync, the leader first."""
        if (found := self._state_of(key)) is None:
            return []
        state = found[1]
        in_sync = [member for member in self._source_replicas(key) if member in state.isr]
        return sorted(in_sync, key=lambda member: member != state.leader)

    def _recovering_epoch_of(self, partition: Partition) -> int | None:
        """Return the epoch before which records may exist only here (rule 5); None if there is no doubt."""
        if (found := self._state_of(partition.key)) is not None:
            return found[1].recovering_epoch
        # No topic loses a partition, unless the metadata were restored from an older copy.
        return EPOCH_MAX if partition.topic_id in self._image.topics else None

    def _assign_role(self, key: Key, topic: TopicImage, state: PartitionImage) -> None:
        """Assign the role from the metadata to a replica on this broker. While an operation on its log is
        running, the replica can only keep its role; `_log_task_done` calls this again.
        """
        me = self._options.broker_id
        partition = self._held.get(key)
        if me not in state.replicas:
            return
        if partition is None:
            partition = self._new_partition(key, shown_name(topic), topic.config)
        partition.configure(self._settings_of(topic))
        partition.floor = max(partition.floor, dict(state.floors).get(me, 0))
        is_wanted = are_logs_wanted(state, topic.min_insync_of(len(state.replicas)))
        if is_wanted and self._image.feature_level >= COMPARISON_LEVEL:
            self._compared[partition] = state.partition_epoch
        else:
            self._compared.pop(partition, None)
        if self._work.is_due(partition):
            if not self._follows_same_epoch(partition, state):
                self._stand_by(partition, state)
            return
        if partition.log is None:
            self._work.ask(partition, Open(log_options_of(topic.config, topic.name)))
        elif partition.damage.corrupt_in is not None:
            self._stand_by(partition, state)
            self._repair.start_over(partition, partition.log, state)
        elif self._is_being_repaired(partition, partition.log, state):
            self._stand_by(partition, state)
            self._repair.give_up_if_corrupt(partition, state)
        elif self._repair.handle_unreported_loss(partition, state):
            self._stand_by(partition, state)
        elif state.leader == me:
            self._lead(partition, partition.log, topic, state)
        elif state.leader is not None and not self._full_disk.is_out(partition):
            self._follow(partition, partition.log, state)
        else:
            self._stand_by(partition, state)
            self._repair.give_up_if_corrupt(partition, state)
            self._repair.lead_again_if_repaired(
                partition, partition.log, state, is_compared=partition in self._compared
            )

    def _settings_of(self, topic: TopicImage) -> TopicSettings:
        """Return what a topic's partitions share. Deriving that takes longer than most changes of a role."""
        settings = self._settings.get(topic.topic_id)
        if settings is None:
            feature_level = self._image.feature_level
            settings = TopicSettings.of(topic, self._options.limits, feature_level, self.reserve.size_bytes)
            self._settings[topic.topic_id] = settings
        return settings

    def _is_being_repaired(self, partition: Partition, log: Log, state: PartitionImage) -> bool:
        me = self._options.broker_id
        if log.corruption is None or log.failure is not None:
            return False
        if set(state.replicas) == {me}:
            if not self.segment_repairer.may_give_up(partition):
                return False
            if partition.leader is not None:
                self.give_up(partition, leaves=False)  # it leads again in the next epoch (rule 12)
        return self.segment_repairer.takes(partition, log, can_copy=state.leader not in (None, me))

    def _follows_same_epoch(self, partition: Partition, state: PartitionImage) -> bool:
        following = partition.following
        return following is not None and following.leader_epoch == state.leader_epoch

    def _stand_by(self, partition: Partition, state: PartitionImage) -> None:
        if partition.state in (State.LEADING, State.FOLLOWING):
            name = partition.name
            partition.stand_by(NotLeader(topic=name.topic, partition=name.partition, leader=state.leader))

    def _lead(self, partition: Partition, log: Log, topic: TopicImage, state: PartitionImage) -> None:
        committed = Committed.of(topic, state, self._image, self._slow, self._unhealthy)
        if partition.leader is not None and partition.last_epoch == state.leader_epoch:
            partition.committed(committed)
            return
        if partition.last_epoch >= state.leader_epoch:
            return  # the log failed in this epoch, and the replica has resigned (rule 12)
        if self._repair.give_up_if_corrupt(partition, state):
            self._stand_by(partition, state)
            return
        if log.failure is not None:
            self._stand_by(partition, state)
            self._repair_log(partition)
            return
        self._stand_by(partition, state)
        if self._repair.skip_missing_records(partition, log, state):
            return
        if log.durable_end < log.log_start:
            partition.fail(CorruptBatch(reason="no record after the log start is intact", offset=None))
            return
        me = self._me()
        assert me is not None, "only a registered broker leads"
        term = LeaderTerm(
            topic=partition.name.topic,
            partition=partition.name.partition,
            broker_id=me.broker_id,
            broker_epoch=me.broker_epoch,
            leader_epoch=state.leader_epoch,
            waits_for_sync=partition.options.waits_for_sync,
            committed=committed,
        )
        partition.lead(log, term)

    def _follow(self, partition: Partition, log: Log, state: PartitionImage) -> None:
        me = self._me()
        assert me is not None, "only a registered broker follows"
        assert state.leader is not None, "there is a leader to follow"
        floor = dict(state.floors).get(me.broker_id, 0)
        is_member = me.broker_id in state.isr or me.broker_id in state.elr
        if partition.following is not None and partition.following.leader_epoch == state.leader_epoch:
            partition.following.saw(state.partition_epoch, floor, is_member=is_member)
            partition.following.check_leader(is_eligible=me.broker_id in state.elr)
            if log.corruption is not None and not self._work.is_due(partition):
                partition.following.log_corrupt()
            return
        name = partition.name
        error = NotLeader(topic=name.topic, partition=name.partition, leader=state.leader)
        self._stand_by(partition, state)
        if partition.damage.missing is not None:  # the loss was reported, and the leader has the records
            partition.damage.missing = None
            self._note_loss_reported(partition, log, is_copied=True)
        if log.failure is not None:
            self._repair_log(partition)
            return
        known_in_epoch = known_in(partition, log)
        machine = Follower(
            me,
            state.leader_epoch,
            log.position(),
            max(log.log_start, partition.known_high_watermark),
            waits_for_sync=partition.options.waits_for_sync,
            partition_epoch=state.partition_epoch,
            may_cut_committed=predates_doubt(known_in_epoch, state.recovering_epoch),
            last_session=self._sessions,
        )
        link = self._stream_to_leader(state.leader)
        callbacks = FollowerCallbacks(
            request_sync=partial(self.syncer.request, partition),
            request_writes=partial(self.background_writer.request, partition, is_awaited=True),
            truncate=lambda offset, sets_aside: self._work.ask(partition, Truncate(offset, sets_aside)),
            clear=lambda offset, sets_aside: self._work.ask(partition, Clear(offset, sets_aside)),
            cannot_write=partial(self.cannot_write, partition),
            leave_isr=partial(self._requests.give_up, partition, leaves=True),
            on_served=lambda log, answer: self.producer_state_fetcher.served(partition, log, answer),
            push_again=partial(link.push_again, partition.key),
            on_end=partial(self._unfollow, link, partition),
        )
        following = Following(partition, machine, callbacks, known_in=known_in_epoch)
        partition.follow(following, error)
        self._stalls.withdraw_if_stalled(partition)
        if log.corruption is not None:
            following.log_corrupt()
        link.add(partition.key, following)

    def _unfollow(self, link: StreamToLeader, partition: Partition) -> None:
        following = link.remove(partition.key)
        if following is not None:
            self._sessions = max(self._sessions, following.session)

    def _stream_to_leader(self, leader: int) -> StreamToLeader:
        link = self._leaders.get(leader)
        if link is None:
            assert self._streams is not None, "a broker that runs alone follows no other"
            link = self._leaders[leader] = StreamToLeader(
                leader,
                self._streams,
                address=lambda: self._peer_address(leader),
                me=self._me,
                next_number=self._next_stream_number,
            )
            if self._tasks is not None:
                self._tasks.create_task(link.run(), name=f"stream to {leader}")
        return link

    def _peer_address(self, broker_id: int) -> str | None:
        broker = self._image.brokers.get(broker_id)
        return None if broker is None else broker.peer_address

    def _next_stream_number(self) -> int:
        self._stream_number += 1
        return self._stream_number

    def _new_partition(self, key: Key, topic: str, config: TopicConfig) -> Partition:
        topic_id, number = key
        self._held[key] = partition = Partition(
            topic_id,
            TopicPartition(topic, number),
            PartitionOptions.of(config, self._options.limits, self._image.feature_level),
            clock=self._clock,
            metrics=self._metrics,
            cold_reads=self.cold_reads,
            host=self,
        )
        return partition

    def _rate_of_move(self, key: Key, follower: int) -> int | None:
        balancing = self._image.balancing
        topic = self._image.topics.get(key[0])
        is_moved = topic is not None and follower in topic.partitions[key[1]].adding
        if not (is_moved and balancing.guards_moves):
            return None
        if self._rate_of_each_move is None:
            self._rate_of_each_move = rate_of_each_move(self._image)
        return self._rate_of_each_move

    def _drop_partition(self, partition: Partition) -> None:
        if partition.state is not State.CLOSED:
            name = partition.name
            found = self._state_of(partition.key)
            error: MillpondError = UnknownTopic(topic=name.topic)
            if found is not None and found[1].leader is None:
                # The next election may be in doubt, and this log the best that is left (rule 5).
                self._stand_by(partition, found[1])
                return
            if found is not None:
                error = NotLeader(topic=name.topic, partition=name.partition, leader=found[1].leader)
            partition.close(error)
            self._requests.forget(partition)
            self._work.ask(partition, Delete(self._recovering_epoch_of(partition)))

    # --- called by partitions -------------------------------------------------------------------------

    def alter(self, partition: Partition, wanted: WantedIsr) -> None:
        """Ask the controller for a change of the ISR."""
        self._requests.alter(partition, wanted)

    def give_up(self, partition: Partition, *, leaves: bool) -> None:
        """Give up the leadership; with `leaves`, also the membership in the ISR and the ELR."""
        self._requests.give_up(partition, leaves=leaves)

    def corrupt(self, partition: Partition) -> bool:
        """Handle damage that the leader has found in its log. Return whether it resigns."""
        found = self._state_of(partition.key)
        if found is None:
            return False
        repair = self._repair
        state = found[1]
        return repair.give_up_if_corrupt(partition, state) or repair.resign_if_files_missing(partition, state)

    def cannot_write(self, partition: Partition) -> None:
        """Suspend a replica that lacks disk space or descriptors, if enough other replicas are in sync."""
        found = self._state_of(partition.key)
        if found is not None and self.broker_id in found[1].isr:
            self._full_disk.suspend_replica(partition, *found)

    def check_space(self, partition: Partition, size_bytes: int, need: Need) -> None:
        """Raise StorageFull if the disk has no room for such a write. Other replicas may have some."""
        try:
            self.reserve.check(size_bytes, need)
        except StorageFull:
            if self._full_disk.should_offer(partition, is_urgent=self.reserve.is_nearly_used):
                # Not now: the caller may be in the middle of a change of this partition.
                asyncio.get_running_loop().call_soon(self._offer_leadership, partition)
            raise

    def _offer_leadership(self, partition: Partition) -> None:
        if partition.state is State.LEADING:
            self.cannot_write(partition)

    def _follow_again(self, partition: Partition) -> None:
        if self._held.get(partition.key) is partition and partition.state is not State.CLOSED:
            if partition.following is not None:
                partition.following.resume()
                self._stalls.withdraw_if_stalled(partition)
            self._place_again(partition.key)

    def _handle_scrubbed_damage(self, partition: Partition) -> None:
        """Handle a log in which the scrubber has found damage."""
        if partition.log is not None and partition.log.failure is not None:
            self._log_failed(partition)
        else:
            self._place_again(partition.key)

    # --- logs -----------------------------------------------------------------------------------------

    def _log_task_done(self, partition: Partition, work: Work) -> None:
        """An operation on a log has ended: continue with the current state of the log."""
        log = partition.log
        if isinstance(work, Delete):
            if self._held.get(partition.key) is partition:
                del self._held[partition.key]
            self._compared.pop(partition, None)
        elif log is not None and log.failure is None and partition.state is not State.CLOSED:
            if isinstance(work, Open | ReplaceSegment) and self._me() is not None:
                partition.damage.has_lost |= (
                    log.recovery.may_have_lost or partition.damage.missing is not None
                )
            partition.damage.corrupt_in = None
            if partition.following is not None:
                partition.following.log_ready()
            else:
                partition.opened(log)
        found = self._state_of(partition.key)
        has_failed = log is not None and log.failure is not None
        is_only = found is not None and set(found[1].replicas) == {self._options.broker_id}
        is_beyond_repair = partition.damage.is_gone and not is_only
        if has_failed and found and (is_beyond_repair or isinstance(partition.error, CorruptBatch)):
            partition.damage.corrupt_in = found[1].partition_epoch
        if isinstance(work, Delete) or (
            log is not None and (log.failure is None or partition.damage.corrupt_in is not None)
        ):
            self._place_again(partition.key)
        elif has_failed and partition.damage.is_gone:
            self._repair.reopen(partition)
        elif log is None and found is not None:
            self._repair.gives_up(partition, found[1])  # the log could not be opened
        self._close_idle_files_if_needed()
        self._signal_progress()

    def _place_again(self, key: Key) -> None:
        if self._me() is not None and (state := self._state_of(key)) is not None:
            self._assign_role(key, *state)

    def _repair_log(self, partition: Partition) -> None:
        if partition.damage.corrupt_in is None:
            self._repair.reopen(partition)
        else:
            self._place_again(partition.key)

    def _log_failed(self, partition: Partition) -> None:
        log = partition.log
        if log is None or log.failure is None or partition.state is State.CLOSED:
            return
        failure = log.failure
        event(_log, logging.ERROR, "log_failed", log=str(log.directory), error=str(failure))
        if partition.state is State.LEADING:
            partition.fail(StorageFailed(path=failure.path, reason=failure.reason, outcome=failure.outcome))
        if partition.following is not None:
            partition.following.log_failed()
        if partition.options.waits_for_sync and self._repair.has_led_in_this_epoch(partition):
            self.give_up(partition, leaves=False)  # the log may be truncated only in a later epoch (rule 12)
        else:
            self._repair_log(partition)

    async def upkeep(self, is_needed: IsNeeded) -> None:
        """Apply retention, write checkpoints and retry failed logs, with turns for other tasks in between."""
        await self._upkeep.run(is_needed)

    @property
    def set_aside(self) -> tuple[Path, ...]:
        """The files with records that replicas had to remove (rule 5)."""
        return self._work.last_copies.paths

    def end_waits(self) -> None:
        """Stop leading partitions that need other brokers' acknowledgements, since none is left; waiting
        batches get an unknown outcome (rule 8).
        """
        for partition in self._held.values():
            if partition.leader is not None and len(partition.leader.in_sync.maximal) > 1:
                partition.stand_by(BrokerNotReady(reason="the broker is stopping"))

    async def close(self, broker_epoch: int) -> None:
        """Close all logs, durable and marked as complete under the epoch. `run` must have ended."""
        self._followers.close()
        stopping = BrokerNotReady(reason="the broker is stopping")
        deleted = {partition for partition in self._held.values() if partition.state is State.CLOSED}
        for partition in self._held.values():
            if partition not in deleted:
                if partition.log is not None:
                    partition.log.note_high_watermark(partition.high_watermark)
                partition.close(stopping)
        # Logs of deleted topics are left as they are; the next start continues the deletion.
        await self._work.close_all(
            {part: None if part in deleted else broker_epoch for part in self._held.values()}
        )
        self._held.clear()
