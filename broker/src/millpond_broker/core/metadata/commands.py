"""The commands that change the cluster's metadata, one frozen dataclass each, and their envelope.

A command is only data: `apply` defines its effect, and `metadata.command_codec` its encoding. Each command
contains the epochs of the state on which it was decided, so that an outdated command changes nothing
(rule 12).

The names of these classes and of their fields are stored names: `metadata.mapper` matches them with the
protobuf messages.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from millpond.wire.credentials import ScramKeys
from millpond_broker.core.access.credentials import IssuerSettings, Provider
from millpond_broker.core.metadata.stored_levels import FEATURE_LEVEL_FIRST

ID_BYTES: Final = 16
"""Length of the ids of clusters, topics, incarnations and proposers."""
HOLD_VARIABLE: Final = "MILLPOND_HOLD_FEATURE_LEVEL"
"""The environment variable that keeps the level from rising (rule 74). It is not in the configuration file,
and has no double underscore, because older brokers reject settings that they do not know."""

Pairs = tuple[tuple[str, str], ...]
"""Settings as pairs of key and text, with unique keys."""
Assignment = tuple[int, ...]
"""The ids of the brokers that hold a partition; the first is the preferred leader."""


@dataclass(frozen=True, slots=True)
class Voter:
    """A voter of the metadata, bound to its data directory: no other directory is accepted under its id."""

    broker_id: int
    directory_id: str
    address: str = ""
    """The host:port at which other voters reach this one; empty while it is the only voter."""


@dataclass(frozen=True, slots=True)
class InitCluster:
    """The first command of a cluster. If applied again, it changes nothing and returns the existing cluster
    id.
    """

    cluster_id: bytes
    voters: tuple[Voter, ...] = ()
    feature_level: int = FEATURE_LEVEL_FIRST


@dataclass(frozen=True, slots=True)
class MoveCluster:
    """Replaces all stored addresses (rule 78). `voters` has the new peer addresses; its directory ids are not
    used. Every other address becomes `UNKNOWN_ADDRESS` until its broker registers again.
    """

    voters: tuple[Voter, ...]


@dataclass(frozen=True, slots=True)
class TruncationReport:
    """Reports that a replica's recovery removed records that may have been acknowledged (rule 15).

    `last_epoch` and `end` describe what is left: the leader epoch of the last batch (None for an empty log),
    and the exclusive end offset.
    """

    topic_id: bytes
    partition: int
    last_epoch: int | None
    end: int


@dataclass(frozen=True, slots=True)
class RegisterBroker:
    """Registers a broker that has started. `incarnation` is new at each start (see `incarnations.py`);
    `directory_id` identifies the data directory.

    The following fields are used from level 2 on. `feature_level` is the highest that the broker supports.
    `previous_epoch` is the broker epoch under which its logs were closed, or 0; it proves that topics with
    flush=interval have lost nothing. `cuts` reports what recovery has removed, including partitions of such
    topics whose logs were not closed (rule 15).
    """

    broker_id: int
    incarnation: bytes
    directory_id: str
    address: str
    peer_address: str
    rack: str
    version: str
    feature_level: int = 0
    previous_epoch: int = 0
    cuts: tuple[TruncationReport, ...] = ()


@dataclass(frozen=True, slots=True)
class ClaimController:
    """The leader of the voters becomes the controller in its term, which must be newer than the last one
    claimed.
    """

    broker_id: int
    term: int


@dataclass(frozen=True, slots=True)
class CreateTopic:
    """Creates a topic with all its partitions. `config` has only explicit settings."""

    topic_id: bytes
    name: str
    replicas: int
    min_insync: int
    config: Pairs
    assignments: tuple[Assignment, ...]
    owner_id: bytes = b""
    """For a companion topic, the id of the topic that it belongs to, which must still exist (rule Q8)."""


@dataclass(frozen=True, slots=True)
class DeleteTopic:
    """Deletes a topic by its id, so that a new topic of the same name is not affected."""

    topic_id: bytes


@dataclass(frozen=True, slots=True)
class AddPartitions:
    """Adds partitions to a topic. `first_partition` is the number of partitions when this was decided."""

    topic_id: bytes
    first_partition: int
    assignments: tuple[Assignment, ...]


@dataclass(frozen=True, slots=True)
class BeginGrowth:
    """Begins to add partitions so that keys stay in order (rule 85). The fields are those of
    `AddPartitions`.
    """

    topic_id: bytes
    first_partition: int
    assignments: tuple[Assignment, ...]


@dataclass(frozen=True, slots=True)
class EndGrowth:
    """Finishes the growth with this number. Without `cuts`, it cancels the growth."""

    topic_id: bytes
    number: int
    cuts: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class SetTopicConfig:
    """Changes the settings in `set`, and resets those in `unset` to their defaults.

    `min_insync` and `replicas` stay unchanged if they are None. `replicas` is the number of replicas that new
    partitions get, and the limit of `min_insync`. Existing partitions keep their replicas.
    """

    topic_id: bytes
    set: Pairs
    unset: tuple[str, ...]
    min_insync: int | None = None
    replicas: int | None = None


@dataclass(frozen=True, slots=True)
class PartitionChange:
    """The new state of a partition. If a leader is elected, `leader_epoch` is the next one; if the leader
    stays, or there is none, it is the current one.
    """

    topic_id: bytes
    partition: int
    leader: int | None
    leader_epoch: int
    isr: tuple[int, ...]
    elr: tuple[int, ...]
    partition_epoch_seen: int


@dataclass(frozen=True, slots=True)
class ChangePartitions:
    """Changes partitions, each of which is applied or refused on its own (rule 11). Used up to feature level
    1, where a cluster has one broker. From level 2 on, the commands below state the intention, and `apply`
    determines the result.
    """

    changes: tuple[PartitionChange, ...]


@dataclass(frozen=True, slots=True)
class AllocateProducerIds:
    """Assigns a block of producer ids to a broker. The result is the first id."""

    broker_id: int
    broker_epoch: int
    count: int


@dataclass(frozen=True, slots=True)
class Barrier:
    """A no-op command. Once it is applied, its proposer has seen all earlier commands."""


@dataclass(frozen=True, slots=True)
class AddVoter:
    """Adds a voter whose data directory has never been used for voting.

    Raft uses a change of voters as soon as its entry is appended, before it is committed (Raft §6). So the
    command cannot be refused when it is applied, and `metadata.raft.proposals` checks it before the append.
    The same holds for `RemoveVoter`.
    """

    voter: Voter
    decided_on: tuple[int, ...] = ()
    """The voters among which the proposer has verified a majority. If the voters differ by now, the command
    is not appended (rule 12). Empty means any voters.
    """


@dataclass(frozen=True, slots=True)
class RemoveVoter:
    """Removes a voter permanently: its data directory cannot vote again."""

    broker_id: int
    decided_on: tuple[int, ...] = ()
    """As in `AddVoter`."""


# --- from feature level 2 -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class BrokerStart:
    """One incarnation (start) of a broker, identified by the epoch of its registration (rule 12)."""

    broker_id: int
    broker_epoch: int


@dataclass(frozen=True, slots=True)
class RaiseFeatureLevel:
    """Raises the feature level by one. `supporters` are the broker incarnations and the voters that have
    reported support for it (with epoch 0 for voters that have never registered).
    """

    level: int
    supporters: tuple[BrokerStart, ...]


@dataclass(frozen=True, slots=True)
class FenceBroker:
    """Fences a broker whose session has ended: it leaves all ISRs and stops leading at once (rule 12)."""

    broker_id: int
    broker_epoch: int


@dataclass(frozen=True, slots=True)
class UnfenceBroker:
    """Unfences a broker that is alive and has current metadata: it may lead and join ISRs again. Partitions
    that wait for it get a leader at once.
    """

    broker_id: int
    broker_epoch: int


@dataclass(frozen=True, slots=True)
class StopBroker:
    """Begins a controlled stop: leaders move, and the broker leaves all ISRs with other members (rule 12)."""

    broker_id: int
    broker_epoch: int


@dataclass(frozen=True, slots=True)
class InSyncMember:
    """A replica that has caught up, and that its leader wants in the ISR.

    `stated_in` is the partition epoch that the replica knew when it reported its position. It shows whether
    the report predates a deletion of the replica's log, or its assignment to the partition.
    """

    broker_id: int
    broker_epoch: int
    stated_in: int = 0


@dataclass(frozen=True, slots=True)
class InSyncChange:
    """The ISR that a leader requests. `unseated` members may lack acknowledged records, so they end up in
    neither the ISR nor the eligible leader replicas (ELR).
    """

    topic_id: bytes
    partition: int
    leader_epoch: int
    partition_epoch_seen: int
    isr: tuple[InSyncMember, ...]
    unseated: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class AlterPartitions:
    """A leader's changes of ISRs, each of which is applied or refused on its own (rules 10 and 11)."""

    broker_id: int
    broker_epoch: int
    changes: tuple[InSyncChange, ...]


