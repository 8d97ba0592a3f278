"""The state of consumer groups, and the only code that changes it: `GroupsState.apply`.

The invariants are:

    a partition has at most one holder in a group, and the holder is a member
    `Group.revoked` lists exactly the holdings that have a `revoked_epoch`
    no group's epoch is above `GroupsState.epoch`, which never decreases

`machine.py` applies the events. `sessions.py` and the package `groups/` only read the state.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, NamedTuple

from millpond_broker.core.coordination import Event
from millpond_broker.core.groups import events as e
from millpond_broker.core.groups.assignors import Partition
from millpond_broker.core.transactions.log import Transaction

CONSUMERS: Final = "consumers"
"""The kind of a consumer group."""
WORKERS: Final = "workers"
"""The kind of a queue's group, which only reserves its name here (rule G2)."""

POSITIONS_PER_EVENT_MAX: Final = 500
"""The maximum number of partition positions in one `Committed` event. A larger commit is split."""
NOTES_CHARACTERS_PER_EVENT_MAX: Final = 60_000
"""The maximum length of all notes in one event. A character takes up to 12 bytes in JSON, and an event must
fit into one record.
"""
DELETED_NAMES_MAX: Final = 1000
"""How many names of deleted topics a group remembers. A group with a pattern may keep seeing new names."""
BEGUN_PATTERNS_MAX: Final = 16
"""How many patterns a group remembers that none of its members uses any more (rule G10)."""


class Member(NamedTuple):
    """A group member's subscription and settings. With a pattern, `topics` is empty: see `Group.patterns`."""

    joined_epoch: int
    topics: tuple[str, ...]
    pattern: str
    assignor: str
    session_ms: int
    client_id: str
    address: str
    host: str = ""
    pid: int = 0
    follows_skips: bool = False


class Matches(NamedTuple):
    """The topics that match a pattern, and the metadata version in which they were matched."""

    metadata_version: int
    topics: tuple[str, ...]


class Holding(NamedTuple):
    """A partition's assignment to a member, which lasts until the member confirms a revocation (rule G3)."""

    member: str
    since_epoch: int
    revoked_epoch: int = 0
    """The epoch in which the partition was revoked, or 0 if it is not revoked."""
    receiver: str = ""
    """The member that gets the partition after the revocation, or "" for none."""
    is_reset: bool = False
    """Whether an operator has set the position since. The member's commits then have no effect (rule G13)."""

    @property
    def target(self) -> str:
        """The member that should get or keep the partition: the receiver if revoked, else the holder."""
        return self.receiver if self.revoked_epoch else self.member

    def allows_commit(self, member: str, epoch: int) -> bool:
        """Whether this member holds the partition since this epoch or an earlier one (rule G6)."""
        return self.member == member and self.since_epoch <= epoch

    def allows_confirmation(self, member: str, epoch: int) -> bool:
        """Whether the partition was revoked from this member in this epoch or an earlier one (rule G3)."""
        return self.member == member and 0 < self.revoked_epoch <= epoch


class Position(NamedTuple):
    """A committed offset: where a group resumes reading a partition (rule G6).

    `leader_epoch` is that of the last record read, or -1 if unknown. A consumer uses it to detect that the
    log has lost records that were already read.
    """

    next_offset: int
    leader_epoch: int = -1
    note: str = ""


class Failure(NamedTuple):
    """The record on which a partition's reader has last failed, and when it first did (rule G15)."""

    offset: int
    error_type: str
    since_ms: int


StoredPosition = tuple[int, int, str]
"""The fields of a `Position`. The garbage collector skips plain tuples, but would visit each named one."""


@dataclass(slots=True)
class StagedPositions:
    """The offsets that an open transaction has staged for a group, by topic id and partition."""

    member: str
    positions: dict[str, dict[int, StoredPosition]] = field(default_factory=dict)


