from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ListEventsRequest(_message.Message):
    __slots__ = ("after_index", "limit", "partitions_max", "topic")
    AFTER_INDEX_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_MAX_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    after_index: int
    limit: int
    partitions_max: int
    topic: str
    def __init__(self, after_index: _Optional[int] = ..., limit: _Optional[int] = ..., partitions_max: _Optional[int] = ..., topic: _Optional[str] = ...) -> None: ...

class ListEventsResponse(_message.Message):
    __slots__ = ("events", "covered")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    COVERED_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[ClusterEvent]
    covered: _containers.RepeatedCompositeFieldContainer[IndexRange]
    def __init__(self, events: _Optional[_Iterable[_Union[ClusterEvent, _Mapping]]] = ..., covered: _Optional[_Iterable[_Union[IndexRange, _Mapping]]] = ...) -> None: ...

class IndexRange(_message.Message):
    __slots__ = ("after", "through")
    AFTER_FIELD_NUMBER: _ClassVar[int]
    THROUGH_FIELD_NUMBER: _ClassVar[int]
    after: int
    through: int
    def __init__(self, after: _Optional[int] = ..., through: _Optional[int] = ...) -> None: ...

class ClusterEvent(_message.Message):
    __slots__ = ("index", "time_ms", "kind", "reason", "broker", "partitions", "partition_count", "decided_here", "addresses", "erased", "action")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    BROKER_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    DECIDED_HERE_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    ERASED_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    index: int
    time_ms: int
    kind: str
    reason: str
    broker: int
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionChange]
    partition_count: int
    decided_here: bool
    addresses: _containers.RepeatedScalarFieldContainer[str]
    erased: Erased
    action: GroupAction
    def __init__(self, index: _Optional[int] = ..., time_ms: _Optional[int] = ..., kind: _Optional[str] = ..., reason: _Optional[str] = ..., broker: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[PartitionChange, _Mapping]]] = ..., partition_count: _Optional[int] = ..., decided_here: bool = ..., addresses: _Optional[_Iterable[str]] = ..., erased: _Optional[_Union[Erased, _Mapping]] = ..., action: _Optional[_Union[GroupAction, _Mapping]] = ...) -> None: ...

class GroupAction(_message.Message):
    __slots__ = ("group", "principal", "topic", "partition", "offset")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    group: str
    principal: str
    topic: str
    partition: int
    offset: int
    def __init__(self, group: _Optional[str] = ..., principal: _Optional[str] = ..., topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class Erased(_message.Message):
    __slots__ = ("topic", "principal", "keys", "records")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    principal: str
    keys: int
    records: int
    def __init__(self, topic: _Optional[str] = ..., principal: _Optional[str] = ..., keys: _Optional[int] = ..., records: _Optional[int] = ...) -> None: ...

class PartitionChange(_message.Message):
    __slots__ = ("topic", "partition", "old_leader", "new_leader", "old_isr", "new_isr", "old_replicas", "new_replicas")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OLD_LEADER_FIELD_NUMBER: _ClassVar[int]
    NEW_LEADER_FIELD_NUMBER: _ClassVar[int]
    OLD_ISR_FIELD_NUMBER: _ClassVar[int]
    NEW_ISR_FIELD_NUMBER: _ClassVar[int]
    OLD_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    NEW_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    old_leader: int
    new_leader: int
    old_isr: _containers.RepeatedScalarFieldContainer[int]
    new_isr: _containers.RepeatedScalarFieldContainer[int]
    old_replicas: _containers.RepeatedScalarFieldContainer[int]
    new_replicas: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., old_leader: _Optional[int] = ..., new_leader: _Optional[int] = ..., old_isr: _Optional[_Iterable[int]] = ..., new_isr: _Optional[_Iterable[int]] = ..., old_replicas: _Optional[_Iterable[int]] = ..., new_replicas: _Optional[_Iterable[int]] = ...) -> None: ...
