from millpond.v1 import errors_pb2 as _errors_pb2
from millpond.v1 import produce_pb2 as _produce_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ScheduleRequest(_message.Message):
    __slots__ = ("partition", "producer_id", "sequence", "messages", "producer_epoch")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    partition: int
    producer_id: int
    sequence: int
    messages: _containers.RepeatedCompositeFieldContainer[MessageToSchedule]
    producer_epoch: int
    def __init__(self, partition: _Optional[int] = ..., producer_id: _Optional[int] = ..., sequence: _Optional[int] = ..., messages: _Optional[_Iterable[_Union[MessageToSchedule, _Mapping]]] = ..., producer_epoch: _Optional[int] = ...) -> None: ...

class MessageToSchedule(_message.Message):
    __slots__ = ("topic_id", "id", "at_ms", "delay_ms", "cron", "cancel", "expiring_cron", "key", "value", "headers", "priority", "owner", "delayed_at_ms", "generated_id", "need")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    CRON_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    EXPIRING_CRON_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    DELAYED_AT_MS_FIELD_NUMBER: _ClassVar[int]
    GENERATED_ID_FIELD_NUMBER: _ClassVar[int]
    NEED_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    id: str
    at_ms: int
    delay_ms: int
    cron: CronTimes
    cancel: bool
    expiring_cron: ExpiringCronTimes
    key: bytes
    value: bytes
    headers: _containers.RepeatedCompositeFieldContainer[ScheduledHeader]
    priority: int
    owner: str
    delayed_at_ms: int
    generated_id: str
    need: _produce_pb2.Need
    def __init__(self, topic_id: _Optional[bytes] = ..., id: _Optional[str] = ..., at_ms: _Optional[int] = ..., delay_ms: _Optional[int] = ..., cron: _Optional[_Union[CronTimes, _Mapping]] = ..., cancel: bool = ..., expiring_cron: _Optional[_Union[ExpiringCronTimes, _Mapping]] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., headers: _Optional[_Iterable[_Union[ScheduledHeader, _Mapping]]] = ..., priority: _Optional[int] = ..., owner: _Optional[str] = ..., delayed_at_ms: _Optional[int] = ..., generated_id: _Optional[str] = ..., need: _Optional[_Union[_produce_pb2.Need, str]] = ...) -> None: ...

class CronTimes(_message.Message):
    __slots__ = ("expression", "timezone")
    EXPRESSION_FIELD_NUMBER: _ClassVar[int]
    TIMEZONE_FIELD_NUMBER: _ClassVar[int]
    expression: str
    timezone: str
    def __init__(self, expression: _Optional[str] = ..., timezone: _Optional[str] = ...) -> None: ...

