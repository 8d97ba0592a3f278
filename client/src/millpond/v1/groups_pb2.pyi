from millpond.v1 import errors_pb2 as _errors_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TopicPartitions(_message.Message):
    __slots__ = ("topic_id", "partitions")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class GroupOffset(_message.Message):
    __slots__ = ("topic_id", "partition", "next_offset", "leader_epoch", "note")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    next_offset: int
    leader_epoch: int
    note: str
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., next_offset: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., note: _Optional[str] = ...) -> None: ...

class SkippedRecord(_message.Message):
    __slots__ = ("topic_id", "partition", "offset", "timestamp")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    offset: int
    timestamp: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., timestamp: _Optional[int] = ...) -> None: ...

class RecordFailure(_message.Message):
    __slots__ = ("topic_id", "partition", "offset", "error_type", "message", "since_ms")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    ERROR_TYPE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    offset: int
    error_type: str
    message: str
    since_ms: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., error_type: _Optional[str] = ..., message: _Optional[str] = ..., since_ms: _Optional[int] = ...) -> None: ...

class MemberRequest(_message.Message):
    __slots__ = ("request_id", "join", "heartbeat", "commit", "confirm", "fetch_offsets", "leave", "failure")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    CONFIRM_FIELD_NUMBER: _ClassVar[int]
    FETCH_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    join: JoinGroup
    heartbeat: MemberHeartbeat
    commit: CommitOffsets
    confirm: ConfirmRevoked
    fetch_offsets: FetchGroupOffsets
    leave: LeaveGroup
    failure: ReportFailure
    def __init__(self, request_id: _Optional[int] = ..., join: _Optional[_Union[JoinGroup, _Mapping]] = ..., heartbeat: _Optional[_Union[MemberHeartbeat, _Mapping]] = ..., commit: _Optional[_Union[CommitOffsets, _Mapping]] = ..., confirm: _Optional[_Union[ConfirmRevoked, _Mapping]] = ..., fetch_offsets: _Optional[_Union[FetchGroupOffsets, _Mapping]] = ..., leave: _Optional[_Union[LeaveGroup, _Mapping]] = ..., failure: _Optional[_Union[ReportFailure, _Mapping]] = ...) -> None: ...

class MemberResponse(_message.Message):
    __slots__ = ("request_id", "error", "assignment", "change", "commit", "offsets")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    error: _errors_pb2.ErrorDetail
    assignment: GroupAssignment
    change: AssignmentChange
    commit: CommitOffsetsResult
    offsets: GroupOffsets
    def __init__(self, request_id: _Optional[int] = ..., error: _Optional[_Union[_errors_pb2.ErrorDetail, _Mapping]] = ..., assignment: _Optional[_Union[GroupAssignment, _Mapping]] = ..., change: _Optional[_Union[AssignmentChange, _Mapping]] = ..., commit: _Optional[_Union[CommitOffsetsResult, _Mapping]] = ..., offsets: _Optional[_Union[GroupOffsets, _Mapping]] = ...) -> None: ...

class JoinGroup(_message.Message):
    __slots__ = ("group", "member_id", "topics", "pattern", "metadata_version", "is_returning", "previous_member_id", "assignor", "session_ms", "host", "pid", "follows_skips", "follows_cuts")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    METADATA_VERSION_FIELD_NUMBER: _ClassVar[int]
    IS_RETURNING_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    ASSIGNOR_FIELD_NUMBER: _ClassVar[int]
    SESSION_MS_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_SKIPS_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_CUTS_FIELD_NUMBER: _ClassVar[int]
    group: str
    member_id: str
    topics: _containers.RepeatedScalarFieldContainer[str]
    pattern: str
    metadata_version: int
    is_returning: bool
    previous_member_id: str
    assignor: str
    session_ms: int
    host: str
    pid: int
    follows_skips: bool
    follows_cuts: bool
    def __init__(self, group: _Optional[str] = ..., member_id: _Optional[str] = ..., topics: _Optional[_Iterable[str]] = ..., pattern: _Optional[str] = ..., metadata_version: _Optional[int] = ..., is_returning: bool = ..., previous_member_id: _Optional[str] = ..., assignor: _Optional[str] = ..., session_ms: _Optional[int] = ..., host: _Optional[str] = ..., pid: _Optional[int] = ..., follows_skips: bool = ..., follows_cuts: bool = ...) -> None: ...

class GroupAssignment(_message.Message):
    __slots__ = ("epoch", "assigned", "revoked")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ASSIGNED_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    assigned: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    revoked: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    def __init__(self, epoch: _Optional[int] = ..., assigned: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ..., revoked: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ...) -> None: ...

