from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BrokerState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BROKER_STATE_UNSPECIFIED: _ClassVar[BrokerState]
    BROKER_STATE_RUNNING: _ClassVar[BrokerState]
    BROKER_STATE_FENCED: _ClassVar[BrokerState]
    BROKER_STATE_STOPPING: _ClassVar[BrokerState]
BROKER_STATE_UNSPECIFIED: BrokerState
BROKER_STATE_RUNNING: BrokerState
BROKER_STATE_FENCED: BrokerState
BROKER_STATE_STOPPING: BrokerState

class TunnelRequest(_message.Message):
    __slots__ = ("broker_id", "data")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    data: bytes
    def __init__(self, broker_id: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class TunnelResponse(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...

class DescribeRequest(_message.Message):
    __slots__ = ("topics",)
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topics: _Optional[_Iterable[str]] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("idle_ms",)
    IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    idle_ms: int
    def __init__(self, idle_ms: _Optional[int] = ...) -> None: ...

class ClusterMetadata(_message.Message):
    __slots__ = ("cluster_id", "version", "controller_id", "brokers", "topics", "batch_bytes_max", "told_by", "unheard_ms", "out_of_touch", "troubles", "tenant", "feature_level", "now_ms", "holds_feature_level", "current_feature_level")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CONTROLLER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    BATCH_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    TOLD_BY_FIELD_NUMBER: _ClassVar[int]
    UNHEARD_MS_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_TOUCH_FIELD_NUMBER: _ClassVar[int]
    TROUBLES_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    HOLDS_FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    version: int
    controller_id: int
    brokers: _containers.RepeatedCompositeFieldContainer[Broker]
    topics: _containers.RepeatedCompositeFieldContainer[Topic]
    batch_bytes_max: int
    told_by: int
    unheard_ms: int
    out_of_touch: bool
    troubles: _containers.RepeatedCompositeFieldContainer[Trouble]
    tenant: str
    feature_level: int
    now_ms: int
    holds_feature_level: bool
    current_feature_level: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., version: _Optional[int] = ..., controller_id: _Optional[int] = ..., brokers: _Optional[_Iterable[_Union[Broker, _Mapping]]] = ..., topics: _Optional[_Iterable[_Union[Topic, _Mapping]]] = ..., batch_bytes_max: _Optional[int] = ..., told_by: _Optional[int] = ..., unheard_ms: _Optional[int] = ..., out_of_touch: bool = ..., troubles: _Optional[_Iterable[_Union[Trouble, _Mapping]]] = ..., tenant: _Optional[str] = ..., feature_level: _Optional[int] = ..., now_ms: _Optional[int] = ..., holds_feature_level: bool = ..., current_feature_level: _Optional[int] = ...) -> None: ...

class Trouble(_message.Message):
    __slots__ = ("kind", "text", "partitions")
    KIND_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    kind: str
    text: str
    partitions: int
    def __init__(self, kind: _Optional[str] = ..., text: _Optional[str] = ..., partitions: _Optional[int] = ...) -> None: ...

class MetadataUpdate(_message.Message):
    __slots__ = ("changed", "removed_topic_ids", "idle_ms")
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_TOPIC_IDS_FIELD_NUMBER: _ClassVar[int]
    IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    changed: ClusterMetadata
    removed_topic_ids: _containers.RepeatedScalarFieldContainer[bytes]
    idle_ms: int
    def __init__(self, changed: _Optional[_Union[ClusterMetadata, _Mapping]] = ..., removed_topic_ids: _Optional[_Iterable[bytes]] = ..., idle_ms: _Optional[int] = ...) -> None: ...

class Broker(_message.Message):
    __slots__ = ("id", "address", "rack", "state", "epoch", "version", "voter", "leaving", "start")
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    id: int
    address: str
    rack: str
    state: BrokerState
    epoch: int
    version: str
    voter: bool
    leaving: bool
    start: int
    def __init__(self, id: _Optional[int] = ..., address: _Optional[str] = ..., rack: _Optional[str] = ..., state: _Optional[_Union[BrokerState, str]] = ..., epoch: _Optional[int] = ..., version: _Optional[str] = ..., voter: bool = ..., leaving: bool = ..., start: _Optional[int] = ...) -> None: ...

class Topic(_message.Message):
    __slots__ = ("name", "topic_id", "partitions", "replicas", "min_insync", "config", "last_erasure", "growths")
    class ConfigEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    MIN_INSYNC_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    LAST_ERASURE_FIELD_NUMBER: _ClassVar[int]
    GROWTHS_FIELD_NUMBER: _ClassVar[int]
    name: str
    topic_id: bytes
    partitions: _containers.RepeatedCompositeFieldContainer[Partition]
    replicas: int
    min_insync: int
    config: _containers.ScalarMap[str, str]
    last_erasure: int
    growths: _containers.RepeatedCompositeFieldContainer[TopicGrowth]
    def __init__(self, name: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[_Union[Partition, _Mapping]]] = ..., replicas: _Optional[int] = ..., min_insync: _Optional[int] = ..., config: _Optional[_Mapping[str, str]] = ..., last_erasure: _Optional[int] = ..., growths: _Optional[_Iterable[_Union[TopicGrowth, _Mapping]]] = ...) -> None: ...

class TopicGrowth(_message.Message):
    __slots__ = ("partitions", "cuts")
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    CUTS_FIELD_NUMBER: _ClassVar[int]
    partitions: int
    cuts: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, partitions: _Optional[int] = ..., cuts: _Optional[_Iterable[int]] = ...) -> None: ...

class Partition(_message.Message):
    __slots__ = ("partition", "leader", "leader_epoch", "partition_epoch", "replicas", "isr", "elr", "adding", "removing", "throttle")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARTITION_EPOCH_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    ISR_FIELD_NUMBER: _ClassVar[int]
    ELR_FIELD_NUMBER: _ClassVar[int]
    ADDING_FIELD_NUMBER: _ClassVar[int]
    REMOVING_FIELD_NUMBER: _ClassVar[int]
    THROTTLE_FIELD_NUMBER: _ClassVar[int]
    partition: int
    leader: int
    leader_epoch: int
    partition_epoch: int
    replicas: _containers.RepeatedScalarFieldContainer[int]
    isr: _containers.RepeatedScalarFieldContainer[int]
    elr: _containers.RepeatedScalarFieldContainer[int]
    adding: _containers.RepeatedScalarFieldContainer[int]
    removing: _containers.RepeatedScalarFieldContainer[int]
    throttle: int
    def __init__(self, partition: _Optional[int] = ..., leader: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., partition_epoch: _Optional[int] = ..., replicas: _Optional[_Iterable[int]] = ..., isr: _Optional[_Iterable[int]] = ..., elr: _Optional[_Iterable[int]] = ..., adding: _Optional[_Iterable[int]] = ..., removing: _Optional[_Iterable[int]] = ..., throttle: _Optional[int] = ...) -> None: ...