@dataclass(frozen=True, slots=True)
class GiveUp:
    """A replica's request to stop serving a partition.

    With `leaves` False, the leader resigns but keeps its log (rule 40). With `leaves` True, the replica has
    damaged records, and leaves the ISR and ELR. If it is their last member, it stays in the ELR and the
    partition goes offline (rule 15).
    """

    topic_id: bytes
    partition: int
    partition_epoch_seen: int
    leaves: bool = False


@dataclass(frozen=True, slots=True)
class GiveUpPartitions:
    """The partitions that a broker gives up, each of which is applied or refused on its own."""

    broker_id: int
    broker_epoch: int
    partitions: tuple[GiveUp, ...]


class ElectionKind(enum.IntEnum):
    """The reason for an election. The numbers are used in the log."""

    CLEAN = 1
    """There is no leader, and the elected replica has all acknowledged records (rule 14)."""
    PREFERRED = 2
    """There is a leader, but another replica is preferred."""
    RECOVERING = 3
    """No replica is known to have all records, and this one has the most (rules 14 and 15)."""
    UNCLEAN = 4
    """Any running replica, because the topic allows it or an administrator has requested it."""
    RELIEVING = 5
    """The current leader should not lead, and this replica has all acknowledged records. The leader's clock
    is wrong, its followers cannot reach it, or its disk is slow (rules 45, 51 and 54).
    """
    COMPARED = 6
    """Members of the ELR have stopped uncleanly, and this replica has the longest log (rule 50)."""
    COMPARED_IN_DOUBT = 7
    """As COMPARED, but a replica was absent or all may have lost records. The new leader epoch is marked as
    recovering.
    """


