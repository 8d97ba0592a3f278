from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Envelope(_message.Message):
    __slots__ = ("format", "proposer", "sequence", "controller_epoch", "role_since", "init_cluster", "register_broker", "claim_controller", "create_topic", "delete_topic", "add_partitions", "set_topic_config", "change_partitions", "allocate_producer_ids", "barrier", "add_voter", "remove_voter", "raise_feature_level", "fence_broker", "unfence_broker", "stop_broker", "alter_partitions", "give_up_partitions", "elect_leaders", "reassign_partitions", "finish_reassignments", "set_queue", "delete_queue", "set_queue_defaults", "set_token", "revoke_token", "set_user", "delete_user", "change_rules", "change_members", "change_quota", "set_leaving", "forget_broker", "set_agreed_time", "set_balancing", "set_role", "set_issuer", "remove_issuer", "request_keys", "store_keys", "add_session", "move_cluster", "record_trim", "record_key_writer", "change_paused_keys", "begin_erasure", "record_erasure_trims", "confirm_erasure", "record_group_action", "begin_growth", "end_growth")
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    PROPOSER_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CONTROLLER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ROLE_SINCE_FIELD_NUMBER: _ClassVar[int]
    INIT_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    REGISTER_BROKER_FIELD_NUMBER: _ClassVar[int]
    CLAIM_CONTROLLER_FIELD_NUMBER: _ClassVar[int]
    CREATE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    DELETE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    ADD_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    SET_TOPIC_CONFIG_FIELD_NUMBER: _ClassVar[int]
    CHANGE_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    ALLOCATE_PRODUCER_IDS_FIELD_NUMBER: _ClassVar[int]
    BARRIER_FIELD_NUMBER: _ClassVar[int]
    ADD_VOTER_FIELD_NUMBER: _ClassVar[int]
    REMOVE_VOTER_FIELD_NUMBER: _ClassVar[int]
    RAISE_FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    FENCE_BROKER_FIELD_NUMBER: _ClassVar[int]
    UNFENCE_BROKER_FIELD_NUMBER: _ClassVar[int]
    STOP_BROKER_FIELD_NUMBER: _ClassVar[int]
    ALTER_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    GIVE_UP_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    ELECT_LEADERS_FIELD_NUMBER: _ClassVar[int]
    REASSIGN_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    FINISH_REASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    SET_QUEUE_FIELD_NUMBER: _ClassVar[int]
    DELETE_QUEUE_FIELD_NUMBER: _ClassVar[int]
    SET_QUEUE_DEFAULTS_FIELD_NUMBER: _ClassVar[int]
    SET_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REVOKE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SET_USER_FIELD_NUMBER: _ClassVar[int]
    DELETE_USER_FIELD_NUMBER: _ClassVar[int]
    CHANGE_RULES_FIELD_NUMBER: _ClassVar[int]
    CHANGE_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    CHANGE_QUOTA_FIELD_NUMBER: _ClassVar[int]
    SET_LEAVING_FIELD_NUMBER: _ClassVar[int]
    FORGET_BROKER_FIELD_NUMBER: _ClassVar[int]
    SET_AGREED_TIME_FIELD_NUMBER: _ClassVar[int]
    SET_BALANCING_FIELD_NUMBER: _ClassVar[int]
    SET_ROLE_FIELD_NUMBER: _ClassVar[int]
    SET_ISSUER_FIELD_NUMBER: _ClassVar[int]
    REMOVE_ISSUER_FIELD_NUMBER: _ClassVar[int]
    REQUEST_KEYS_FIELD_NUMBER: _ClassVar[int]
    STORE_KEYS_FIELD_NUMBER: _ClassVar[int]
    ADD_SESSION_FIELD_NUMBER: _ClassVar[int]
    MOVE_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    RECORD_TRIM_FIELD_NUMBER: _ClassVar[int]
    RECORD_KEY_WRITER_FIELD_NUMBER: _ClassVar[int]
    CHANGE_PAUSED_KEYS_FIELD_NUMBER: _ClassVar[int]
    BEGIN_ERASURE_FIELD_NUMBER: _ClassVar[int]
    RECORD_ERASURE_TRIMS_FIELD_NUMBER: _ClassVar[int]
    CONFIRM_ERASURE_FIELD_NUMBER: _ClassVar[int]
    RECORD_GROUP_ACTION_FIELD_NUMBER: _ClassVar[int]
    BEGIN_GROWTH_FIELD_NUMBER: _ClassVar[int]
    END_GROWTH_FIELD_NUMBER: _ClassVar[int]
    format: int
    proposer: bytes
    sequence: int
    controller_epoch: int
    role_since: int
    init_cluster: InitCluster
    register_broker: RegisterBroker
    claim_controller: ClaimController
    create_topic: CreateTopic
    delete_topic: DeleteTopic
    add_partitions: AddPartitions
    set_topic_config: SetTopicConfig
    change_partitions: ChangePartitions
    allocate_producer_ids: AllocateProducerIds
    barrier: Barrier
    add_voter: AddVoter
    remove_voter: RemoveVoter
    raise_feature_level: RaiseFeatureLevel
    fence_broker: FenceBroker
    unfence_broker: UnfenceBroker
    stop_broker: StopBroker
    alter_partitions: AlterPartitions
    give_up_partitions: GiveUpPartitions
    elect_leaders: ElectLeaders
    reassign_partitions: ReassignPartitions
    finish_reassignments: FinishReassignments
    set_queue: SetQueue
    delete_queue: DeleteQueue
    set_queue_defaults: SetQueueDefaults
    set_token: SetToken
    revoke_token: RevokeToken
    set_user: SetUser
    delete_user: DeleteUser
    change_rules: ChangeRules
    change_members: ChangeMembers
    change_quota: ChangeQuota
    set_leaving: SetLeaving
    forget_broker: ForgetBroker
    set_agreed_time: SetAgreedTime
    set_balancing: SetBalancing
    set_role: SetRole
    set_issuer: SetIssuer
    remove_issuer: RemoveIssuer
    request_keys: RequestKeys
    store_keys: StoreKeys
    add_session: AddSession
    move_cluster: MoveCluster
    record_trim: RecordTrim
    record_key_writer: RecordKeyWriter
    change_paused_keys: ChangePausedKeys
    begin_erasure: BeginErasure
    record_erasure_trims: RecordErasureTrims
    confirm_erasure: ConfirmErasure
    record_group_action: RecordGroupAction
    begin_growth: BeginGrowth
    end_growth: EndGrowth
    def __init__(self, format: _Optional[int] = ..., proposer: _Optional[bytes] = ..., sequence: _Optional[int] = ..., controller_epoch: _Optional[int] = ..., role_since: _Optional[int] = ..., init_cluster: _Optional[_Union[InitCluster, _Mapping]] = ..., register_broker: _Optional[_Union[RegisterBroker, _Mapping]] = ..., claim_controller: _Optional[_Union[ClaimController, _Mapping]] = ..., create_topic: _Optional[_Union[CreateTopic, _Mapping]] = ..., delete_topic: _Optional[_Union[DeleteTopic, _Mapping]] = ..., add_partitions: _Optional[_Union[AddPartitions, _Mapping]] = ..., set_topic_config: _Optional[_Union[SetTopicConfig, _Mapping]] = ..., change_partitions: _Optional[_Union[ChangePartitions, _Mapping]] = ..., allocate_producer_ids: _Optional[_Union[AllocateProducerIds, _Mapping]] = ..., barrier: _Optional[_Union[Barrier, _Mapping]] = ..., add_voter: _Optional[_Union[AddVoter, _Mapping]] = ..., remove_voter: _Optional[_Union[RemoveVoter, _Mapping]] = ..., raise_feature_level: _Optional[_Union[RaiseFeatureLevel, _Mapping]] = ..., fence_broker: _Optional[_Union[FenceBroker, _Mapping]] = ..., unfence_broker: _Optional[_Union[UnfenceBroker, _Mapping]] = ..., stop_broker: _Optional[_Union[StopBroker, _Mapping]] = ..., alter_partitions: _Optional[_Union[AlterPartitions, _Mapping]] = ..., give_up_partitions: _Optional[_Union[GiveUpPartitions, _Mapping]] = ..., elect_leaders: _Optional[_Union[ElectLeaders, _Mapping]] = ..., reassign_partitions: _Optional[_Union[ReassignPartitions, _Mapping]] = ..., finish_reassignments: _Optional[_Union[FinishReassignments, _Mapping]] = ..., set_queue: _Optional[_Union[SetQueue, _Mapping]] = ..., delete_queue: _Optional[_Union[DeleteQueue, _Mapping]] = ..., set_queue_defaults: _Optional[_Union[SetQueueDefaults, _Mapping]] = ..., set_token: _Optional[_Union[SetToken, _Mapping]] = ..., revoke_token: _Optional[_Union[RevokeToken, _Mapping]] = ..., set_user: _Optional[_Union[SetUser, _Mapping]] = ..., delete_user: _Optional[_Union[DeleteUser, _Mapping]] = ..., change_rules: _Optional[_Union[ChangeRules, _Mapping]] = ..., change_members: _Optional[_Union[ChangeMembers, _Mapping]] = ..., change_quota: _Optional[_Union[ChangeQuota, _Mapping]] = ..., set_leaving: _Optional[_Union[SetLeaving, _Mapping]] = ..., forget_broker: _Optional[_Union[ForgetBroker, _Mapping]] = ..., set_agreed_time: _Optional[_Union[SetAgreedTime, _Mapping]] = ..., set_balancing: _Optional[_Union[SetBalancing, _Mapping]] = ..., set_role: _Optional[_Union[SetRole, _Mapping]] = ..., set_issuer: _Optional[_Union[SetIssuer, _Mapping]] = ..., remove_issuer: _Optional[_Union[RemoveIssuer, _Mapping]] = ..., request_keys: _Optional[_Union[RequestKeys, _Mapping]] = ..., store_keys: _Optional[_Union[StoreKeys, _Mapping]] = ..., add_session: _Optional[_Union[AddSession, _Mapping]] = ..., move_cluster: _Optional[_Union[MoveCluster, _Mapping]] = ..., record_trim: _Optional[_Union[RecordTrim, _Mapping]] = ..., record_key_writer: _Optional[_Union[RecordKeyWriter, _Mapping]] = ..., change_paused_keys: _Optional[_Union[ChangePausedKeys, _Mapping]] = ..., begin_erasure: _Optional[_Union[BeginErasure, _Mapping]] = ..., record_erasure_trims: _Optional[_Union[RecordErasureTrims, _Mapping]] = ..., confirm_erasure: _Optional[_Union[ConfirmErasure, _Mapping]] = ..., record_group_action: _Optional[_Union[RecordGroupAction, _Mapping]] = ..., begin_growth: _Optional[_Union[BeginGrowth, _Mapping]] = ..., end_growth: _Optional[_Union[EndGrowth, _Mapping]] = ...) -> None: ...