@dataclass(slots=True)
class Group:
    """A group's members, assignment and committed offsets. Only `GroupsState` changes it."""

    kind: str
    empty_since_ms: int | None
    """When the last member left, or the group was created. None while there are members."""
    epoch: int = 0
    """The epoch of the latest change of members or assignment."""
    metadata_version: int = 0
    """No topic in this group's state is newer than this version of the metadata.

    If older metadata lack a topic, that does not prove that the topic was deleted (rule G9).
    """
    is_balanced: bool = True
    """False from a change of members until the next rebalance."""
    members: dict[str, Member] = field(default_factory=dict)
    patterns: dict[str, Matches] = field(default_factory=dict)
    """The matches of the members' patterns. Members discover new topics at different moments; the newest list
    applies to all of them, so that a new topic moves partitions only once.
    """
    held: dict[Partition, Holding] = field(default_factory=dict)
    """The assignment: the holder of each partition that has one."""
    revoked: dict[str, dict[Partition, int]] = field(default_factory=dict)
    """By member, the revoked partitions that it still holds, each with the epoch of its revocation."""
    positions: dict[str, dict[int, StoredPosition]] = field(default_factory=dict)
    """The committed positions, by topic id and partition."""
    counted: dict[str, int] = field(default_factory=dict)
    """By topic id, how many partitions the topic had when the group last saw it (rule G10)."""
    named: dict[str, str] = field(default_factory=dict)
    """The latest topic id that the group has seen for each topic name, even if since deleted (rule G10)."""
    begun: tuple[str, ...] = ()
    """The patterns with which the group has read, the latest last (rule G10)."""
    staged: dict[Transaction, StagedPositions] = field(default_factory=dict)
    """The positions of transactions that, as far as the group knows, are still open (rule 23)."""
    is_paused: bool = False
    reset_id: int = 0
    """Identifies the latest reset, so that neither a repeated request nor a member takes it for another."""
    skips: dict[Partition, dict[int, int]] = field(default_factory=dict)
    """The timestamps of the records that members leave out, by partition and offset (rule G14)."""
    follows_skips: bool = False
    """Whether the member that has joined last leaves such records out."""
    failures: dict[Partition, Failure] = field(default_factory=dict)
    """No failure is below its partition's position, or at a skipped offset."""

    @property
    def depends_on_topics(self) -> bool:
        """Whether a change of topics can affect the group. Never true for the group of a queue."""
        return bool(self.members or self.held or self.positions or self.counted)

    def is_staged(self, partitions: Iterable[Partition], *, except_by: Container[str] = ()) -> bool:
        """Whether an open transaction has staged a position in one of these partitions.

        `except_by`: the members whose transactions do not count.
        """
        if not self.staged:
            return False
        return any(
            number in staged.positions.get(topic_id, ())
            for topic_id, number in partitions
            for staged in self.staged.values()
            if staged.member not in except_by
        )

    def move_to(self, topic_id: str, positions: Iterable[tuple[int, StoredPosition]]) -> None:
        """Set positions in one topic, by partition number. A failure ends once the position has passed it."""
        stored = self.positions.setdefault(topic_id, {})
        stored.update(positions)
        if self.failures:
            self.failures = {
                (its_id, number): failure
                for (its_id, number), failure in self.failures.items()
                if its_id != topic_id or number not in stored or stored[number][0] <= failure.offset
            }

    def topics_of(self, member: Member) -> tuple[str, ...]:
        """Return the names of the topics that a member subscribes to."""
        if member.pattern:
            return self.patterns[member.pattern].topics
        return member.topics

    def set_holder(self, partition: Partition, holding: Holding | None) -> None:
        """Assign a partition (None unassigns it), and keep `revoked` up to date."""
        before = self.held.pop(partition, None)
        if before is not None and before.revoked_epoch:
            revoked = self.revoked[before.member]
            del revoked[partition]
            if not revoked:
                del self.revoked[before.member]
        if holding is not None:
            self.held[partition] = holding
            if holding.revoked_epoch:
                self.revoked.setdefault(holding.member, {})[partition] = holding.revoked_epoch


