"""The state machine of consumer groups, which decides each request (rule H2).

A handler reads the state and returns a `Decision`, or raises the error that becomes the reply. It never
changes the state: `GroupsState.apply` does that, with the decision's events. `requests.py` says what each
request means and what its reply is.

`groups/coordinator.py` runs one machine for each partition of `__groups` that the broker leads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, ClassVar, Final

from millpond.wire.errors import (
    BrokerNotReady,
    GroupNotEmpty,
    InvalidRequest,
    MillpondError,
    OperationTimeout,
    UnknownGroup,
    UnknownMember,
    UnknownPartition,
    UnknownTopic,
)
from millpond.wire.names import check_consumer_group_name, check_group_name
from millpond_broker.core.coordination import Decision, Event
from millpond_broker.core.groups import events as e
from millpond_broker.core.groups import repairs
from millpond_broker.core.groups import requests as r
from millpond_broker.core.groups.assignors import ASSIGNORS, Partition
from millpond_broker.core.groups.rebalance import rebalance
from millpond_broker.core.groups.state import (
    BEGUN_PATTERNS_MAX,
    CONSUMERS,
    WORKERS,
    Group,
    GroupsState,
    Member,
    Position,
    committed_events,
    staged_events,
)
from millpond_broker.core.transactions.log import Transaction

MEMBERS_MAX: Final = 1000
"""The maximum number of members in one group. Members beyond the number of partitions have nothing to read.
"""
TOPICS_MAX: Final = 2000
"""The maximum number of topics in a subscription, which must fit into one record. With the longest names, so
many topics take 512 KiB.
"""
TEXT_CHARACTERS_MAX: Final = 1024
"""The maximum length of a member id, pattern, client id or address."""
NOTE_CHARACTERS_MAX: Final = 4096
"""The maximum length of a position's note, as in Kafka."""
SESSION_MS_MIN: Final = 1000
"""The shortest session timeout. Three heartbeats must fit in a session."""
SESSION_MS_MAX: Final = 30 * 60_000
"""The longest session timeout. The partitions of a dead member can go unread for this long."""
NAMED_MEMBERS_MAX: Final = 5
"""How many of a group's members the error GroupNotEmpty names."""


