"""The cluster's metadata after one command: immutable, and passed to readers by reference.

`apply` creates the next image, which shares all unchanged parts with the previous one, so readers can detect
changes by identity. All mappings are read-only. Most parts of the broker read images.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, compress, count
from operator import is_not
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from millpond.wire.errors import ClusterReadOnly
from millpond_broker.core.metadata.access import NO_ACCESS, AccessImage
from millpond_broker.core.metadata.commands import Assignment, Command, ErasedLog, Pairs, Undecodable, Voter
from millpond_broker.core.metadata.results import CommandResult
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_broker.core.queues.settings import QueueSettings

UNKNOWN_ADDRESS: Final = "unknown.invalid:1"
"""The address of a broker that has not registered since its cluster moved (rule 78). The name never resolves,
so brokers and clients of every version treat that broker as unreachable.
"""


class BrokerState(enum.Enum):
    """The state of a registered broker, which decides whether it may lead partitions and be in ISRs."""

    RUNNING = "running"
    FENCED = "fenced"
    """The broker has just registered, or its session has ended: it leads nothing and is in no ISR."""
    STOPPING = "stopping"
    """The broker leads, and stays in the ISR, only where no other replica is in sync."""


@dataclass(frozen=True, slots=True)
class BrokerImage:
    """A registered broker. `epoch` is the index of the registration of this incarnation. It increases with
    every start, and leadership is bound to it (rule 12).

    `feature_level` and `since` are used from level 2 on.
    """

    broker_id: int
    epoch: int
    incarnation: bytes
    directory_id: str
    """Empty once the directory is forgotten, until another takes its place."""
    address: str
    peer_address: str
    rack: str
    version: str
    state: BrokerState = BrokerState.RUNNING
    feature_level: int = 1
    """The highest feature level that the broker supports."""
    since: int = 0
    """The index of the command that has set its state: its registration, or the latest change."""
    is_leaving: bool = False
    """Whether the broker is leaving the cluster, and so gets no replicas of new partitions."""
    regains_vote: bool = False
    """Whether the broker's previous data directory was a voter, and this one is to become one (rule 46)."""

    @property
    def is_lost(self) -> bool:
        """Whether the broker was fenced after its registration. The state of its logs is then unknown until
        it registers again (rule 15). A newly registered broker is also fenced, but has reported its losses.
        """
        return self.state is BrokerState.FENCED and self.since > self.epoch


@dataclass(frozen=True, slots=True)
class Truncation:
    """The new log end of a member of the ELR whose recovery has removed records (rule 15)."""

    broker_id: int
    last_epoch: int | None
    end: int

    @property
    def rank(self) -> tuple[int, int]:
        """The key by which logs are compared: the last leader epoch (-1 for an empty log), then the end. A
        greater rank means more records, and logs of the same rank are equal.
        """
        epoch = -1 if self.last_epoch is None else self.last_epoch
        return epoch, self.end


