from millpond.v1 import access_pb2 as _access_pb2
from millpond.v1 import admin_pb2 as _admin_pb2
from millpond.v1 import rights_pb2 as _rights_pb2
from millpond.v1 import schedules_pb2 as _schedules_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReadMetadataRequest(_message.Message):
    __slots__ = ("with_paused_keys",)
    WITH_PAUSED_KEYS_FIELD_NUMBER: _ClassVar[int]
    with_paused_keys: bool
    def __init__(self, with_paused_keys: bool = ...) -> None: ...

class StoredMetadata(_message.Message):
    __slots__ = ("cluster_id", "version", "topics", "queues", "queue_defaults", "tokens", "users", "rules", "members", "quotas", "has_withdrawals", "issuers", "paused_keys")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    QUEUE_DEFAULTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    RULES_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    HAS_WITHDRAWALS_FIELD_NUMBER: _ClassVar[int]
    ISSUERS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_KEYS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    version: int
    topics: _containers.RepeatedCompositeFieldContainer[StoredTopic]
    queues: _containers.RepeatedCompositeFieldContainer[_admin_pb2.AlterQueueRequest]
    queue_defaults: _containers.RepeatedCompositeFieldContainer[_admin_pb2.QueueDefaults]
    tokens: _containers.RepeatedCompositeFieldContainer[StoredToken]
    users: _containers.RepeatedCompositeFieldContainer[_access_pb2.SetUserRequest]
    rules: _containers.RepeatedCompositeFieldContainer[_rights_pb2.AccessRule]
    members: _containers.RepeatedCompositeFieldContainer[_rights_pb2.ChangeMembersRequest]
    quotas: _containers.RepeatedCompositeFieldContainer[_rights_pb2.ChangeQuotaRequest]
    has_withdrawals: bool
    issuers: _containers.RepeatedCompositeFieldContainer[_access_pb2.IssuerSettings]
    paused_keys: _containers.RepeatedCompositeFieldContainer[StoredPausedKeys]
    def __init__(self, cluster_id: _Optional[bytes] = ..., version: _Optional[int] = ..., topics: _Optional[_Iterable[_Union[StoredTopic, _Mapping]]] = ..., queues: _Optional[_Iterable[_Union[_admin_pb2.AlterQueueRequest, _Mapping]]] = ..., queue_defaults: _Optional[_Iterable[_Union[_admin_pb2.QueueDefaults, _Mapping]]] = ..., tokens: _Optional[_Iterable[_Union[StoredToken, _Mapping]]] = ..., users: _Optional[_Iterable[_Union[_access_pb2.SetUserRequest, _Mapping]]] = ..., rules: _Optional[_Iterable[_Union[_rights_pb2.AccessRule, _Mapping]]] = ..., members: _Optional[_Iterable[_Union[_rights_pb2.ChangeMembersRequest, _Mapping]]] = ..., quotas: _Optional[_Iterable[_Union[_rights_pb2.ChangeQuotaRequest, _Mapping]]] = ..., has_withdrawals: bool = ..., issuers: _Optional[_Iterable[_Union[_access_pb2.IssuerSettings, _Mapping]]] = ..., paused_keys: _Optional[_Iterable[_Union[StoredPausedKeys, _Mapping]]] = ...) -> None: ...

class StoredPausedKeys(_message.Message):
    __slots__ = ("topic", "group", "pages")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PAGES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    pages: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ..., pages: _Optional[_Iterable[str]] = ...) -> None: ...

class StoredTopic(_message.Message):
    __slots__ = ("topic_id", "request", "earlier_settings")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    EARLIER_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    request: _admin_pb2.CreateTopicRequest
    earlier_settings: str
    def __init__(self, topic_id: _Optional[bytes] = ..., request: _Optional[_Union[_admin_pb2.CreateTopicRequest, _Mapping]] = ..., earlier_settings: _Optional[str] = ...) -> None: ...

