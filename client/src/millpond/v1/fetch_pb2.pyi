from millpond.v1 import errors_pb2 as _errors_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class FetchRequest(_message.Message):
    __slots__ = ("credit_bytes", "start", "stop", "ping")
    CREDIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    PING_FIELD_NUMBER: _ClassVar[int]
    credit_bytes: int
    start: _containers.RepeatedCompositeFieldContainer[FetchStart]
    stop: _containers.RepeatedScalarFieldContainer[int]
    ping: int
    def __init__(self, credit_bytes: _Optional[int] = ..., start: _Optional[_Iterable[_Union[FetchStart, _Mapping]]] = ..., stop: _Optional[_Iterable[int]] = ..., ping: _Optional[int] = ...) -> None: ...

class FetchStart(_message.Message):
    __slots__ = ("handle", "topic_id", "partition", "offset", "leader_epoch", "uncommitted", "follows", "as_stored", "before_log_start")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    UNCOMMITTED_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_FIELD_NUMBER: _ClassVar[int]
    AS_STORED_FIELD_NUMBER: _ClassVar[int]
    BEFORE_LOG_START_FIELD_NUMBER: _ClassVar[int]
    handle: int
    topic_id: bytes
    partition: int
    offset: int
    leader_epoch: int
    uncommitted: bool
    follows: int
    as_stored: bool
    before_log_start: bool
    def __init__(self, handle: _Optional[int] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., uncommitted: bool = ..., follows: _Optional[int] = ..., as_stored: bool = ..., before_log_start: bool = ...) -> None: ...

class FetchResponse(_message.Message):
    __slots__ = ("fetched", "pong", "credit_bytes_max")
    FETCHED_FIELD_NUMBER: _ClassVar[int]
    PONG_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    fetched: _containers.RepeatedCompositeFieldContainer[Fetched]
    pong: int
    credit_bytes_max: int
    def __init__(self, fetched: _Optional[_Iterable[_Union[Fetched, _Mapping]]] = ..., pong: _Optional[int] = ..., credit_bytes_max: _Optional[int] = ...) -> None: ...

class Fetched(_message.Message):
    __slots__ = ("handle", "batches", "high_watermark", "log_start", "error", "diverged_at", "compacted_to", "hidden_offsets", "ends", "aborted", "leader_epoch", "is_trimmed")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_AT_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_TO_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    ABORTED_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    IS_TRIMMED_FIELD_NUMBER: _ClassVar[int]
    handle: int
    batches: bytes
    high_watermark: int
    log_start: int
    error: _errors_pb2.ErrorDetail
    diverged_at: int
    compacted_to: int
    hidden_offsets: int
    ends: PartitionEnds
    aborted: _containers.RepeatedScalarFieldContainer[int]
    leader_epoch: int
    is_trimmed: bool
    def __init__(self, handle: _Optional[int] = ..., batches: _Optional[bytes] = ..., high_watermark: _Optional[int] = ..., log_start: _Optional[int] = ..., error: _Optional[_Union[_errors_pb2.ErrorDetail, _Mapping]] = ..., diverged_at: _Optional[int] = ..., compacted_to: _Optional[int] = ..., hidden_offsets: _Optional[int] = ..., ends: _Optional[_Union[PartitionEnds, _Mapping]] = ..., aborted: _Optional[_Iterable[int]] = ..., leader_epoch: _Optional[int] = ..., is_trimmed: bool = ...) -> None: ...

class PartitionEnds(_message.Message):
    __slots__ = ("last_stable_offset", "high_watermark")
    LAST_STABLE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    last_stable_offset: int
    high_watermark: int
    def __init__(self, last_stable_offset: _Optional[int] = ..., high_watermark: _Optional[int] = ...) -> None: ...