class GroupsState:
    """All groups of one coordinator."""

    def __init__(self) -> None:
        self.groups: dict[str, Group] = {}
        self.epoch = 0
        """The highest epoch that any group ever had. Groups share one counter, so that the epoch of a member
        of a deleted group is never valid in a new group of the same name.
        """

    def apply(self, event: Event) -> None:
        """Apply an event to the state."""
        self._handlers[type(event)](self, event)

    def _apply_created(self, event: e.GroupCreated) -> None:
        assert event.group not in self.groups, "a name is taken once"
        self.groups[event.group] = Group(
            event.kind,
            event.at_ms,
            epoch=event.epoch,
            metadata_version=event.metadata_version,
            follows_skips=event.follows_skips,
        )

    def _apply_joined(self, event: e.Joined) -> None:
        group = self.groups[event.group]
        known = group.members.get(event.member)
        joined_epoch = event.epoch if known is None else known.joined_epoch
        topics = () if event.pattern else event.topics  # the matches of a pattern go to `group.patterns`
        group.members[event.member] = Member(
            joined_epoch=joined_epoch,
            topics=topics,
            pattern=event.pattern,
            assignor=event.assignor,
            session_ms=event.session_ms,
            client_id=event.client_id,
            address=event.address,
            host=event.host,
            pid=event.pid,
            follows_skips=event.follows_skips,
        )
        group.follows_skips = event.follows_skips
        if event.pattern:
            matches = group.patterns.get(event.pattern)
            if matches is None or matches.metadata_version <= event.metadata_version:
                group.patterns[event.pattern] = Matches(event.metadata_version, event.topics)
        self._drop_unused_patterns(group)
        group.empty_since_ms = None
        self._mark_unbalanced(group, event.epoch)

    def _apply_left(self, event: e.Left) -> None:
        group = self.groups[event.group]
        gone = frozenset(event.members)
        for member in event.members:
            del group.members[member]
        orphaned = [partition for partition, holding in group.held.items() if holding.member in gone]
        for partition in orphaned:
            group.set_holder(partition, None)
        self._drop_unused_patterns(group)
        if not group.members:
            group.empty_since_ms = event.at_ms
        self._mark_unbalanced(group, group.epoch)

    def _drop_unused_patterns(self, group: Group) -> None:
        """Forget the matches of patterns that no member uses. `begun` keeps the latest such patterns."""
        if group.patterns:
            used = {member.pattern for member in group.members.values()}
            group.patterns = {
                pattern: matches for pattern, matches in group.patterns.items() if pattern in used
            }
            unused = [pattern for pattern in group.begun if pattern not in used]
            dropped = unused[:-BEGUN_PATTERNS_MAX]
            group.begun = tuple(pattern for pattern in group.begun if pattern not in dropped)

    def _mark_unbalanced(self, group: Group, epoch: int) -> None:
        group.is_balanced = False
        self._advance_epoch(group, epoch)

    def _advance_epoch(self, group: Group, epoch: int) -> None:
        group.epoch = max(group.epoch, epoch)
        self.epoch = max(self.epoch, epoch)

    def _apply_assigned(self, event: e.Assigned) -> None:
        group = self.groups[event.group]
        partitions = [(event.topic_id, number) for number in event.partitions]
        if group.revoked:  # only then can the new holder end a revocation
            for partition in partitions:
                group.set_holder(partition, None)
        group.held.update(dict.fromkeys(partitions, Holding(event.member, event.epoch)))
        self._advance_epoch(group, event.epoch)

    def _apply_revoked(self, event: e.Revoked) -> None:
        group = self.groups[event.group]
        for number in event.partitions:
            partition = (event.topic_id, number)
            held = group.held[partition]
            assert held.member == event.member, "only its holder is asked for a partition"
            # A new receiver does not restart the time in which the holder must confirm.
            revoked_epoch = held.revoked_epoch or event.epoch
            group.set_holder(partition, held._replace(revoked_epoch=revoked_epoch, receiver=event.receiver))
        self._advance_epoch(group, event.epoch)

    def _apply_released(self, event: e.Released) -> None:
        group = self.groups[event.group]
        for number in event.partitions:
            group.set_holder((event.topic_id, number), None)

    def _apply_rebalanced(self, event: e.Rebalanced) -> None:
        group = self.groups[event.group]
        group.is_balanced = True
        group.metadata_version = max(group.metadata_version, event.metadata_version)

    def _apply_committed(self, event: e.Committed) -> None:
        group = self.groups[event.group]
        group.metadata_version = max(group.metadata_version, event.metadata_version)
        rows = zip(event.next_offsets, event.leader_epochs, event.notes, strict=True)
        group.move_to(event.topic_id, zip(event.partitions, rows, strict=True))

    def _apply_staged(self, event: e.Staged) -> None:
        transactions = self.groups[event.group].staged
        transaction = Transaction(event.producer_id, event.epoch)
        staged = transactions.setdefault(transaction, StagedPositions(event.member))
        rows = zip(event.next_offsets, event.leader_epochs, event.notes, strict=True)
        positions = zip(event.partitions, rows, strict=True)
        staged.positions.setdefault(event.topic_id, {}).update(positions)

    def _apply_staged_ended(self, event: e.StagedEnded) -> None:
        group = self.groups[event.group]
        staged = group.staged.pop(Transaction(event.producer_id, event.epoch))
        if event.is_committed:
            for topic_id, positions in staged.positions.items():
                group.move_to(topic_id, positions.items())

    def _apply_counted(self, event: e.Counted) -> None:
        group = self.groups[event.group]
        if event.partitions:
            group.counted[event.topic_id] = event.partitions
        if event.topic:
            group.named[event.topic] = event.topic_id
        if len(group.named) > len(group.counted) + DELETED_NAMES_MAX:
            deleted_names = (name for name, topic_id in group.named.items() if topic_id not in group.counted)
            del group.named[min(deleted_names)]

    def _apply_pattern_begun(self, event: e.PatternBegun) -> None:
        self.groups[event.group].begun += (event.pattern,)

    def _apply_paused(self, event: e.Paused) -> None:
        group = self.groups[event.group]
        group.is_paused = event.is_paused
        self._mark_unbalanced(group, group.epoch)

    def _apply_reset(self, event: e.Reset) -> None:
        group = self.groups[event.group]
        group.reset_id = event.reset_id
        for number in event.partitions:
            partition = (event.topic_id, number)
            group.failures.pop(partition, None)
            if partition in group.held:
                assert group.held[partition].revoked_epoch, "its holder gets it anew"
                group.held[partition] = group.held[partition]._replace(is_reset=True)
            for staged in group.staged.values():
                staged.positions.get(event.topic_id, {}).pop(number, None)

    def _apply_skipped(self, event: e.Skipped) -> None:
        group, partition = self.groups[event.group], (event.topic_id, event.partition)
        skips = {at: it for at, it in group.skips.pop(partition, {}).items() if at != event.offset}
        if event.timestamp is not None:
            skips[event.offset] = event.timestamp
        if skips:
            group.skips[partition] = skips  # a new dictionary, since replies and snapshots share the old one
        if partition in group.failures and group.failures[partition].offset in skips:
            del group.failures[partition]

    def _apply_failed(self, event: e.Failed) -> None:
        failure = Failure(event.offset, event.error_type, event.since_ms)
        self.groups[event.group].failures[event.topic_id, event.partition] = failure

    def _apply_offsets_deleted(self, event: e.OffsetsDeleted) -> None:
        group = self.groups[event.group]
        group.positions.pop(event.topic_id, None)
        group.counted.pop(event.topic_id, None)
        group.skips = {key: it for key, it in group.skips.items() if key[0] != event.topic_id}
        group.failures = {key: it for key, it in group.failures.items() if key[0] != event.topic_id}

    def _apply_deleted(self, event: e.GroupDeleted) -> None:
        del self.groups[event.group]

    def _apply_epoch_reached(self, event: e.EpochReached) -> None:
        self.epoch = max(self.epoch, event.epoch)

    _handlers: ClassVar[Mapping[type, Callable[[GroupsState, Any], None]]] = {
        e.GroupCreated: _apply_created,
        e.Joined: _apply_joined,
        e.Left: _apply_left,
        e.Assigned: _apply_assigned,
        e.Revoked: _apply_revoked,
        e.Released: _apply_released,
        e.Rebalanced: _apply_rebalanced,
        e.Committed: _apply_committed,
        e.Staged: _apply_staged,
        e.StagedEnded: _apply_staged_ended,
        e.Counted: _apply_counted,
        e.PatternBegun: _apply_pattern_begun,
        e.Paused: _apply_paused,
        e.Reset: _apply_reset,
        e.Skipped: _apply_skipped,
        e.Failed: _apply_failed,
        e.OffsetsDeleted: _apply_offsets_deleted,
        e.GroupDeleted: _apply_deleted,
        e.EpochReached: _apply_epoch_reached,
    }

    def snapshot(self) -> Iterator[Event]:
        """Return events that rebuild this state (rule H7). Mutable parts are copied before returning."""
        copies = [(name, _copy_for_snapshot(group)) for name, group in self.groups.items()]
        return _snapshot_events(copies, self.epoch)


