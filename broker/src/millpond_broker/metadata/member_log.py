"""The metadata log of one broker in a cluster of several, as a voter, as an observer, or in transition
between the two.

The metadata have two sources: this broker's own voter, and the stream from another voter that it observes.
Both deliver prefixes of the same committed commands, so the image here is the newer of the two. A broker that
votes and has contact with the leader needs no stream, and every other broker has one. This rule covers all
cases:

- A broker that does not vote observes a voter, and has no log of its own.
- A broker that will be added creates an empty log durably before it is added, because the entry that adds it
  may need its vote. It observes a voter until its log has caught up.
- A voter that was removed has no contact with the leader, observes another voter, learns of the removal, and
  closes its log permanently: its data directory is marked so that it never votes again.
- A voter that is cut off observes another voter as soon as it can reach one.

A `MemberLog` owns the observer's task, the task that decides between the sources, and the voter's log.
`cluster_setup` opens it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol, TypeVar

from millpond.wire.errors import BrokerNotReady, NotADataDirectory, StorageFailed, StorageFull
from millpond_broker.core.metadata.apply import EMPTY, MetadataImage
from millpond_broker.core.metadata.commands import Command, Envelope
from millpond_broker.core.metadata.outcomes import NotApplied, ProposeOutcome
from millpond_broker.metadata.command_codec import encode_snapshot
from millpond_broker.metadata.log import CommittedEntry, MetadataLog, MetadataLogFailed, Watchers
from millpond_broker.metadata.observer import SUPERSEDED, Observer
from millpond_broker.metadata.observer_feed import is_voter_in, voter_addresses
from millpond_broker.metadata.snapshots import Snapshot
from millpond_broker.metadata.store import format_joiner, is_formatted
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Failed, Ping, Pong, Ready, Reply
from millpond_broker.peers.port import PeerStreams
from millpond_broker.peers.requests import Target, Unanswered, ask_once
from millpond_broker.storage.cluster_record import (
    ClusterRecord,
    DirectoryRole,
    read_cluster_record,
    write_cluster_record,
)
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import DISK_FULL, Files
from millpond_broker.system import Blocking
from millpond_broker.ticks import event_or_tick

T = TypeVar("T")
_log: Final = logging.getLogger(__name__)

GRACE_SECONDS: Final = 1.0
"""How long a voter may be without a leader before it also observes another voter. An election takes less."""
POLL_SECONDS: Final = 0.25
"""How often a broker checks its sources of metadata, unless it votes and has a leader."""
DOUBT_SECONDS: Final = 5.0
"""How long a voter whose metadata are outdated also observes another voter."""
REACH_SECONDS_MAX: Final = 2.0
"""How long the voters may take to answer a broker that will be added."""


class VoterLog(MetadataLog, Protocol):
    """A `MetadataLog` that takes part in Raft elections, and can transfer its leadership."""

    def hand_over(self) -> None:
        """Try to transfer Raft leadership. Does nothing unless this voter leads and another can take over."""


OpenVoter = Callable[[Mapping[int, str]], Awaitable[VoterLog]]
"""Opens the log in the formatted data directory, given the host:port of the voters by id."""


@dataclass(frozen=True, kw_only=True)
class MemberOptions:
    """The id of this broker, and the configured addresses of the voters."""

    broker_id: int
    configured: Mapping[int, str]
    grace_seconds: float = GRACE_SECONDS


class MemberLog:
    """The `MetadataLog` of a broker that may be a voter, an observer, or both. Created by `open`."""

    def __init__(
        self,
        options: MemberOptions,
        files: Files,
        directory: DataDirectory,
        streams: PeerStreams,
        *,
        disk: Blocking,
        open_voter: OpenVoter,
        cluster_record: ClusterRecord | None,
    ) -> None:
        self._options = options
        self._files = files
        self._directory = directory
        self._streams = streams
        self._disk = disk
        self._open_voter = open_voter
        self._cluster_record = cluster_record
        self._loop = asyncio.get_running_loop()
        self._image: MetadataImage = EMPTY
        self._voter: VoterLog | None = None
        self._end_following: Callable[[], None] = lambda: None  # ends the subscription to the voter's log
        self._watching: asyncio.Task[None] | None = None  # waits for a failure of the voter's log
        self._has_voted = False
        """Whether this data directory was seen among the voters since the start."""
        self._led_at = self._loop.time()
        """When this broker's voter last had a leader, or was started."""
        self._doubt_until = float("-inf")
        """Until this time, the broker observes another voter even if its own has a leader."""
        self._watchers = Watchers()
        self._changing = asyncio.Lock()
        """Held while the log of a voter is created or closed."""
        self._has_leader = False
        """Whether this broker voted and had a leader at the last check."""
        self._wake = asyncio.Event()
        self._has_image = asyncio.Event()
        """Set once there is an image, or once it is certain that there will be none."""
        self._failure: BaseException | None = None
        self._has_failed = asyncio.Event()
        self._closing = False
        self._is_superseded = False
        self._observer = Observer(
            streams,
            directory,
            options.broker_id,
            options.configured,
            cluster_id=None if cluster_record is None else cluster_record.cluster_id,
            on_update=self._adopt_newest_image,
        )
        # This object owns the task: `close` ends it. `open` creates it.
        self._task: asyncio.Task[None] | None = None

    @classmethod
    async def open(
        cls,
        options: MemberOptions,
        files: Files,
        directory: DataDirectory,
        streams: PeerStreams,
        *,
        disk: Blocking,
        open_voter: OpenVoter,
    ) -> MemberLog:
        """Open the metadata log of this data directory, with or without the metadata of a voter. Waits until
        there is an image; without metadata, until a voter sends one.

        The cluster of the data directory is recorded durably by then. Raises NotADataDirectory,
        UnsupportedFormat, StorageFailed, StorageFull.
        """
        has_raft_log, cluster_record, partitions = await on_disk(
            disk,
            directory,
            lambda: (
                is_formatted(files, directory.path),
                read_cluster_record(files, directory.path),
                files.list(directory.partitions),
            ),
        )
        role = None if cluster_record is None else cluster_record.part
        was_in_cluster = role is not None or has_raft_log
        if partitions and not was_in_cluster:
            raise NotADataDirectory(
                path=str(directory.path), reason="it contains partitions, but its metadata are missing"
            )
        if role is DirectoryRole.SUPERSEDED:
            raise NotADataDirectory(path=str(directory.path), reason=SUPERSEDED)
        if role is DirectoryRole.VOTER and not has_raft_log:
            reason = "it voted, but its metadata are missing"
            raise NotADataDirectory(path=str(directory.path), reason=reason)
        self = cls(
            options,
            files,
            directory,
            streams,
            disk=disk,
            open_voter=open_voter,
            cluster_record=cluster_record,
        )
        try:
            if has_raft_log and role is not DirectoryRole.REMOVED:
                await self._start_voting()
            self._task = asyncio.Task(self._run(), name="metadata member")
            await self._wait_for_first_image()
        except BaseException:  # cancelled or failed: releases everything; re-raised
            await self.close()
            raise
        return self

    async def _wait_for_first_image(self) -> None:
        await self._has_image.wait()
        if self._failure is not None:
            raise self._failure
        if self._cluster_record is None:
            # With the role recorded, a later start notices if a voter has lost its Raft log.
            role = DirectoryRole.FOLLOWER if self._voter is None else DirectoryRole.VOTER
            await self._record_role(role)

    # --- interface --------------------------------------------------------------------------------------

    @property
    def image(self) -> MetadataImage:
        return self._image

    @property
    def term(self) -> int:
        return 0 if self._voter is None else self._voter.term

    @property
    def leader(self) -> int | None:
        """The leader according to the voter on this broker, or to the one that is observed."""
        known_to_voter = None if self._voter is None else self._voter.leader
        return self._observer.leader if known_to_voter is None else known_to_voter

    @property
    def stored_from(self) -> int:
        return self._image.version if self._voter is None else self._voter.stored_from

    async def propose(
        self,
        command: Command,
        timeout: float,
        *,
        sequence: int | None = None,
        controller_epoch: int | None = None,
    ) -> ProposeOutcome:
        if self._voter is None:
            return NotApplied("this broker does not vote")
        return await self._voter.propose(
            command, timeout, sequence=sequence, controller_epoch=controller_epoch
        )

    async def propose_for(self, envelope: Envelope, timeout: float) -> ProposeOutcome:
        if self._voter is None:
            return NotApplied("this broker does not vote")
        return await self._voter.propose_for(envelope, timeout)

    async def barrier(self, timeout: float) -> int:
        if self._voter is None:
            raise BrokerNotReady(reason="no barrier: this broker does not vote")
        return await self._voter.barrier(timeout)

    def subscribe(self, callback: Callable[[MetadataImage], None]) -> Callable[[], None]:
        return self._watchers.add(callback)

    def committed(self, from_index: int) -> Iterator[CommittedEntry]:
        if self._voter is None:
            raise LookupError("this broker keeps no commands")
        return self._voter.committed(from_index)

    def snapshot(self) -> Snapshot:
        if self._voter is not None and self._voter.image.version >= self._image.version:
            return self._voter.snapshot()
        # The term is 0, because no voter starts from this snapshot.
        return Snapshot(self._image.version, 0, encode_snapshot(self._image))

    def switch_source(self) -> None:
        self._doubt_until = self._loop.time() + DOUBT_SECONDS
        self._observer.switch_source()
        self._wake.set()

    async def failed(self) -> None:
        await self._has_failed.wait()
        raise MetadataLogFailed(str(self._failure)) from self._failure

    async def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        async with self._changing:
            await self._stop_voting()

    # --- changes of voters ------------------------------------------------------------------------------

    async def make_ready(self) -> Reply:
        """Prepare this broker to be added as a voter: create its log durably, and accept links. Return Ready
        with the voters that it can reach, or Failed.
        """
        async with self._changing:
            image = self._image
            role = None if self._cluster_record is None else self._cluster_record.part
            if self._closing:
                return Failed("this broker is stopping")
            if role is DirectoryRole.REMOVED:
                return Failed("its data directory is that of a removed voter; add a new broker id")
            if self._voter is None:
                path = self._directory.path
                await on_disk(self._disk, self._directory, lambda: _format_if_needed(self._files, path))
            if role is not DirectoryRole.VOTER:
                # Recorded after the log is created and before the voter can send anything: a directory that
                # has voted and has no log is refused at the next start.
                await self._record_role(DirectoryRole.VOTER, added_as=self._options.broker_id)
            if self._voter is None:
                await self._start_voting()
                event(_log, logging.INFO, "ready_to_vote", broker=self._options.broker_id)
        return Ready(self._directory.directory_id, await self._reachable_voters(image))

    def has_observed_voter(self, broker_id: int, directory_id: str) -> bool:
        """Whether another broker with that directory is a voter in an observed image that is newer than this
        voter's own. May be called from any thread.
        """
        voter = self._voter
        image = self._image
        if voter is None or image.version <= voter.image.version:
            return False
        return broker_id != self._options.broker_id and is_voter_in(image, broker_id, directory_id)

    def supersede(self) -> None:
        """End this broker, and keep it from starting again: another has taken the cluster over (rule 47)."""
        self._is_superseded = True
        self._wake.set()

    def hand_over(self) -> None:
        """Try to transfer Raft leadership to another voter, if this one leads."""
        if self._voter is not None:
            self._voter.hand_over()

    async def _reachable_voters(self, image: MetadataImage) -> tuple[int, ...]:
        """Ping the other voters, and return the ids of those that answer."""
        reached: list[int] = []

        async def ask(broker_id: int, address: str) -> None:
            with suppress(Unanswered):
                target = Target(broker_id, address)
                if isinstance(await ask_once(self._streams, target, Ping(), REACH_SECONDS_MAX), Pong):
                    reached.append(broker_id)

        async with asyncio.TaskGroup() as tasks:
            for broker_id, address in voter_addresses(image):
                if broker_id != self._options.broker_id:
                    tasks.create_task(ask(broker_id, address), name=f"is voter {broker_id} reached")
        return tuple(sorted(reached))

    # --- sources ----------------------------------------------------------------------------------------

    def _adopt_newest_image(self) -> None:
        """Adopt the newer image of the two sources, and notify subscribers."""
        voter = self._voter
        if voter is not None:
            self._observer.adopt_if_newer(voter.image)
        newest = self._observer.image
        assert newest.version >= self._image.version, "the version never decreases"
        self._image = newest
        self._wake.set()
        if newest.cluster_id is not None:
            self._has_image.set()
        self._watchers.notify(newest)

    async def _start_voting(self) -> None:
        """Open the voter's log, and follow it."""
        addresses = {**self._options.configured, **dict(voter_addresses(self._image))}
        addresses.pop(self._options.broker_id, None)
        voter = await self._open_voter(addresses)
        self._voter = voter
        self._led_at = self._loop.time()
        # This object owns the task: `_stop_voting` ends it.
        self._watching = asyncio.Task(self._watch_for_failure(voter), name="voter")
        self._end_following = voter.subscribe(lambda _image: self._adopt_newest_image())
        self._adopt_newest_image()

    async def _watch_for_failure(self, voter: MetadataLog) -> None:
        try:
            await voter.failed()
        except MetadataLogFailed as error:
            self._fail(error)

    async def _stop_voting(self) -> None:
        voter = self._voter
        if voter is None:
            return
        assert self._watching is not None, "created together with the voter's log"
        self._end_following()
        self._watching.cancel()
        await asyncio.wait([self._watching])
        await voter.close()
        self._voter = None  # last, so that another call closes the log if this one is cancelled

    # --- tasks ------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._observer.run(), name="subscriber")
                tasks.create_task(self._manage_sources(), name="voter or subscriber")
        except* Exception as group:  # the top level of the task: after any error, the process must end
            self._fail(group.exceptions[0])

    def _fail(self, error: BaseException) -> None:
        """Record the first failure, and wake whoever waits for a failure or for the first image."""
        self._failure = self._failure or error
        self._has_failed.set()
        self._has_image.set()

    async def _manage_sources(self) -> None:
        """Start and stop observing as needed, and stop voting once this voter has been removed."""
        while True:
            self._wake.clear()
            if self._is_superseded:
                await self._record_role(DirectoryRole.SUPERSEDED)
                raise NotADataDirectory(path=str(self._directory.path), reason=SUPERSEDED)
            is_observing = self._needs_subscription()
            self._observer.set_wanted(wanted=is_observing)
            if self._was_removed():
                try:
                    async with self._changing:
                        await self._retire()
                except (StorageFull, StorageFailed) as error:  # the next round tries again
                    event(_log, logging.WARNING, "not_retired", error=str(error))
            is_steady_voter = self._has_leader and not is_observing
            if is_steady_voter and not self._was_removed():
                await self._wake.wait()  # the voter reports each change of its leader or image
            else:
                await event_or_tick(self._wake, POLL_SECONDS)

    def _is_voter_in(self, image: MetadataImage) -> bool:
        return is_voter_in(image, self._options.broker_id, self._directory.directory_id)

    def _needs_subscription(self) -> bool:
        """Whether this broker must observe another voter now. Also updates `_has_leader` and `_led_at`."""
        voter = self._voter
        now = self._loop.time()
        had_leader = self._has_leader
        self._has_leader = False
        if voter is None or not self._is_voter_in(voter.image):
            return True
        self._has_leader = voter.leader is not None
        if had_leader or self._has_leader:  # with a leader, no check runs until something changes
            self._led_at = now
        is_cut_off = now - self._led_at > self._options.grace_seconds
        return is_cut_off or now < self._doubt_until

    def _was_removed(self) -> bool:
        """Whether this broker was a voter and was removed. One that is about to be added has never voted."""
        votes_now = self._is_voter_in(self._image)
        self._has_voted |= votes_now
        if self._voter is None:
            return False
        self._has_voted |= self._is_voter_in(self._voter.image)
        return self._has_voted and not votes_now

    async def _retire(self) -> None:
        """Stop voting permanently. This is recorded durably before the log is closed."""
        await self._record_role(DirectoryRole.REMOVED)
        await self._stop_voting()
        event(_log, logging.INFO, "votes_no_more", broker=self._options.broker_id)
        self._adopt_newest_image()

    async def _record_role(self, role: DirectoryRole, added_as: int = 0) -> None:
        """Durably record the data directory's cluster id and role."""
        cluster_id = self._image.cluster_id
        assert cluster_id is not None, "there is an image"
        cluster_record = ClusterRecord(cluster_id, role, added_as)
        await on_disk(
            self._disk,
            self._directory,
            lambda: write_cluster_record(self._files, self._directory.path, cluster_record),
        )
        self._cluster_record = cluster_record


def _format_if_needed(files: Files, directory: Path) -> None:
    """Create an empty log for a voter, unless an earlier attempt has done so."""
    if not is_formatted(files, directory):
        format_joiner(files, directory)


async def on_disk(disk: Blocking, directory: DataDirectory, call: Callable[[], T]) -> T:
    """Run blocking file I/O on the disk thread. Raises StorageFull and StorageFailed instead of OSError."""
    try:
        return await disk.run(call)
    except OSError as error:
        if error.errno in DISK_FULL:
            raise StorageFull(path=str(directory.path)) from None
        raise StorageFailed(path=str(directory.path), reason=str(error)) from None