class ExpiringCronTimes(_message.Message):
    __slots__ = ("times", "ttl_ms")
    TIMES_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    times: CronTimes
    ttl_ms: int
    def __init__(self, times: _Optional[_Union[CronTimes, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class ScheduledHeader(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: bytes
    def __init__(self, name: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...

class ScheduleResponse(_message.Message):
    __slots__ = ("scheduled", "refused", "error")
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    scheduled: _containers.RepeatedCompositeFieldContainer[ScheduledId]
    refused: int
    error: _errors_pb2.ErrorDetail
    def __init__(self, scheduled: _Optional[_Iterable[_Union[ScheduledId, _Mapping]]] = ..., refused: _Optional[int] = ..., error: _Optional[_Union[_errors_pb2.ErrorDetail, _Mapping]] = ...) -> None: ...

class ScheduledId(_message.Message):
    __slots__ = ("id", "due_ms", "replaced")
    ID_FIELD_NUMBER: _ClassVar[int]
    DUE_MS_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    id: str
    due_ms: int
    replaced: bool
    def __init__(self, id: _Optional[str] = ..., due_ms: _Optional[int] = ..., replaced: bool = ...) -> None: ...

class CancelScheduledRequest(_message.Message):
    __slots__ = ("partition", "topic_id", "id", "repeated", "ids", "if_version")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REPEATED_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    partition: int
    topic_id: bytes
    id: str
    repeated: bool
    ids: _containers.RepeatedScalarFieldContainer[str]
    if_version: str
    def __init__(self, partition: _Optional[int] = ..., topic_id: _Optional[bytes] = ..., id: _Optional[str] = ..., repeated: bool = ..., ids: _Optional[_Iterable[str]] = ..., if_version: _Optional[str] = ...) -> None: ...

class CancelScheduledResponse(_message.Message):
    __slots__ = ("cancelled", "cancelled_ids")
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_IDS_FIELD_NUMBER: _ClassVar[int]
    cancelled: bool
    cancelled_ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cancelled: bool = ..., cancelled_ids: _Optional[_Iterable[str]] = ...) -> None: ...

class FindScheduledRequest(_message.Message):
    __slots__ = ("partition", "topic_id", "id")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    partition: int
    topic_id: bytes
    id: str
    def __init__(self, partition: _Optional[int] = ..., topic_id: _Optional[bytes] = ..., id: _Optional[str] = ...) -> None: ...

class FindScheduledResponse(_message.Message):
    __slots__ = ("message",)
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    message: ScheduledMessage
    def __init__(self, message: _Optional[_Union[ScheduledMessage, _Mapping]] = ...) -> None: ...

class ListScheduledRequest(_message.Message):
    __slots__ = ("topic_id", "limit", "values", "partitions")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    limit: int
    values: bool
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic_id: _Optional[bytes] = ..., limit: _Optional[int] = ..., values: bool = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class ListScheduledResponse(_message.Message):
    __slots__ = ("messages",)
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[ScheduledMessage]
    def __init__(self, messages: _Optional[_Iterable[_Union[ScheduledMessage, _Mapping]]] = ...) -> None: ...

class ScanScheduledRequest(_message.Message):
    __slots__ = ("topic_id", "after", "limit", "values", "partitions", "recent")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RECENT_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    after: _containers.RepeatedScalarFieldContainer[int]
    limit: int
    values: bool
    partitions: _containers.RepeatedScalarFieldContainer[int]
    recent: RecentScan
    def __init__(self, topic_id: _Optional[bytes] = ..., after: _Optional[_Iterable[int]] = ..., limit: _Optional[int] = ..., values: bool = ..., partitions: _Optional[_Iterable[int]] = ..., recent: _Optional[_Union[RecentScan, _Mapping]] = ...) -> None: ...

class RecentScan(_message.Message):
    __slots__ = ("ends", "since_ms")
    class EndsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    ENDS_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    ends: _containers.ScalarMap[int, int]
    since_ms: int
    def __init__(self, ends: _Optional[_Mapping[int, int]] = ..., since_ms: _Optional[int] = ...) -> None: ...

class ScanScheduledResponse(_message.Message):
    __slots__ = ("messages", "has_more", "ends")
    class EndsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[ScannedMessage]
    has_more: bool
    ends: _containers.ScalarMap[int, int]
    def __init__(self, messages: _Optional[_Iterable[_Union[ScannedMessage, _Mapping]]] = ..., has_more: bool = ..., ends: _Optional[_Mapping[int, int]] = ...) -> None: ...

class ScannedMessage(_message.Message):
    __slots__ = ("topic_id", "position", "message")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    position: _containers.RepeatedScalarFieldContainer[int]
    message: ScheduledMessage
    def __init__(self, topic_id: _Optional[bytes] = ..., position: _Optional[_Iterable[int]] = ..., message: _Optional[_Union[ScheduledMessage, _Mapping]] = ...) -> None: ...

class ScheduledMessage(_message.Message):
    __slots__ = ("id", "due_ms", "key", "size_bytes", "cron", "priority", "reason", "value", "headers", "delayed_at_ms", "version")
    ID_FIELD_NUMBER: _ClassVar[int]
    DUE_MS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    CRON_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    DELAYED_AT_MS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    id: str
    due_ms: int
    key: bytes
    size_bytes: int
    cron: CronTimes
    priority: int
    reason: str
    value: bytes
    headers: _containers.RepeatedCompositeFieldContainer[ScheduledHeader]
    delayed_at_ms: int
    version: str
    def __init__(self, id: _Optional[str] = ..., due_ms: _Optional[int] = ..., key: _Optional[bytes] = ..., size_bytes: _Optional[int] = ..., cron: _Optional[_Union[CronTimes, _Mapping]] = ..., priority: _Optional[int] = ..., reason: _Optional[str] = ..., value: _Optional[bytes] = ..., headers: _Optional[_Iterable[_Union[ScheduledHeader, _Mapping]]] = ..., delayed_at_ms: _Optional[int] = ..., version: _Optional[str] = ...) -> None: ...
