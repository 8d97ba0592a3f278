from millpond.v1 import errors_pb2 as _errors_pb2
from millpond.v1 import produce_pb2 as _produce_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class KeyOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KEY_OUTCOME_FAILED: _ClassVar[KeyOutcome]
    KEY_OUTCOME_READ: _ClassVar[KeyOutcome]
    KEY_OUTCOME_WRITTEN: _ClassVar[KeyOutcome]
    KEY_OUTCOME_CONFLICT: _ClassVar[KeyOutcome]
    KEY_OUTCOME_AGAIN: _ClassVar[KeyOutcome]
    KEY_OUTCOME_LOCKED: _ClassVar[KeyOutcome]
KEY_OUTCOME_FAILED: KeyOutcome
KEY_OUTCOME_READ: KeyOutcome
KEY_OUTCOME_WRITTEN: KeyOutcome
KEY_OUTCOME_CONFLICT: KeyOutcome
KEY_OUTCOME_AGAIN: KeyOutcome
KEY_OUTCOME_LOCKED: KeyOutcome

class KeyRequest(_message.Message):
    __slots__ = ("reads", "writes", "cancel", "ping", "commands")
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    PING_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    reads: _containers.RepeatedCompositeFieldContainer[KeyReads]
    writes: _containers.RepeatedCompositeFieldContainer[KeyWrites]
    cancel: _containers.RepeatedScalarFieldContainer[int]
    ping: bool
    commands: _containers.RepeatedCompositeFieldContainer[JobCommands]
    def __init__(self, reads: _Optional[_Iterable[_Union[KeyReads, _Mapping]]] = ..., writes: _Optional[_Iterable[_Union[KeyWrites, _Mapping]]] = ..., cancel: _Optional[_Iterable[int]] = ..., ping: bool = ..., commands: _Optional[_Iterable[_Union[JobCommands, _Mapping]]] = ...) -> None: ...

class JobCommands(_message.Message):
    __slots__ = ("topic_id", "partition", "first_id", "commands")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_ID_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    first_id: int
    commands: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., first_id: _Optional[int] = ..., commands: _Optional[_Iterable[bytes]] = ...) -> None: ...

class KeyReads(_message.Message):
    __slots__ = ("topic_id", "partition", "first_id", "reads")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_ID_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    first_id: int
    reads: _containers.RepeatedCompositeFieldContainer[KeyRead]
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., first_id: _Optional[int] = ..., reads: _Optional[_Iterable[_Union[KeyRead, _Mapping]]] = ...) -> None: ...

class KeyRead(_message.Message):
    __slots__ = ("key", "unless_version", "awaits_job")
    KEY_FIELD_NUMBER: _ClassVar[int]
    UNLESS_VERSION_FIELD_NUMBER: _ClassVar[int]
    AWAITS_JOB_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    unless_version: int
    awaits_job: bool
    def __init__(self, key: _Optional[bytes] = ..., unless_version: _Optional[int] = ..., awaits_job: bool = ...) -> None: ...

class KeyWrites(_message.Message):
    __slots__ = ("topic_id", "partition", "first_id", "writer_id", "round", "writes", "lost")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_ID_FIELD_NUMBER: _ClassVar[int]
    WRITER_ID_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    first_id: int
    writer_id: int
    round: int
    writes: _containers.RepeatedCompositeFieldContainer[KeyWrite]
    lost: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., first_id: _Optional[int] = ..., writer_id: _Optional[int] = ..., round: _Optional[int] = ..., writes: _Optional[_Iterable[_Union[KeyWrite, _Mapping]]] = ..., lost: _Optional[int] = ...) -> None: ...

class KeyWrite(_message.Message):
    __slots__ = ("key", "value", "if_version", "ttl_ms", "if_version_after_write", "need", "keeps_expiry")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_AFTER_WRITE_FIELD_NUMBER: _ClassVar[int]
    NEED_FIELD_NUMBER: _ClassVar[int]
    KEEPS_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    if_version: int
    ttl_ms: int
    if_version_after_write: int
    need: _produce_pb2.Need
    keeps_expiry: bool
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., if_version: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., if_version_after_write: _Optional[int] = ..., need: _Optional[_Union[_produce_pb2.Need, str]] = ..., keeps_expiry: bool = ...) -> None: ...

class KeyResponse(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[KeyResult]
    def __init__(self, results: _Optional[_Iterable[_Union[KeyResult, _Mapping]]] = ...) -> None: ...

class KeyResult(_message.Message):
    __slots__ = ("id", "more", "outcome", "version", "value", "expires_ms", "error")
    ID_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    id: int
    more: int
    outcome: KeyOutcome
    version: int
    value: bytes
    expires_ms: int
    error: _errors_pb2.ErrorDetail
    def __init__(self, id: _Optional[int] = ..., more: _Optional[int] = ..., outcome: _Optional[_Union[KeyOutcome, str]] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ..., expires_ms: _Optional[int] = ..., error: _Optional[_Union[_errors_pb2.ErrorDetail, _Mapping]] = ...) -> None: ...