class GroupMachine:
    """The state machine for the consumer groups of one partition of `__groups`."""

    codec = e.CODEC

    def __init__(self) -> None:
        self.state = GroupsState()

    def apply(self, event: Event) -> None:
        self.state.apply(event)

    def snapshot(self) -> Iterator[Event]:
        return self.state.snapshot()

    def decide(self, request: Any, now_ms: int) -> Decision:
        try:
            return self._handlers[type(request)](self, request, now_ms)
        except MillpondError as error:
            return Decision(reply=error)

    def unbalanced(self) -> list[str]:
        """Return the groups whose members changed since their last `Rebalance`."""
        return [name for name, group in self.state.groups.items() if not group.is_balanced]

    # --- members -------------------------------------------------------------------------------------

    def _join(self, request: r.Join, now_ms: int) -> Decision:
        _check_join(request)
        name = request.group
        # The first member creates the group. The state does not have it yet, so an empty group stands in.
        events = list(self._claim_name(r.ClaimName(name), now_ms).events)
        group = self.state.groups.get(name) or Group(CONSUMERS, now_ms)
        known = group.members.get(request.member)
        if known is None and request.is_returning:
            raise UnknownMember(group=name, member=request.member)
        if known is not None and not request.is_returning:
            raise InvalidRequest(reason=f"member id {request.member!r} is in use; every member needs its own")
        if known is None and len(group.members) >= MEMBERS_MAX:
            raise InvalidRequest(reason=f"group {name!r} has {MEMBERS_MAX} members, the most allowed")
        if request.previous in group.members:
            events.append(e.Left(name, (request.previous,), now_ms))
        joined = _joined_event(request, self.state.epoch + 1)
        epoch = joined.epoch
        if known is not None and _is_plain_reconnect(group, known, joined):
            epoch = group.epoch
        else:
            matches = group.patterns.get(joined.pattern)
            has_same_matches = matches is not None and matches.topics == joined.topics
            # Matches that the group has are not stored again, unless the `Left` above could drop them.
            if has_same_matches and not request.previous:
                joined = joined._replace(topics=(), metadata_version=e.AS_KNOWN)
            events.append(joined)
        held = [partition for partition, holding in group.held.items() if holding.member == request.member]
        revoked = tuple(group.revoked.get(request.member, ()))
        return Decision(events, reply=r.Assignment(epoch, tuple(held), revoked))

    def _leave(self, request: r.Leave, now_ms: int) -> Decision:
        group = self.state.groups.get(request.group)
        if group is None:
            return Decision()
        members = tuple(member for member in dict.fromkeys(request.members) if member in group.members)
        if not members:
            return Decision()
        return Decision([e.Left(request.group, members, now_ms)])

    def _confirm_revocation(self, request: r.Confirm, _now_ms: int) -> Decision:
        group = self._group_with_member(request.group, request.member)
        moving: dict[tuple[str, str], list[int]] = {}  # partition numbers, by receiver and topic id
        for partition in dict.fromkeys(request.partitions):
            holding = group.held.get(partition)
            if holding is not None and holding.allows_confirmation(request.member, request.epoch):
                # If the receiver has just left, the rebalance that is due finds another one.
                receiver = holding.receiver if holding.receiver in group.members else ""
                topic_id, number = partition
                moving.setdefault((receiver, topic_id), []).append(number)
        epoch = self.state.epoch + 1
        events: list[Event] = []
        for (receiver, topic_id), numbers in moving.items():
            if receiver:
                events.append(e.Assigned(request.group, receiver, epoch, topic_id, tuple(numbers)))
            else:
                events.append(e.Released(request.group, request.member, topic_id, tuple(numbers)))
        return Decision(events, effects=[event for event in events if isinstance(event, e.Assigned)])

    def _commit(self, request: r.Commit, _now_ms: int) -> Decision:
        group = self._group_with_member(request.group, request.member)
        _check_positions(request.positions)
        stored: dict[Partition, Position] = {}
        refused = []
        for partition, position in request.positions.items():
            holding = group.held.get(partition)
            if holding is None or not holding.allows_commit(request.member, request.epoch):
                refused.append(partition)
            elif not holding.is_reset:
                stored[partition] = position
        return Decision(_commit_events(request.group, stored), reply=tuple(refused))

    def _stage_positions(self, request: r.Stage, _now_ms: int) -> Decision:
        group = self._group_with_member(request.group, request.member)
        _check_positions(request.positions)
        refused = []
        for partition in request.positions:
            holding = group.held.get(partition)
            if (
                holding is None
                or holding.is_reset
                or not holding.allows_commit(request.member, request.epoch)
            ):
                refused.append(partition)
        if refused:
            return Decision(reply=tuple(refused))
        return Decision(_stage_events(request, request.transaction), reply=())

    def _commit_unsubscribed(self, request: r.CommitUnsubscribed, _now_ms: int) -> Decision:
        group = self._group_with_member(request.group, request.member)
        _check_partitions(group, request.positions, request.topics)
        _check_positions(request.positions)
        subscribed = {topic for member in group.members.values() for topic in group.topics_of(member)}
        stored: dict[Partition, Position] = {}
        for partition, position in request.positions.items():
            topic_id, _ = partition
            topic_name, _ = request.topics.by_id[topic_id]
            if partition not in group.held and topic_name not in subscribed:
                stored[partition] = position
        refused = tuple(partition for partition in request.positions if partition not in stored)
        if request.transaction is None:
            return Decision(_commit_events(request.group, stored, request.topics.version), reply=refused)
        if refused:  # a transaction stages all of its offsets, or none
            return Decision(reply=refused)
        return Decision(_stage_events(request, request.transaction), reply=())

    def _end_staged(self, request: r.EndStaged, _now_ms: int) -> Decision:
        group = self.state.groups.get(request.group)
        if group is None or request.transaction not in group.staged:
            return Decision()  # a repeated request, or the group was deleted
        return Decision([e.StagedEnded(request.group, *request.transaction, request.is_committed)])

    def _fetch_positions(self, request: r.FetchPositions, _now_ms: int) -> Decision:
        group = self.state.groups.get(request.group)
        if group is None:
            return Decision(reply=r.Resumption({}, {}))
        if group.is_staged(request.partitions):
            # The position is unknown until the transaction ends (rule 23). This error is chosen because
            # clients of every version retry it after a moment.
            raise OperationTimeout(what="a transaction that commits these offsets", timeout=0.0)
        positions: dict[Partition, Position] = {}
        for topic_id, number in request.partitions:
            position = group.positions.get(topic_id, {}).get(number)
            if position is not None:
                positions[topic_id, number] = Position(*position)
        skips = {it: group.skips[it] for it in request.partitions if it in group.skips}
        return Decision(reply=r.Resumption(positions, skips, group.reset_id))

    def _report_failure(self, request: r.ReportFailure, now_ms: int) -> Decision:
        return repairs.note_failure(request, self._group_with_member(request.group, request.member), now_ms)

    def _group_with_member(self, name: str, member: str) -> Group:
        group = self.state.groups.get(name)
        if group is None or member not in group.members:
            raise UnknownMember(group=name, member=member)
        return group

    # --- the host ------------------------------------------------------------------------------------

    def _rebalance(self, request: r.Rebalance, _now_ms: int) -> Decision:
        group = self.state.groups.get(request.group)
        if group is None:
            return Decision(reply=True)
        return rebalance(request, group, self.state.epoch + 1)

    def _expire_groups(self, request: r.ExpireGroups, now_ms: int) -> Decision:
        names = tuple(
            name
            for name, group in self.state.groups.items()
            if _has_expired(group, request.retention_ms, now_ms)
        )
        return Decision([e.GroupDeleted(name) for name in names], reply=names)

    # --- administrators ------------------------------------------------------------------------------

    def _claim_name(self, request: r.ClaimName, now_ms: int) -> Decision:
        name, kind = request
        if kind == CONSUMERS:
            check_consumer_group_name(name)
        else:
            check_group_name(name)
        if kind not in (CONSUMERS, WORKERS):
            raise InvalidRequest(reason=f"the kind of a group must be {CONSUMERS} or {WORKERS}, not {kind!r}")
        group = self.state.groups.get(name)
        if group is None:
            return Decision([e.GroupCreated(name, kind, now_ms)])
        if group.kind != kind:
            raise InvalidRequest(reason=f"group {name!r} belongs to {group.kind}; {kind} need another name")
        return Decision()

    def _release_name(self, request: r.ReleaseName, _now_ms: int) -> Decision:
        group = self.state.groups.get(request.group)
        if group is None or group.kind != WORKERS:
            return Decision()
        return Decision([e.GroupDeleted(request.group)])

    def _reset_positions(self, request: r.ResetPositions, _now_ms: int) -> Decision:
        group = (self._consumer_group if request.reset_id else self._group_without_members)(request.group)
        if request.reset_id and request.reset_id == group.reset_id:
            return Decision(reply=group.epoch)
        topics = request.topics
        _check_partitions(group, request.positions, topics)
        _check_positions(request.positions)
        # The caller awaits a member's transaction, through the revocation of its partitions.
        if group.is_staged(request.positions, except_by=group.members):
            raise BrokerNotReady(reason="a transaction that commits offsets of the group has not ended")
        events: list[Event] = [*_commit_events(request.group, request.positions, topics.version)]
        if request.beginnings is not None:
            events += _beginning_events(request.group, group, request.beginnings, topics)
        if request.reset_id:
            return repairs.reset(request, group, self.state.epoch + 1, events)
        return Decision(events)

    def _pause(self, request: r.Pause, _now_ms: int) -> Decision:
        return repairs.pause(request, self._consumer_group(request.group), self.state.epoch + 1)

    def _skip(self, request: r.Skip, _now_ms: int) -> Decision:
        group = self._consumer_group(request.group)
        _check_partitions(group, [request.partition], request.topics)
        if request.partition[0] not in {**group.positions, **group.counted} and request.timestamp is not None:
            topic, _ = request.topics.by_id[request.partition[0]]
            raise InvalidRequest(reason=f"group {request.group!r} does not read {topic}")
        return repairs.skip(request, group, self.state.epoch + 1)

    def _delete(self, request: r.DeleteGroup, _now_ms: int) -> Decision:
        self._group_without_members(request.group)
        return Decision([e.GroupDeleted(request.group)])

    def _list(self, _request: r.ListGroups, _now_ms: int) -> Decision:
        return Decision(reply=tuple(_summary(name, group) for name, group in self.state.groups.items()))

    def _describe(self, request: r.DescribeGroup, _now_ms: int) -> Decision:
        group = self._existing_group(request.group)
        description = r.GroupDescription(
            summary=_summary(request.group, group),
            epoch=group.epoch,
            members={
                name: member._replace(topics=group.topics_of(member))
                for name, member in group.members.items()
            },
            holders={partition: holding.member for partition, holding in group.held.items()},
            positions={
                (topic_id, number): Position(*position)
                for topic_id, positions in group.positions.items()
                for number, position in positions.items()
            },
            revoked_epochs={member: min(epochs.values()) for member, epochs in group.revoked.items()},
            skips=group.skips.copy(),
            failures=group.failures.copy(),
            beginnings=_beginnings_of(group) if request.with_beginnings else None,
        )
        return Decision(reply=description)

    def _existing_group(self, name: str) -> Group:
        group = self.state.groups.get(name)
        if group is None:
            raise UnknownGroup(group=name)
        return group

    def _consumer_group(self, name: str) -> Group:
        group = self._existing_group(name)
        if group.kind != CONSUMERS:
            raise InvalidRequest(reason=f"group {name!r} belongs to {group.kind}")
        return group

    def _group_without_members(self, name: str) -> Group:
        group = self._consumer_group(name)
        if group.members:
            raise GroupNotEmpty(group=name, members=_name_members(group.members))
        return group

    _handlers: ClassVar[Mapping[type, Callable[[GroupMachine, Any, int], Decision]]] = {
        r.Join: _join,
        r.Leave: _leave,
        r.Confirm: _confirm_revocation,
        r.Commit: _commit,
        r.Stage: _stage_positions,
        r.CommitUnsubscribed: _commit_unsubscribed,
        r.EndStaged: _end_staged,
        r.FetchPositions: _fetch_positions,
        r.ReportFailure: _report_failure,
        r.Rebalance: _rebalance,
        r.ExpireGroups: _expire_groups,
        r.ClaimName: _claim_name,
        r.ReleaseName: _release_name,
        r.ResetPositions: _reset_positions,
        r.Pause: _pause,
        r.Skip: _skip,
        r.DeleteGroup: _delete,
        r.ListGroups: _list,
        r.DescribeGroup: _describe,
    }