@dataclass(frozen=True, slots=True)
class PartitionImage:
    """The replicas and the leader of a partition.

    The ISR and the ELR are disjoint subsets of the replicas, and the leader is in the ISR. Both are empty
    only if all members have left them by rule 15; the last leader is then known. `leader_epoch` increases
    with every election and `partition_epoch` with every change; neither ever decreases.
    """

    leader: int | None
    leader_epoch: int
    partition_epoch: int
    replicas: tuple[int, ...]
    """All replicas, including those being added, followed by those being removed. The first is the preferred
    leader."""
    isr: tuple[int, ...]
    """The in-sync replicas. The high watermark waits for each of them (rule 6)."""
    elr: tuple[int, ...] = ()
    """The eligible leader replicas. They have left an ISR that was too small to commit anything, and so still
    have every acknowledged record, unless they are in `cuts` or `unverified` (rule 13).
    """
    last_leader: int | None = None
    """The last leader, while there is none (rule 14)."""
    recovering_epoch: int | None = None
    """The latest leader epoch whose leader may have lacked acknowledged records, because it was elected as
    RECOVERING, UNCLEAN or COMPARED_IN_DOUBT. After such an election in doubt, a replica sets aside a copy of
    what it truncates (rule 5).
    """
    adding: tuple[int, ...] = ()
    """New replicas that a reassignment is adding."""
    removing: tuple[int, ...] = ()
    """Replicas that will be removed once the new ones are in sync."""
    cuts: tuple[Truncation, ...] = ()
    """The losses that ELR members have reported, sorted by broker id. They stay until a member without losses
    appears, or all members have reported.
    """
    floors: tuple[tuple[int, int], ...] = ()
    """For replicas that are new or have deleted their log: pairs of (broker id, lowest partition epoch).

    Such a replica may join the ISR only with a position that it reported when it knew at least this partition
    epoch. Earlier reports describe a log that no longer exists (rule 11).
    """
    is_offline: bool = False
    """Whether the last member of the ISR and ELR has damaged records. It keeps its log, and stays in the ELR
    (rule 15).
    """
    unverified: tuple[int, ...] = ()
    """Members of the ELR that have stopped uncleanly since they were in sync. They lead only after their logs
    were compared with others (rule 50).
    """
    unverified_epoch: int | None = None
    """The latest leader epoch that began without proof that its leader had all acknowledged records: after a
    power loss that left no replica in sync (rule 50), or a takeover (rule 47). Unlike `recovering_epoch` it
    causes no warning, since healthy disks lose nothing.
    """
    throttle: int = 0
    """The bytes per second that `adding` shares with all moves of the same throttle; 0 for none (rule 79)."""

    def __post_init__(self) -> None:
        isr = self.isr
        elr = self.elr
        replicas = self.replicas
        assert isr or elr or self.last_leader is not None, "somebody has what was acknowledged, or led last"
        for member in isr:
            assert member in replicas, "who is in sync is a replica"
        for member in elr:
            assert member in replicas, "who is eligible is a replica"
            assert member not in isr, "who is eligible is not in sync"
        assert self.leader is None or self.leader in isr, "a leader is in sync with itself"
        assert self.leader is None or self.last_leader is None, "nobody is the last while there is one"
        if self.adding or self.removing:
            assert set(self.adding) <= set(replicas) - set(self.removing), "what is added stays"
            assert set(self.removing) < set(replicas), "somebody is left"
        if self.cuts:
            assert not isr, "who is in sync cut nothing, and settles what others cut"
            assert {cut.broker_id for cut in self.cuts} <= set(elr), "until then they keep their seats"
        for member in self.unverified:
            assert member in elr, "who is unverified is eligible"
        assert not self.is_offline or (not isr and len(elr) == 1), "who is not the only one leaves"

    @property
    def loss_epoch(self) -> int:
        """The latest leader epoch that may have begun without some acknowledged records, or 0."""
        return max(self.recovering_epoch or 0, self.unverified_epoch or 0)

    @property
    def target(self) -> Assignment:
        """The replicas after the current reassignment, or the current ones."""
        return tuple(member for member in self.replicas if member not in self.removing)


class Growing(NamedTuple):
    """A growth in order that waits for its cuts. Producers are held back meanwhile (rule 85)."""

    number: int
    """The index of the command that has begun it."""
    assignments: tuple[Assignment, ...]
    """The replicas of the new partitions."""


@dataclass(frozen=True, slots=True)
class TopicImage:
    """A topic. `config` has all effective settings, `config_set` only the explicit ones, sorted by key."""

    topic_id: bytes
    name: str
    replicas: int
    min_insync: int
    config: TopicConfig
    config_set: Pairs
    partitions: tuple[PartitionImage, ...]
    queues: Mapping[str, QueueSettings] = field(default_factory=lambda: frozen({}))
    """The queue groups of the topic, sorted by name (rule Q0)."""
    trimmed_to: Mapping[int, int] = field(default_factory=lambda: frozen({}))
    """By partition, the offset before which an operator has chosen to delete all records (rule G11)."""
    last_erasure: int = 0
    """The number of the latest erasure that covers the topic, by which copies notice it (rule E6)."""
    growing: Growing | None = None

    def min_insync_of(self, replicas: int) -> int:
        """Return the effective minimum ISR of a partition with this many replicas (rule 6)."""
        return min(self.min_insync, replicas)

    def refuses_writes(self, partition: PartitionImage) -> bool:
        """Whether one of its partitions has too few replicas in sync to commit anything (rule 8)."""
        return len(partition.isr) < self.min_insync_of(len(partition.replicas))

    def changed_since(self, before: TopicImage | None) -> Iterator[tuple[int, PartitionImage]]:
        """Yield the number and state of each partition that has changed since an earlier image of this topic.

        All partitions count as changed if `before` is None, or if the topic's settings have changed.
        """
        known: tuple[PartitionImage, ...] = ()
        if before is not None and (before.config, before.min_insync) == (self.config, self.min_insync):
            known = before.partitions
        return ((number, self.partitions[number]) for number in differing(self.partitions, known))


