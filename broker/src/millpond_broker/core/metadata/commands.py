"""The commands that change the cluster's metadata, one frozen dataclass each, and their envelope.

A command is only data: `apply` defines its effect, and `metadata.command_codec` its encoding. Each command
contains the epochs of the state on which it was decided, so that an outdated command changes nothing
(rule 12).

The names of these classes and of their fields are stored names: `metadata.mapper` matches them with the
protobuf messages. This module also has the feature levels, which most of the broker imports.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from millpond.wire.credentials import ScramKeys
from millpond_broker.core.access.credentials import IssuerSettings, Provider

ID_BYTES: Final = 16
"""Length of the ids of clusters, topics, incarnations and proposers."""
FEATURE_LEVEL: Final = 26
"""The latest feature level whose commands this version supports.

Commands above the cluster's replicated level are refused. That level is raised once all brokers support the
next one. What each level adds:

- 2: brokers are fenced, and partitions are replicated.
- 3: a topic's number of replicas can change; brokers ask each other about work queues and consumer lag.
- 4: work queues have settings (stored with their topics), receipts and reopened messages; messages can be
  scheduled.
- 5: users, tokens and rights; webhooks for queues; compaction, and the topic settings that were reserved.
- 6: schemas and transactions; topics can be restored from a backup.
- 7: guards for compaction; transactions can schedule messages.
- 8: brokers can leave, be forgotten, and return with an empty disk; they compare clocks and serve each other
  batches; scheduled messages have owners; a principal's rights end when it leaves its tenant.
- 9: topics choose the hash of their keys, and have notes;
  notes beside offsets have up to 4,096 characters; any text can name a consumer group.
  Passwords have keys for SCRAM-SHA-512, and for clients that do not normalise them;
  rules can name MQTT topics, and there can be 20,000 tokens and users;
  coordinators know the open transactions of gateways.
- 10: topics can have a key index; followers answer leadership confirmations;
  single messages of queues can be found, cancelled, and parked until their key has a slot;
  a reassignment keeps the ELR.
- 11: topics set their number of idempotency keys;
  replicas compare their logs after an unclean stop; a leader that nobody reaches hands over;
  a change of `min_insync` keeps the ELR; damaged batches can be given up; a backup holds commits;
  queues store their workers, and groups their patterns; brokers check ordered queues before a topic grows;
  queues defer the messages that only wait, take turns, and have rates by key; replicas serve each other
  idempotency keys; logs have a journal, and seal a segment after its successor has begun; `__scheduled`
  stores accepted losses; queues have `filter` and `give_up_after`; companions name their topic; balancing is
  automatic; there are tunnels, and the right `view`; the metadata remember two proposers for each broker;
  brokers report refused writes, buckets of latencies, parked messages and the processes of workers.
- 12: whoever reads the progress of a queue names the leader epochs of its log, and a load says where the
  log has lost records.
- 13: transactional ids and skipped schema ids are stored with their coordinator's leader epoch.
- 14: a partition records a power loss that left it without a replica in sync; delegated transactions store
  the leader epochs of their partitions.
- 15: the leaders of an app's state topic own its jobs.
- 16: those owners list and count jobs, and pack small histories of jobs.
- 17: they store the types and the order of steps, and have channels, new runs and graceful cancellations.
- 18: delayed messages and the retries of queues are stored with the time at which they began to wait.
- 19: a backup of a queue has that time too.
- 20: a topic's name may begin with `__debezium-heartbeat.`.
- 21: the owners of jobs keep their output.
- 22: a cluster has a role, and can be the standby of another.
- 23: the owners of jobs keep values that are as large as their topic's records allow; there are issuers.
- 24: data directories record the level, so that older versions refuse them; replication messages have rows;
  group members' hosts; an issuer's `match_client_id`.
- 25: heartbeats carry only the log reports that have changed.
- 26: brokers share a rebalance's throttle among its moves; bulk traffic takes turns, so producers may send
  larger batches.
