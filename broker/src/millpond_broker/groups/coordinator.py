"""The coordinator of consumer groups: streams and sessions around the replicated machine (rules G1 to G4).

`core/groups` decides; this module supplies the time, the streams, and the topics of this broker's metadata.
Offset commits are gathered into batches, but any other request stores them first, so requests take effect in
the order of their arrival.

`features.py` builds `Groups`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

from millpond.wire.errors import (
    InvalidRequest,
    MillpondError,
    NotLeader,
    Outcome,
    RecordTooLarge,
    UnknownGroup,
)
from millpond_broker.coordinators.host import Caller, MachineHost, Reply
from millpond_broker.coordinators.topic import Coordinators
from millpond_broker.coordinators.transaction_inquiry import Ask
from millpond_broker.core.cluster.internal_topics import GROUPS, is_internal
from millpond_broker.core.coordination import CoordinatorCall, Event
from millpond_broker.core.groups.events import Assigned
from millpond_broker.core.groups.machine import GroupMachine
from millpond_broker.core.groups.requests import (
    ClaimName,
    Commit,
    CommitUnsubscribed,
    ExpireGroups,
    GroupSummary,
    Join,
    Leave,
    ListGroups,
    Rebalance,
    ReleaseName,
    ReportFailure,
    ResetPositions,
    Topic,
    Topics,
)
from millpond_broker.core.groups.sessions import Sessions
from millpond_broker.core.groups.state import Group
from millpond_broker.core.metadata.apply import EMPTY
from millpond_broker.core.metadata.image import ClusterRole, MetadataImage
from millpond_broker.core.transactions.requests import Inquiry
from millpond_broker.groups.actions import Action, ActionEvents, repairs_of
from millpond_broker.groups.failure_messages import FailureMessages
from millpond_broker.groups.lag import LagMonitor
from millpond_broker.groups.member_stream import MemberStream
from millpond_broker.groups.reassignments import Reassignments
from millpond_broker.groups.staged_offsets import StagedOffsets
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.peers.port import PeerStreams
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import ClusterClock, chore
from millpond_broker.ticks import next_tick

_log: Final = logging.getLogger(__name__)

TICK_SECONDS: Final = 0.2
"""How often sessions and topics are checked."""
DRAIN_TURNS: Final = 3
"""How many turns of the event loop pass before sessions are checked. Heartbeats that have arrived are read in
those turns, so that their sessions do not expire.
"""
REBALANCE_SECONDS: Final = 0.05
"""The delay of a rebalance after members change, so that members that start together are assigned together.
"""
COMMIT_SECONDS: Final = 0.01
"""The time for which commits are gathered, to be replicated as one batch."""
COMMIT_TICK_SECONDS: Final = 0.1
"""The interval at which all coordinators of a broker store the commits that may wait. Batches that they
append at the same time are also replicated and synced together.
"""
EXPIRE_SECONDS_MAX: Final = 600.0
"""The longest time between two checks for groups that have been empty for too long. Otherwise, that time is a
tenth of the retention time.
"""


class KnownTopics:
    """The topics of the newest metadata, computed once for all groups."""

    def __init__(self, metadata: Proposing) -> None:
        self._metadata = metadata
        self._image = EMPTY
        self._topics = Topics(EMPTY.version, {})

    def __call__(self) -> Topics:
        """Return the topics. `by_name` stays the same object until a topic is created, deleted or grown."""
        image = self._metadata.image
        before = self._image
        if image is not before:
            by_name = self._topics.by_name
            if image.topics is not before.topics:
                current = {
                    topic.name: Topic(topic_id.hex(), len(topic.partitions))
                    for topic_id, topic in image.topics.items()
                    if not is_internal(topic_id)
                }
                if current != by_name:
                    by_name = current
            self._image = image
            self._topics = Topics(image.version, by_name)
        return self._topics


class GroupCoordinator:
    """Serves the consumer groups of one partition of `__groups`. `run` ends with the leadership."""

    def __init__(
        self,
        partition: Partition,
        *,
        clock: ClusterClock,
        has_lease: Callable[[], bool],
        topics: Callable[[], Topics],
        retention_ms: int,
        metrics: BrokerMetrics,
        ask_about: Ask,
        image: Callable[[], MetadataImage],
    ) -> None:
        """`ask_about` asks for the outcome of transactions. `image` returns the newest metadata."""
        self._role: Callable[[], ClusterRole] = lambda: image().role
        self._was_primary: bool | None = None
        """Whether the cluster was a primary at the last tick. Only then are partitions assigned."""
        self._machine = GroupMachine()
        self.groups: Final[Mapping[str, Group]] = self._machine.state.groups
        self.reassignments: Final = Reassignments(self.groups, clock, metrics.reassignment_seconds)
        self.failure_messages: Final = FailureMessages(self.groups, image)
        self.host: Final = MachineHost(
            partition,
            self._machine,
            clock=clock,
            has_lease=has_lease,
            feature_level=lambda: image().feature_level,
            on_effects=self._notify_members,
        )
        self._staged = StagedOffsets(self.groups, clock, ask_about, self.serve)
        self._clock = clock
        self._has_lease = has_lease
        self._topics = topics
        self._retention_ms = retention_ms
        self._known_topics: object = None
        """The object `Topics.by_name` as of the last tick. Another object means that topics have changed."""
        self._sessions: Sessions | None = None
        self._streams: dict[tuple[str, str], MemberStream] = {}
        """The latest stream of each member, by group and id. Bounded by the streams that a broker accepts."""
        self._commits: list[CoordinatorCall] = []
        """The gathered offset commits. Bounded by the unanswered requests that each stream may have."""
        self._has_commits = asyncio.Event()
        self._has_urgent_commit = asyncio.Event()
        """Set if one of the gathered commits may not wait for the next commit tick."""
        self._due: set[str] = set()
        """The groups to rebalance, besides those whose members have changed."""
        self._may_need_rebalance = asyncio.Event()
        """Set if any group may need a rebalance."""

    # --- requests -------------------------------------------------------------------------------------

    def serve(self, caller: Caller | None, request: object, *, may_wait: bool = False) -> None:
        """Submit a request; `caller` receives the reply later. If this raises, the request had no effect.

        `may_wait`: an offset commit may wait for the next multiple of COMMIT_TICK_SECONDS.
        """
        self.host.check_serving()
        if isinstance(request, Commit | Join):  # they come on streams, which may be older than the role
            self._role().check_writable()
        if isinstance(request, Commit):
            self._commits.append(CoordinatorCall(caller, request))
            self._has_commits.set()
            if not may_wait:
                self._has_urgent_commit.set()
            return
        self._store_commits()  # first, or a member that commits and then gives a partition up is refused
        self.host.serve([CoordinatorCall(caller, request)])
        self.reassignments.update(getattr(request, "group", ""))
        if isinstance(request, ReportFailure):
            self.failure_messages.note(request)
        if isinstance(request, ResetPositions | CommitUnsubscribed):
            self._due.add(request.group)  # the group may not have read these topics before
        self._may_need_rebalance.set()

    async def ask(self, request: object) -> Any:
        """Serve a request and return the reply, or raise an error reply. The caller sets the deadline."""
        reply = Reply()
        self.serve(reply, request)
        return await reply.wait()

    def _store_commits(self) -> None:
        """Store the gathered commits. No commit reads what another changes, so many can share a batch."""
        calls = self._commits
        self._commits = []
        if not calls:
            return
        try:
            self._role().check_writable()
            self.host.serve(calls)
        except RecordTooLarge:  # together they do not fit into one batch
            for call in calls:
                self._serve_single_commit(call)
        except MillpondError as error:
            for call in calls:
                call.caller.answer(error)  # type: ignore[attr-defined]  # commits have callers

    def _serve_single_commit(self, call: CoordinatorCall) -> None:
        try:
            self.host.serve([call])
        except MillpondError as error:
            call.caller.answer(error)  # type: ignore[attr-defined]  # commits have callers

    # --- members --------------------------------------------------------------------------------------

    def renew(self, group: str, member: str) -> bool:
        """Renew a member's session, and return whether to answer its heartbeat.

        Raises UnknownMember, and what `MachineHost.check_serving` raises.
        """
        self.host.check_serving()
        return self._live_sessions().renew(group, member, self._now_ms())

    def heard_at_ms(self, group: str, member: str) -> int:
        """Return when the member's latest heartbeat was answered, by the monotonic clock; 0 if none was."""
        return self._live_sessions().renewed_at_ms(group, member)

    def _live_sessions(self) -> Sessions:
        """Return the sessions. They begin at first use, when the state is loaded (rule H8)."""
        if self._sessions is None:
            self._sessions = Sessions(
                self._machine.state, self._now_ms(), on_overdue=self.reassignments.count_timeout
            )
        return self._sessions

    def _now_ms(self) -> int:
        return int(self._clock.monotonic() * 1000)

    def attach(self, stream: MemberStream) -> None:
        """Register the stream on which a member has received its assignment, and gets changes from now on."""
        older = self._streams.get(stream.name)
        if older is not None and older is not stream:
            older.fail(InvalidRequest(reason="a newer stream of this member has replaced this one"))
        self._streams[stream.name] = stream

    def detach(self, stream: MemberStream) -> None:
        """Forget a closed stream."""
        if self._streams.get(stream.name) is stream:
            del self._streams[stream.name]

    def _notify_members(self, effects: Sequence[Any]) -> None:
        """Send committed changes of the assignment to the members that they concern, in one message each."""
        by_member: dict[tuple[str, str], list[Event]] = {}
        for effect in effects:
            by_member.setdefault((effect.group, effect.member), []).append(effect)
            if isinstance(effect, Assigned):
                self.reassignments.moved[effect.group] += len(effect.partitions)
        for name, events in by_member.items():
            if name in self._streams:  # members without a stream get their assignment when they reconnect
                self._streams[name].changed(events)

    # --- life -----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve until the leadership ends."""
        try:
            await self.host.run(self._serve)
        finally:
            name = self.host.partition.name
            error = NotLeader(topic=name.topic, partition=name.partition, outcome=Outcome.UNKNOWN)
            for call in self._commits:
                call.caller.answer(error)  # type: ignore[attr-defined]  # commits have callers
            for stream in list(self._streams.values()):
                stream.fail(error)

    async def _serve(self) -> None:
        """Run the background tasks and the ticks, from when the state is loaded."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._gather_commits(), name="commits")
            tasks.create_task(self._rebalance(), name="rebalances")
            tasks.create_task(chore(self._clock, self._expire_empty_groups), name="retention")
            tasks.create_task(self._staged.run(self.host.next_change), name="staged offsets")
            while True:
                if self._machine.state.groups:
                    await self._tick()
                if self._needs_ticks():
                    await next_tick(TICK_SECONDS)
                else:
                    await self._wait_for_group_change()

    def _needs_ticks(self) -> bool:
        """Whether a tick could find work. Groups that only reserve the name of a queue need none."""
        groups = self._machine.state.groups.values()
        has_live_groups = any(group.depends_on_topics or not group.is_balanced for group in groups)
        return has_live_groups or bool(self._due)

    async def _wait_for_group_change(self) -> None:
        """Skip the ticks until the groups change."""
        await self.host.next_change()
        if self._sessions is not None:
            # Otherwise the time without ticks would look like a pause of the broker, and extend sessions.
            self._sessions.resume(self._now_ms())
        await next_tick(TICK_SECONDS)

    async def _gather_commits(self) -> None:
        """Store the gathered commits at the next commit tick, or COMMIT_SECONDS after an urgent one."""
        while True:
            await self._has_commits.wait()
            seconds_to_tick = COMMIT_TICK_SECONDS - self._clock.monotonic() % COMMIT_TICK_SECONDS
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds_to_tick):
                    await self._has_urgent_commit.wait()
                    await asyncio.sleep(COMMIT_SECONDS)
            self._has_commits.clear()
            self._has_urgent_commit.clear()
            self._store_commits()

    async def _tick(self) -> None:
        """Remove the members whose sessions have ended, and have groups rebalanced if topics have changed."""
        for _ in range(DRAIN_TURNS):
            await asyncio.sleep(0)
        for group, members in self._live_sessions().tick(self._now_ms()).items():
            with suppress(MillpondError):  # the next tick reports these members again
                self.serve(None, Leave(group, members))
                self._staged.note_expired_members(group, members)
                event(_log, logging.INFO, "members_expired", group=group, members=len(members))
        self._follow_role()
        self.failure_messages.drop_outdated()
        groups = self._machine.state.groups
        if any(group.depends_on_topics for group in groups.values()):
            by_name = self._topics().by_name
            if by_name is not self._known_topics:
                self._known_topics = by_name
                self._due.update(name for name, group in groups.items() if group.depends_on_topics)
        if self._due or self._machine.unbalanced():
            self._may_need_rebalance.set()

    def _follow_role(self) -> None:
        """Have all groups rebalanced when a drain begins or is called off, and end the members' streams once
        it is final. A standby drops its earlier members, which would block its promotion (rule M1).
        """
        role = self._role()
        if role.is_primary != self._was_primary:
            self._was_primary = role.is_primary
            self._due.update(name for name, group in self.groups.items() if group.members)
        if not role.may_open_again:
            for stream in list(self._streams.values()):
                stream.fail(role.refusal())
        if role.is_standby:
            for name in [name for name, group in self.groups.items() if group.members]:
                with suppress(MillpondError):  # the next tick tries again
                    self.serve(None, Leave(name, list(self.groups[name].members)))

    async def _rebalance(self) -> None:
        """Rebalance the groups that need it, one in each turn of the event loop, until cancelled."""
        while True:
            await self._may_need_rebalance.wait()
            await asyncio.sleep(REBALANCE_SECONDS)
            self._may_need_rebalance.clear()
            due = self._due.union(self._machine.unbalanced())
            self._due.clear()  # cleared in place: replies may add a group to this set later
            for group in sorted(due):
                request = Rebalance(group, self._topics(), withholds=not self._role().is_primary)
                try:
                    self.host.serve([CoordinatorCall(_RebalanceRetrier(self._due, group), request)])
                    self.reassignments.update(group)
                except MillpondError:  # the next tick tries again
                    self._due.add(group)
                await asyncio.sleep(0)

    async def _expire_empty_groups(self) -> None:
        while True:
            tenth_of_retention_s = self._retention_ms / 10_000
            await asyncio.sleep(min(EXPIRE_SECONDS_MAX, tenth_of_retention_s))
            if self._role().is_read_only:
                continue
            with suppress(MillpondError):  # the next check finds the groups again
                self.serve(None, ExpireGroups(self._clock.calendar_ms(self._retention_ms)))


class _RebalanceRetrier:
    """Receives a rebalance's reply, and schedules a retry if this broker's metadata was too old."""

    def __init__(self, due: set[str], group: str) -> None:
        self._due = due
        self._group = group

    def answer(self, reply: object) -> None:
        if reply is False:
            self._due.add(self._group)


async def _no_outcomes(inquiries: Sequence[Inquiry]) -> Sequence[None]:
    """Answer no inquiry. This stands in until `Groups.ask_about` is set."""
    return [None] * len(inquiries)


class Groups:
    """The broker's entry point for consumer groups: runs their coordinators and routes requests to them."""

    def __init__(
        self,
        partitions: ReplicaManager,
        metadata: Proposing,
        clock: ClusterClock,
        broker_id: int,
        *,
        retention_ms: int,
        metrics: BrokerMetrics,
        streams: PeerStreams | None,
    ) -> None:
        """`retention_ms`: how long a group without members is kept (rule G9)."""
        self.topics: Final = KnownTopics(metadata)
        self.ask_about: Ask = _no_outcomes
        """Asks for the outcome of transactions. Set this before `run`."""

        def ask_about(inquiries: Sequence[Inquiry]) -> Awaitable[Any]:
            return self.ask_about(inquiries)  # looked up for each call, because it is set later

        def start(partition: Partition) -> GroupCoordinator:
            return GroupCoordinator(
                partition,
                clock=clock,
                has_lease=partitions.has_lease,
                topics=self.topics,
                retention_ms=retention_ms,
                metrics=metrics,
                ask_about=ask_about,
                image=lambda: metadata.image,
            )

        self._coordinators = Coordinators(GROUPS, partitions, metadata, start, broker_id)
        self._action_events = ActionEvents(metadata)
        self._member_streams: WeakSet[MemberStream] = WeakSet()
        self.lag: Final = LagMonitor(
            self._coordinators.serving,
            self.topics,
            partitions,
            metadata,
            broker_id=broker_id,
            clock=clock,
            streams=streams,
            retention_ms=retention_ms,
        )

    async def run(self) -> None:
        """Run the group coordinators and the lag monitor until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._coordinators.run(), name="coordinators")
            tasks.create_task(self.lag.run(), name="lag")
            tasks.create_task(self._action_events.run(), name="group-events")

    def stream(self) -> MemberStream:
        """Return a new stream for a member."""
        self._member_streams.add(stream := MemberStream(self._coordinators.of))
        return stream

    def has_unordered_reader(self, topic: str) -> bool:
        """Whether a connected member would not keep a topic's order through a growth (rule 82)."""
        return any(topic in stream.unordered_topics for stream in self._member_streams)

    async def ask(self, group: str, request: object) -> Any:
        """Return the reply of the group's coordinator. The caller sets the deadline.

        Raises UnknownGroup, NotLeader, CoordinatorLoading, and the state machine's errors.
        """
        if not self._coordinators.exists:
            raise UnknownGroup(group=group)
        return await self._coordinators.of(group).ask(request)

    async def act(self, action: Action, principal: str) -> Any:
        """Like `ask`, for an operator's action. If that changes the group, it leaves a cluster event."""
        if not self._coordinators.exists:
            raise UnknownGroup(group=action.group)
        coordinator = self._coordinators.of(action.group)
        before = repairs_of(coordinator.groups.get(action.group))
        reply = Reply()
        coordinator.serve(reply, action)
        # The event does not wait for the commit: after a timeout or a failover, the change may hold, and the
        # repeated request then finds nothing to change.
        if before != repairs_of(coordinator.groups.get(action.group)):
            self._action_events.add(action, principal)
        return await reply.wait()

    def failing_topics(self, group: str) -> list[str]:
        """Return the topic of each partition that has a failure, if this broker coordinates the group."""
        by_id = self.topics().by_id
        found = (it.groups[group] for it in self._coordinators.serving() if group in it.groups)
        return [by_id[topic_id][0] for it in found for topic_id, _ in it.failures if topic_id in by_id]

    def failure_message(self, group: str, partition: tuple[str, int]) -> str:
        """Return the message of a partition's failure, or an empty string. Raises as `ask`."""
        return self._coordinators.of(group).failure_messages.of(group, partition)

    async def name(self, request: ClaimName | ReleaseName) -> None:
        """Claim or release the name of a queue group (rule G2). Like `ask`, but creates the internal topic if
        it is missing.
        """
        await self._coordinators.of(request.group).ask(request)

    def names(self) -> Iterator[str]:
        """Yield the names of the groups that this broker coordinates now."""
        for coordinator in self._coordinators.serving():
            yield from coordinator.groups

    async def list(self, partitions: Collection[int] = ()) -> list[GroupSummary]:
        """Return the groups in these partitions of `__groups`, or else in all that this broker leads.

        Raises as `Coordinators.here`.
        """
        return [
            group
            for coordinator in self._coordinators.here(partitions)
            for group in await coordinator.ask(ListGroups())
        ]
