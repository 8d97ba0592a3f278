"""The events that a group coordinator stores in its log. `machine` decides them, and `state` applies them.

Each event is about one group. Topics are named by their ids in hexadecimal, so that a topic that was deleted
and recreated counts as a different topic.

The events are a stored format. A field may only be added at the end, and its default must mean what the event
meant without the field.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond.wire.feature_levels import GROUP_REPAIRS_LEVEL
from millpond_broker.core.coordination import Event, EventCodec

AS_KNOWN: Final = -1
"""A metadata version older than any real one. In `Joined`, it means "keep the pattern's known topics"."""


class GroupCreated(NamedTuple):
    """A group was created, for consumers or for queue workers. Only snapshots set the optional fields."""

    group: str
    kind: str
    at_ms: int
    epoch: int = 0
    metadata_version: int = 0
    follows_skips: bool = False


class Joined(NamedTuple):
    """A member joined, or changed its subscription.

    With a `pattern`, `topics` are its matches in `metadata_version`, and apply to all members with the same
    pattern. If the version is `AS_KNOWN`, `topics` is empty and the group keeps the matches that it has.
    """

    group: str
    member: str
    epoch: int
    topics: tuple[str, ...]
    pattern: str
    metadata_version: int
    assignor: str
    session_ms: int
    client_id: str
    address: str
    host: str = ""
    pid: int = 0
    follows_skips: bool = False


class Left(NamedTuple):
    """Members left the group or their sessions expired. Their partitions become unassigned."""

    group: str
    members: tuple[str, ...]
    at_ms: int


class Assigned(NamedTuple):
    """Partitions are assigned to a member from this epoch on. The member is notified."""

    group: str
    member: str
    epoch: int
    topic_id: str
    partitions: tuple[int, ...]


class Revoked(NamedTuple):
    """A member must give up these partitions, to `receiver` or to nobody ("").

    The member is notified, and holds the partitions until it confirms. Later events may change the receiver.
    """

    group: str
    member: str
    epoch: int
    topic_id: str
    partitions: tuple[int, ...]
    receiver: str


class Released(NamedTuple):
    """Partitions were taken from a member and are now unassigned.

    Either the member confirmed their revocation, or their topic was deleted and the member is notified.
    """

    group: str
    member: str
    topic_id: str
    partitions: tuple[int, ...]


class Rebalanced(NamedTuple):
    """A rebalance has fitted the assignment to the members and to the topics of this metadata version."""

    group: str
    metadata_version: int


class Committed(NamedTuple):
    """Offsets were committed for partitions of one topic. The tuples are parallel."""

    group: str
    topic_id: str
    partitions: tuple[int, ...]
    next_offsets: tuple[int, ...]
    leader_epochs: tuple[int, ...]
    notes: tuple[str, ...]
    metadata_version: int = 0
    """The metadata version in which the topic was seen. Set only if the commit is not from a member."""


class Staged(NamedTuple):
    """Offsets in one topic were staged by a transaction. They take effect when the transaction commits."""

    group: str
    producer_id: int
    epoch: int
    member: str
    topic_id: str
    partitions: tuple[int, ...]
    next_offsets: tuple[int, ...]
    leader_epochs: tuple[int, ...]
    notes: tuple[str, ...]


class StagedEnded(NamedTuple):
    """A transaction has ended: its staged offsets are committed with it, or dropped."""

    group: str
    producer_id: int
    epoch: int
    is_committed: bool


class Counted(NamedTuple):
    """The group has seen this many partitions of a topic. Any added later are new to the group (rule G10)."""

    group: str
    topic_id: str
    partitions: int
    """The partition count; 0 if the topic was deleted."""
    topic: str = ""
    """The topic's name. If a topic is created again under this name, all its partitions are new."""


class PatternBegun(NamedTuple):
    """The group has `Counted` all current matches of this pattern. Any later match is new (rule G10)."""

    group: str
    pattern: str


class Paused(NamedTuple):
    """The group was paused or resumed. The members of a paused group get no partitions (rule G12)."""

    group: str
    is_paused: bool


class Reset(NamedTuple):
    """An operator has set the positions in these partitions. Their present holders, and open transactions, no
    longer move them (rule G13).
    """

    group: str
    reset_id: int
    topic_id: str = ""
    partitions: tuple[int, ...] = ()


class Skipped(NamedTuple):
    """The group skips the record with this offset and timestamp. None: it no longer does (rule G14)."""

    group: str
    topic_id: str
    partition: int
    offset: int
    timestamp: int | None


class Failed(NamedTuple):
    """A member has failed to process a record (rule G15)."""

    group: str
    topic_id: str
    partition: int
    offset: int
    error_type: str
    since_ms: int


class OffsetsDeleted(NamedTuple):
    """The group's committed offsets for a topic are dropped, because the topic was deleted."""

    group: str
    topic_id: str


class GroupDeleted(NamedTuple):
    """The group and its offsets were deleted. Its name is free again."""

    group: str


class EpochReached(NamedTuple):
    """Only in snapshots: the highest group epoch used so far, including by deleted groups."""

    epoch: int


def _level_of_fields(event: Event) -> int:
    return GROUP_REPAIRS_LEVEL if isinstance(event, Joined) and event.follows_skips else 0


CODEC: Final = EventCodec(
    {
        "group-created": GroupCreated,
        "joined": Joined,
        "left": Left,
        "assigned": Assigned,
        "revoked": Revoked,
        "released": Released,
        "rebalanced": Rebalanced,
        "committed": Committed,
        "offsets-deleted": OffsetsDeleted,
        "group-deleted": GroupDeleted,
        "epoch-reached": EpochReached,
        "staged": Staged,
        "staged-ended": StagedEnded,
        "counted": Counted,
        "pattern-begun": PatternBegun,
        "paused": Paused,
        "reset": Reset,
        "skipped": Skipped,
        "failed": Failed,
    },
    dict.fromkeys(("paused", "reset", "skipped", "failed"), GROUP_REPAIRS_LEVEL),
    _level_of_fields,
)
"""The names of the events are stored in the log, and must not change."""
