"""Measures how far the groups that this broker coordinates are behind, and finds stuck members (rule G8).

Each measurement copies the groups' positions, queries the leaders of these partitions, and keeps the results
for metrics and for `describe`.

`groups/coordinator.py` runs the monitor. Its results are read by `features.py` for the metrics, by
`rpc/groups.py`, and by `rpc/activity.py` and `serving/activity.py`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from millpond.wire.companions import DEAD_LETTERS, PRIORITIES, companion, companion_id
from millpond.wire.names import NAME_CHARACTERS_MAX
from millpond.wire.ranges import first_unskipped
from millpond.wire.uptime import DAY_MS
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.health_problems import HealthProblemKind, first_names
from millpond_broker.core.groups.assignors import Partition
from millpond_broker.core.groups.lag import Lag, ReadPosition
from millpond_broker.core.groups.requests import Topics
from millpond_broker.core.groups.state import CONSUMERS, Group, Member, Position, StoredPosition
from millpond_broker.core.groups.stuck import MemberName, Progress, StuckMembers
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.peers.control_messages import LagQuery, LagReply
from millpond_broker.peers.port import PeerStreams
from millpond_broker.peers.requests import ControlClient, Target, Unanswered
from millpond_broker.replication.lag import LagReader
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import ClusterClock

if TYPE_CHECKING:
    from millpond_broker.groups.coordinator import GroupCoordinator

_log: Final = logging.getLogger(__name__)

POLL_SECONDS_MIN: Final = 5.0
"""The shortest time between two measurements."""
POSITIONS_PER_SECOND_MAX: Final = 500
"""Makes measurements rarer if there are many positions. Each position that is behind costs its leader the
read of a batch, for the timestamp.
"""
POSITIONS_MAX: Final = 10_000
"""How many positions one broker measures and exports, since each is two metric series. Groups with members
come first, then groups that will soon expire, then small groups.
"""
FRESH_POSITIONS_MIN: Final = 100
"""How many positions each measurement asks about before any group may keep its last result."""
RESTING_SECONDS: Final = 60.0
"""For how long a group without members may then keep its last result."""
TURN_GROUPS: Final = 10
"""Groups that keep their result are cheap, so the monitor yields only once for this many groups."""
WARNING_MS_MAX: Final = 10 * DAY_MS
"""For how much uptime brokers warn before a group expires; at most for half of its retention."""
QUERY_POSITIONS_MAX: Final = 200
"""The maximum number of positions in one request. Encoding them takes about a millisecond."""
ASK_SECONDS_MAX: Final = 3.0
"""The timeout of one request to another broker."""
SILENT_BROKER_BACKOFF: Final = Backoff.fixed(30.0)
"""How long a broker that did not respond is not asked again."""
_AT_START: Final = Position(0)


class _GroupMeasurement(NamedTuple):
    """A group's committed offsets and lag at the latest measurement."""

    coordinator: GroupCoordinator
    name: str
    group: Group
    positions: Mapping[Partition, StoredPosition]
    """Where the group reads next in each of its partitions."""
    lags: dict[Partition, tuple[int, int | None]]
    """The `Lag` of each partition whose leader has responded; a plain tuple, like a `StoredPosition`."""
    measured_at: float

    def is_current(self) -> bool:
        """Whether the group still exists, and is coordinated here."""
        coordinator = self.coordinator
        return coordinator.host.is_leading and coordinator.groups.get(self.name) is self.group

    def may_be_kept(self, group: Group, positions: Mapping[Partition, StoredPosition], now: float) -> bool:
        """Whether this is a recent and complete result for a group that has no members and has not moved."""
        if group is not self.group or group.members:
            return False
        if positions != self.positions:
            return False
        return self.is_complete and now - self.measured_at < RESTING_SECONDS

    @property
    def is_complete(self) -> bool:
        """Whether the leaders of all partitions have responded."""
        return len(self.lags) == len(self.positions)

    def lags_by_topic(self) -> Iterator[tuple[str, Lag]]:
        """Yield each topic's id, with the sum of its partitions' records and their earliest timestamp."""
        by_topic = defaultdict(list)
        for (topic_id, _), lag in self.lags.items():
            by_topic[topic_id].append(lag)
        for topic_id, lags in by_topic.items():
            records, timestamps = zip(*lags, strict=True)
            yield topic_id, Lag(sum(records), min({*timestamps} - {None}, default=None))

    def partitions_by_member(self) -> dict[str, list[Partition]]:
        """Return, for each member, the measured partitions that it holds now."""
        held: dict[str, list[Partition]] = {member_id: [] for member_id in self.group.members}
        for partition, holding in self.group.held.items():
            if partition in self.positions and holding.member in held:
                held[holding.member].append(partition)
        return held

    def progress_of(self, member_id: str, partitions: Sequence[Partition]) -> Progress:
        """Return the progress of a member in its partitions."""
        lag_records = None
        if all(partition in self.lags for partition in partitions):
            lag_records = sum(Lag(*self.lags[partition]).records for partition in partitions)
        return Progress(
            {partition: Position(*self.positions[partition]).next_offset for partition in partitions},
            lag_records,
            self.coordinator.heard_at_ms(self.name, member_id),
        )