def differing(partitions: Sequence[PartitionImage], others: Sequence[PartitionImage]) -> Iterator[int]:
    """Yield the numbers of the partitions that `others` lacks, or has as another object."""
    # Every broker asks this at every change. With `itertools`, no Python code runs for unchanged partitions.
    replaced = compress(count(), map(is_not, partitions, others))
    added = range(len(others), len(partitions))
    return chain(replaced, added)


@dataclass(frozen=True, slots=True)
class ProposerImage:
    """The remembered results of one proposer, so that its retries are not applied twice."""

    last_index: int
    """The index of its latest command. The proposer with the lowest one is dropped first."""
    forgotten_below: int
    """Proposals with lower sequence numbers may have been applied, but their results were dropped."""
    results: tuple[tuple[int, CommandResult], ...]
    """The latest (sequence, result) pairs, by sequence."""


def frozen(mapping: dict[Any, Any]) -> Mapping[Any, Any]:
    """Return a read-only view. The caller must not keep a reference to the dict."""
    return MappingProxyType(mapping)


@dataclass(frozen=True, slots=True)
class Tally:
    """Partition counts over all topics: in total, and per broker."""

    partitions: int
    unsettled: int
    """The number of partitions that are being moved, or are not led by their first replica."""
    preferred: Mapping[int, int]
    """By broker, how many partitions prefer it as leader. Brokers with none are left out, here and
    in `held`.
    """
    held: Mapping[int, int]
    """By broker, how many partitions have a replica on it."""


@dataclass(frozen=True, slots=True, eq=False)
class TopicSummary:
    """Cached counts and recent changes of the topics, which save scans. Only `topic_changes` reads it."""

    topics: Mapping[bytes, TopicImage]
    """The topics that this summary describes. It is valid only for an image that has this very object."""
    tally: Tally
    held: Mapping[bytes, Mapping[int, Sequence[int]]]
    """By topic and broker, the numbers of the partitions with a replica there."""
    mark: object
    """Identifies this summary in later ones, without keeping its old topics in memory."""
    steps: tuple[tuple[object, tuple[bytes, ...]], ...]
    """The latest changes, oldest first: the mark before each, and the ids of the topics that it changed."""


MOVES_AT_ONCE: Final = 4
"""How many partitions balancing copies at the same time. These moves share its rate. Partitions that refuse
writes do not wait for them: up to as many again may be copied beside them.
"""


@dataclass(frozen=True, slots=True)
class Balancing:
    """The settings of automatic balancing (rule 55)."""

    is_on: bool = False
    replace_after_ms: int = 1_800_000
    """How long a broker must be away before other brokers get new replicas in place of its own."""
    rate: int = 20 << 20
    """Bytes a second for all moves together."""
    status: str = ""
    """What the controller is doing or waiting for, as a text for operators. Empty until it has reported."""

    @property
    def guards_moves(self) -> bool:
        """Whether moves are throttled, and drop an in-sync replica only once all remaining replicas are in
        sync.

        That holds while balancing is on. After it was turned off, it holds until the last moves have ended
        and the controller has cleared the status.
        """
        return self.is_on or bool(self.status)


STAGING_ID_PREFIX: Final = b"millpond-s\0"
"""How the id of every `__standby` begins. The rest is the version at which the cluster became a standby."""