class StoredToken(_message.Message):
    __slots__ = ("request", "expires_ms")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    request: _access_pb2.CreateTokenRequest
    expires_ms: int
    def __init__(self, request: _Optional[_Union[_access_pb2.CreateTokenRequest, _Mapping]] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class ReadProgressRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "in_parts", "rest", "known_lines")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    IN_PARTS_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    KNOWN_LINES_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    in_parts: bool
    rest: bytes
    known_lines: bytes
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., in_parts: bool = ..., rest: _Optional[bytes] = ..., known_lines: _Optional[bytes] = ...) -> None: ...

class StoredProgress(_message.Message):
    __slots__ = ("progress", "end", "rest", "high_watermark", "leader_epoch", "letters")
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    LETTERS_FIELD_NUMBER: _ClassVar[int]
    progress: bytes
    end: int
    rest: bytes
    high_watermark: int
    leader_epoch: int
    letters: LettersOnTheirWay
    def __init__(self, progress: _Optional[bytes] = ..., end: _Optional[int] = ..., rest: _Optional[bytes] = ..., high_watermark: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., letters: _Optional[_Union[LettersOnTheirWay, _Mapping]] = ...) -> None: ...

class LettersOnTheirWay(_message.Message):
    __slots__ = ("offsets", "producer_id", "sequence")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    producer_id: int
    sequence: int
    def __init__(self, offsets: _Optional[_Iterable[int]] = ..., producer_id: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class ReadScheduledRequest(_message.Message):
    __slots__ = ("partition", "offset", "changed_since")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    CHANGED_SINCE_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    changed_since: int
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ..., changed_since: _Optional[int] = ...) -> None: ...

class StoredScheduled(_message.Message):
    __slots__ = ("messages", "next_offset", "offset", "unchanged_from")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    UNCHANGED_FROM_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[WaitingMessage]
    next_offset: int
    offset: int
    unchanged_from: int
    def __init__(self, messages: _Optional[_Iterable[_Union[WaitingMessage, _Mapping]]] = ..., next_offset: _Optional[int] = ..., offset: _Optional[int] = ..., unchanged_from: _Optional[int] = ...) -> None: ...

class WaitingMessage(_message.Message):
    __slots__ = ("number", "message")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    number: int
    message: _schedules_pb2.MessageToSchedule
    def __init__(self, number: _Optional[int] = ..., message: _Optional[_Union[_schedules_pb2.MessageToSchedule, _Mapping]] = ...) -> None: ...

class HoldCommitsRequest(_message.Message):
    __slots__ = ("partition", "holder", "hold_ms", "topic_ids")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_IDS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    holder: int
    hold_ms: int
    topic_ids: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, partition: _Optional[int] = ..., holder: _Optional[int] = ..., hold_ms: _Optional[int] = ..., topic_ids: _Optional[_Iterable[bytes]] = ...) -> None: ...

class HoldCommitsResponse(_message.Message):
    __slots__ = ("leader_epoch", "commits")
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    leader_epoch: int
    commits: int
    def __init__(self, leader_epoch: _Optional[int] = ..., commits: _Optional[int] = ...) -> None: ...

class HoldScheduledRequest(_message.Message):
    __slots__ = ("partition", "holder", "hold_ms")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    holder: int
    hold_ms: int
    def __init__(self, partition: _Optional[int] = ..., holder: _Optional[int] = ..., hold_ms: _Optional[int] = ...) -> None: ...

class HoldScheduledResponse(_message.Message):
    __slots__ = ("leader_epoch", "batches", "open")
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    leader_epoch: int
    batches: int
    open: _containers.RepeatedCompositeFieldContainer[SentBatch]
    def __init__(self, leader_epoch: _Optional[int] = ..., batches: _Optional[int] = ..., open: _Optional[_Iterable[_Union[SentBatch, _Mapping]]] = ...) -> None: ...

class SentBatch(_message.Message):
    __slots__ = ("topic_id", "partition", "producer_id", "sequence")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    producer_id: int
    sequence: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., producer_id: _Optional[int] = ..., sequence: _Optional[int] = ...) -> None: ...

class FindBatchResponse(_message.Message):
    __slots__ = ("is_committed",)
    IS_COMMITTED_FIELD_NUMBER: _ClassVar[int]
    is_committed: bool
    def __init__(self, is_committed: bool = ...) -> None: ...