def _copy_for_snapshot(group: Group) -> Group:
    """Copy all that later events could change. `revoked` is left out, because it follows from `held`."""
    return Group(
        kind=group.kind,
        empty_since_ms=group.empty_since_ms,
        epoch=group.epoch,
        metadata_version=group.metadata_version,
        is_balanced=group.is_balanced,
        members=group.members.copy(),
        patterns=group.patterns.copy(),
        held=group.held.copy(),
        positions=_copy_positions(group.positions),
        counted=group.counted.copy(),
        named=group.named.copy(),
        begun=group.begun,
        is_paused=group.is_paused,
        reset_id=group.reset_id,
        skips=group.skips.copy(),
        follows_skips=group.follows_skips,
        failures=group.failures.copy(),
        staged={
            transaction: StagedPositions(staged.member, _copy_positions(staged.positions))
            for transaction, staged in group.staged.items()
        },
    )


def _copy_positions(
    by_topic: Mapping[str, dict[int, StoredPosition]],
) -> dict[str, dict[int, StoredPosition]]:
    return {topic_id: positions.copy() for topic_id, positions in by_topic.items()}


def _snapshot_events(groups: list[tuple[str, Group]], epoch: int) -> Iterator[Event]:
    yield e.EpochReached(epoch)
    for name, group in groups:
        yield e.GroupCreated(
            name,
            group.kind,
            group.empty_since_ms or 0,
            group.epoch,
            group.metadata_version,
            group.follows_skips,
        )
        patterns = group.patterns.copy()
        for member_id, member in group.members.items():
            matches = Matches(e.AS_KNOWN, member.topics)
            if member.pattern:  # only the first member with a pattern carries its matches
                matches = patterns.pop(member.pattern, matches)
            yield e.Joined(
                name,
                member_id,
                member.joined_epoch,
                matches.topics,
                member.pattern,
                matches.metadata_version,
                member.assignor,
                member.session_ms,
                member.client_id,
                member.address,
                member.host,
                member.pid,
                member.follows_skips,
            )
        yield from _assignment_events(name, group.held)
        yield from _repair_events(name, group)
        if group.is_balanced:
            yield e.Rebalanced(name, group.metadata_version)
        for topic_id, positions in group.positions.items():
            yield from committed_events(name, topic_id, positions)
        for topic_id, partitions in group.counted.items():
            yield e.Counted(name, topic_id, partitions)
        for topic, topic_id in group.named.items():
            yield e.Counted(name, topic_id, group.counted.get(topic_id, 0), topic)
        yield from (e.PatternBegun(name, pattern) for pattern in group.begun)
        for transaction, staged in group.staged.items():
            for topic_id, positions in staged.positions.items():
                yield from staged_events(name, transaction, staged.member, topic_id, positions)
                if not positions:  # a reset has dropped them, but the transaction's end is still to come
                    yield e.Staged(name, *transaction, staged.member, topic_id, (), (), (), ())