class InitCluster(_message.Message):
    __slots__ = ("cluster_id", "voters", "feature_level")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    voters: _containers.RepeatedCompositeFieldContainer[Voter]
    feature_level: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., voters: _Optional[_Iterable[_Union[Voter, _Mapping]]] = ..., feature_level: _Optional[int] = ...) -> None: ...

class Voter(_message.Message):
    __slots__ = ("broker_id", "directory_id", "address")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECTORY_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    directory_id: str
    address: str
    def __init__(self, broker_id: _Optional[int] = ..., directory_id: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class RegisterBroker(_message.Message):
    __slots__ = ("broker_id", "incarnation", "directory_id", "address", "peer_address", "rack", "version", "feature_level", "previous_epoch", "cuts")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    DIRECTORY_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    CUTS_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    incarnation: bytes
    directory_id: str
    address: str
    peer_address: str
    rack: str
    version: str
    feature_level: int
    previous_epoch: int
    cuts: _containers.RepeatedCompositeFieldContainer[CutReport]
    def __init__(self, broker_id: _Optional[int] = ..., incarnation: _Optional[bytes] = ..., directory_id: _Optional[str] = ..., address: _Optional[str] = ..., peer_address: _Optional[str] = ..., rack: _Optional[str] = ..., version: _Optional[str] = ..., feature_level: _Optional[int] = ..., previous_epoch: _Optional[int] = ..., cuts: _Optional[_Iterable[_Union[CutReport, _Mapping]]] = ...) -> None: ...

class CutReport(_message.Message):
    __slots__ = ("topic_id", "partition", "last_epoch", "end")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LAST_EPOCH_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    last_epoch: int
    end: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., last_epoch: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class ClaimController(_message.Message):
    __slots__ = ("broker_id", "term")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    term: int
    def __init__(self, broker_id: _Optional[int] = ..., term: _Optional[int] = ...) -> None: ...

class Setting(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: str
    def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class Assignment(_message.Message):
    __slots__ = ("replicas",)
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    replicas: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, replicas: _Optional[_Iterable[int]] = ...) -> None: ...

class CreateTopic(_message.Message):
    __slots__ = ("topic_id", "name", "replicas", "min_insync", "config", "assignments", "owner_id")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    MIN_INSYNC_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    OWNER_ID_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    name: str
    replicas: int
    min_insync: int
    config: _containers.RepeatedCompositeFieldContainer[Setting]
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    owner_id: bytes
    def __init__(self, topic_id: _Optional[bytes] = ..., name: _Optional[str] = ..., replicas: _Optional[int] = ..., min_insync: _Optional[int] = ..., config: _Optional[_Iterable[_Union[Setting, _Mapping]]] = ..., assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., owner_id: _Optional[bytes] = ...) -> None: ...

class DeleteTopic(_message.Message):
    __slots__ = ("topic_id",)
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    def __init__(self, topic_id: _Optional[bytes] = ...) -> None: ...

class AddPartitions(_message.Message):
    __slots__ = ("topic_id", "first_partition", "assignments")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_PARTITION_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    first_partition: int
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    def __init__(self, topic_id: _Optional[bytes] = ..., first_partition: _Optional[int] = ..., assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ...) -> None: ...

class BeginGrowth(_message.Message):
    __slots__ = ("topic_id", "first_partition", "assignments")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_PARTITION_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    first_partition: int
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    def __init__(self, topic_id: _Optional[bytes] = ..., first_partition: _Optional[int] = ..., assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ...) -> None: ...

class EndGrowth(_message.Message):
    __slots__ = ("topic_id", "number", "cuts")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CUTS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    number: int
    cuts: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic_id: _Optional[bytes] = ..., number: _Optional[int] = ..., cuts: _Optional[_Iterable[int]] = ...) -> None: ...

