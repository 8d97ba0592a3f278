from millpond.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CreateTopicRequest(_message.Message):
    __slots__ = ("name", "partitions", "replicas", "min_insync", "config", "companion_of")
    class ConfigEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    MIN_INSYNC_FIELD_NUMBER: _ClassVar[int]
    CONFIG_FIELD_NUMBER: _ClassVar[int]
    COMPANION_OF_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: int
    replicas: int
    min_insync: int
    config: _containers.ScalarMap[str, str]
    companion_of: str
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[int] = ..., replicas: _Optional[int] = ..., min_insync: _Optional[int] = ..., config: _Optional[_Mapping[str, str]] = ..., companion_of: _Optional[str] = ...) -> None: ...

class CheckTopicRequest(_message.Message):
    __slots__ = ("declared", "version")
    DECLARED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    declared: CreateTopicRequest
    version: int
    def __init__(self, declared: _Optional[_Union[CreateTopicRequest, _Mapping]] = ..., version: _Optional[int] = ...) -> None: ...

class CheckTopicResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TopicResponse(_message.Message):
    __slots__ = ("topic", "version")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    topic: _metadata_pb2.Topic
    version: int
    def __init__(self, topic: _Optional[_Union[_metadata_pb2.Topic, _Mapping]] = ..., version: _Optional[int] = ...) -> None: ...

class DeleteTopicRequest(_message.Message):
    __slots__ = ("name", "discard_jobs")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DISCARD_JOBS_FIELD_NUMBER: _ClassVar[int]
    name: str
    discard_jobs: bool
    def __init__(self, name: _Optional[str] = ..., discard_jobs: bool = ...) -> None: ...

class DeleteTopicResponse(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class AlterTopicRequest(_message.Message):
    __slots__ = ("name", "partitions", "set", "unset", "min_insync", "replicas", "reorder_keys")
    class SetEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    UNSET_FIELD_NUMBER: _ClassVar[int]
    MIN_INSYNC_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    REORDER_KEYS_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: int
    set: _containers.ScalarMap[str, str]
    unset: _containers.RepeatedScalarFieldContainer[str]
    min_insync: int
    replicas: int
    reorder_keys: bool
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[int] = ..., set: _Optional[_Mapping[str, str]] = ..., unset: _Optional[_Iterable[str]] = ..., min_insync: _Optional[int] = ..., replicas: _Optional[int] = ..., reorder_keys: bool = ...) -> None: ...

class ListTopicSettingsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListTopicSettingsResponse(_message.Message):
    __slots__ = ("settings",)
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: _containers.RepeatedCompositeFieldContainer[TopicSetting]
    def __init__(self, settings: _Optional[_Iterable[_Union[TopicSetting, _Mapping]]] = ...) -> None: ...

class TopicSetting(_message.Message):
    __slots__ = ("key", "default_value", "description", "choices")
    KEY_FIELD_NUMBER: _ClassVar[int]
    DEFAULT_VALUE_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    CHOICES_FIELD_NUMBER: _ClassVar[int]
    key: str
    default_value: str
    description: str
    choices: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, key: _Optional[str] = ..., default_value: _Optional[str] = ..., description: _Optional[str] = ..., choices: _Optional[_Iterable[str]] = ...) -> None: ...

class TrimTopicRequest(_message.Message):
    __slots__ = ("topic_id", "partitions")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partitions: _containers.RepeatedCompositeFieldContainer[TrimPartition]
    def __init__(self, topic_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[_Union[TrimPartition, _Mapping]]] = ...) -> None: ...

class TrimPartition(_message.Message):
    __slots__ = ("partition", "before_offset")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BEFORE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    before_offset: int
    def __init__(self, partition: _Optional[int] = ..., before_offset: _Optional[int] = ...) -> None: ...

class TrimTopicResponse(_message.Message):
    __slots__ = ("log_starts",)
    class LogStartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    LOG_STARTS_FIELD_NUMBER: _ClassVar[int]
    log_starts: _containers.ScalarMap[int, int]
    def __init__(self, log_starts: _Optional[_Mapping[int, int]] = ...) -> None: ...

class GiveUpDamagedRequest(_message.Message):
    __slots__ = ("topic_id", "partition")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ...) -> None: ...