def _repair_events(name: str, group: Group) -> Iterator[Event]:
    if group.is_paused:
        yield e.Paused(name, is_paused=True)
    if group.reset_id:
        yield e.Reset(name, group.reset_id)
    for (topic_id, number), holding in group.held.items():
        if holding.is_reset:
            yield e.Reset(name, group.reset_id, topic_id, (number,))
    for partition, skips in group.skips.items():
        yield from (e.Skipped(name, *partition, *skip) for skip in skips.items())
    for partition, failure in group.failures.items():
        yield e.Failed(name, *partition, failure.offset, failure.error_type, failure.since_ms)


def committed_events(
    group: str, topic_id: str, positions: Mapping[int, StoredPosition], metadata_version: int = 0
) -> Iterator[e.Committed]:
    """Yield the events that commit positions in one topic."""
    for part in _split_for_events(positions):
        next_offsets, leader_epochs, notes = zip(*part.values(), strict=True)
        yield e.Committed(group, topic_id, tuple(part), next_offsets, leader_epochs, notes, metadata_version)


def _split_for_events(positions: Mapping[int, StoredPosition]) -> Iterator[dict[int, StoredPosition]]:
    """Split a topic's positions into parts that each fit into one event."""
    part: dict[int, StoredPosition] = {}
    characters = 0
    for number, position in positions.items():
        _, _, note = position
        characters += len(note)
        if len(part) == POSITIONS_PER_EVENT_MAX or characters > NOTES_CHARACTERS_PER_EVENT_MAX:
            yield part
            part = {}
            characters = len(note)
        part[number] = position
    if part:
        yield part


def staged_events(
    group: str, transaction: Transaction, member: str, topic_id: str, positions: Mapping[int, StoredPosition]
) -> Iterator[e.Staged]:
    """Yield the events that stage a transaction's positions in one topic."""
    for event in committed_events(group, topic_id, positions):
        yield e.Staged(
            group,
            *transaction,
            member,
            topic_id,
            event.partitions,
            event.next_offsets,
            event.leader_epochs,
            event.notes,
        )


def _assignment_events(name: str, held: Mapping[Partition, Holding]) -> Iterator[Event]:
    """Yield the events that rebuild an assignment. Partitions of a topic with equal holdings share them."""
    numbers_by_holding: dict[tuple[str, Holding], list[int]] = {}
    for (topic_id, number), holding in held.items():
        numbers_by_holding.setdefault((topic_id, holding), []).append(number)
    for (topic_id, holding), numbers in numbers_by_holding.items():
        partitions = tuple(numbers)
        yield e.Assigned(name, holding.member, holding.since_epoch, topic_id, partitions)
        if holding.revoked_epoch:
            yield e.Revoked(
                name, holding.member, holding.revoked_epoch, topic_id, partitions, holding.receiver
            )
