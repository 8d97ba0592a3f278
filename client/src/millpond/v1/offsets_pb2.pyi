from millpond.v1 import errors_pb2 as _errors_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ListOffsetsRequest(_message.Message):
    __slots__ = ("queries",)
    QUERIES_FIELD_NUMBER: _ClassVar[int]
    queries: _containers.RepeatedCompositeFieldContainer[OffsetQuery]
    def __init__(self, queries: _Optional[_Iterable[_Union[OffsetQuery, _Mapping]]] = ...) -> None: ...

class OffsetQuery(_message.Message):
    __slots__ = ("topic_id", "partition", "timestamp", "next_offset", "written", "uncommitted", "with_replicas", "shift", "with_size", "leader_epoch", "earlier_than")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    UNCOMMITTED_FIELD_NUMBER: _ClassVar[int]
    WITH_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    SHIFT_FIELD_NUMBER: _ClassVar[int]
    WITH_SIZE_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    EARLIER_THAN_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    timestamp: int
    next_offset: int
    written: _containers.RepeatedScalarFieldContainer[int]
    uncommitted: bool
    with_replicas: bool
    shift: int
    with_size: bool
    leader_epoch: int
    earlier_than: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., timestamp: _Optional[int] = ..., next_offset: _Optional[int] = ..., written: _Optional[_Iterable[int]] = ..., uncommitted: bool = ..., with_replicas: bool = ..., shift: _Optional[int] = ..., with_size: bool = ..., leader_epoch: _Optional[int] = ..., earlier_than: _Optional[int] = ...) -> None: ...

class ListOffsetsResponse(_message.Message):
    __slots__ = ("offsets", "broker_start")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    BROKER_START_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.RepeatedCompositeFieldContainer[PartitionOffsets]
    broker_start: int
    def __init__(self, offsets: _Optional[_Iterable[_Union[PartitionOffsets, _Mapping]]] = ..., broker_start: _Optional[int] = ...) -> None: ...

class PartitionOffsets(_message.Message):
    __slots__ = ("log_start", "high_watermark", "log_end", "offset", "error", "waiting_ms", "written", "waiting_records", "last_stable", "replica_ends", "held_records", "next_record", "size_bytes", "epochs", "diverged_at", "end_of_earlier", "records", "is_estimate")
    class ReplicaEndsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class EpochsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    LOG_END_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    WAITING_MS_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    WAITING_RECORDS_FIELD_NUMBER: _ClassVar[int]
    LAST_STABLE_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ENDS_FIELD_NUMBER: _ClassVar[int]
    HELD_RECORDS_FIELD_NUMBER: _ClassVar[int]
    NEXT_RECORD_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    EPOCHS_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_AT_FIELD_NUMBER: _ClassVar[int]
    END_OF_EARLIER_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    IS_ESTIMATE_FIELD_NUMBER: _ClassVar[int]
    log_start: int
    high_watermark: int
    log_end: int
    offset: int
    error: _errors_pb2.ErrorDetail
    waiting_ms: int
    written: _containers.RepeatedCompositeFieldContainer[WrittenTimes]
    waiting_records: int
    last_stable: int
    replica_ends: _containers.ScalarMap[int, int]
    held_records: int
    next_record: int
    size_bytes: int
    epochs: _containers.ScalarMap[int, int]
    diverged_at: int
    end_of_earlier: int
    records: int
    is_estimate: bool
    def __init__(self, log_start: _Optional[int] = ..., high_watermark: _Optional[int] = ..., log_end: _Optional[int] = ..., offset: _Optional[int] = ..., error: _Optional[_Union[_errors_pb2.ErrorDetail, _Mapping]] = ..., waiting_ms: _Optional[int] = ..., written: _Optional[_Iterable[_Union[WrittenTimes, _Mapping]]] = ..., waiting_records: _Optional[int] = ..., last_stable: _Optional[int] = ..., replica_ends: _Optional[_Mapping[int, int]] = ..., held_records: _Optional[int] = ..., next_record: _Optional[int] = ..., size_bytes: _Optional[int] = ..., epochs: _Optional[_Mapping[int, int]] = ..., diverged_at: _Optional[int] = ..., end_of_earlier: _Optional[int] = ..., records: _Optional[int] = ..., is_estimate: bool = ...) -> None: ...

class WrittenTimes(_message.Message):
    __slots__ = ("received_ms", "appended_us", "acknowledged_us")
    RECEIVED_MS_FIELD_NUMBER: _ClassVar[int]
    APPENDED_US_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_US_FIELD_NUMBER: _ClassVar[int]
    received_ms: int
    appended_us: int
    acknowledged_us: int
    def __init__(self, received_ms: _Optional[int] = ..., appended_us: _Optional[int] = ..., acknowledged_us: _Optional[int] = ...) -> None: ...