class GiveUpDamagedResponse(_message.Message):
    __slots__ = ("lost",)
    class LostEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    LOST_FIELD_NUMBER: _ClassVar[int]
    lost: _containers.ScalarMap[int, int]
    def __init__(self, lost: _Optional[_Mapping[int, int]] = ...) -> None: ...

class CompactTopicRequest(_message.Message):
    __slots__ = ("topic_id", "partitions", "dry_run", "stable_ends")
    class StableEndsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    STABLE_ENDS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    dry_run: bool
    stable_ends: _containers.ScalarMap[int, int]
    def __init__(self, topic_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ..., dry_run: bool = ..., stable_ends: _Optional[_Mapping[int, int]] = ...) -> None: ...

class CompactTopicResponse(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[CompactedPartition]
    def __init__(self, partitions: _Optional[_Iterable[_Union[CompactedPartition, _Mapping]]] = ...) -> None: ...

class CompactedPartition(_message.Message):
    __slots__ = ("partition", "size_bytes", "removed_bytes", "removed_records", "stable_end")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_RECORDS_FIELD_NUMBER: _ClassVar[int]
    STABLE_END_FIELD_NUMBER: _ClassVar[int]
    partition: int
    size_bytes: int
    removed_bytes: int
    removed_records: int
    stable_end: int
    def __init__(self, partition: _Optional[int] = ..., size_bytes: _Optional[int] = ..., removed_bytes: _Optional[int] = ..., removed_records: _Optional[int] = ..., stable_end: _Optional[int] = ...) -> None: ...

class ReassignPartitionsRequest(_message.Message):
    __slots__ = ("name", "partitions", "throttle")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    THROTTLE_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionReplicas]
    throttle: int
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[_Iterable[_Union[PartitionReplicas, _Mapping]]] = ..., throttle: _Optional[int] = ...) -> None: ...

class PartitionReplicas(_message.Message):
    __slots__ = ("partition", "replicas")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    replicas: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, partition: _Optional[int] = ..., replicas: _Optional[_Iterable[int]] = ...) -> None: ...

class ElectLeadersRequest(_message.Message):
    __slots__ = ("name", "partitions", "unclean")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    UNCLEAN_FIELD_NUMBER: _ClassVar[int]
    name: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    unclean: bool
    def __init__(self, name: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., unclean: bool = ...) -> None: ...

class ElectLeadersResponse(_message.Message):
    __slots__ = ("elected", "version")
    ELECTED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    elected: _containers.RepeatedCompositeFieldContainer[LedPartition]
    version: int
    def __init__(self, elected: _Optional[_Iterable[_Union[LedPartition, _Mapping]]] = ..., version: _Optional[int] = ...) -> None: ...

class LedPartition(_message.Message):
    __slots__ = ("topic", "partition", "leader")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    leader: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., leader: _Optional[int] = ...) -> None: ...

class DrainBrokerRequest(_message.Message):
    __slots__ = ("broker_id",)
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    def __init__(self, broker_id: _Optional[int] = ...) -> None: ...

class DrainBrokerResponse(_message.Message):
    __slots__ = ("moved", "remaining", "version")
    MOVED_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    moved: _containers.RepeatedCompositeFieldContainer[LedPartition]
    remaining: _containers.RepeatedCompositeFieldContainer[LedPartition]
    version: int
    def __init__(self, moved: _Optional[_Iterable[_Union[LedPartition, _Mapping]]] = ..., remaining: _Optional[_Iterable[_Union[LedPartition, _Mapping]]] = ..., version: _Optional[int] = ...) -> None: ...

class BalanceRequest(_message.Message):
    __slots__ = ("on", "replace_after_ms", "throttle")
    ON_FIELD_NUMBER: _ClassVar[int]
    REPLACE_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    THROTTLE_FIELD_NUMBER: _ClassVar[int]
    on: bool
    replace_after_ms: int
    throttle: int
    def __init__(self, on: bool = ..., replace_after_ms: _Optional[int] = ..., throttle: _Optional[int] = ...) -> None: ...

class BalanceResponse(_message.Message):
    __slots__ = ("on", "replace_after_ms", "throttle", "status", "version")
    ON_FIELD_NUMBER: _ClassVar[int]
    REPLACE_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    THROTTLE_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    on: bool
    replace_after_ms: int
    throttle: int
    status: str
    version: int
    def __init__(self, on: bool = ..., replace_after_ms: _Optional[int] = ..., throttle: _Optional[int] = ..., status: _Optional[str] = ..., version: _Optional[int] = ...) -> None: ...