class RestoreRecordsRequest(_message.Message):
    __slots__ = ("topic_id", "partition", "log_end", "batches", "begin_at", "staged", "trim_before")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LOG_END_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    BEGIN_AT_FIELD_NUMBER: _ClassVar[int]
    STAGED_FIELD_NUMBER: _ClassVar[int]
    TRIM_BEFORE_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    log_end: int
    batches: bytes
    begin_at: int
    staged: StagedBatches
    trim_before: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., log_end: _Optional[int] = ..., batches: _Optional[bytes] = ..., begin_at: _Optional[int] = ..., staged: _Optional[_Union[StagedBatches, _Mapping]] = ..., trim_before: _Optional[int] = ...) -> None: ...

class StagedBatches(_message.Message):
    __slots__ = ("offset", "at", "size", "crc", "end")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    CRC_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    offset: int
    at: int
    size: int
    crc: int
    end: int
    def __init__(self, offset: _Optional[int] = ..., at: _Optional[int] = ..., size: _Optional[int] = ..., crc: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class RestoreRecordsResponse(_message.Message):
    __slots__ = ("log_start", "log_end", "leader_epoch")
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    LOG_END_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    log_start: int
    log_end: int
    leader_epoch: int
    def __init__(self, log_start: _Optional[int] = ..., log_end: _Optional[int] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class RestoreProgressRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "progress", "part", "has_more", "dead_offsets")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    DEAD_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    progress: bytes
    part: int
    has_more: bool
    dead_offsets: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., progress: _Optional[bytes] = ..., part: _Optional[int] = ..., has_more: bool = ..., dead_offsets: _Optional[_Iterable[int]] = ...) -> None: ...

class RestoreProgressResponse(_message.Message):
    __slots__ = ("next_part",)
    NEXT_PART_FIELD_NUMBER: _ClassVar[int]
    next_part: int
    def __init__(self, next_part: _Optional[int] = ...) -> None: ...

class DescribeRoleRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ClusterRole(_message.Message):
    __slots__ = ("role", "since", "other_cluster_id", "other_address", "request_id", "cluster_id", "version")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    OTHER_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    OTHER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    role: str
    since: int
    other_cluster_id: bytes
    other_address: str
    request_id: int
    cluster_id: bytes
    version: int
    def __init__(self, role: _Optional[str] = ..., since: _Optional[int] = ..., other_cluster_id: _Optional[bytes] = ..., other_address: _Optional[str] = ..., request_id: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class SetRoleRequest(_message.Message):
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

class ReadStagedRequest(_message.Message):
    __slots__ = ("partition", "offset")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class StagedRecord(_message.Message):
    __slots__ = ("value",)
    VALUE_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    def __init__(self, value: _Optional[bytes] = ...) -> None: ...

class DescribeStandbyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StandbySummary(_message.Message):
    __slots__ = ("moment_ms", "written_ms", "problem", "notes", "gaps", "topics", "copied_records", "wanted_records", "held_share", "now_ms", "loss", "is_exposed")
    MOMENT_MS_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_MS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    COPIED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    WANTED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    HELD_SHARE_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    IS_EXPOSED_FIELD_NUMBER: _ClassVar[int]
    moment_ms: int
    written_ms: int
    problem: str
    notes: _containers.RepeatedCompositeFieldContainer[StandbyNote]
    gaps: int
    topics: int
    copied_records: int
    wanted_records: int
    held_share: float
    now_ms: int
    loss: str
    is_exposed: bool
    def __init__(self, moment_ms: _Optional[int] = ..., written_ms: _Optional[int] = ..., problem: _Optional[str] = ..., notes: _Optional[_Iterable[_Union[StandbyNote, _Mapping]]] = ..., gaps: _Optional[int] = ..., topics: _Optional[int] = ..., copied_records: _Optional[int] = ..., wanted_records: _Optional[int] = ..., held_share: _Optional[float] = ..., now_ms: _Optional[int] = ..., loss: _Optional[str] = ..., is_exposed: bool = ...) -> None: ...

class StandbyNote(_message.Message):
    __slots__ = ("at_ms", "text")
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    at_ms: int
    text: str
    def __init__(self, at_ms: _Optional[int] = ..., text: _Optional[str] = ...) -> None: ...