class AssignmentChange(_message.Message):
    __slots__ = ("epoch", "assigned", "revoked", "removed")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ASSIGNED_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    assigned: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    revoked: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    removed: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    def __init__(self, epoch: _Optional[int] = ..., assigned: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ..., revoked: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ..., removed: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ...) -> None: ...

class MemberHeartbeat(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ConfirmRevoked(_message.Message):
    __slots__ = ("epoch", "partitions")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    partitions: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    def __init__(self, epoch: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ...) -> None: ...

class CommitOffsets(_message.Message):
    __slots__ = ("epoch", "offsets", "may_wait")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    MAY_WAIT_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    offsets: _containers.RepeatedCompositeFieldContainer[GroupOffset]
    may_wait: bool
    def __init__(self, epoch: _Optional[int] = ..., offsets: _Optional[_Iterable[_Union[GroupOffset, _Mapping]]] = ..., may_wait: bool = ...) -> None: ...

class CommitInTransactionRequest(_message.Message):
    __slots__ = ("group", "member_id", "commit", "producer_id", "producer_epoch")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    group: str
    member_id: str
    commit: CommitOffsets
    producer_id: int
    producer_epoch: int
    def __init__(self, group: _Optional[str] = ..., member_id: _Optional[str] = ..., commit: _Optional[_Union[CommitOffsets, _Mapping]] = ..., producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ...) -> None: ...

class CommitUnsubscribedRequest(_message.Message):
    __slots__ = ("group", "member_id", "offsets", "producer_id", "producer_epoch")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    group: str
    member_id: str
    offsets: _containers.RepeatedCompositeFieldContainer[GroupOffset]
    producer_id: int
    producer_epoch: int
    def __init__(self, group: _Optional[str] = ..., member_id: _Optional[str] = ..., offsets: _Optional[_Iterable[_Union[GroupOffset, _Mapping]]] = ..., producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ...) -> None: ...

class CommitOffsetsResult(_message.Message):
    __slots__ = ("fenced", "is_renewed")
    FENCED_FIELD_NUMBER: _ClassVar[int]
    IS_RENEWED_FIELD_NUMBER: _ClassVar[int]
    fenced: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    is_renewed: bool
    def __init__(self, fenced: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ..., is_renewed: bool = ...) -> None: ...

class FetchGroupOffsets(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    def __init__(self, partitions: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ...) -> None: ...

class GroupOffsets(_message.Message):
    __slots__ = ("offsets", "skips", "reset_id")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    RESET_ID_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.RepeatedCompositeFieldContainer[GroupOffset]
    skips: _containers.RepeatedCompositeFieldContainer[SkippedRecord]
    reset_id: int
    def __init__(self, offsets: _Optional[_Iterable[_Union[GroupOffset, _Mapping]]] = ..., skips: _Optional[_Iterable[_Union[SkippedRecord, _Mapping]]] = ..., reset_id: _Optional[int] = ...) -> None: ...

class ReportFailure(_message.Message):
    __slots__ = ("epoch", "failure")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    failure: RecordFailure
    def __init__(self, epoch: _Optional[int] = ..., failure: _Optional[_Union[RecordFailure, _Mapping]] = ...) -> None: ...

class LeaveGroup(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListGroupsRequest(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class ListGroupsResponse(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[GroupListing]
    def __init__(self, groups: _Optional[_Iterable[_Union[GroupListing, _Mapping]]] = ...) -> None: ...

class GroupListing(_message.Message):
    __slots__ = ("group", "kind", "state", "members")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    group: str
    kind: str
    state: str
    members: int
    def __init__(self, group: _Optional[str] = ..., kind: _Optional[str] = ..., state: _Optional[str] = ..., members: _Optional[int] = ...) -> None: ...

class GroupBeginnings(_message.Message):
    __slots__ = ("topics", "patterns")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedCompositeFieldContainer[KnownTopic]
    patterns: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topics: _Optional[_Iterable[_Union[KnownTopic, _Mapping]]] = ..., patterns: _Optional[_Iterable[str]] = ...) -> None: ...

class KnownTopic(_message.Message):
    __slots__ = ("name", "topic_id", "partitions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    topic_id: bytes
    partitions: int
    def __init__(self, name: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partitions: _Optional[int] = ...) -> None: ...

class DescribeGroupRequest(_message.Message):
    __slots__ = ("group", "with_beginnings")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    WITH_BEGINNINGS_FIELD_NUMBER: _ClassVar[int]
    group: str
    with_beginnings: bool
    def __init__(self, group: _Optional[str] = ..., with_beginnings: bool = ...) -> None: ...

class DescribeGroupResponse(_message.Message):
    __slots__ = ("group", "epoch", "members", "offsets", "beginnings", "skips", "failures")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    BEGINNINGS_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    group: GroupListing
    epoch: int
    members: _containers.RepeatedCompositeFieldContainer[GroupMember]
    offsets: _containers.RepeatedCompositeFieldContainer[GroupOffset]
    beginnings: GroupBeginnings
    skips: _containers.RepeatedCompositeFieldContainer[SkippedRecord]
    failures: _containers.RepeatedCompositeFieldContainer[RecordFailure]
    def __init__(self, group: _Optional[_Union[GroupListing, _Mapping]] = ..., epoch: _Optional[int] = ..., members: _Optional[_Iterable[_Union[GroupMember, _Mapping]]] = ..., offsets: _Optional[_Iterable[_Union[GroupOffset, _Mapping]]] = ..., beginnings: _Optional[_Union[GroupBeginnings, _Mapping]] = ..., skips: _Optional[_Iterable[_Union[SkippedRecord, _Mapping]]] = ..., failures: _Optional[_Iterable[_Union[RecordFailure, _Mapping]]] = ...) -> None: ...

class GroupMember(_message.Message):
    __slots__ = ("member_id", "client_id", "address", "topics", "pattern", "assignor", "session_ms", "assigned", "is_stuck", "host", "pid", "revoked_epoch")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    ASSIGNOR_FIELD_NUMBER: _ClassVar[int]
    SESSION_MS_FIELD_NUMBER: _ClassVar[int]
    ASSIGNED_FIELD_NUMBER: _ClassVar[int]
    IS_STUCK_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    REVOKED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    member_id: str
    client_id: str
    address: str
    topics: _containers.RepeatedScalarFieldContainer[str]
    pattern: str
    assignor: str
    session_ms: int
    assigned: _containers.RepeatedCompositeFieldContainer[TopicPartitions]
    is_stuck: bool
    host: str
    pid: int
    revoked_epoch: int
    def __init__(self, member_id: _Optional[str] = ..., client_id: _Optional[str] = ..., address: _Optional[str] = ..., topics: _Optional[_Iterable[str]] = ..., pattern: _Optional[str] = ..., assignor: _Optional[str] = ..., session_ms: _Optional[int] = ..., assigned: _Optional[_Iterable[_Union[TopicPartitions, _Mapping]]] = ..., is_stuck: bool = ..., host: _Optional[str] = ..., pid: _Optional[int] = ..., revoked_epoch: _Optional[int] = ...) -> None: ...

class ResetOffsetsRequest(_message.Message):
    __slots__ = ("group", "offsets", "may_create", "beginnings", "reset_id")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    MAY_CREATE_FIELD_NUMBER: _ClassVar[int]
    BEGINNINGS_FIELD_NUMBER: _ClassVar[int]
    RESET_ID_FIELD_NUMBER: _ClassVar[int]
    group: str
    offsets: _containers.RepeatedCompositeFieldContainer[GroupOffset]
    may_create: bool
    beginnings: GroupBeginnings
    reset_id: int
    def __init__(self, group: _Optional[str] = ..., offsets: _Optional[_Iterable[_Union[GroupOffset, _Mapping]]] = ..., may_create: bool = ..., beginnings: _Optional[_Union[GroupBeginnings, _Mapping]] = ..., reset_id: _Optional[int] = ...) -> None: ...

class PauseGroupRequest(_message.Message):
    __slots__ = ("group", "pause")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    group: str
    pause: bool
    def __init__(self, group: _Optional[str] = ..., pause: bool = ...) -> None: ...

class SkipRecordRequest(_message.Message):
    __slots__ = ("group", "record", "undo", "is_restored")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    IS_RESTORED_FIELD_NUMBER: _ClassVar[int]
    group: str
    record: SkippedRecord
    undo: bool
    is_restored: bool
    def __init__(self, group: _Optional[str] = ..., record: _Optional[_Union[SkippedRecord, _Mapping]] = ..., undo: bool = ..., is_restored: bool = ...) -> None: ...

class GroupChanged(_message.Message):
    __slots__ = ("epoch",)
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    def __init__(self, epoch: _Optional[int] = ...) -> None: ...

class DeleteGroupRequest(_message.Message):
    __slots__ = ("group",)
    GROUP_FIELD_NUMBER: _ClassVar[int]
    group: str
    def __init__(self, group: _Optional[str] = ...) -> None: ...

class DeleteGroupResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