@dataclass(frozen=True, slots=True)
class ClusterRole:
    """What the cluster is to its clients, and to another cluster (rule M1)."""

    name: str = "primary"
    """One of `millpond.wire.standby.ROLES`."""
    since: int = 0
    """The index of the command that has set the role, or 0."""
    other_cluster_id: bytes = b""
    other_address: str = ""
    request_id: int = 0
    staging_id: bytes = b""
    """The id that `__standby` has or will get. Empty unless `is_standby`.

    Each time that a cluster becomes a standby, the topic gets a new id. A broker that was away meanwhile
    would otherwise take its old log for a replica of the new topic.
    """

    @property
    def is_primary(self) -> bool:
        """Whether the cluster leases messages, assigns partitions, and sends scheduled messages."""
        return self.name == "primary"

    @property
    def is_read_only(self) -> bool:
        """Whether neither clients nor the cluster itself change topics, groups, queues and schedules."""
        return self.name not in ("primary", "draining")

    @property
    def is_standby(self) -> bool:
        """Whether a mirror or a promotion writes to the cluster."""
        return self.name in ("standby", "promoting")

    @property
    def may_open_again(self) -> bool:
        """Whether the cluster takes writes, or has stopped only for a drain that may still be called off."""
        return self.name in ("primary", "draining", "closed")

    def refusal(self) -> ClusterReadOnly:
        """Return the error for a write that the role does not allow."""
        return ClusterReadOnly(role=self.name, other_address=self.other_address)

    def check_writable(self) -> None:
        """Raise ClusterReadOnly if the cluster takes no writes."""
        if self.is_read_only:
            raise self.refusal()


PRIMARY: Final = ClusterRole()
"""The role of a cluster that was never given one."""


@dataclass(frozen=True, slots=True)
class Erasure:
    """The erasure of some keys from a topic and its companions (rule E1)."""

    number: int
    """The index of the command that has begun it."""
    previous: int
    """The `last_erasure` of the topic before this one."""
    topic: str
    principal: str
    salt: bytes
    digests: bytes
    logs: tuple[ErasedLog, ...]
    """The partitions that it covers. Those of `topic` come first."""
    records: tuple[int, ...]
    """For each of `logs`, the most records that a broker has removed from it."""
    untrimmed: tuple[tuple[bytes, int], ...]
    """The internal partitions whose coordinators have yet to trim their logs (rule E5)."""
    waiting: tuple[int, ...]
    """The brokers that have not confirmed it. It is finished once there are none."""
    trims: tuple[ErasedLog, ...] = ()
    rewritten_bytes: int = 0
    set_aside: tuple[str, ...] = ()
    finished_at_ms: int = 0
    """The agreed time at which it was finished."""


class Change(NamedTuple):
    """What a command changed. `before` and `after` have only a version, controller, members and erasures."""

    command: Command | Undecodable
    before: MetadataImage
    after: MetadataImage
    partitions: tuple[tuple[TopicImage, int, PartitionImage, PartitionImage], ...]
    """The topic, number, old state and new state of each changed partition."""


class History(NamedTuple):
    """All changes of brokers and partitions after an index, oldest first. See `history.py`."""

    after_index: int
    changes: tuple[Change, ...]


@dataclass(frozen=True, slots=True)
class MetadataImage:
    """The cluster's metadata after one command, immutable.

    `version` is the index of the last applied command, including refused ones.
    """

    version: int = 0
    cluster_id: bytes | None = None
    feature_level: int = 0
    voters: Mapping[int, Voter] = field(default_factory=lambda: frozen({}))
    """The voters, sorted by broker id."""
    controller_id: int | None = None
    controller_epoch: int = 0
    brokers: Mapping[int, BrokerImage] = field(default_factory=lambda: frozen({}))
    topics: Mapping[bytes, TopicImage] = field(default_factory=lambda: frozen({}))
    topic_ids: Mapping[str, bytes] = field(default_factory=lambda: frozen({}))
    """The ids of all topics by name."""
    next_producer_id: int = 0
    proposers: Mapping[bytes, ProposerImage] = field(default_factory=lambda: frozen({}))
    queue_defaults: Mapping[str, QueueSettings] = field(default_factory=lambda: frozen({}))
    """The settings of new queues by pattern, sorted by it: see `core.queues.settings.new_settings`."""
    access: AccessImage = NO_ACCESS
    agreed_at_ms: int = 0
    """A recent time that the clocks of most brokers have shown; 0 if none was stored (rule 45)."""
    balancing: Balancing = Balancing()
    role: ClusterRole = PRIMARY
    erasures: tuple[Erasure, ...] = ()
    """The unfinished erasures and the latest finished ones, oldest first."""
    last_erasure: int = 0
    """The number of the latest erasure of any topic, even of a deleted one (rule E6)."""
    summary: TopicSummary | None = field(default=None, compare=False, repr=False)
    """Derived from `topics`, so it is in no snapshot and no digest."""
    history: History | None = field(default=None, compare=False, repr=False)
    """Also in no snapshot and no digest. None until a command is applied to a snapshot."""


EMPTY = MetadataImage()
"""The image before the first command."""
