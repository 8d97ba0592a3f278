from millpond.v1 import errors_pb2 as _errors_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Acks(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACKS_UNSPECIFIED: _ClassVar[Acks]
    ACKS_NONE: _ClassVar[Acks]
    ACKS_LEADER: _ClassVar[Acks]
    ACKS_ALL: _ClassVar[Acks]

class Need(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NEED_UNSPECIFIED: _ClassVar[Need]
    NEED_RESULTS: _ClassVar[Need]
    NEED_FOLLOW_UPS: _ClassVar[Need]
    NEED_CONTROL: _ClassVar[Need]

class KeyWriter(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KEY_WRITER_UNSPECIFIED: _ClassVar[KeyWriter]
    KEY_WRITER_SDK: _ClassVar[KeyWriter]
    KEY_WRITER_KAFKA: _ClassVar[KeyWriter]
    KEY_WRITER_KAFKA_ALIKE: _ClassVar[KeyWriter]
ACKS_UNSPECIFIED: Acks
ACKS_NONE: Acks
ACKS_LEADER: Acks
ACKS_ALL: Acks
NEED_UNSPECIFIED: Need
NEED_RESULTS: Need
NEED_FOLLOW_UPS: Need
NEED_CONTROL: Need
KEY_WRITER_UNSPECIFIED: KeyWriter
KEY_WRITER_SDK: KeyWriter
KEY_WRITER_KAFKA: KeyWriter
KEY_WRITER_KAFKA_ALIKE: KeyWriter

class ProduceRequest(_message.Message):
    __slots__ = ("acks", "batches", "need")
    ACKS_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    NEED_FIELD_NUMBER: _ClassVar[int]
    acks: Acks
    batches: _containers.RepeatedCompositeFieldContainer[ProduceBatch]
    need: Need
    def __init__(self, acks: _Optional[_Union[Acks, str]] = ..., batches: _Optional[_Iterable[_Union[ProduceBatch, _Mapping]]] = ..., need: _Optional[_Union[Need, str]] = ...) -> None: ...

class ProduceBatch(_message.Message):
    __slots__ = ("id", "topic_id", "partition", "batch", "first_epoch", "follows", "key_writer", "placed_by")
    ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    FIRST_EPOCH_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_FIELD_NUMBER: _ClassVar[int]
    KEY_WRITER_FIELD_NUMBER: _ClassVar[int]
    PLACED_BY_FIELD_NUMBER: _ClassVar[int]
    id: int
    topic_id: bytes
    partition: int
    batch: bytes
    first_epoch: int
    follows: int
    key_writer: KeyWriter
    placed_by: int
    def __init__(self, id: _Optional[int] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., batch: _Optional[bytes] = ..., first_epoch: _Optional[int] = ..., follows: _Optional[int] = ..., key_writer: _Optional[_Union[KeyWriter, str]] = ..., placed_by: _Optional[int] = ...) -> None: ...

class ProduceResponse(_message.Message):
    __slots__ = ("throttled_ms", "results")
    THROTTLED_MS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    throttled_ms: int
    results: _containers.RepeatedCompositeFieldContainer[ProduceResult]
    def __init__(self, throttled_ms: _Optional[int] = ..., results: _Optional[_Iterable[_Union[ProduceResult, _Mapping]]] = ...) -> None: ...

class ProduceResult(_message.Message):
    __slots__ = ("id", "base_offset", "error", "append_time", "log_start", "leader_epoch")
    ID_FIELD_NUMBER: _ClassVar[int]
    BASE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    APPEND_TIME_FIELD_NUMBER: _ClassVar[int]
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    id: int
    base_offset: int
    error: _errors_pb2.ErrorDetail
    append_time: int
    log_start: int
    leader_epoch: int
    def __init__(self, id: _Optional[int] = ..., base_offset: _Optional[int] = ..., error: _Optional[_Union[_errors_pb2.ErrorDetail, _Mapping]] = ..., append_time: _Optional[int] = ..., log_start: _Optional[int] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class InitProducerRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class InitProducerResponse(_message.Message):
    __slots__ = ("producer_id", "producer_epoch")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    producer_epoch: int
    def __init__(self, producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ...) -> None: ...
