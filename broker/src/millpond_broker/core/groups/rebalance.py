"""Fits a group's assignment to its members and topics, without stopping unaffected members.

The assignor says which member each partition is meant for. A partition without a holder is assigned at once.
A partition that another member holds is revoked, and moves when that member confirms (rules G3 and G4).

A rebalance also follows the topics: it starts the group at offset 0 in new partitions (rule G10), and drops
its offsets in deleted topics (rule G9).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from millpond_broker.core.coordination import Decision, Event
from millpond_broker.core.groups import events as e
from millpond_broker.core.groups.assignors import ASSIGNORS, DEFAULT, Partition
from millpond_broker.core.groups.requests import Rebalance, Topics
from millpond_broker.core.groups.state import Group, Holding, Matches, Position, committed_events


def rebalance(request: Rebalance, group: Group, epoch: int) -> Decision:
    """Decide one rebalance. `epoch` is a new epoch, for whatever is assigned or revoked now.

    The reply is False if the request's metadata are older than the group's. They could lack a topic that
    exists, which would then be taken for deleted (rule G9).
    """
    name, topics = request.group, request.topics
    withholds = request.withholds or group.is_paused
    if topics.version < group.metadata_version:
        return Decision(reply=False)
    subscriptions = _subscriptions(group, topics)
    partitions = _partition_counts(subscriptions, topics)
    deleted = [topic_id for topic_id in {**group.positions, **group.counted} if topic_id not in topics.by_id]
    # Where the group begins in partitions and patterns that are new to it (rule G10).
    beginnings: list[Event] = [*_start_new_partitions(name, group, topics, {**partitions, **group.positions})]
    beginnings += [
        e.PatternBegun(name, pattern)
        for pattern, matches in group.patterns.items()
        if pattern not in group.begun and _are_known(matches, topics)
    ]
    has_news = bool(deleted or beginnings) or withholds or _has_revocation_for_nobody(group)
    may_be_unchanged = group.is_balanced and not has_news
    if may_be_unchanged and _holds_exactly_these_partitions(group, partitions):
        return Decision(reply=True)

    current = {partition: holding.target for partition, holding in group.held.items()}
    plan = {} if withholds else ASSIGNORS[assignor_of(group)](subscriptions, partitions, current)
    moves = _Moves(name, epoch)
    for partition, member in plan.items():
        moves.move_to_member(partition, member, group)
    for partition in group.held:
        if partition not in plan:
            moves.unassign(partition, group, topics)
    events, effects = moves.events()
    events = [*beginnings, *events, *(e.OffsetsDeleted(name, topic_id) for topic_id in deleted)]
    if events or not group.is_balanced:
        events.append(e.Rebalanced(name, topics.version))
    return Decision(events, reply=True, effects=effects)


def revocations(
    name: str, group: Group, partitions: Iterable[Partition], epoch: int, *, returns: bool
) -> tuple[list[Event], list[Event]]:
    """Return the events that revoke partitions outside a rebalance, and those that members must be sent.

    `returns`: each partition then goes to the member that it is meant for. Otherwise nobody gets it.
    """
    moves = _Moves(name, epoch)
    for partition in partitions:
        holding = group.held.get(partition)
        if holding is not None and not (returns and holding.revoked_epoch):
            moves.revoke(partition, holding, receiver=holding.member if returns else "")
    return moves.events()


def _has_revocation_for_nobody(group: Group) -> bool:
    """Whether a partition is being given up without a receiver, as during a drain that may be over by now."""
    return any(
        not group.held[partition].target for revoked in group.revoked.values() for partition in revoked
    )


def _are_known(matches: Matches, topics: Topics) -> bool:
    """Whether the coordinator's metadata cover a pattern's matches. A member's metadata may be newer."""
    if matches.metadata_version <= topics.version:
        return True
    return all(name in topics.by_name for name in matches.topics)


def _start_new_partitions(
    name: str, group: Group, topics: Topics, topic_ids: Iterable[str]
) -> Iterator[Event]:
    """Yield events that start the group at offset 0 in the partitions that are new to it (rule G10).

    A partition is new in three cases: it was added to a topic in which the group has positions; its topic was
    deleted and created again; or its topic matches a pattern of the group, and did not exist when the group
    began with that pattern. Also yields `Counted` for each topic with partitions that are not counted yet.
    """
    matched_names: set[str] = set()
    for pattern, matches in group.patterns.items():
        if pattern in group.begun:
            matched_names.update(matches.topics)
    for topic_id in topic_ids:
        topic, partitions = topics.by_id.get(topic_id, ("", 0))
        if partitions <= group.counted.get(topic_id, 0):
            continue
        positions = group.positions.get(topic_id, {})
        is_recreated = topic in group.named and group.named[topic] != topic_id
        is_new_match = topic not in group.named and topic in matched_names
        is_new_topic = is_recreated or is_new_match
        if positions or is_new_topic:
            # In an old topic that was never counted, no partition is known to be new.
            first_new = 0 if is_new_topic else group.counted.get(topic_id, partitions)
            starts = {
                number: Position(0) for number in range(first_new, partitions) if number not in positions
            }
            yield from committed_events(name, topic_id, starts)
        yield e.Counted(name, topic_id, partitions, topic)