@dataclass(frozen=True, slots=True)
class Election:
    """One leader to elect. `kind` is an `ElectionKind`; unknown numbers are refused."""

    topic_id: bytes
    partition: int
    leader: int
    partition_epoch_seen: int
    kind: int


@dataclass(frozen=True, slots=True)
class ElectLeaders:
    """Elections, each of which is applied or refused on its own (rule 14)."""

    elections: tuple[Election, ...]


@dataclass(frozen=True, slots=True)
class Reassignment:
    """The target replicas of a partition. Naming the original replicas cancels a reassignment in progress."""

    topic_id: bytes
    partition: int
    replicas: Assignment
    partition_epoch_seen: int
    throttle: int = 0
    """As `PartitionImage.throttle`."""


@dataclass(frozen=True, slots=True)
class ReassignPartitions:
    """Starts reassignments, each of which is applied or refused on its own. New replicas are added first."""

    reassignments: tuple[Reassignment, ...]


@dataclass(frozen=True, slots=True)
class PartitionSeen:
    """A partition, with the partition epoch on which a decision about it was based."""

    topic_id: bytes
    partition: int
    partition_epoch_seen: int


@dataclass(frozen=True, slots=True)
class FinishReassignments:
    """Finishes reassignments whose new replicas are in sync, by removing the old ones."""

    partitions: tuple[PartitionSeen, ...]


# --- from feature level 4 -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SetQueue:
    """Changes settings of a queue group on a topic, or resets them to their defaults. A group that the topic
    does not have yet is registered (rule Q0), and begins with the defaults for new queues.
    """

    topic_id: bytes
    group: str
    set: Pairs = ()
    unset: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DeleteQueue:
    """Removes a queue group from a topic."""

    topic_id: bytes
    group: str


