"""What a coordinator of consumer groups can be asked, and what it answers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from millpond_broker.core.groups.assignors import DEFAULT, Partition
from millpond_broker.core.groups.state import CONSUMERS, Member, Position
from millpond_broker.core.transactions.log import Transaction

# --- members -----------------------------------------------------------------------------------------


class Join(NamedTuple):
    """A member joins, returns on a new stream, or subscribes to something else. With a pattern, `topics` are
    those that the member found to match it in this version of the metadata: a regular expression can take
    forever, and does so in the process that it came from.

    The reply is an `Assignment`. Later changes follow it on the same stream, which gets none before.
    """

    group: str
    member: str
    """Random. A member that starts, or has to start over, draws another one."""
    topics: tuple[str, ...]
    pattern: str = ""
    metadata_version: int = 0
    is_returning: bool = False
    """It had an assignment under this id. If the group does not know it, it was lost, and starts over."""
    previous: str = ""
    """Its id before it started over, under which it reads nothing any more."""
    assignor: str = DEFAULT
    session_ms: int = 10_000
    client_id: str = ""
    address: str = ""


class Assignment(NamedTuple):
    """All that a member holds. What came to it before on another stream no longer matters."""

    epoch: int
    """For its commits, until an `Assigned` or `Revoked` brings a later one."""
    partitions: tuple[Partition, ...]
    revoked: tuple[Partition, ...]
    """Those of them that it has to finish with and confirm."""


class Stage(NamedTuple):
    """A member commits positions as part of a transaction. The reply names the partitions that it does not
    hold; nothing is stored then.
    """

    group: str
    member: str
    epoch: int
    positions: Mapping[Partition, Position]
    transaction: Transaction


class EndStaged(NamedTuple):
    """The transaction has ended."""

    group: str
    transaction: Transaction
    is_committed: bool


class Leave(NamedTuple):
    """Members leave, or their sessions ended. Unknown ones are ignored."""

    group: str
    members: Sequence[str]


class Confirm(NamedTuple):
    """A member has finished with partitions that it was asked for up to this epoch, and committed. Others are
    ignored: a late request must not give away what the member got back and reads again.
    """

    group: str
    member: str
    epoch: int
    partitions: Sequence[Partition]


class Commit(NamedTuple):
    """A member commits positions (rule G6). The reply is a tuple of the partitions that are refused because
    it does not hold them, or not since its epoch; the others are stored.
    """

    group: str
    member: str
    epoch: int
    positions: Mapping[Partition, Position]


class FetchPositions(NamedTuple):
    """The reply is a mapping, without partitions that have no position."""

    group: str
    partitions: Sequence[Partition]


# --- the host ----------------------------------------------------------------------------------------


class Topic(NamedTuple):
    """A topic in the metadata."""

    topic_id: str
    partitions: int


@dataclass(frozen=True, slots=True)
class Topics:
    """All topics in one version of the metadata. The host makes one for all groups."""

    version: int
    by_name: Mapping[str, Topic]
    by_id: Mapping[str, tuple[str, int]] = field(init=False, repr=False, compare=False)
    """Names and numbers of partitions."""

    def __post_init__(self) -> None:
        by_id = {topic.topic_id: (name, topic.partitions) for name, topic in self.by_name.items()}
        object.__setattr__(self, "by_id", by_id)


class Rebalance(NamedTuple):
    """Fit the assignment of a group to its members and topics. Due for groups that `GroupMachine.unbalanced`
    names, up to 50 ms later so that members that start together are assigned together, and for every group
    when topics changed. Its effects are `Assigned`, `Revoked` and `Released`, each for the member it names.
    The reply is False if these metadata are older than the group's: try again with newer ones.
    """

    group: str
    topics: Topics
    counts_partitions: bool = False
    """Whether the cluster's feature level allows rule G10."""


class ExpireGroups(NamedTuple):
    """Delete groups that have been empty for this long (rule G9). The reply is a tuple of their names."""

    retention_ms: int


# --- administrators ----------------------------------------------------------------------------------


class ClaimName(NamedTuple):
    """Take a name for consumers or for workers, unless it belongs to the other kind (rule G2)."""

    group: str
    kind: str = CONSUMERS


class ReleaseName(NamedTuple):
    """Give up a name that belongs to workers, whose last queue is gone. Others are left alone."""

    group: str


class ResetPositions(NamedTuple):
    """Set positions of a group without members, in partitions that exist."""

    group: str
    positions: Mapping[Partition, Position]
    topics: Topics


class DeleteGroup(NamedTuple):
    """Delete a group without members, its positions included."""

    group: str


class ListGroups(NamedTuple):
    """The reply is a tuple of `GroupSummary`."""


class GroupSummary(NamedTuple):
    """`state`: empty, rebalancing while partitions are on their way, or stable."""

    group: str
    kind: str
    state: str
    members: int


class DescribeGroup(NamedTuple):
    """The reply is a `GroupDescription`."""

    group: str


class GroupDescription(NamedTuple):
    """Everything about a group, as of one instant."""

    summary: GroupSummary
    epoch: int
    members: Mapping[str, Member]
    holders: Mapping[Partition, str]
    positions: Mapping[Partition, Position]
