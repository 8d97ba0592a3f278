"""What can happen to consumer groups: the log of a coordinator consists of these.

Each event is about one group. Topics are named by their ids in hexadecimal, so that a topic that was deleted
and recreated counts as a different topic. Fields are only added at the end, with a default that means what
their absence did.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond_broker.core.coordination import EventCodec
from millpond_broker.core.metadata.commands import GROUP_BEGINNINGS_LEVEL, TRANSACTIONS_LEVEL

AS_KNOWN: Final = -1
"""A metadata version older than any real one. In `Joined`, it means "keep the pattern's known topics"."""


class GroupCreated(NamedTuple):
    """A name is claimed, by consumers or by workers. Only snapshots set the fields that have defaults."""

    group: str
    kind: str
    at_ms: int
    epoch: int = 0
    metadata_version: int = 0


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


class Left(NamedTuple):
    """Members left, or their sessions ended; their partitions have no holder."""

    group: str
    members: tuple[str, ...]
    at_ms: int


class Assigned(NamedTuple):
    """A member holds these partitions from this epoch on. The member is notified."""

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
    """These partitions no longer have a holder.

    Either the member confirmed their revocation, or their topic was deleted and the member is notified.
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
    """Positions committed in one topic, as parallel tuples."""

    group: str
    topic_id: str
    partitions: tuple[int, ...]
    next_offsets: tuple[int, ...]
    leader_epochs: tuple[int, ...]
    notes: tuple[str, ...]
    metadata_version: int = 0
    """The metadata version in which the topic was seen. Set only if the commit is not from a member."""


class Staged(NamedTuple):
    """Positions in one topic that a transaction commits. They take effect when the transaction commits."""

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
    """The transaction has ended: its positions take effect, or are dropped."""

    group: str
    producer_id: int
    epoch: int
    is_committed: bool


class Counted(NamedTuple):
    """The group has seen a topic with this many partitions. Later partitions are newer than the group."""

    group: str
    topic_id: str
    partitions: int
    """0: the topic is gone."""
    topic: str = ""
    """The topic's name. A later topic with the same name is also newer than the group."""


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
"""The names of the events are stored in the log, and must not change."""