class SetTopicConfig(_message.Message):
    __slots__ = ("topic_id", "set", "unset", "min_insync", "replicas")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    UNSET_FIELD_NUMBER: _ClassVar[int]
    MIN_INSYNC_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    set: _containers.RepeatedCompositeFieldContainer[Setting]
    unset: _containers.RepeatedScalarFieldContainer[str]
    min_insync: int
    replicas: int
    def __init__(self, topic_id: _Optional[bytes] = ..., set: _Optional[_Iterable[_Union[Setting, _Mapping]]] = ..., unset: _Optional[_Iterable[str]] = ..., min_insync: _Optional[int] = ..., replicas: _Optional[int] = ...) -> None: ...

class ChangePartitions(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[PartitionChange]
    def __init__(self, changes: _Optional[_Iterable[_Union[PartitionChange, _Mapping]]] = ...) -> None: ...

class PartitionChange(_message.Message):
    __slots__ = ("topic_id", "partition", "leader", "leader_epoch", "isr", "elr", "partition_epoch_seen")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ISR_FIELD_NUMBER: _ClassVar[int]
    ELR_FIELD_NUMBER: _ClassVar[int]
    PARTITION_EPOCH_SEEN_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    leader: int
    leader_epoch: int
    isr: _containers.RepeatedScalarFieldContainer[int]
    elr: _containers.RepeatedScalarFieldContainer[int]
    partition_epoch_seen: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., leader: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., isr: _Optional[_Iterable[int]] = ..., elr: _Optional[_Iterable[int]] = ..., partition_epoch_seen: _Optional[int] = ...) -> None: ...

