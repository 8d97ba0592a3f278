"""One broker: builds and starts its parts, serves streams and requests, and stops without losing a response.

A broker that is starting or stopping refuses all requests with BrokerNotReady, which clients retry. Every
start registers the broker in the metadata with a new broker epoch (rule 12). When the broker stops, every log
is closed under that epoch.

`app` makes and runs the `Broker`. The gRPC services in `rpc` reach all parts through it.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Protocol, TypeVar

from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond_broker.access.admin_token import AdminToken
from millpond_broker.access.authorizer import AccessControl
from millpond_broker.access.client_certificates import ClientCertificates
from millpond_broker.access.context import current
from millpond_broker.access.credentials import Credentials
from millpond_broker.access.expiring_tokens import log_expiring_tokens
from millpond_broker.access.identity import Identity
from millpond_broker.access.issuers import KeyFetcher
from millpond_broker.access.quotas import LocalResources, Quotas
from millpond_broker.cluster.controller import Controller, ControllerHost
from millpond_broker.cluster.duplicates import Duplicates
from millpond_broker.cluster.event_recorder import EventRecorder
from millpond_broker.cluster.feature_level import (
    check_directory_allows_hold,
    has_older_data,
    peer_level_min,
    record_before_append,
    record_rises,
)
from millpond_broker.cluster.heartbeats import Heartbeats, Lease
from millpond_broker.cluster.image_digest import Digests
from millpond_broker.cluster.membership import Membership
from millpond_broker.cluster.peer_requests import AnswerBootstrap, PeerRequests, VoterRole
from millpond_broker.cluster.readiness import features_enabled
from millpond_broker.cluster.slow_disks import SlowDisks
from millpond_broker.cluster.starts import Starts
from millpond_broker.cluster.tunnel_ends import TunnelEnds
from millpond_broker.core.cluster.early_warnings import (
    Use,
    expiring_tokens,
    near_limits,
    near_stream_limit,
    unreached_issuers,
    uses_of_access,
)
from millpond_broker.core.cluster.events import Decisions, EventBuffer
from millpond_broker.core.cluster.health_problems import HealthProblemKind, first_names
from millpond_broker.core.cluster.planner import PlanOptions
from millpond_broker.core.cluster.room import LogSize, Room, room_of
from millpond_broker.core.metadata.apply import EMPTY, MetadataImage
from millpond_broker.core.metadata.commands import Command, RegisterBroker
from millpond_broker.core.metadata.incarnations import new_incarnation, start_number
from millpond_broker.core.metadata.key_writers import split_topics
from millpond_broker.core.metadata.topic_changes import tally
from millpond_broker.erasures.eraser import Eraser
from millpond_broker.erasures.preparing import Preparing
from millpond_broker.features import Features
from millpond_broker.groups.coordinator import Groups
from millpond_broker.groups.member_stream import MemberStream
from millpond_broker.jobs.service import JobOwners
from millpond_broker.keys.stream import KeySession
from millpond_broker.metadata.feed import Feed
from millpond_broker.metadata.log import MetadataLog
from millpond_broker.metadata.observer_feed import Subscriptions
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.metadata.single_voter import SoloMetadataLog
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import BrokerMetrics, Gauge
from millpond_broker.options import BrokerOptions as BrokerOptions  # noqa: PLC0414 - a name of this module, too
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.peers.port import Peer, PeerStreams, Purpose
from millpond_broker.queues.early_trims import EarlyTrims
from millpond_broker.queues.service import WorkQueues
from millpond_broker.queues.worker_stream import WorkSession
from millpond_broker.replication.cleaner import Cleaning
from millpond_broker.replication.confirming import Confirmations
from millpond_broker.replication.health_monitor import POLL_SECONDS, HealthMonitor
from millpond_broker.replication.lag import Counter, preload_for_lag
from millpond_broker.replication.partition import Bounds, Partition
from millpond_broker.replication.replica_manager import ReplicaManager, ReplicaManagerOptions
from millpond_broker.schedules.coordinator import Schedules
from millpond_broker.schemas.record_checks import RecordChecks
from millpond_broker.schemas.registry import SchemaRegistry
from millpond_broker.serving import gauges
from millpond_broker.serving.activity import Activity
from millpond_broker.serving.admin_topics import Topics
from millpond_broker.serving.admin_voters import Voters
from millpond_broker.serving.bulk_queue import BulkQueue
from millpond_broker.serving.clients import Clients
from millpond_broker.serving.fetch import FetchSession
from millpond_broker.serving.fetch_memory import FetchMemory
from millpond_broker.serving.key_writers import KeyWriters
from millpond_broker.serving.new_work import check_space
from millpond_broker.serving.produce import ProduceSession
from millpond_broker.serving.produce_admission import Batch
from millpond_broker.serving.produce_backlog import Backlog
from millpond_broker.serving.producer_ids import ProducerIds
from millpond_broker.standby.roles import Roles
from millpond_broker.standby.staging import Staging
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import Files
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.reserve import Reserve
from millpond_broker.storage.space import WatchedFiles
from millpond_broker.storage.sync_pool import SyncPool
from millpond_broker.storage.uptime import read_uptime, write_uptime
from millpond_broker.system import Blocking, Clock, ClusterClock, chore, until_stopped
from millpond_broker.ticks import next_tick
from millpond_broker.transactions.coordinator import Transactions

T = TypeVar("T")
_log: Final = logging.getLogger(__name__)

OpenMetadata = Callable[[DataDirectory], Awaitable[MetadataLog]]
"""Opens the metadata log in a data directory.

