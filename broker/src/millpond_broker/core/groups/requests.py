"""The requests that a group coordinator serves, and their replies. `machine.py` decides each request.

The requests of members and administrators are built in `rpc/groups.py`, and those of the host in
`groups/coordinator.py`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from millpond_broker.core.groups.assignors import DEFAULT, Partition
from millpond_broker.core.groups.state import CONSUMERS, Failure, Member, Position
from millpond_broker.core.transactions.log import Transaction

# --- members -----------------------------------------------------------------------------------------


class Join(NamedTuple):
    """A member joins, reconnects on a new stream, or changes its subscription.

    With a pattern, `topics` are the matches that the member found in `metadata_version`. The client does the
    matching because a regular expression can run forever, which then harms only that client.

    The reply is an `Assignment`. Later changes follow on the same stream; none is sent before the reply.
    """

    group: str
    member: str
    """A random id. A member draws a new one whenever it starts or has to start over."""
    topics: tuple[str, ...]
    pattern: str = ""
    metadata_version: int = 0
    is_returning: bool = False
    """Whether the member had an assignment under this id.

    If the group has dropped the member since, the reply is UnknownMember, and the member starts over.
    """
    previous: str = ""
    """The member's id before it started over. It reads nothing under that id, so the group can remove the id
    without waiting for its session to end.
    """
    assignor: str = DEFAULT
    session_ms: int = 10_000
    client_id: str = ""
    address: str = ""
    host: str = ""
    pid: int = 0
    follows_skips: bool = False
    """Whether the member leaves out the records that the group skips (rule G14)."""


class Assignment(NamedTuple):
    """All partitions that a member holds. Supersedes whatever the member received on an earlier stream."""

    epoch: int
    """The epoch for the member's commits, until an `Assigned` or `Revoked` brings a later one."""
    partitions: tuple[Partition, ...]
    revoked: tuple[Partition, ...]
    """Those of `partitions` that the member must finish and then confirm."""


class Stage(NamedTuple):
    """A member commits offsets as part of a transaction.

    The reply lists the partitions that the member does not hold. If there are any, nothing is stored.
    """

    group: str
    member: str
    epoch: int
    positions: Mapping[Partition, Position]
    transaction: Transaction


class EndStaged(NamedTuple):
    """Commit or drop the offsets that a transaction has staged, now that it has ended."""

    group: str
    transaction: Transaction
    is_committed: bool


class Leave(NamedTuple):
    """Remove members that leave the group or whose sessions expired. Unknown members are ignored."""

    group: str
    members: Sequence[str]


class Confirm(NamedTuple):
    """A member confirms that it has released the partitions that were revoked up to this epoch.

    Other partitions are ignored: a late request must not give away a partition that the member has got back
    since.
    """

    group: str
    member: str
    epoch: int
    partitions: Sequence[Partition]


class Commit(NamedTuple):
    """A member commits offsets (rule G6).

    The reply is a tuple of the refused partitions: those that the member does not hold, or was assigned only
    after `epoch`. The other positions are stored.
    """

    group: str
    member: str
    epoch: int
    positions: Mapping[Partition, Position]


class CommitUnsubscribed(NamedTuple):
    """A member commits offsets of topics to which no member subscribes (rule G6).

    The reply is a tuple of the refused partitions. In a `transaction`, nothing is stored if there are any.
    """

    group: str
    member: str
    positions: Mapping[Partition, Position]
    topics: Topics
    transaction: Transaction | None = None


class FetchPositions(NamedTuple):
    """Read where the group continues in some partitions. The reply is a `Resumption`."""

    group: str
    partitions: Sequence[Partition]


class Resumption(NamedTuple):
    """What a member needs to begin reading. Partitions without a position, or without skips, are omitted."""

    positions: Mapping[Partition, Position]
    skips: Mapping[Partition, Mapping[int, int]]
    reset_id: int = 0


class ReportFailure(NamedTuple):
    """A member has failed to process a record (rule G15). The report counts only if a commit would."""

    group: str
    member: str
    epoch: int
    partition: Partition
    offset: int
    error_type: str
    message: str
    """Only the host keeps this."""