@dataclass(frozen=True, slots=True)
class SetQueueDefaults:
    """Sets the initial settings of queues that register later, on topics whose names match the pattern.

    In the pattern, `*` stands for any text. A command without settings removes the pattern.
    """

    pattern: str
    set: Pairs = ()


# --- from feature level 5 -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SetToken:
    """Adds a token, or replaces the one with this id. Times are in ms UTC."""

    token_id: str
    name: str
    token_hash: bytes
    created_ms: int
    expires_ms: int | None = None


@dataclass(frozen=True, slots=True)
class RevokeToken:
    """Removes a token."""

    token_id: str


@dataclass(frozen=True, slots=True)
class SetUser:
    """Adds a user, or changes a user's password. `salt`, `iterations`, `stored_key` and `server_key` make up
    the password's `Verifier`.
    """

    name: str
    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes
    other_keys: tuple[ScramKeys, ...] = ()


@dataclass(frozen=True, slots=True)
class DeleteUser:
    """Removes a user."""

    name: str


RuleTexts = tuple[str, str, str, str]
"""Subject, operation, kind and name: see `core.access.rules.Rule`."""


@dataclass(frozen=True, slots=True)
class ChangeRules:
    """Adds and removes allow rules, atomically."""

    added: tuple[RuleTexts, ...] = ()
    removed: tuple[RuleTexts, ...] = ()


@dataclass(frozen=True, slots=True)
class ChangeMembers:
    """Adds principals to a role or a tenant (`role:…`, `tenant:…`), and removes others, all or none."""

    party: str
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ChangeQuota:
    """Changes limits of a principal or a tenant, or removes them."""

    subject: str
    set: tuple[tuple[str, int], ...] = ()
    unset: tuple[str, ...] = ()


# --- from feature level 8 -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SetLeaving:
    """Sets which brokers are leaving the cluster, and so get no new replicas. All others are unmarked."""

    broker_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ForgetBroker:
    """Permanently abandons the data directory of a fenced broker (rule 46).

    `successor` is an empty directory that takes its place under the same id. Without one, a broker that has
    neither replicas nor a vote is removed from the metadata. `loses_records` accepts that the directory may
    have held the only copy of some records.
    """

    broker_id: int
    directory_id: str
    successor: str = ""
    loses_records: bool = False


@dataclass(frozen=True, slots=True)
class SetAgreedTime:
    """Stores a time that the clocks of most brokers have shown, in ms UTC (rule 45). It may be earlier than
    the stored one, if those clocks were set back.
    """

    time_ms: int


@dataclass(frozen=True, slots=True)
class SetBalancing:
    """Changes the settings of automatic balancing, or its status (rule 55). None leaves a field as it is."""

    is_on: bool | None = None
    replace_after_ms: int | None = None
    rate: int | None = None
    status: str | None = None


# --- from feature level 22 ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SetRole:
    """Sets the cluster's role, if the current one has the `since` that this command `replaces` (rule M1). The
    result is the new `since`. If the current role has this `request_id` already, nothing changes.
    """

    role: str
    replaces: int
    other_cluster_id: bytes = b""
    other_address: str = ""
    request_id: int = 0


@dataclass(frozen=True, slots=True)
class Undecodable:
    """Represents bytes that this version cannot decode. It is created only by decoding, and refused by all
    voters alike. `reason` depends only on the bytes.
    """

    reason: str


# --- from feature level 23 ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SetIssuer:
    """Adds an issuer, or replaces the one of this name. `provider` is given if it was fetched already."""

    settings: IssuerSettings
    provider: Provider | None = None


@dataclass(frozen=True, slots=True)
class RemoveIssuer:
    """Removes an issuer with its sessions."""

    name: str


@dataclass(frozen=True, slots=True)
class RequestKeys:
    """Asks the controller to fetch an issuer's keys again."""

    name: str
    now_ms: int


@dataclass(frozen=True, slots=True)
class StoreKeys:
    """Stores the result of a fetch for the issuer with these settings: a `provider`, or an `error`."""

    settings: IssuerSettings
    provider: Provider | None = None
    error: str = ""


@dataclass(frozen=True, slots=True)
class AddSession:
    """Adds a token for a person who has signed in at the issuer with these settings."""

    settings: IssuerSettings
    token_id: str
    name: str
    token_hash: bytes
    created_ms: int
    expires_ms: int
    groups: tuple[str, ...] = ()