class SetLeavingRequest(_message.Message):
    __slots__ = ("broker_ids",)
    BROKER_IDS_FIELD_NUMBER: _ClassVar[int]
    broker_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, broker_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ForgetBrokerRequest(_message.Message):
    __slots__ = ("broker_id", "lose_records")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    LOSE_RECORDS_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    lose_records: bool
    def __init__(self, broker_id: _Optional[int] = ..., lose_records: bool = ...) -> None: ...

class BrokersResponse(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class AddVoterRequest(_message.Message):
    __slots__ = ("broker_id",)
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    def __init__(self, broker_id: _Optional[int] = ...) -> None: ...

class RemoveVoterRequest(_message.Message):
    __slots__ = ("broker_id",)
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    def __init__(self, broker_id: _Optional[int] = ...) -> None: ...

class VotersResponse(_message.Message):
    __slots__ = ("voters", "version")
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedScalarFieldContainer[int]
    version: int
    def __init__(self, voters: _Optional[_Iterable[int]] = ..., version: _Optional[int] = ...) -> None: ...

class ListQueuesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListQueuesResponse(_message.Message):
    __slots__ = ("queues", "defaults", "version")
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    DEFAULTS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    queues: _containers.RepeatedCompositeFieldContainer[Queue]
    defaults: _containers.RepeatedCompositeFieldContainer[QueueDefaults]
    version: int
    def __init__(self, queues: _Optional[_Iterable[_Union[Queue, _Mapping]]] = ..., defaults: _Optional[_Iterable[_Union[QueueDefaults, _Mapping]]] = ..., version: _Optional[int] = ...) -> None: ...

class Queue(_message.Message):
    __slots__ = ("topic", "group", "settings", "paused_keys")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_KEYS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    settings: _containers.ScalarMap[str, str]
    paused_keys: int
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ..., settings: _Optional[_Mapping[str, str]] = ..., paused_keys: _Optional[int] = ...) -> None: ...

class QueueDefaults(_message.Message):
    __slots__ = ("pattern", "settings")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    pattern: str
    settings: _containers.ScalarMap[str, str]
    def __init__(self, pattern: _Optional[str] = ..., settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class AlterQueueRequest(_message.Message):
    __slots__ = ("topic", "group", "set", "unset", "may_create", "fallbacks")
    class SetEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    UNSET_FIELD_NUMBER: _ClassVar[int]
    MAY_CREATE_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    set: _containers.ScalarMap[str, str]
    unset: _containers.RepeatedScalarFieldContainer[str]
    may_create: bool
    fallbacks: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ..., set: _Optional[_Mapping[str, str]] = ..., unset: _Optional[_Iterable[str]] = ..., may_create: bool = ..., fallbacks: _Optional[_Iterable[str]] = ...) -> None: ...

class QueueResponse(_message.Message):
    __slots__ = ("queue", "version")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    queue: Queue
    version: int
    def __init__(self, queue: _Optional[_Union[Queue, _Mapping]] = ..., version: _Optional[int] = ...) -> None: ...

class DeleteQueueRequest(_message.Message):
    __slots__ = ("topic", "group")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ...) -> None: ...

class SetQueueDefaultsRequest(_message.Message):
    __slots__ = ("defaults",)
    DEFAULTS_FIELD_NUMBER: _ClassVar[int]
    defaults: QueueDefaults
    def __init__(self, defaults: _Optional[_Union[QueueDefaults, _Mapping]] = ...) -> None: ...

class ChangePausedKeysRequest(_message.Message):
    __slots__ = ("topic", "group", "keys", "pause")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    pause: bool
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ..., keys: _Optional[_Iterable[bytes]] = ..., pause: bool = ...) -> None: ...

class ListPausedKeysRequest(_message.Message):
    __slots__ = ("topic", "group", "keys", "after", "limit")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    after: bytes
    limit: int
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ..., keys: _Optional[_Iterable[bytes]] = ..., after: _Optional[bytes] = ..., limit: _Optional[int] = ...) -> None: ...

class ListPausedKeysResponse(_message.Message):
    __slots__ = ("keys", "version")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    version: int
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., version: _Optional[int] = ...) -> None: ...

class QueuesChanged(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...