def _joined_event(request: r.Join, epoch: int) -> e.Joined:
    return e.Joined(
        request.group,
        request.member,
        epoch,
        tuple(sorted(set(request.topics))),
        request.pattern,
        request.metadata_version,
        request.assignor,
        request.session_ms,
        request.client_id,
        request.address,
        request.host,
        request.pid,
        request.follows_skips,
    )


def _is_plain_reconnect(group: Group, known: Member, joined: e.Joined) -> bool:
    """Whether a member merely reconnected with the same settings, so that nothing needs to be stored."""
    has_same_subscription = group.topics_of(known) == joined.topics and known.pattern == joined.pattern
    settings = (known.assignor, known.session_ms, known.client_id, known.address, known.follows_skips)
    new_settings = (
        joined.assignor,
        joined.session_ms,
        joined.client_id,
        joined.address,
        joined.follows_skips,
    )
    return has_same_subscription and settings == new_settings


def _has_expired(group: Group, retention_ms: int, now_ms: int) -> bool:
    """Whether a consumer group has been without members for its retention time (rule G9)."""
    if group.kind != CONSUMERS or group.empty_since_ms is None:
        return False
    return group.empty_since_ms + retention_ms <= now_ms


def _name_members(members: Mapping[str, Member]) -> str:
    """Name the first members and their addresses, for an error."""
    text = ", ".join(
        f"{member.client_id or member_id} at {member.address or 'an unknown address'}"
        for member_id, member in list(members.items())[:NAMED_MEMBERS_MAX]
    )
    if len(members) > NAMED_MEMBERS_MAX:
        text += f" and {len(members) - NAMED_MEMBERS_MAX} more"
    return text