# --- from feature level 27 ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RecordTrim:
    """Stores that an operator deletes the records before these offsets, as (partition, offset) pairs."""

    topic_id: bytes
    offsets: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class RecordKeyWriter:
    """Stores that a kind of writer places the keys of a topic, while the topic has this `key_hash`."""

    topic_id: bytes
    key_hash: str
    writer: str


# --- from feature level 28 ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ChangePausedKeys:
    """Pauses some keys of a queue, and then resumes some (rule Q25)."""

    topic_id: bytes
    group: str
    pause: tuple[bytes, ...] = ()
    resume: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class ErasedEnds:
    """By partition of a topic, the offset before which the records of an erasure's keys are erased."""

    topic_id: bytes
    ends: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class BeginErasure:
    """Stores an erasure, and begins a leader epoch in its partitions (rule E1). Its result is its number."""

    topics: tuple[ErasedEnds, ...]
    salt: bytes
    digests: bytes
    internal_ids: tuple[bytes, ...] = ()
    """The internal topics whose obsolete records are erased too (rule E5)."""
    principal: str = ""
    staged_ends: tuple[int, ...] = ()
    """By partition of `__standby`, the offset before which all records are erased (rule E6)."""


@dataclass(frozen=True, slots=True)
class ErasedLog:
    """The part of a log that an erasure covers: the batches before `end`, up to a leader epoch."""

    topic_id: bytes
    partition: int
    end: int
    leader_epoch: int


@dataclass(frozen=True, slots=True)
class RecordErasureTrims:
    """Stores how far coordinators have trimmed their logs for an erasure (rule E5)."""

    number: int
    trims: tuple[ErasedLog, ...]


@dataclass(frozen=True, slots=True)
class ConfirmErasure:
    """Stores that a broker's logs have nothing that an erasure covers (rule E4)."""

    number: int
    broker_id: int
    records: tuple[int, ...] = ()
    """How many records the broker has removed from each of the erasure's `logs`."""
    rewritten_bytes: int = 0
    set_aside: tuple[str, ...] = ()


# --- from feature level 29 ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RecordGroupAction:
    """Changes nothing, and leaves a cluster event of this kind. The other fields are a `GroupAction`."""

    kind: str
    group: str
    principal: str
    topic: str = ""
    partition: int | None = None
    offset: int | None = None


Command = (
    InitCluster
    | RegisterBroker
    | ClaimController
    | CreateTopic
    | DeleteTopic
    | AddPartitions
    | SetTopicConfig
    | ChangePartitions
    | AllocateProducerIds
    | Barrier
    | AddVoter
    | RemoveVoter
    | RaiseFeatureLevel
    | FenceBroker
    | UnfenceBroker
    | StopBroker
    | AlterPartitions
    | GiveUpPartitions
    | ElectLeaders
    | ReassignPartitions
    | FinishReassignments
    | SetQueue
    | DeleteQueue
    | SetQueueDefaults
    | SetToken
    | RevokeToken
    | SetUser
    | DeleteUser
    | ChangeRules
    | ChangeMembers
    | ChangeQuota
    | SetLeaving
    | ForgetBroker
    | SetAgreedTime
    | SetBalancing
    | SetRole
    | SetIssuer
    | RemoveIssuer
    | RequestKeys
    | StoreKeys
    | AddSession
    | MoveCluster
    | RecordTrim
    | RecordKeyWriter
    | ChangePausedKeys
    | BeginErasure
    | RecordErasureTrims
    | ConfirmErasure
    | RecordGroupAction
    | BeginGrowth
    | EndGrowth
)
"""All commands that can be proposed."""


@dataclass(frozen=True, slots=True)
class Envelope:
    """A command with its proposer, sequence number and controller epoch, as stored in the metadata log.

    (proposer, sequence) identifies the proposal. A retry after an unknown outcome uses the same pair, and
    gets the result of the first attempt. `controller_epoch` is the epoch that the proposer has claimed.
    """

    proposer: bytes
    sequence: int
    controller_epoch: int
    command: Command | Undecodable
    role_since: int | None = None
    """For a command that follows from a mirror's call: the `since` that the role must have (rule M1)."""