class AllocateProducerIds(_message.Message):
    __slots__ = ("broker_id", "broker_epoch", "count")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    count: int
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class Barrier(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AddVoter(_message.Message):
    __slots__ = ("voter", "decided_on")
    VOTER_FIELD_NUMBER: _ClassVar[int]
    DECIDED_ON_FIELD_NUMBER: _ClassVar[int]
    voter: Voter
    decided_on: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, voter: _Optional[_Union[Voter, _Mapping]] = ..., decided_on: _Optional[_Iterable[int]] = ...) -> None: ...

class RemoveVoter(_message.Message):
    __slots__ = ("broker_id", "decided_on")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    DECIDED_ON_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    decided_on: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, broker_id: _Optional[int] = ..., decided_on: _Optional[_Iterable[int]] = ...) -> None: ...

class RaiseFeatureLevel(_message.Message):
    __slots__ = ("level", "supporters")
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    SUPPORTERS_FIELD_NUMBER: _ClassVar[int]
    level: int
    supporters: _containers.RepeatedCompositeFieldContainer[BrokerStart]
    def __init__(self, level: _Optional[int] = ..., supporters: _Optional[_Iterable[_Union[BrokerStart, _Mapping]]] = ...) -> None: ...

class BrokerStart(_message.Message):
    __slots__ = ("broker_id", "broker_epoch")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ...) -> None: ...

class FenceBroker(_message.Message):
    __slots__ = ("broker_id", "broker_epoch")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ...) -> None: ...

class UnfenceBroker(_message.Message):
    __slots__ = ("broker_id", "broker_epoch")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ...) -> None: ...

class StopBroker(_message.Message):
    __slots__ = ("broker_id", "broker_epoch")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ...) -> None: ...