def _summary(name: str, group: Group) -> r.GroupSummary:
    if group.is_paused:
        state = "paused"
    elif not group.members:
        state = "empty"
    elif group.is_balanced and not group.revoked:
        state = "stable"
    else:
        state = "rebalancing"
    return r.GroupSummary(name, group.kind, state, len(group.members))


def _commit_events(
    group: str, positions: Mapping[Partition, Position], metadata_version: int = 0
) -> list[e.Committed]:
    return [
        event
        for topic_id, rows in _by_topic(positions).items()
        for event in committed_events(group, topic_id, rows, metadata_version)
    ]


def _beginnings_of(group: Group) -> r.Beginnings:
    topics = {
        name: r.Topic(topic_id, group.counted.get(topic_id, 0)) for name, topic_id in group.named.items()
    }
    return r.Beginnings(topics, group.begun)


def _beginning_events(name: str, group: Group, beginnings: r.Beginnings, topics: r.Topics) -> list[Event]:
    """Return the events that add these beginnings. Raises InvalidRequest, and as `_check_partitions`."""
    patterns = [pattern for pattern in dict.fromkeys(beginnings.patterns) if pattern not in group.begun]
    if len(group.begun) + len(patterns) > MEMBERS_MAX + BEGUN_PATTERNS_MAX:
        raise InvalidRequest(reason=f"a group remembers up to {MEMBERS_MAX + BEGUN_PATTERNS_MAX} patterns")
    if not all(0 < len(text) <= TEXT_CHARACTERS_MAX for text in (*beginnings.topics, *patterns)):
        raise InvalidRequest(reason=f"a name or a pattern must have 1 to {TEXT_CHARACTERS_MAX} characters")
    counted = [topic for topic in beginnings.topics.values() if topic.partitions]
    _check_partitions(group, [(topic.topic_id, topic.partitions - 1) for topic in counted], topics)

    events: list[Event] = []
    for topic_name, (topic_id, partitions) in beginnings.topics.items():
        events.append(e.Counted(name, topic_id if partitions else "", partitions, topic_name))
    return [*events, *(e.PatternBegun(name, pattern) for pattern in patterns)]