# --- the host ----------------------------------------------------------------------------------------


class Topic(NamedTuple):
    """A topic's id and partition count, as a rebalance needs them."""

    topic_id: str
    partitions: int


@dataclass(frozen=True, slots=True)
class Topics:
    """All topics in one metadata version. The broker builds one instance, which all groups share."""

    version: int
    by_name: Mapping[str, Topic]
    by_id: Mapping[str, tuple[str, int]] = field(init=False, repr=False, compare=False)
    """The name and partition count of each topic, by topic id."""

    def __post_init__(self) -> None:
        by_id = {topic.topic_id: (name, topic.partitions) for name, topic in self.by_name.items()}
        object.__setattr__(self, "by_id", by_id)


class Rebalance(NamedTuple):
    """Fit the assignment of a group to its members and topics.

    The host sends this request for every group when topics change, and for the groups that
    `GroupMachine.unbalanced` returns. For the latter it waits up to 50 ms, so that members that start
    together are assigned together.

    The effects are `Assigned`, `Revoked` and `Released`, each for the member that it names. The reply is
    False if `topics` is older than the group's metadata: retry with newer metadata.
    """

    group: str
    topics: Topics
    withholds: bool = False
    """Whether the members are to hold no partitions, because the cluster is not a primary (rule M1)."""


class ExpireGroups(NamedTuple):
    """Delete groups that have been empty for this long (rule G9). The reply is a tuple of their names."""

    retention_ms: int


# --- administrators ----------------------------------------------------------------------------------


class ClaimName(NamedTuple):
    """Reserve a group name for consumers or for queue workers. Refused if the other kind has it (rule G2)."""

    group: str
    kind: str = CONSUMERS


class ReleaseName(NamedTuple):
    """Release a workers' group name after its last queue is deleted. Does nothing for a consumer group."""

    group: str


class Beginnings(NamedTuple):
    """What a group remembers in order to tell which partitions are new to it (rule G10)."""

    topics: Mapping[str, Topic]
    """By name, the latest topic that it has seen, with the partitions that it had then; 0 if it is gone."""
    patterns: Sequence[str]


class ResetPositions(NamedTuple):
    """Set a group's committed offsets. The partitions must exist. The reply is as in `repairs.py`."""

    group: str
    positions: Mapping[Partition, Position]
    topics: Topics
    beginnings: Beginnings | None = None
    """Those of the group in another cluster, which a restore adds."""
    reset_id: int = 0
    """A random number, the same if the request is repeated. 0: the group must have no members."""


class Pause(NamedTuple):
    """Pause or resume a group (rule G12)."""

    group: str
    is_paused: bool


class Skip(NamedTuple):
    """Have the members leave out the record with this offset and timestamp, or with None no longer."""

    group: str
    partition: Partition
    offset: int
    timestamp: int | None
    topics: Topics
    is_restored: bool = False
    """Whether the skip comes from another cluster, so that the group may not have had a member here."""


class DeleteGroup(NamedTuple):
    """Delete a group that has no members, with its committed offsets."""

    group: str


class ListGroups(NamedTuple):
    """List all groups. The reply is a tuple of `GroupSummary`."""


class GroupSummary(NamedTuple):
    """One group in a listing. `state` is "paused", "empty", "stable" or "rebalancing"."""

    group: str
    kind: str
    state: str
    members: int


class DescribeGroup(NamedTuple):
    """Describe one group. The reply is a `GroupDescription`."""

    group: str
    with_beginnings: bool = False


class GroupDescription(NamedTuple):
    """A group's members, assignment and committed offsets at one instant."""

    summary: GroupSummary
    epoch: int
    members: Mapping[str, Member]
    holders: Mapping[Partition, str]
    positions: Mapping[Partition, Position]
    revoked_epochs: Mapping[str, int]
    """By member, the epoch of its oldest revocation that is not confirmed."""
    skips: Mapping[Partition, Mapping[int, int]]
    failures: Mapping[Partition, Failure]
    beginnings: Beginnings | None = None