_Question = tuple[_GroupMeasurement, Partition]
"""A partition whose leader is to be asked, and the measurement that gets the answer."""


class _Candidate(NamedTuple):
    """A group that may be measured."""

    rank: tuple[bool, bool, int, str]
    """Sorts the groups as POSITIONS_MAX describes, the most important first."""
    name: str
    coordinator: GroupCoordinator


class LagMonitor:
    """Periodically measures the lag of this broker's groups, and finds stuck members. `run` is its task."""

    def __init__(
        self,
        coordinators: Callable[[], Iterable[GroupCoordinator]],
        topics: Callable[[], Topics],
        partitions: ReplicaManager,
        metadata: Proposing,
        *,
        broker_id: int,
        clock: ClusterClock,
        streams: PeerStreams | None,
        retention_ms: int,
    ) -> None:
        """`coordinators` returns the coordinators that are serving on this broker. `retention_ms`: the uptime
        for which a group without members is kept.
        """
        self._health_monitor = partitions.health_monitor
        self._warned_after_ms = retention_ms - min(WARNING_MS_MAX, retention_ms // 2)
        """The uptime without members after which the broker warns that a group will expire."""
        self._retention_ms = retention_ms
        self._coordinators = coordinators
        self._topics = topics
        self._reader = LagReader(partitions)
        self._metadata = metadata
        self._broker_id = broker_id
        self._clock = clock
        self._streams = streams
        self._clients: dict[int, ControlClient] = {}  # one for each broker that was ever asked
        self._silent_until: dict[int, float] = {}
        """By broker id, until when a broker that did not respond is not asked again."""
        self._measured: list[_GroupMeasurement] = []
        self._unmeasured = 0
        """How many groups the latest measurement has left out because of POSITIONS_MAX."""
        self._asked_positions = 0
        """How many positions the latest measurement has asked about."""
        self._stuck = StuckMembers()

    async def run(self) -> None:
        """Measure the lag periodically, until cancelled."""
        try:
            while True:
                try:
                    await self.measure_once()
                except Exception as error:  # a fault in a measurement must not end the broker
                    event(_log, logging.ERROR, "lag_not_measured", error=repr(error), trace=error)
                await asyncio.sleep(max(POLL_SECONDS_MIN, self._asked_positions / POSITIONS_PER_SECOND_MAX))
        finally:
            for client in self._clients.values():
                await client.close()

    async def measure_once(self) -> None:
        """Measure the lag of the groups once, log members that have become stuck, and warn of expiry."""
        measured, asked = await self._choose_groups()
        by_leader: dict[int, list[_Question]] = {}
        topics = self._metadata.image.topics
        for measurement in asked:
            for partition in measurement.positions:
                topic_id, number = partition
                topic = topics.get(bytes.fromhex(topic_id))
                if topic is None:
                    continue
                leader = topic.partitions[number].leader
                if leader is not None:
                    by_leader.setdefault(leader, []).append((measurement, partition))
            await asyncio.sleep(0)
        async with asyncio.TaskGroup() as tasks:
            for leader, questions in by_leader.items():
                tasks.create_task(self._query_lags(leader, questions), name=f"lag at broker {leader}")
        self._measured = measured
        self._report_stuck_members()
        self._warn_of_expiry()

    def _rank_groups(self) -> list[_Candidate]:
        """Return the consumer groups that this broker coordinates, the most important first."""
        warned_ms = self._clock.uptime.time_before(self._warned_after_ms)
        candidates = []
        for coordinator in self._coordinators():
            for name, group in coordinator.groups.items():
                if group.kind != CONSUMERS:
                    continue
                expires_soon = _is_empty_since(group, warned_ms)
                size = sum(map(len, group.positions.values()))
                rank = (not group.members, not expires_soon, size, name)
                candidates.append(_Candidate(rank, name, coordinator))
        return sorted(candidates, key=lambda candidate: candidate.rank)

    async def _choose_groups(self) -> tuple[list[_GroupMeasurement], list[_GroupMeasurement]]:
        """Return the groups to export with their current positions, and those of them to measure anew."""
        candidates = self._rank_groups()
        previous = {measurement.name: measurement for measurement in self._measured}
        measured: list[_GroupMeasurement] = []
        asked: list[_GroupMeasurement] = []
        asked_partitions: set[Partition] = set()
        self._asked_positions = 0
        positions_left = POSITIONS_MAX
        now = self._clock.monotonic()
        for _, name, coordinator in candidates:
            group = coordinator.groups.get(name)
            if group is None:  # it was deleted meanwhile
                continue
            positions = _read_positions(group, self._topics())
            positions_left -= max(1, len(positions))
            if positions_left < 0:
                break
            # A group keeps its result only if other groups ask about all its partitions. So each leader
            # hears every time that a group reads its partition, and spares it from early trims (rule 73).
            may_rest = self._asked_positions >= FRESH_POSITIONS_MIN and positions.keys() <= asked_partitions
            last = previous.get(name) if may_rest else None
            if last is not None and last.may_be_kept(group, positions, now):
                measured.append(last)
                if len(measured) % TURN_GROUPS:
                    continue
            else:
                measurement = _GroupMeasurement(coordinator, name, group, positions, {}, now)
                measured.append(measurement)
                asked.append(measurement)
                asked_partitions.update(positions)
                self._asked_positions += len(positions)
            await asyncio.sleep(0)
        self._unmeasured = len(candidates) - len(measured)
        return measured, asked

    def _warn_of_expiry(self) -> None:
        """Report the groups that will soon lose their offsets, and have records left to read (rule G9)."""
        warned_ms = self._clock.uptime.time_before(self._warned_after_ms)
        names = []
        for measurement in self._measured:
            expires_soon = _is_empty_since(measurement.group, warned_ms)
            if expires_soon and any(records for records, _ in measurement.lags.values()):
                # Quoted, because the groups of Kafka's clients can have any characters.
                names.append(repr(label_of(measurement.name)))
        reason = ""  # which ends an earlier warning
        if names:
            days = self._retention_ms / DAY_MS
            reason = f"{first_names(names)}; after {days:g} days without members, a group loses its offsets"
        self._health_monitor.announce(HealthProblemKind.GROUP_UNATTENDED, reason)

    # --- asking the leaders ---------------------------------------------------------------------------

    async def _query_lags(self, leader: int, questions: Sequence[_Question]) -> None:
        """Ask one leader about its partitions, and enter each answer in the measurement that asked."""
        for start in range(0, len(questions), QUERY_POSITIONS_MAX):
            chunk = questions[start : start + QUERY_POSITIONS_MAX]
            positions = [
                _question(partition, measurement.positions[partition]) for measurement, partition in chunk
            ]
            if leader == self._broker_id:
                lags: Sequence[Lag | None] = await self._reader.lags_at(positions)
            else:
                lags = await self._query_remote_leader(leader, positions)
            for (measurement, partition), lag in zip(chunk, lags, strict=False):
                if lag is not None:
                    measurement.lags[partition] = lag.records, lag.timestamp

    async def _query_remote_leader(
        self, leader: int, positions: Sequence[ReadPosition]
    ) -> Sequence[Lag | None]:
        """Return the lags that another broker reports; none if it cannot be asked or does not respond."""
        now = self._clock.monotonic()
        if self._streams is None:
            return ()
        if self._silent_until.get(leader, now) > now:
            return ()
        client = self._clients.get(leader)
        if client is None:
            client = ControlClient(self._streams, partial(self._target, leader))
            self._clients[leader] = client
        try:
            reply = await client.ask(LagQuery(tuple(positions)), ASK_SECONDS_MAX)
        except Unanswered:
            reply = None
        if isinstance(reply, LagReply):
            return reply.lags
        self._silent_until[leader] = now + SILENT_BROKER_BACKOFF.fixed_s
        return ()

    def _target(self, broker_id: int) -> Target | None:
        broker = self._metadata.image.brokers.get(broker_id)
        return None if broker is None else Target(broker_id, broker.peer_address)

    # --- stuck members --------------------------------------------------------------------------------

    def _report_stuck_members(self) -> None:
        progress: dict[MemberName, Progress] = {}
        members: dict[MemberName, Member] = {}
        for measurement in self._measured:
            if not measurement.group.members:
                continue
            for member_id, partitions in measurement.partitions_by_member().items():
                members[measurement.name, member_id] = measurement.group.members[member_id]
                progress[measurement.name, member_id] = measurement.progress_of(member_id, partitions)
        now_ms = int(self._clock.monotonic() * 1000)
        for name in self._stuck.update(progress, now_ms):
            group, member_id = name
            event(
                _log,
                logging.WARNING,
                "member_stuck",
                group=group,
                member=member_id,
                client=members[name].client_id,
                address=members[name].address,
                lag_records=progress[name].lag_records,
            )

    def stuck(self, group: str) -> frozenset[str]:
        """Return the ids of the group's members that are stuck."""
        return self._stuck.of(group)

    # --- metrics --------------------------------------------------------------------------------------

    def lags(self) -> Iterator[tuple[str, int, list[tuple[str, Lag]]]]:
        """Yield each measured group: its name, how many members are stuck, and the name and lag of each of
        its topics.
        """
        by_id = self._topics().by_id
        for measurement in self._measured:
            if not measurement.is_current():
                continue
            lags = []
            for topic_id, lag in measurement.lags_by_topic():
                if topic_id in by_id:
                    topic, _ = by_id[topic_id]
                    lags.append((topic, lag))
            stuck = self._stuck.of(measurement.name) & measurement.group.members.keys()
            yield measurement.name, len(stuck), lags

    def incomplete(self) -> set[str]:
        """Return the groups whose `lags` lack a partition, because its leader has not responded."""
        return {each.name for each in self._measured if each.is_current() and not each.is_complete}

    def gauges(self) -> Iterator[Gauge]:
        """Yield the metrics of the groups that exist and were measured."""
        yield "groups_not_measured", {}, self._unmeasured
        by_id = self._topics().by_id
        now_ms = self._clock.now_ms()
        for measurement in self._measured:
            if not measurement.is_current():
                continue
            label = label_of(measurement.name)
            labels = {"group": label}
            stuck = self._stuck.of(measurement.name) & measurement.group.members.keys()
            yield "group_members", labels, len(measurement.group.members)
            yield "group_members_stuck", labels, len(stuck)
            yield "group_paused", labels, int(measurement.group.is_paused)
            reassignments = measurement.coordinator.reassignments
            yield "group_reassignments_total", labels, reassignments.counts.get(measurement.name, 0)
            yield "group_partitions_moved_total", labels, reassignments.moved[measurement.name]
            yield "group_revocations_timed_out_total", labels, reassignments.timed_out[measurement.name]
            for (topic_id, number), (records, timestamp) in measurement.lags.items():
                if topic_id in by_id:
                    topic, _ = by_id[topic_id]
                    labels = {"group": label, "topic": topic, "partition": str(number)}
                    yield "group_lag_records", labels, records
                    yield "group_lag_seconds", labels, Lag(records, timestamp).seconds(now_ms)
            for (topic_id, number), failure in measurement.group.failures.items():
                if topic_id in by_id:
                    labels = {"group": label, "topic": by_id[topic_id][0], "partition": str(number)}
                    yield "group_partition_stuck_seconds", labels, max(0, now_ms - failure.since_ms) / 1000


def label_of(group: str) -> str:
    """Return a group's name for metrics, which repeat it for each partition.

    A long name is cut and gets a digest. The result is longer than any whole name, so it cannot equal one.
    """
    if len(group) <= NAME_CHARACTERS_MAX:
        return group
    return f"{group[:NAME_CHARACTERS_MAX]}~{hashlib.sha256(group.encode()).hexdigest()[:32]}"


def _is_empty_since(group: Group, time_ms: int) -> bool:
    return group.empty_since_ms is not None and group.empty_since_ms < time_ms


def _question(partition: Partition, position: StoredPosition) -> ReadPosition:
    """Convert a committed position to the form in which a leader is asked for the lag."""
    topic_id, number = partition
    next_offset, leader_epoch, _ = position
    epoch = leader_epoch if leader_epoch >= 0 else None
    return ReadPosition(bytes.fromhex(topic_id), number, next_offset, epoch)


def _read_positions(group: Group, topics: Topics) -> dict[Partition, StoredPosition]:
    """Return the position in each partition of the topics that the group reads; 0 where it has none.

    A group without members counts as reading all topics in which it has positions. For a group with members,
    the topics that all of them have left are omitted. A topic includes its priorities, even if the members
    are Kafka clients that have not subscribed to those.
    """
    topic_ids = {topic_id for topic_id, _ in group.held}
    subscribed_names = {name for member in group.members.values() for name in group.topics_of(member)}
    for topic_id in group.positions:
        name, _ = topics.by_id.get(topic_id, ("", 0))
        if name in subscribed_names or not subscribed_names:
            topic_ids.add(topic_id)
    topic_ids |= {it for topic_id in topic_ids for it in _priority_topic_ids(topic_id, topics)}
    read: dict[Partition, StoredPosition] = {}
    for topic_id in topic_ids:
        positions = group.positions.get(topic_id, {})
        _, partitions = topics.by_id.get(topic_id, ("", 0))
        for number in range(partitions):
            read[topic_id, number] = positions.get(number, _AT_START)
    for partition in group.skips.keys() & read.keys():
        offset, _, note = read[partition]
        if (unskipped := first_unskipped(offset, group.skips[partition])) > offset:
            read[partition] = unskipped, -1, note
    return read


def _priority_topic_ids(topic_id: str, topics: Topics) -> Iterator[str]:
    """Yield the ids of a topic's priority topics; for `TOPIC.dlq`, those of their dead-letter topics."""
    name, _ = topics.by_id.get(topic_id, ("", 0))
    stem = name.removesuffix(DEAD_LETTERS)
    owner = topics.by_name.get(stem)
    for other in {companion(stem, priority) for priority in PRIORITIES} - {stem}:
        tier = topics.by_name.get(other)
        read = topics.by_name.get(other + name.removeprefix(stem))
        if owner is not None and tier is not None and read is not None:
            tier_id = bytes.fromhex(tier.topic_id)
            if companion_id(tier_id, bytes.fromhex(owner.topic_id)) == tier_id:
                yield read.topic_id