def _stage_events(request: r.Stage | r.CommitUnsubscribed, transaction: Transaction) -> list[e.Staged]:
    return [
        event
        for topic_id, rows in _by_topic(request.positions).items()
        for event in staged_events(request.group, transaction, request.member, topic_id, rows)
    ]


def _by_topic(positions: Mapping[Partition, Position]) -> dict[str, dict[int, Position]]:
    by_topic: dict[str, dict[int, Position]] = {}
    for (topic_id, number), position in positions.items():
        by_topic.setdefault(topic_id, {})[number] = position
    return by_topic


def _check_join(request: r.Join) -> None:
    if not 0 < len(request.member) <= TEXT_CHARACTERS_MAX:
        raise InvalidRequest(reason=f"a member id must have 1 to {TEXT_CHARACTERS_MAX} characters")
    if not request.topics and not request.pattern:
        raise InvalidRequest(reason="a member must subscribe to at least one topic or a pattern")
    if len(request.topics) > TOPICS_MAX:
        raise InvalidRequest(
            reason=f"{len(request.topics)} topics in one subscription; {TOPICS_MAX} are allowed"
        )
    if (
        max(map(len, (request.pattern, request.client_id, request.address, request.host)))
        > TEXT_CHARACTERS_MAX
    ):
        raise InvalidRequest(
            reason=f"a pattern, client id, host or address may have up to {TEXT_CHARACTERS_MAX} characters"
        )
    if request.assignor not in ASSIGNORS:
        raise InvalidRequest(reason=f"there is no assignor {request.assignor!r}, only {', '.join(ASSIGNORS)}")
    if not SESSION_MS_MIN <= request.session_ms <= SESSION_MS_MAX:
        raise InvalidRequest(
            reason=f"a session of {request.session_ms} ms; {SESSION_MS_MIN} to {SESSION_MS_MAX} are allowed"
        )


def _check_partitions(group: Group, partitions: Iterable[Partition], topics: r.Topics) -> None:
    """Raise unless all these partitions exist, by metadata that are at least as new as the group's."""
    if topics.version < group.metadata_version:
        raise BrokerNotReady(reason="its metadata are older than the group's")
    for topic_id, number in partitions:
        name, count = topics.by_id.get(topic_id, ("", 0))
        if not name:
            raise UnknownTopic(topic=topic_id)
        if not 0 <= number < count:
            raise UnknownPartition(topic=name, partition=number, partitions=count)


def _check_positions(positions: Mapping[Partition, Position]) -> None:
    for position in positions.values():
        if position.next_offset < 0 or len(position.note) > NOTE_CHARACTERS_MAX:
            raise InvalidRequest(
                reason=f"offsets must be at least 0, and notes at most {NOTE_CHARACTERS_MAX} characters long"
            )