def _subscriptions(group: Group, topics: Topics) -> dict[str, frozenset[str]]:
    """Return the topic ids by member. Members with equal subscriptions, often all of them, share one set."""
    ids_by_names: dict[tuple[str, ...], frozenset[str]] = {}
    subscriptions: dict[str, frozenset[str]] = {}
    for member_id, member in group.members.items():
        names = group.topics_of(member)
        if names not in ids_by_names:
            subscribed = (topics.by_name.get(name) for name in names)
            ids_by_names[names] = frozenset(topic.topic_id for topic in subscribed if topic is not None)
        subscriptions[member_id] = ids_by_names[names]
    return subscriptions


def _partition_counts(subscriptions: Mapping[str, frozenset[str]], topics: Topics) -> dict[str, int]:
    """Return the partition count of each subscribed topic by topic id, in the order of the topics' names."""
    # Members with equal subscriptions share one set, which is read only once.
    distinct_sets = {id(topic_ids): topic_ids for topic_ids in subscriptions.values()}
    subscribed: set[str] = set()
    for topic_ids in distinct_sets.values():
        subscribed |= topic_ids
    counts: dict[str, int] = {}
    for topic_id in sorted(subscribed, key=topics.by_id.__getitem__):
        _, count = topics.by_id[topic_id]
        counts[topic_id] = count
    return counts


def _holds_exactly_these_partitions(group: Group, partitions: Mapping[str, int]) -> bool:
    """Whether the members hold all partitions of these topics, and no others.

    The partitions held of a topic are numbered from 0 without gaps, so it is enough to check the total and
    each topic's last partition.
    """
    if len(group.held) != sum(partitions.values()):
        return False
    return all((topic_id, count - 1) in group.held for topic_id, count in partitions.items())


def assignor_of(group: Group) -> str:
    """Return the assignor that most members request. In a tie, the first by name wins.

    During a rolling deploy, the assignor therefore changes only once.
    """
    votes = Counter(member.assignor for member in group.members.values())
    return min(votes, key=lambda name: (-votes[name], name), default=DEFAULT)


class _Moves:
    """Collects the steps of one rebalance. Steps of the same kind in one topic become one event."""

    def __init__(self, group: str, epoch: int) -> None:
        self._group = group
        self._epoch = epoch
        self._assigned: dict[tuple[str, str], list[int]] = {}
        """The numbers of the partitions that nobody holds, by their new member and topic id."""
        self._revoked: dict[tuple[str, str, str], list[int]] = {}
        """The numbers of the partitions to revoke, by holder, topic id and receiver ("" for none)."""
        self._redirected: dict[tuple[str, str, str], list[int]] = {}
        """Likewise for revoked partitions whose receiver changes. Their holder need not be told again."""
        self._released: dict[tuple[str, str], list[int]] = {}
        """The numbers of the partitions whose topic was deleted, by holder and topic id."""

    def move_to_member(self, partition: Partition, member: str, group: Group) -> None:
        """Record the step, if any, that moves `partition` towards `member`."""
        topic_id, number = partition
        holding = group.held.get(partition)
        if holding is None:
            self._assigned.setdefault((member, topic_id), []).append(number)
        elif holding.target != member:
            self.revoke(partition, holding, receiver=member)

    def unassign(self, partition: Partition, group: Group, topics: Topics) -> None:
        """Record the step for a held partition that has no subscriber, or no longer exists."""
        topic_id, number = partition
        holding = group.held[partition]
        if topic_id not in topics.by_id:
            self._released.setdefault((holding.member, topic_id), []).append(number)
        elif holding.target:
            self.revoke(partition, holding, receiver="")

    def revoke(self, partition: Partition, holding: Holding, *, receiver: str) -> None:
        """Record that the holder must give a partition up, or who gets one that is revoked already.

        A revocation is never taken back, even if the holder itself becomes the receiver: the holder may have
        stopped reading already.
        """
        topic_id, number = partition
        steps = self._redirected if holding.revoked_epoch else self._revoked
        steps.setdefault((holding.member, topic_id, receiver), []).append(number)

    def events(self) -> tuple[list[Event], list[Event]]:
        """Return all events, and the subset that must be sent to members."""
        released = [
            e.Released(self._group, member, topic_id, tuple(sorted(numbers)))
            for (member, topic_id), numbers in self._released.items()
        ]
        assigned = [
            e.Assigned(self._group, member, self._epoch, topic_id, tuple(sorted(numbers)))
            for (member, topic_id), numbers in self._assigned.items()
        ]
        for_members: list[Event] = [*released, *self._revocations(self._revoked), *assigned]
        return [*for_members, *self._revocations(self._redirected)], for_members

    def _revocations(self, steps: Mapping[tuple[str, str, str], list[int]]) -> list[Event]:
        return [
            e.Revoked(self._group, member, self._epoch, topic_id, tuple(sorted(numbers)), receiver)
            for (member, topic_id, receiver), numbers in steps.items()
        ]