class AlterPartitions(_message.Message):
    __slots__ = ("broker_id", "broker_epoch", "changes")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    changes: _containers.RepeatedCompositeFieldContainer[InSyncChange]
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[InSyncChange, _Mapping]]] = ...) -> None: ...

class InSyncChange(_message.Message):
    __slots__ = ("topic_id", "partition", "leader_epoch", "partition_epoch_seen", "isr", "unseated")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARTITION_EPOCH_SEEN_FIELD_NUMBER: _ClassVar[int]
    ISR_FIELD_NUMBER: _ClassVar[int]
    UNSEATED_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    leader_epoch: int
    partition_epoch_seen: int
    isr: _containers.RepeatedCompositeFieldContainer[InSyncMember]
    unseated: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., partition_epoch_seen: _Optional[int] = ..., isr: _Optional[_Iterable[_Union[InSyncMember, _Mapping]]] = ..., unseated: _Optional[_Iterable[int]] = ...) -> None: ...

class InSyncMember(_message.Message):
    __slots__ = ("broker_id", "broker_epoch", "stated_in")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    STATED_IN_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    stated_in: int
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ..., stated_in: _Optional[int] = ...) -> None: ...

class GiveUpPartitions(_message.Message):
    __slots__ = ("broker_id", "broker_epoch", "partitions")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    partitions: _containers.RepeatedCompositeFieldContainer[GiveUp]
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[GiveUp, _Mapping]]] = ...) -> None: ...

class GiveUp(_message.Message):
    __slots__ = ("topic_id", "partition", "partition_epoch_seen", "leaves")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PARTITION_EPOCH_SEEN_FIELD_NUMBER: _ClassVar[int]
    LEAVES_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    partition_epoch_seen: int
    leaves: bool
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., partition_epoch_seen: _Optional[int] = ..., leaves: bool = ...) -> None: ...

class ElectLeaders(_message.Message):
    __slots__ = ("elections",)
    ELECTIONS_FIELD_NUMBER: _ClassVar[int]
    elections: _containers.RepeatedCompositeFieldContainer[Election]
    def __init__(self, elections: _Optional[_Iterable[_Union[Election, _Mapping]]] = ...) -> None: ...

class Election(_message.Message):
    __slots__ = ("topic_id", "partition", "leader", "partition_epoch_seen", "kind")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    PARTITION_EPOCH_SEEN_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    leader: int
    partition_epoch_seen: int
    kind: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., leader: _Optional[int] = ..., partition_epoch_seen: _Optional[int] = ..., kind: _Optional[int] = ...) -> None: ...

class ReassignPartitions(_message.Message):
    __slots__ = ("reassignments",)
    REASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    reassignments: _containers.RepeatedCompositeFieldContainer[Reassignment]
    def __init__(self, reassignments: _Optional[_Iterable[_Union[Reassignment, _Mapping]]] = ...) -> None: ...

class Reassignment(_message.Message):
    __slots__ = ("topic_id", "partition", "replicas", "partition_epoch_seen", "throttle")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_EPOCH_SEEN_FIELD_NUMBER: _ClassVar[int]
    THROTTLE_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    replicas: _containers.RepeatedScalarFieldContainer[int]
    partition_epoch_seen: int
    throttle: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., replicas: _Optional[_Iterable[int]] = ..., partition_epoch_seen: _Optional[int] = ..., throttle: _Optional[int] = ...) -> None: ...

class FinishReassignments(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionSeen]
    def __init__(self, partitions: _Optional[_Iterable[_Union[PartitionSeen, _Mapping]]] = ...) -> None: ...

class PartitionSeen(_message.Message):
    __slots__ = ("topic_id", "partition", "partition_epoch_seen")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PARTITION_EPOCH_SEEN_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    partition_epoch_seen: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., partition_epoch_seen: _Optional[int] = ...) -> None: ...

class SetQueue(_message.Message):
    __slots__ = ("topic_id", "group", "set", "unset")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    UNSET_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    group: str
    set: _containers.RepeatedCompositeFieldContainer[Setting]
    unset: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topic_id: _Optional[bytes] = ..., group: _Optional[str] = ..., set: _Optional[_Iterable[_Union[Setting, _Mapping]]] = ..., unset: _Optional[_Iterable[str]] = ...) -> None: ...

class DeleteQueue(_message.Message):
    __slots__ = ("topic_id", "group")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    group: str
    def __init__(self, topic_id: _Optional[bytes] = ..., group: _Optional[str] = ...) -> None: ...

