"""What can happen to consumer groups: the log of a coordinator consists of these.

Each event is about one group. Topics are named by their ids in hexadecimal, so that a topic that was deleted
and made again is another one. Fields are only added at the end, with a default that means what their absence
did.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec
from millpond_broker.core.metadata.commands import GROUP_BEGINNINGS_LEVEL, TRANSACTIONS_LEVEL

AS_KNOWN: Final = -1
"""Older than all metadata."""


class GroupCreated(NamedTuple):
    """A name is taken, by consumers or by workers. The other fields are those of a group in a snapshot."""

    group: str
    kind: str
    at_ms: int
    epoch: int = 0
    metadata_version: int = 0


class Joined(NamedTuple):
    """A member joined, or subscribes to something else. `pattern`: the topics are those that it matched in
    this version of the metadata, and count for all members with the same pattern; with version `AS_KNOWN`
    there are none, and those that the group knows stay.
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


class Left(NamedTuple):
    """Members left, or their sessions ended; their partitions have no holder."""

    group: str
    members: tuple[str, ...]
    at_ms: int


class Assigned(NamedTuple):
    """A member holds these partitions from this epoch on. It is told."""

    group: str
    member: str
    epoch: int
    topic_id: str
    partitions: tuple[int, ...]


class Revoked(NamedTuple):
    """A member is asked for these partitions, for another one, or for none (""). It is told, and holds them
    until it confirms. Later events may change the receiver.
    """

    group: str
    member: str
    epoch: int
    topic_id: str
    partitions: tuple[int, ...]
    receiver: str


class Released(NamedTuple):
    """These partitions have no holder any more. Unless the member confirmed them it is told: their topic is
    gone.
    """

    group: str
    member: str
    topic_id: str
    partitions: tuple[int, ...]


class Rebalanced(NamedTuple):
    """The assignment fits the members, and the topics in this version of the metadata."""

    group: str
    metadata_version: int


class Committed(NamedTuple):
    """Positions in one topic, in columns."""

    group: str
    topic_id: str
    partitions: tuple[int, ...]
    next_offsets: tuple[int, ...]
    leader_epochs: tuple[int, ...]
    notes: tuple[str, ...]
    metadata_version: int = 0
    """In which the topic was seen, if no member committed this."""


class Staged(NamedTuple):
    """Positions in one topic that a transaction commits. They count once it has ended."""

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
    """The transaction has ended: its positions count, or are dropped."""

    group: str
    producer_id: int
    epoch: int
    is_committed: bool


class Counted(NamedTuple):
    """The group has seen a topic with this many partitions. Further ones are younger than the group."""

    group: str
    topic_id: str
    partitions: int
    """0: the topic is gone."""
    topic: str = ""
    """Its name. Another topic with that name is younger than the group, too."""


class OffsetsDeleted(NamedTuple):
    """The topic was deleted."""

    group: str
    topic_id: str


class GroupDeleted(NamedTuple):
    """Everything about the group is gone, its name included."""

    group: str


class EpochReached(NamedTuple):
    """In a snapshot: epochs up to this one were used, maybe by groups that are deleted."""

    epoch: int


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
    },
    {"staged": TRANSACTIONS_LEVEL, "staged-ended": TRANSACTIONS_LEVEL, "counted": GROUP_BEGINNINGS_LEVEL},
)
"""These names are stored."""