"""
HOLD_VARIABLE: Final = "MILLPOND_HOLD_FEATURE_LEVEL"
"""The environment variable that keeps the level from rising (rule 74). It is not in the configuration file,
and has no double underscore, because older brokers reject settings that they do not know."""
FIRST_RECORDED_LEVEL: Final = 24
"""The first level that data directories record. Releases with a lower level refuse such a directory."""
DEFINITIONS_LEVEL: Final = 23
"""The level that released clients are told, unless a later setting is in use. Their `millpond apply` and
`export` reject a level that they do not know."""
EXACT_LEVEL_MAX: Final = 24
"""The same for the release that reads the level from `exact_feature_level`."""
FEATURE_LEVEL_FIRST: Final = 1
"""The level of a new cluster until it is raised."""
REPLICATION_LEVEL: Final = 2
"""The level from which a newly registered broker is fenced, and `apply` decides on leaders, ISR and ELR
(rules 10 to 15)."""
REPLICAS_LEVEL: Final = 3
"""The feature level from which `SetTopicConfig` may have `replicas`."""
QUEUES_LEVEL: Final = 3
"""The feature level from which brokers understand each other's requests about work queues."""
RECEIPTS_LEVEL: Final = 4
"""The feature level from which the state of work queues has counts, receipts and reopened messages."""
LAG_LEVEL: Final = 3
"""The feature level from which brokers report the lag of consumer groups to each other."""
SCHEDULES_LEVEL: Final = 4
"""The feature level from which messages can be scheduled: older brokers do not know the topic that holds
them.
"""
QUEUE_SETTINGS_LEVEL: Final = 4
"""The feature level from which the metadata have the queue groups of a topic, with their settings."""
LETTERS_LEVEL: Final = 5
"""The feature level from which dead letters are written in batches, and queues have webhooks."""
ACCESS_LEVEL: Final = 5
"""The feature level from which the metadata have users, tokens and rights."""
SCHEMAS_LEVEL: Final = 6
"""The feature level from which there are schemas: older brokers do not know the topic that holds them."""
TOPIC_SETTINGS_LEVEL: Final = 5
"""The level from which topics can be compacted: older brokers neither know these settings, nor what
compaction asks of a replica (rule 43)."""
TRANSACTIONS_LEVEL: Final = 6
"""The feature level from which there are transactions: older brokers would expose aborted records."""
REBALANCE_LEVEL: Final = 6
"""The feature level from which topics can limit the rate at which new replicas catch up."""
RESTORING_LEVEL: Final = 6
"""The feature level from which topics can be restored: older brokers would let others write to them
meanwhile.
"""
COMPACTION_GUARDS_LEVEL: Final = 7
"""The level from which `apply` refuses work queues and new partitions for compacted topics, topics remember
that they have grown, and the time until a record is compacted can be bounded (rule 34).
"""
STAGED_SCHEDULES_LEVEL: Final = 7
"""The feature level from which transactions can schedule messages: older brokers would produce aborted
ones.
"""
INTERVALS_LEVEL: Final = 7
"""The feature level from which schedules can have intervals, a time to live for each run, and dates as ids.
"""
GROUP_BEGINNINGS_LEVEL: Final = 7
"""The feature level from which groups store their topics' partition counts, so that they read newer
partitions from offset 0 (rule G10).
"""
CLOCKS_LEVEL: Final = 8
"""The feature level from which brokers compare clocks, and one with a wrong clock stops leading (rule 45)."""
LEAVING_LEVEL: Final = 8
"""The feature level from which brokers can be leaving and forgotten, and can come back with an empty disk."""
OWN_RIGHTS_LEVEL: Final = 8
"""The level from which a principal that leaves a tenant loses its rules and roles, and scheduled messages
store who has scheduled them."""
REPLICA_FETCH_LEVEL: Final = 8
"""A broker that supports this level serves batches to damaged replicas, whatever the level of its cluster."""
DELEGATION_LEVEL: Final = 9
"""The feature level from which coordinators store what delegated transactions contain (rule 26)."""
WITHDRAWALS_LEVEL: Final = 8
"""The feature level from which the metadata remember that access was withdrawn, which a restore must not
undo.
"""
LONG_NOTES_LEVEL: Final = 9
"""The feature level from which notes beside offsets may have over 256 characters: the snapshots of older
brokers could not hold them.
"""
KEY_HASH_LEVEL: Final = 9
"""The feature level from which topics choose the hash of their keys, and can have notes."""
KEYS_LEVEL: Final = 10
"""The feature level from which topics can have a key index, whose reads need leadership confirmations (rule
49).
"""
SINGLE_MESSAGES_LEVEL: Final = 10
"""The feature level from which single messages can be found, cancelled and parked (rules Q14 to Q16)."""
HOLDERS_LEVEL: Final = 11
"""The feature level from which queues store their workers (rule Q3), and brokers check growth (rule Q7)."""
DEFERRED_LEVEL: Final = 11
"""The feature level from which the state of a queue can have deferred messages (rule Q17)."""
PATTERNS_LEVEL: Final = 11
"""The feature level from which a group remembers its patterns (rule G10)."""
KEPT_ELR_LEVEL: Final = 10
"""The feature level from which the start of a reassignment keeps the ELR (rule 13)."""
COMPARISON_LEVEL: Final = 11
"""The feature level from which logs are compared after an unclean stop (rule 50), a member of the ELR can
relieve a leader (rule 51), and a change of `min_insync` keeps the ELR (rule 13)."""
GIVING_UP_LEVEL: Final = 11
"""The feature level from which damaged batches can be given up: older coordinators would not notice (rule
52).
"""
IDEMPOTENCY_LEVEL: Final = 11
"""The feature level from which topics have `idempotency_keys_max`."""
OWNERS_LEVEL: Final = 11
"""The feature level from which `CreateTopic` may have `owner_id`."""
PROPOSERS_LEVEL: Final = 11
"""The feature level from which the number of remembered proposers follows that of the brokers (rule 12)."""
BALANCING_LEVEL: Final = 11
"""The feature level from which the controller can balance the cluster (rule 55)."""
VIEW_LEVEL: Final = 11
"""The feature level from which rules can allow `view`."""
LOSSES_LEVEL: Final = 12
"""The feature level from which leaders and the coordinators of queues tell each other about lost records."""
LEADERSHIP_LEVEL: Final = 13
"""The feature level from which coordinators store their leader epoch with the numbers they give out."""
POWER_LOSS_LEVEL: Final = 14
"""The feature level from which partitions have an `unverified_epoch`, and delegated transactions store leader
epochs.
"""
WAITS_LEVEL: Final = 18
"""The feature level from which a wait is stored with its start, so that a clock that was ahead does not
prolong it (rule S5).
"""
SAVED_WAITS_LEVEL: Final = 19
"""The feature level from which the state of a queue is read with the time at which its latest wait began
(rule S5).
"""
DEBEZIUM_LEVEL: Final = 20
"""The feature level from which the names of Debezium's heartbeat topics are not reserved (rule H1)."""
ROWS_LEVEL: Final = 24
"""The feature level from which one replication message carries many partitions (rule 38)."""
LOG_CHANGES_LEVEL: Final = 25
"""The feature level from which a heartbeat carries only the log reports that have changed (rule 50)."""
MEMBER_HOSTS_LEVEL: Final = 24
"""The feature level from which a consumer group stores the host and process id of each member."""
GROUP_NAMES_LEVEL: Final = 9
"""The feature level from which any text can name a consumer group, in rules too: older brokers would refuse
its members.
"""
DEVICES_LEVEL: Final = 9
"""The feature level from which rules can name MQTT topics, gateways can check logins, and there is room for
a credential for each of 10,000 devices.
"""
OTHER_KEYS_LEVEL: Final = 9
"""The feature level from which `SetUser` may have `other_keys`."""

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