class SetQueueDefaults(_message.Message):
    __slots__ = ("pattern", "set")
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    pattern: str
    set: _containers.RepeatedCompositeFieldContainer[Setting]
    def __init__(self, pattern: _Optional[str] = ..., set: _Optional[_Iterable[_Union[Setting, _Mapping]]] = ...) -> None: ...

class SetToken(_message.Message):
    __slots__ = ("token_id", "name", "token_hash", "created_ms", "expires_ms")
    TOKEN_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_HASH_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    token_id: str
    name: str
    token_hash: bytes
    created_ms: int
    expires_ms: int
    def __init__(self, token_id: _Optional[str] = ..., name: _Optional[str] = ..., token_hash: _Optional[bytes] = ..., created_ms: _Optional[int] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class RevokeToken(_message.Message):
    __slots__ = ("token_id",)
    TOKEN_ID_FIELD_NUMBER: _ClassVar[int]
    token_id: str
    def __init__(self, token_id: _Optional[str] = ...) -> None: ...

class SetUser(_message.Message):
    __slots__ = ("name", "salt", "iterations", "stored_key", "server_key", "other_keys")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    ITERATIONS_FIELD_NUMBER: _ClassVar[int]
    STORED_KEY_FIELD_NUMBER: _ClassVar[int]
    SERVER_KEY_FIELD_NUMBER: _ClassVar[int]
    OTHER_KEYS_FIELD_NUMBER: _ClassVar[int]
    name: str
    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes
    other_keys: _containers.RepeatedCompositeFieldContainer[ScramKeys]
    def __init__(self, name: _Optional[str] = ..., salt: _Optional[bytes] = ..., iterations: _Optional[int] = ..., stored_key: _Optional[bytes] = ..., server_key: _Optional[bytes] = ..., other_keys: _Optional[_Iterable[_Union[ScramKeys, _Mapping]]] = ...) -> None: ...

class ScramKeys(_message.Message):
    __slots__ = ("stored_key", "server_key")
    STORED_KEY_FIELD_NUMBER: _ClassVar[int]
    SERVER_KEY_FIELD_NUMBER: _ClassVar[int]
    stored_key: bytes
    server_key: bytes
    def __init__(self, stored_key: _Optional[bytes] = ..., server_key: _Optional[bytes] = ...) -> None: ...

class DeleteUser(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ChangeRules(_message.Message):
    __slots__ = ("added", "removed")
    ADDED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    added: _containers.RepeatedCompositeFieldContainer[AccessRule]
    removed: _containers.RepeatedCompositeFieldContainer[AccessRule]
    def __init__(self, added: _Optional[_Iterable[_Union[AccessRule, _Mapping]]] = ..., removed: _Optional[_Iterable[_Union[AccessRule, _Mapping]]] = ...) -> None: ...

class AccessRule(_message.Message):
    __slots__ = ("subject", "operation", "kind", "name")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    subject: str
    operation: str
    kind: str
    name: str
    def __init__(self, subject: _Optional[str] = ..., operation: _Optional[str] = ..., kind: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class ChangeMembers(_message.Message):
    __slots__ = ("party", "added", "removed")
    PARTY_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    party: str
    added: _containers.RepeatedScalarFieldContainer[str]
    removed: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, party: _Optional[str] = ..., added: _Optional[_Iterable[str]] = ..., removed: _Optional[_Iterable[str]] = ...) -> None: ...

class ChangeQuota(_message.Message):
    __slots__ = ("subject", "set", "unset")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    UNSET_FIELD_NUMBER: _ClassVar[int]
    subject: str
    set: _containers.RepeatedCompositeFieldContainer[Limit]
    unset: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, subject: _Optional[str] = ..., set: _Optional[_Iterable[_Union[Limit, _Mapping]]] = ..., unset: _Optional[_Iterable[str]] = ...) -> None: ...

class Limit(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: int
    def __init__(self, name: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...

class SetLeaving(_message.Message):
    __slots__ = ("broker_ids",)
    BROKER_IDS_FIELD_NUMBER: _ClassVar[int]
    broker_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, broker_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ForgetBroker(_message.Message):
    __slots__ = ("broker_id", "directory_id", "successor", "loses_records")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    DIRECTORY_ID_FIELD_NUMBER: _ClassVar[int]
    SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
    LOSES_RECORDS_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    directory_id: str
    successor: str
    loses_records: bool
    def __init__(self, broker_id: _Optional[int] = ..., directory_id: _Optional[str] = ..., successor: _Optional[str] = ..., loses_records: bool = ...) -> None: ...

class SetBalancing(_message.Message):
    __slots__ = ("is_on", "replace_after_ms", "rate", "status")
    IS_ON_FIELD_NUMBER: _ClassVar[int]
    REPLACE_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    is_on: bool
    replace_after_ms: int
    rate: int
    status: str
    def __init__(self, is_on: bool = ..., replace_after_ms: _Optional[int] = ..., rate: _Optional[int] = ..., status: _Optional[str] = ...) -> None: ...

class MoveCluster(_message.Message):
    __slots__ = ("voters",)
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedCompositeFieldContainer[Voter]
    def __init__(self, voters: _Optional[_Iterable[_Union[Voter, _Mapping]]] = ...) -> None: ...

class SetAgreedTime(_message.Message):
    __slots__ = ("time_ms",)
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    def __init__(self, time_ms: _Optional[int] = ...) -> None: ...

class SetRole(_message.Message):
    __slots__ = ("role", "replaces", "other_cluster_id", "other_address", "request_id")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    OTHER_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    OTHER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    role: str
    replaces: int
    other_cluster_id: bytes
    other_address: str
    request_id: int
    def __init__(self, role: _Optional[str] = ..., replaces: _Optional[int] = ..., other_cluster_id: _Optional[bytes] = ..., other_address: _Optional[str] = ..., request_id: _Optional[int] = ...) -> None: ...

class IssuerSettings(_message.Message):
    __slots__ = ("name", "url", "audience", "name_claim", "groups_claim", "ca", "kubernetes", "no_console", "match_client_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    AUDIENCE_FIELD_NUMBER: _ClassVar[int]
    NAME_CLAIM_FIELD_NUMBER: _ClassVar[int]
    GROUPS_CLAIM_FIELD_NUMBER: _ClassVar[int]
    CA_FIELD_NUMBER: _ClassVar[int]
    KUBERNETES_FIELD_NUMBER: _ClassVar[int]
    NO_CONSOLE_FIELD_NUMBER: _ClassVar[int]
    MATCH_CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    url: str
    audience: str
    name_claim: str
    groups_claim: str
    ca: str
    kubernetes: bool
    no_console: bool
    match_client_id: bool
    def __init__(self, name: _Optional[str] = ..., url: _Optional[str] = ..., audience: _Optional[str] = ..., name_claim: _Optional[str] = ..., groups_claim: _Optional[str] = ..., ca: _Optional[str] = ..., kubernetes: bool = ..., no_console: bool = ..., match_client_id: bool = ...) -> None: ...

class Provider(_message.Message):
    __slots__ = ("url", "keys", "fetched_ms", "authorization_endpoint", "token_endpoint", "scopes", "userinfo_endpoint")
    URL_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    FETCHED_MS_FIELD_NUMBER: _ClassVar[int]
    AUTHORIZATION_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    TOKEN_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    SCOPES_FIELD_NUMBER: _ClassVar[int]
    USERINFO_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    url: str
    keys: _containers.RepeatedScalarFieldContainer[str]
    fetched_ms: int
    authorization_endpoint: str
    token_endpoint: str
    scopes: _containers.RepeatedScalarFieldContainer[str]
    userinfo_endpoint: str
    def __init__(self, url: _Optional[str] = ..., keys: _Optional[_Iterable[str]] = ..., fetched_ms: _Optional[int] = ..., authorization_endpoint: _Optional[str] = ..., token_endpoint: _Optional[str] = ..., scopes: _Optional[_Iterable[str]] = ..., userinfo_endpoint: _Optional[str] = ...) -> None: ...

class SetIssuer(_message.Message):
    __slots__ = ("settings", "provider")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    PROVIDER_FIELD_NUMBER: _ClassVar[int]
    settings: IssuerSettings
    provider: Provider
    def __init__(self, settings: _Optional[_Union[IssuerSettings, _Mapping]] = ..., provider: _Optional[_Union[Provider, _Mapping]] = ...) -> None: ...

class RemoveIssuer(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class RequestKeys(_message.Message):
    __slots__ = ("name", "now_ms")
    NAME_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    name: str
    now_ms: int
    def __init__(self, name: _Optional[str] = ..., now_ms: _Optional[int] = ...) -> None: ...

class StoreKeys(_message.Message):
    __slots__ = ("settings", "provider", "error")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    PROVIDER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    settings: IssuerSettings
    provider: Provider
    error: str
    def __init__(self, settings: _Optional[_Union[IssuerSettings, _Mapping]] = ..., provider: _Optional[_Union[Provider, _Mapping]] = ..., error: _Optional[str] = ...) -> None: ...

class AddSession(_message.Message):
    __slots__ = ("settings", "token_id", "name", "token_hash", "created_ms", "expires_ms", "groups")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_HASH_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    settings: IssuerSettings
    token_id: str
    name: str
    token_hash: bytes
    created_ms: int
    expires_ms: int
    groups: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, settings: _Optional[_Union[IssuerSettings, _Mapping]] = ..., token_id: _Optional[str] = ..., name: _Optional[str] = ..., token_hash: _Optional[bytes] = ..., created_ms: _Optional[int] = ..., expires_ms: _Optional[int] = ..., groups: _Optional[_Iterable[str]] = ...) -> None: ...

class RecordTrim(_message.Message):
    __slots__ = ("topic_id", "offsets")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    offsets: _containers.RepeatedCompositeFieldContainer[TrimmedPartition]
    def __init__(self, topic_id: _Optional[bytes] = ..., offsets: _Optional[_Iterable[_Union[TrimmedPartition, _Mapping]]] = ...) -> None: ...

class RecordKeyWriter(_message.Message):
    __slots__ = ("topic_id", "key_hash", "writer")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_HASH_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    key_hash: str
    writer: str
    def __init__(self, topic_id: _Optional[bytes] = ..., key_hash: _Optional[str] = ..., writer: _Optional[str] = ...) -> None: ...

class TrimmedPartition(_message.Message):
    __slots__ = ("partition", "before_offset")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BEFORE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    before_offset: int
    def __init__(self, partition: _Optional[int] = ..., before_offset: _Optional[int] = ...) -> None: ...

class ChangePausedKeys(_message.Message):
    __slots__ = ("topic_id", "group", "pause", "resume")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    group: str
    pause: _containers.RepeatedScalarFieldContainer[bytes]
    resume: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, topic_id: _Optional[bytes] = ..., group: _Optional[str] = ..., pause: _Optional[_Iterable[bytes]] = ..., resume: _Optional[_Iterable[bytes]] = ...) -> None: ...

class BeginErasure(_message.Message):
    __slots__ = ("topics", "salt", "digests", "internal_ids", "principal", "staged_ends")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    INTERNAL_IDS_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    STAGED_ENDS_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedCompositeFieldContainer[ErasedEnds]
    salt: bytes
    digests: bytes
    internal_ids: _containers.RepeatedScalarFieldContainer[bytes]
    principal: str
    staged_ends: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topics: _Optional[_Iterable[_Union[ErasedEnds, _Mapping]]] = ..., salt: _Optional[bytes] = ..., digests: _Optional[bytes] = ..., internal_ids: _Optional[_Iterable[bytes]] = ..., principal: _Optional[str] = ..., staged_ends: _Optional[_Iterable[int]] = ...) -> None: ...

class ErasedEnds(_message.Message):
    __slots__ = ("topic_id", "ends")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    ends: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic_id: _Optional[bytes] = ..., ends: _Optional[_Iterable[int]] = ...) -> None: ...

class RecordErasureTrims(_message.Message):
    __slots__ = ("number", "trims")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    TRIMS_FIELD_NUMBER: _ClassVar[int]
    number: int
    trims: _containers.RepeatedCompositeFieldContainer[ErasedLog]
    def __init__(self, number: _Optional[int] = ..., trims: _Optional[_Iterable[_Union[ErasedLog, _Mapping]]] = ...) -> None: ...

class ErasedLog(_message.Message):
    __slots__ = ("topic_id", "partition", "end", "leader_epoch")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    end: int
    leader_epoch: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., end: _Optional[int] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class ConfirmErasure(_message.Message):
    __slots__ = ("number", "broker_id", "records", "rewritten_bytes", "set_aside")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    REWRITTEN_BYTES_FIELD_NUMBER: _ClassVar[int]
    SET_ASIDE_FIELD_NUMBER: _ClassVar[int]
    number: int
    broker_id: int
    records: _containers.RepeatedScalarFieldContainer[int]
    rewritten_bytes: int
    set_aside: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, number: _Optional[int] = ..., broker_id: _Optional[int] = ..., records: _Optional[_Iterable[int]] = ..., rewritten_bytes: _Optional[int] = ..., set_aside: _Optional[_Iterable[str]] = ...) -> None: ...

class RecordGroupAction(_message.Message):
    __slots__ = ("kind", "group", "principal", "topic", "partition", "offset")
    KIND_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    kind: str
    group: str
    principal: str
    topic: str
    partition: int
    offset: int
    def __init__(self, kind: _Optional[str] = ..., group: _Optional[str] = ..., principal: _Optional[str] = ..., topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...