The function does not get the incarnation of this start, because that is the name under which `Metadata`
numbers its proposals. If the log numbered its own proposals under the same name, they would be mixed up.
"""

STORE_UPTIME_SECONDS: Final = 3600.0
"""How often the uptime is stored. A crash loses at most this much of it."""
ROLE: Final = "broker"
"""The role under which a broker opens its data directory."""
LOGS_AT_ONCE: Final = 16
"""How many logs are opened, truncated or closed concurrently. Most of that time is spent on syncs, which a
disk does in parallel. The logs of a new app's topics can all be opened at once.
"""
REGAIN_SECONDS_MAX: Final = 5.0
"""How long a broker with a new disk waits to become a voter again before it reports itself ready. A rolling
restart should not go on with one voter less, but clients must not wait for long.
"""


class Phase(enum.Enum):
    """The lifecycle phase of a broker."""

    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"


class Stream(Protocol):
    """A stream that the broker ends when it stops."""

    def fail(self, error: MillpondError) -> None:
        """End the stream with this error, after everything that is in progress was answered."""


S = TypeVar("S", bound=Stream)


class Broker:
    """Builds and runs a broker's components, and gives the gRPC services access to them. Must be created on
    the event loop on which it runs; `run` can be called once.
    """

    def __init__(
        self,
        options: BrokerOptions,
        files: Files,
        *,
        syncs: Blocking,
        disk: Blocking,
        clock: Clock,
        metrics: BrokerMetrics,
        new_id: Callable[[], bytes],
        streams: PeerStreams | None = None,
        open_metadata: OpenMetadata | None = None,
        answer_bootstrap: AnswerBootstrap | None = None,
        voter_role: VoterRole | None = None,
        logs: Blocking | None = None,
        cleaning: Cleaning | None = None,
        sync_threads: SyncPool | None = None,
        boot_id: str = "",
    ) -> None:
        """`syncs`, `disk` and `logs` run blocking calls: the syncs of logs, other work on files, and the
        opening, truncating and closing of logs. `logs` runs up to LOGS_AT_ONCE calls concurrently; without
        it, logs use `disk`.

        Without `streams`, the broker runs alone and cannot be reached by others. Without `open_metadata`, it
        is the only voter. `answer_bootstrap` answers other brokers that ask how the cluster was created, and
        `voter_role` lets this broker become a voter or resign.

        `cleaning` does the work of compaction; without it, `logs` does. `boot_id` changes when the machine
        restarts.
        """
        self._clock = clock = ClusterClock(clock, is_alone=streams is None)
        self.options = options
        self.peer_address = options.peer_address
        self.phase = Phase.STARTING
        self.metrics = metrics
        self._files = files if isinstance(files, WatchedFiles) else WatchedFiles(files)
        self._reserve = Reserve(
            files, options.data_dir, options.reserve_bytes, f"on broker {options.broker_id}", clock.now_ms
        )
        self.health_monitor = HealthMonitor()
        self.tunnel_ends: Final = TunnelEnds()
        self.identity: Final = Identity(self, clock, is_required=options.security_required)
        self.client_certificates: Final = ClientCertificates(clock)
        self._admin_token = _admin_token(options, clock)
        self._clients = Clients()
        self.quotas: Final = Quotas(
            clock, LocalResources(lambda: self._partitions or (), lambda: self.groups().names())
        )
        self.access: Final = AccessControl(
            clock,
            self.quotas,
            is_required=options.security_required,
            administrators=options.administrators,
        )
        self._syncs = syncs
        self._sync_threads = sync_threads
        self._disk = disk
        self._logs = logs
        self._cleaning = cleaning
        self._new_id = new_id
        self._boot_id = boot_id
        self.start_number = 0
        """Tells this start from all others, for clients."""
        self._peers = streams
        self._open_metadata = open_metadata or self._open_single_voter_log
        self._answer_bootstrap = answer_bootstrap
        self._voter_role = voter_role
        self._streams: dict[Stream, str] = {}
        """The client ID of each stream, in the order in which they were opened, and are ended."""
        self._stream_ended = asyncio.Event()
        self._watching = 0
        """How many clients watch the metadata. Each watch counts as a stream against `streams_max`."""
        self._backlog = Backlog(options.produce, self._clock, self.metrics.process_load.note_wait)
        self._bulk_readers = BulkQueue(self.metrics.process_load.note_wait)
        self.fetch_memory = FetchMemory(options.fetch.bytes_max)
        # The fields below are None until `run` sets them.
        self._partitions: ReplicaManager | None = None
        self._confirmations: Confirmations | None = None
        self._metadata: Metadata | None = None
        self._feed: Feed | None = None
        self._events: EventRecorder | None = None
        self._topics: Topics | None = None
        self._features: Features | None = None
        self._controller: Controller | None = None
        self._heartbeats: Heartbeats | None = None
        self._voters: Voters | None = None
        self._credentials: Credentials | None = None
        self._producer_ids: ProducerIds | None = None

    # --- lifecycle ------------------------------------------------------------------------------------

    async def run(self, address: str, ready: Callable[[], None], stopping: asyncio.Event) -> None:
        """Start, call `ready`, serve clients at `address` until `stopping` is set, and stop.

        Raises the errors that keep the broker from starting: InvalidConfig, DirectoryInUse,
        NotADataDirectory, UnsupportedFormat, StorageFailed, StorageFull; BrokerNotReady or OperationTimeout
        if its metadata cannot be changed. Any other exception is a bug; the data directory is then left as
        after a crash.
        """
        directory = await self._disk.run(self._open_directory)
        try:
            check_directory_allows_hold(self.options.feature_level_hold, directory)
            await self._run_in_directory(directory, address, ready, stopping)
        finally:
            directory.close()

    def _open_directory(self) -> DataDirectory:
        path = self.options.data_dir
        directory = DataDirectory.open(self._files, path, role=ROLE, new_id=self._new_id().hex())
        self._clock.uptime.restore(read_uptime(self._files, path))
        return directory

    async def _run_in_directory(
        self, directory: DataDirectory, address: str, ready: Callable[[], None], stopping: asyncio.Event
    ) -> None:
        """Open the port for other brokers and the metadata log, run the broker on them, and close both."""
        options = self.options
        streams = self._peers
        incarnation = new_incarnation(self._boot_id, self._new_id())
        self.start_number = start_number(incarnation)
        me = Peer(options.broker_id, directory.directory_id, incarnation, b"", peer_level_min(directory))
        peer_requests = PeerRequests(me, self._answer_bootstrap, self._voter_role, self.tunnel_ends)
        self.peer_address = options.peer_address
        if streams is not None:
            streams.serve(Purpose.CONTROL, peer_requests.serve)
            self.peer_address = await streams.start(peer_requests.me, peer_requests.admit)
        try:
            log = await until_stopped(stopping, self._open_metadata(directory))
            if log is None:
                # The broker was stopped while it waited for its metadata log.
                return
            group_commit = GroupCommit(self._files, directory.partitions, threads=self._sync_threads)
            self._metadata = metadata = Metadata(log, options.broker_id, incarnation, streams)
            metadata.subscribe(self.access.follow)
            try:
                last_run = metadata.image.brokers.get(options.broker_id)
                if last_run is not None and options.check_last_address is not None:
                    options.check_last_address(last_run.address)
                parts = self._make_parts(directory, group_commit, metadata, incarnation, peer_requests)
                registration = RegisterBroker(
                    broker_id=options.broker_id,
                    incarnation=incarnation,
                    directory_id=directory.directory_id,
                    address=address,
                    peer_address=self.peer_address,
                    rack=options.rack,
                    version=options.version,
                    feature_level=options.feature_level_max,
                )
                await self._join_and_serve(parts, registration, ready, stopping)
            finally:
                self.phase = Phase.STOPPING
                peer_requests.leave()
                await metadata.close()
                group_commit.close()
                await log.close()
        finally:
            self.phase = Phase.STOPPING
            if streams is not None:
                await streams.close()

    async def _join_and_serve(
        self, parts: _Parts, registration: RegisterBroker, ready: Callable[[], None], stopping: asyncio.Event
    ) -> None:
        """Recover the logs, join the cluster, serve until stopped, and close the logs."""
        partitions = parts.partitions
        member = parts.membership
        recovered = await partitions.recover()  # before any other broker learns of this one
        registration = replace(registration, previous_epoch=recovered.previous_epoch, cuts=recovered.cuts)
        async with asyncio.TaskGroup() as tasks:
            owned = [
                tasks.create_task(partitions.syncer.run(), name="syncs"),
                tasks.create_task(partitions.run(), name="partitions"),
                tasks.create_task(parts.controller.run(), name="controller"),
                tasks.create_task(parts.features.run(), name="features"),
                tasks.create_task(member.heartbeats.run(), name="heartbeats"),
                tasks.create_task(
                    chore(self._clock, lambda: self._maintain_logs(parts)), name="log maintenance"
                ),
                tasks.create_task(self._check_health(partitions), name="health checks"),
                tasks.create_task(parts.disks.run(), name="slow disks"),
                tasks.create_task(parts.duplicates.run(), name="duplicates"),
                tasks.create_task(member.metadata.log.failed(), name="metadata"),
                tasks.create_task(
                    record_rises(self._files, parts.directory, member.metadata, self._disk),
                    name="feature level",
                ),
                tasks.create_task(
                    log_expiring_tokens(member.metadata, self._clock, parts.controller), name="tokens"
                ),
                tasks.create_task(
                    KeyFetcher(member.metadata, self._clock, parts.controller).run(), name="issuers"
                ),
            ]
            await until_stopped(stopping, member.join(registration, self.options.feature_level_hold))
            assert self._voters is not None, "it is made with the other parts"
            if not stopping.is_set():
                owned.append(tasks.create_task(member.keep_addresses(registration), name="addresses"))
                owned.append(tasks.create_task(self._voters.regain(), name="vote"))
                if (me := member.registered()) is not None and me.regains_vote:
                    # The last task is the one that regains the vote.
                    await asyncio.wait(owned[-1:], timeout=REGAIN_SECONDS_MAX)
                await until_stopped(stopping, features_enabled(member.metadata, registration.feature_level))
                self.phase = Phase.RUNNING
                member.heartbeats.readiness.joined()
                owned += await self._admin_token.provide(tasks, member.metadata, stopping)
                if not stopping.is_set():
                    ready()
                await stopping.wait()
                parts.disks.is_stopping = True
                self.health_monitor.is_stopping = True
                if not await member.leave(self.options.stop_seconds_max):
                    # This is the last running broker, so no follower will acknowledge the waiting batches.
                    partitions.end_waits()
            await self._drain()
            await self._store_uptime()
            # The broker stops answering its peers before its heartbeats end, because the controller probes a
            # broker whose heartbeat stream closes.
            parts.peer_requests.leave()
            for task in owned:
                task.cancel()
        registered = member.registered()
        parts.end_following()
        await partitions.close(recovered.previous_epoch if registered is None else registered.epoch)

    def _make_parts(
        self,
        directory: DataDirectory,
        group_commit: GroupCommit,
        metadata: Metadata,
        incarnation: bytes,
        peer_requests: PeerRequests,
    ) -> _Parts:
        """Build and connect the parts that need the metadata. This starts no task."""
        options = self.options
        streams = self._peers
        clock = self._clock
        broker_id = options.broker_id
        is_alone = streams is None
        lease = Lease(clock, is_alone=is_alone)
        digests = Digests(clock)
        host = ControllerHost(
            metadata=metadata,
            broker_id=broker_id,
            incarnation=incarnation,
            clock=clock,
            streams=streams,
            plan=PlanOptions(lifts=has_older_data(directory)),
            feature_level_max=options.feature_level_max,
        )
        controller = Controller(host, digests)
        partitions = self._make_replicas(directory, group_commit, metadata, incarnation, lease)
        logs = partitions.log_reports
        unreached = partitions.unreached
        disks = self._make_slow_disks(host, partitions, directory)
        heartbeats = Heartbeats(
            host,
            controller.beat,
            lease=lease,
            digests=digests,
            logs=logs,
            unreached=unreached,
            disks=disks,
            room=self._room,
        )
        peer_requests.follow(metadata, controller, partitions)
        if streams is not None:
            streams.serve(Purpose.REPLICATION, partitions.serve_follower)
            subscriptions = Subscriptions(metadata, options.broker_id, directory.directory_id)
            streams.serve(Purpose.SUBSCRIPTION, subscriptions.serve)
        decisions = Decisions(controller.why_fenced, partitions.why_left_isr)
        self._events = EventRecorder(metadata, broker_id, incarnation, clock, decisions)
        metadata.subscribe(self._events.follow)
        peer_requests.duplicates = duplicates = Duplicates(metadata, clock, self.health_monitor, self._events)
        feed = Feed(metadata.image)
        metadata.subscribe(feed.publish)
        end_following = metadata.subscribe(partitions.follow)
        self._partitions = partitions
        self._feed = feed
        self._confirmations = Confirmations(partitions, metadata)
        self._controller = controller
        self._heartbeats = heartbeats
        self._topics = Topics(
            metadata,
            partitions,
            feed,
            new_id=self._new_id,
            record_bytes_max=options.limits.record_bytes_max,
            partitions_max=options.partitions_max,
            replicas_max=self._files.logs_max,
        )
        self._producer_ids = ProducerIds(metadata, options.broker_id)
        self._voters = Voters(metadata, options.broker_id, streams, self._voter_role)
        starts = Starts(self._files, directory, self._disk, incarnation)
        member = Membership(
            metadata, partitions, heartbeats, broker_id, incarnation, is_alone, streams, starts
        )
        self._credentials = Credentials(metadata, clock)
        self._features = features = self._make_features(metadata, partitions)
        peer_requests.serve_features(features.answer)
        return _Parts(
            partitions,
            controller,
            member,
            peer_requests,
            end_following,
            features,
            disks,
            directory,
            duplicates,
        )

    def _room(self) -> Room | None:
        """Return the report on this broker's disk space that heartbeats carry, or None if the space is
        unknown.
        """
        if (free_bytes := self._files.free) is None:
            return None
        logs = (LogSize(*it.key, it.log.size_bytes) for it in self._partitions or () if it.log is not None)
        return room_of(free_bytes, logs, (each.kind for each in self.health_monitor.current))

    def _make_slow_disks(
        self, host: ControllerHost, partitions: ReplicaManager, directory: DataDirectory
    ) -> SlowDisks:
        hand_over = None if self._voter_role is None else self._voter_role.hand_over
        disks = SlowDisks(host, partitions, self._files, directory.pace, disk=self._disk, hand_over=hand_over)
        partitions.syncer.on_synced = disks.synced
        return disks

    def _make_replicas(
        self,
        directory: DataDirectory,
        group_commit: GroupCommit,
        metadata: Metadata,
        incarnation: bytes,
        lease: Lease,
    ) -> ReplicaManager:
        options = self.options
        return ReplicaManager(
            ReplicaManagerOptions(
                broker_id=options.broker_id,
                incarnation=incarnation,
                limits=options.limits,
                logs_at_once=1 if self._logs is None else LOGS_AT_ONCE,
                scrub=options.scrub,
                catch_up_bytes_per_second=options.catch_up_bytes_per_second,
                idempotency_bytes_max=options.idempotency_bytes_max,
            ),
            self._files,
            directory,
            group_commit,
            syncs=self._syncs,
            disk=self._logs or self._disk,
            clock=self._clock,
            metrics=self.metrics,
            metadata=metadata,
            has_lease=lease.holds,
            streams=self._peers,
            health_monitor=self.health_monitor,
            cleaning=self._cleaning,
            lacks_descriptors=self._files.is_short_of_descriptors,
            reserve=self._reserve,
        )

    def _make_features(self, metadata: Metadata, partitions: ReplicaManager) -> Features:
        return Features(
            metadata,
            partitions,
            self._peers,
            self._clock,
            options=self.options,
            metrics=self.metrics,
            new_id=self._new_id,
            new_producer_id=self.new_producer_id,
        )

    async def _open_single_voter_log(self, directory: DataDirectory) -> MetadataLog:
        return await SoloMetadataLog.open(
            self._files,
            directory.path,
            broker_id=self.options.broker_id,
            directory_id=directory.directory_id,
            new_id=self._new_id,
            run_blocking=self._disk.run,
            before_append=partial(record_before_append, self._files, directory),
        )

    async def _maintain_logs(self, parts: _Parts) -> None:
        """Do the periodic maintenance until cancelled: early warnings, retention, and storing the uptime."""
        stored_at = self._clock.monotonic()
        while True:
            await asyncio.sleep(self.options.maintenance_seconds)
            assert self._features is not None, "it runs beside them"
            if self.phase is Phase.RUNNING:
                self._look_ahead(parts)
            await parts.partitions.maintain_logs(self._features.queues.backlogs.is_needed)
            if self.access.is_required and self.phase is Phase.RUNNING:
                self.quotas.warn_near_limits(self.metadata())
            if self._clock.monotonic() - stored_at >= STORE_UPTIME_SECONDS:
                stored_at = self._clock.monotonic()
                await self._store_uptime()

    async def _store_uptime(self) -> None:
        spans = tuple(self._clock.uptime.spans)
        with suppress(OSError):  # uptime that is not stored only makes the next process keep things longer
            await self._disk.run(lambda: write_uptime(self._files, self.options.data_dir, spans))

    def _look_ahead(self, parts: _Parts) -> None:
        """Report limits that are nearly reached, and credentials that expire soon, as health problems.

        Only the controller reports those that concern the whole cluster.
        """
        metadata = parts.membership.metadata
        image = metadata.image
        now_ms = self._clock.now_ms()
        uses = [Use("replicas that ulimit -n allows", len(parts.partitions), self._files.logs_max)]
        uses += parts.features.keys.uses()
        if self.access.is_required:
            uses += self.quotas.uses(image)
        expiring = unreached = split = ""
        if parts.controller.is_controller:
            uses.append(Use("limits.partitions_max", tally(image).partitions, self.options.partitions_max))
            uses += [metadata.room.use(image), *uses_of_access(image, now_ms)]
            expiring = expiring_tokens(image.access.tokens.values(), now_ms)
            unreached = unreached_issuers(image)
            split = first_names(split_topics(image))
        self.health_monitor.announce(HealthProblemKind.SPLIT_KEYS, split)
        self.health_monitor.announce(HealthProblemKind.ISSUER_UNREACHABLE, unreached)
        others = near_limits(uses)
        streams = near_stream_limit([*self._streams.values(), *self._clients.ids()], self.options.streams_max)
        self.health_monitor.announce(HealthProblemKind.LIMIT_NEAR, "; ".join(filter(None, (others, streams))))
        self.health_monitor.announce(HealthProblemKind.TOKEN_EXPIRES, expiring)
        self.health_monitor.announce(
            HealthProblemKind.CLIENT_CERTIFICATE, self.client_certificates.describe_expiring()
        )

    async def _check_health(self, partitions: ReplicaManager) -> None:
        """Check the disk, replicas, peers, clock and load for health problems, until cancelled."""
        assert self._features is not None, "it runs beside them"
        early_trims = EarlyTrims(partitions, self._features.queues.backlogs, self._clock)
        while True:
            self._files.refresh(self.options.data_dir)
            self._reserve.refresh()
            if self._reserve.is_near:
                early_trims.tend()
            self.health_monitor.check_space(self._reserve, partitions)
            self.health_monitor.check_states(partitions.active, partitions.syncer, self._files)
            self.health_monitor.check_set_aside(partitions.set_aside)
            self.health_monitor.check_catch_up(partitions.losing_ground())
            self.health_monitor.check_peers(partitions.unreached())
            is_serving = self.phase is Phase.RUNNING and self.is_in_touch()
            self.health_monitor.check_clock_skew(self._clock, is_serving=is_serving)
            self._clock.note_uptime(is_serving=is_serving)
            clients = self.metrics.client_load
            clients.sample(self._clock.monotonic())
            overload = self.metrics.process_load.describe_overload(clients, self.access.is_required)
            self.health_monitor.announce(HealthProblemKind.OVERLOADED, overload)
            await next_tick(POLL_SECONDS)

    async def _drain(self) -> None:
        """Refuse new requests, answer those in progress, and end the streams."""
        self.phase = Phase.STOPPING
        error = self._not_running_error()
        assert self._feed is not None, "the broker is running"
        self._feed.fail(error)
        for stream in list(self._streams):
            stream.fail(error)
        try:
            async with asyncio.timeout(self.options.stop_seconds_max):
                while self._streams:
                    self._stream_ended.clear()
                    await self._stream_ended.wait()
        except TimeoutError:
            event(_log, logging.WARNING, "streams_left", streams=len(self._streams))

    def _not_running_error(self) -> BrokerNotReady:
        return BrokerNotReady(reason=f"broker {self.options.broker_id} is {self.phase.value}")

    def check_running(self) -> None:
        """Raise BrokerNotReady unless the broker is running."""
        if self.phase is not Phase.RUNNING:
            raise self._not_running_error()

    # --- streams --------------------------------------------------------------------------------------

    @asynccontextmanager
    async def produce_stream(self) -> AsyncIterator[ProduceSession]:
        """Open the session of a new produce stream. Raises BrokerNotReady."""
        self._check_can_open_stream()
        partitions = self._running_replicas()
        check_depth = self.queues().backlogs.check_room

        def check_room(partition: Partition, batch: Batch) -> None:
            check_depth(partition, batch.data, batch.first_epoch)
            check_space(self._reserve, partition, batch.data, batch.first_epoch, batch.need)

        session = ProduceSession(partitions, self._backlog, self._clock, self.metrics, check_room)
        session.has_depth = self.queues().backlogs.has_depth
        session.is_priority_topic = self.queues().priorities.is_priority_topic
        session.check_priority = self.queues().priorities.check_batch
        session.has_space = self._reserve.has_room
        session.topic_of = self.queues().growth.topic_of
        self.metrics.produce_streams += 1
        self._streams[session] = current().client_id
        try:
            yield session
        finally:
            self.metrics.produce_streams -= 1
            self._unregister_stream(session)

    @asynccontextmanager
    async def fetch_stream(self) -> AsyncIterator[FetchSession]:
        """Open the session of a new fetch stream. Raises BrokerNotReady."""
        self._check_can_open_stream()
        partitions = self._running_replicas()
        session = FetchSession(
            partitions, self.options.fetch, self.metrics, self.fetch_memory, self._bulk_readers
        )
        self.metrics.fetch_streams += 1
        self._streams[session] = current().client_id
        try:
            yield session
        finally:
            self.metrics.fetch_streams -= 1
            self._unregister_stream(session)

    def member_stream(self) -> AbstractAsyncContextManager[MemberStream]:
        """Open a new stream for a member of a consumer group. Raises BrokerNotReady."""
        return self.stream(lambda: self.groups().stream())

    def job_owners(self) -> JobOwners:
        """Return the service that runs the owners of tasks' jobs. Raises BrokerNotReady."""
        return self._require_running(self._features).job_owners

    def key_stream(self) -> AbstractAsyncContextManager[KeySession]:
        """Open a new stream for reads and writes of keys. Raises BrokerNotReady."""
        return self.stream(
            lambda: KeySession(
                self._require_running(self._features).keys, self.record_checks(), self.count_refusal
            )
        )

    def work_stream(self) -> AbstractAsyncContextManager[WorkSession]:
        """Open a new stream for a worker. Raises BrokerNotReady."""
        return self.stream(lambda: self.queues().session())

    @asynccontextmanager
    async def stream(self, make: Callable[[], S]) -> AsyncIterator[S]:
        """Open a new stream, which ends with the broker. Raises BrokerNotReady."""
        self._check_can_open_stream()
        stream = make()
        self._streams[stream] = current().client_id
        try:
            yield stream
        finally:
            self._unregister_stream(stream)

    def _check_can_open_stream(self, reserve: int = 0) -> None:
        self.check_running()
        if len(self._streams) + self._watching >= self.options.streams_max + reserve:
            reason = f"the limit of {self.options.streams_max} open streams is reached (limits.streams_max)"
            raise BrokerNotReady(reason=reason)

    def _running_replicas(self) -> ReplicaManager:
        return self._require_running(self._partitions)

    def _unregister_stream(self, stream: Stream) -> None:
        self._streams.pop(stream, None)
        self._stream_ended.set()

    # --- requests -------------------------------------------------------------------------------------

    @asynccontextmanager
    async def watch_stream(self, client_id: str, address: str, reserve: int) -> AsyncIterator[Feed]:
        """Open a client's metadata watch, and yield the feed of images. Raises BrokerNotReady.

        The open streams may exceed `streams_max` by `reserve`.
        """
        self._check_can_open_stream(reserve)
        assert self._feed is not None, "the broker is running"
        self._watching += 1
        try:
            with self._clients.connected(client_id, address):
                yield self._feed
        finally:
            self._watching -= 1

    def is_in_touch(self) -> bool:
        """Whether the controller has answered within the session time-out. If so, this broker's metadata are
        current.
        """
        return self._partitions is not None and self._partitions.has_lease()

    def unheard_seconds(self) -> float:
        """Return the time since the controller last answered: the metadata here may be that old."""
        return 0.0 if self._heartbeats is None else self._heartbeats.unheard_seconds()

    def readiness(self) -> tuple[bool, str]:
        """Whether clients should use this broker, and a text with its state or the reason why not."""
        if self.phase is not Phase.RUNNING:
            return False, self.phase.value
        assert self._heartbeats is not None, "the broker is running"
        why_not = self._admin_token.why_not_ready or self._heartbeats.readiness.why_not_ready()
        return why_not is None, why_not or self.phase.value

    def metadata(self) -> MetadataImage:
        """Return the current metadata. Raises BrokerNotReady."""
        return self._require_running(self._feed).image

    async def change(self, command: Command) -> int:
        """Change the metadata, and return the version that has the change. Raises as `Proposing.propose`."""
        metadata = self._require_running(self._metadata)
        await metadata.propose(command)
        return metadata.image.version

    def events(self) -> EventBuffer:
        """Return the latest cluster events. Raises BrokerNotReady."""
        return self._require_running(self._events).buffer

    def topics(self) -> Topics:
        """Return the service that administers topics. Raises BrokerNotReady."""
        return self._require_running(self._topics)

    def groups(self) -> Groups:
        """Return the service for consumer groups. Raises BrokerNotReady."""
        return self._require_running(self._features).groups

    def schedules(self) -> Schedules:
        """Return the service for scheduled messages. Raises BrokerNotReady."""
        return self._require_running(self._features).schedules

    def schemas(self) -> SchemaRegistry:
        """Return the schema registry. Raises BrokerNotReady."""
        return self._require_running(self._features).schemas

    def count_refusal(self, topic_id: bytes, error: MillpondError) -> None:
        """Note that a write to a topic was refused."""
        self.metrics.refusals.add(topic_id, error.code, self._clock.monotonic())

    def record_checks(self) -> RecordChecks:
        """Return the service that validates records against schemas. Raises BrokerNotReady."""
        return self._require_running(self._features).record_checks

    def key_writers(self) -> KeyWriters:
        """Return the service that decides who may place the keys of a topic. Raises BrokerNotReady."""
        return self._require_running(self._features).key_writers

    def transactions(self) -> Transactions:
        """Return the service for transactions. Raises BrokerNotReady."""
        return self._require_running(self._features).transactions

    def before_erasures(self) -> Preparing:
        """Return the service that prepares erasures. Raises BrokerNotReady."""
        return self._require_running(self._features).before_erasures

    def eraser(self) -> Eraser:
        """Return what carries out erasures on this broker. Raises BrokerNotReady."""
        return self._require_running(self._features).eraser

    def roles(self) -> Roles:
        """Return the service that sets the cluster's role. Raises BrokerNotReady."""
        return self._require_running(self._features).roles

    def staging(self) -> Staging:
        """Return the reader of what a mirror has staged. Raises BrokerNotReady."""
        return self._require_running(self._features).staging

    def now_ms(self) -> int:
        """Return the cluster's time, in ms since 1970."""
        return self._clock.now_ms()

    def activity(self) -> Activity:
        """Return the figures and the history of this broker. Raises BrokerNotReady."""
        return self._require_running(self._features).activity

    @property
    def disk_free_bytes(self) -> int | None:
        """The free space of the disk at the latest check, if it is known."""
        return self._files.free

    def queues(self) -> WorkQueues:
        """Return the service for work queues. Raises BrokerNotReady."""
        return self._require_running(self._features).queues

    def new_others(self) -> OtherBrokers:
        """Return a new client for requests to other brokers. The caller closes it."""
        return OtherBrokers(
            self._peers, lambda its: self._metadata.address_of(its) if self._metadata else None
        )

    def voters(self) -> Voters:
        """Return the service that adds and removes metadata voters. Raises BrokerNotReady."""
        return self._require_running(self._voters)

    def credentials(self) -> Credentials:
        """Return the service that administers tokens and users. Raises BrokerNotReady."""
        return self._require_running(self._credentials)

    def _require_running(self, part: T | None) -> T:
        self.check_running()
        assert part is not None, "the broker is running"
        return part

    def confirmations(self) -> Confirmations:
        """Return the service that confirms that this broker still leads partitions. Raises BrokerNotReady."""
        return self._require_running(self._confirmations)

    def offsets(
        self, topic_id: bytes, number: int, timestamp: int | None, *, is_committed: bool = False
    ) -> tuple[Bounds, int | None]:
        """Return a partition's bounds, and the offset for `timestamp` (see `Partition.offsets`). Raises as
        `ReplicaManager.find` and `Log.find_time`.
        """
        return self._running_replicas().find(topic_id, number).offsets(timestamp, is_committed=is_committed)

    async def end_of_earlier(self, topic_id: bytes, number: int, timestamp: int) -> int:
        """Return an offset from which no record is older than `timestamp`. Raises as `offsets`."""
        return await self._running_replicas().find(topic_id, number).end_of_earlier(timestamp)

    async def preload(self, topic_id: bytes, number: int, timestamp: int | None, offset: int | None) -> None:
        """Load into the page cache what `offsets` reads for `timestamp`, and a `counter` for `offset`, so
        that neither waits for the disk. Raises as `counter`.
        """
        partition = self._running_replicas().find(topic_id, number)
        partition.leading()
        if timestamp is not None:
            await partition.preloader.wait_for_time(timestamp)
        if offset is not None:
            await preload_for_lag(partition, offset)

    def counter(self, topic_id: bytes, number: int) -> Counter:
        """Return a record counter for a partition. Raises as `ReplicaManager.find`, and NotLeader."""
        return Counter(self._running_replicas().find(topic_id, number), self._clock.now_ms())

    async def new_producer_id(self) -> int:
        """Return an id that no other producer of this cluster has ever had."""
        self.check_running()
        assert self._producer_ids is not None, "the broker is running"
        return await self._producer_ids.new()

    @property
    def unanswered_bytes(self) -> int:
        """The bytes in flight: batches that were appended but not acknowledged yet."""
        return self._backlog.unanswered_bytes

    # --- metrics --------------------------------------------------------------------------------------

    def gauges(self) -> Iterable[Gauge]:
        """Yield the metrics that are computed when they are scraped."""
        image = EMPTY if self._feed is None else self._feed.image
        yield "is_controller", {}, int(self._controller is not None and self._controller.is_controller)
        yield "controller_unheard_seconds", {}, round(self.unheard_seconds(), 3)
        yield "unanswered_bytes", {}, self.unanswered_bytes
        yield "unanswered_bytes_max", {}, self.options.produce.total_bytes_max
        yield "request_wait_seconds_total", {}, self.metrics.process_load.wait_seconds_total
        yield from self.health_monitor.gauges()
        yield from self._clients.gauges()
        yield from self.metrics.client_load.gauges()
        yield from self.identity.gauges()
        yield from self.access.gauges()
        if self.access.is_required and self.phase is Phase.RUNNING:
            yield from self.quotas.gauges(image)
        yield from () if self._events is None else self._events.gauges()
        yield from gauges.of_cluster(image, self.options.broker_id)
        yield from gauges.of_partitions(self._partitions or (), image, self._clock.now_ms())
        yield from gauges.of_traffic(self.metrics, image, self._files)
        yield from () if self._features is None else self._features.gauges()


@dataclass(frozen=True, slots=True)
class _Parts:
    """The components that `_make_parts` builds and `_join_and_serve` runs."""

    partitions: ReplicaManager
    controller: Controller
    membership: Membership
    peer_requests: PeerRequests
    end_following: Callable[[], None]
    """Ends the subscription by which `partitions` follows the metadata."""
    features: Features
    disks: SlowDisks
    directory: DataDirectory
    duplicates: Duplicates


def _admin_token(options: BrokerOptions, clock: Clock) -> AdminToken:
    administrators = options.administrators if options.security_required else ()
    return AdminToken(options.broker_id, options.data_dir, administrators, clock, options.first_token)
