"""The requests and answers of Kafka's classic group protocol, and the state of a member.

`machine` works with these values, and `handlers` converts Kafka's messages to and from them. `Code` and
`State` also serve the groups of KIP-848.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import NamedTuple


class Code(IntEnum):
    """Kafka's error codes for group requests."""

    NONE = 0
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    GROUP_AUTHORIZATION_FAILED = 30
    INVALID_REQUEST = 42
    GROUP_ID_NOT_FOUND = 69
    MEMBER_ID_REQUIRED = 79
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    INVALID_REGULAR_EXPRESSION = 128


class State(StrEnum):
    """The states of a group, as Kafka's tools show them."""

    EMPTY = "Empty"
    PREPARING = "PreparingRebalance"
    """Members have to join again."""
    COMPLETING = "CompletingRebalance"
    """All have joined, and the leader works out the assignment."""
    STABLE = "Stable"
    RECONCILING = "Reconciling"
    """Only in KIP-848 groups: some members still have to give up partitions."""


class Protocol(NamedTuple):
    """An assignment protocol that a member supports, with the member's metadata for the leader."""

    name: str
    metadata: bytes


class Join(NamedTuple):
    """A JoinGroup request."""

    member_id: str
    """Empty if the member has no id yet."""
    instance_id: str | None
    """The id of a static member, which keeps its partitions over a restart."""
    client_id: str
    host: str
    session_s: float
    rebalance_s: float
    """How long a rebalance waits for this member to rejoin."""
    protocol_type: str
    protocols: tuple[Protocol, ...]
    """The supported protocols, in order of preference."""
    knows_ids: bool = True
    """Whether the client understands MEMBER_ID_REQUIRED."""
    can_skip: bool = False
    """Whether the client, as leader, can be told to skip the assignment."""


class MemberRow(NamedTuple):
    """One member's ids and metadata, as the leader gets them in its JoinGroup response."""

    member_id: str
    instance_id: str | None
    metadata: bytes


class JoinResult(NamedTuple):
    """A JoinGroup response."""

    code: Code
    member_id: str = ""
    generation: int = -1
    protocol_type: str | None = None
    protocol: str | None = None
    leader: str = ""
    members: tuple[MemberRow, ...] = ()
    """All members. Only the leader gets them, to assign the partitions."""
    skips_assignment: bool = False


class Sync(NamedTuple):
    """A SyncGroup request. The leader's has the assignments of all members."""

    member_id: str
    instance_id: str | None
    generation: int
    assignments: dict[str, bytes]
    protocol_type: str | None = None
    protocol: str | None = None


class SyncResult(NamedTuple):
    """A SyncGroup response, with the member's assignment."""

    code: Code
    protocol_type: str | None = None
    protocol: str | None = None
    assignment: bytes = b""


class Answer(NamedTuple):
    """A JoinGroup or SyncGroup response, and the waiter that came with its request."""

    waiter: object
    reply: JoinResult | SyncResult


@dataclass(slots=True)
class Member:
    """A member of a classic group. Only `GroupMachine` changes it."""

    id: str
    instance_id: str | None
    client_id: str
    host: str
    session_s: float
    rebalance_s: float
    protocols: tuple[Protocol, ...]
    expires_at: float
    """When the member's session ends, unless it is waiting for an answer."""
    assignment: bytes = b""
    joining: object | None = None
    """The waiter of the member's unanswered join."""
    syncing: object | None = None
    """The waiter of the member's unanswered sync."""
    has_synced: bool = False
    """Whether the member has asked for its assignment in this generation."""
    has_joined: bool = False
    """Whether the member joined this generation. Static members may be away for a while."""

    @property
    def is_waiting(self) -> bool:
        """Whether the member awaits a JoinGroup or SyncGroup response. Its session does not expire
        meanwhile.
        """
        return self.joining is not None or self.syncing is not None

    def metadata(self, protocol: str | None) -> bytes:
        """Return the member's metadata for a protocol."""
        return next((each.metadata for each in self.protocols if each.name == protocol), b"")


def size_of(protocols: tuple[Protocol, ...]) -> int:
    """Return the approximate size of a member's protocols."""
    return sum(len(each.name) + len(each.metadata) for each in protocols)
