from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ErasedKeys(_message.Message):
    __slots__ = ("topic_id", "partition", "keys")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ErasedCount(_message.Message):
    __slots__ = ("count", "by_key")
    class ByKeyEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    COUNT_FIELD_NUMBER: _ClassVar[int]
    BY_KEY_FIELD_NUMBER: _ClassVar[int]
    count: int
    by_key: _containers.ScalarMap[int, int]
    def __init__(self, count: _Optional[int] = ..., by_key: _Optional[_Mapping[int, int]] = ...) -> None: ...

class EraseScheduledRequest(_message.Message):
    __slots__ = ("topic_ids", "partition", "keys", "dry_run")
    TOPIC_IDS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic_ids: _containers.RepeatedScalarFieldContainer[bytes]
    partition: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    dry_run: bool
    def __init__(self, topic_ids: _Optional[_Iterable[bytes]] = ..., partition: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ..., dry_run: bool = ...) -> None: ...

class PreparedErasure(_message.Message):
    __slots__ = ("end", "reasons", "is_held_up")
    END_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    IS_HELD_UP_FIELD_NUMBER: _ClassVar[int]
    end: int
    reasons: _containers.RepeatedScalarFieldContainer[str]
    is_held_up: bool
    def __init__(self, end: _Optional[int] = ..., reasons: _Optional[_Iterable[str]] = ..., is_held_up: bool = ...) -> None: ...

class ForgetReasonsRequest(_message.Message):
    __slots__ = ("topic_id", "partition", "kept")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    kept: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., kept: _Optional[_Iterable[str]] = ...) -> None: ...

class ForgetReasonsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BeginErasureRequest(_message.Message):
    __slots__ = ("topics", "salt", "digests", "staged_ends")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    STAGED_ENDS_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedCompositeFieldContainer[ErasedTopic]
    salt: bytes
    digests: bytes
    staged_ends: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topics: _Optional[_Iterable[_Union[ErasedTopic, _Mapping]]] = ..., salt: _Optional[bytes] = ..., digests: _Optional[bytes] = ..., staged_ends: _Optional[_Iterable[int]] = ...) -> None: ...

class ErasedTopic(_message.Message):
    __slots__ = ("topic_id", "ends", "leader_epochs")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    ends: _containers.RepeatedScalarFieldContainer[int]
    leader_epochs: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic_id: _Optional[bytes] = ..., ends: _Optional[_Iterable[int]] = ..., leader_epochs: _Optional[_Iterable[int]] = ...) -> None: ...

class BeginErasureResponse(_message.Message):
    __slots__ = ("number",)
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    number: int
    def __init__(self, number: _Optional[int] = ...) -> None: ...

class ListErasuresRequest(_message.Message):
    __slots__ = ("topic_id", "first", "with_keys", "counted")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    WITH_KEYS_FIELD_NUMBER: _ClassVar[int]
    COUNTED_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    first: int
    with_keys: bool
    counted: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, topic_id: _Optional[bytes] = ..., first: _Optional[int] = ..., with_keys: bool = ..., counted: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ListErasuresResponse(_message.Message):
    __slots__ = ("erasures", "remaining", "last", "counts")
    ERASURES_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    erasures: _containers.RepeatedCompositeFieldContainer[ListedErasure]
    remaining: _containers.RepeatedScalarFieldContainer[str]
    last: int
    counts: _containers.RepeatedCompositeFieldContainer[CountedLog]
    def __init__(self, erasures: _Optional[_Iterable[_Union[ListedErasure, _Mapping]]] = ..., remaining: _Optional[_Iterable[str]] = ..., last: _Optional[int] = ..., counts: _Optional[_Iterable[_Union[CountedLog, _Mapping]]] = ...) -> None: ...

class CountedLog(_message.Message):
    __slots__ = ("topic_id", "partition", "by_key")
    class ByKeyEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BY_KEY_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    by_key: _containers.ScalarMap[int, int]
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., by_key: _Optional[_Mapping[int, int]] = ...) -> None: ...

class ListedErasure(_message.Message):
    __slots__ = ("number", "previous", "begun", "waiting", "records", "rewritten_bytes", "set_aside")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    BEGUN_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    REWRITTEN_BYTES_FIELD_NUMBER: _ClassVar[int]
    SET_ASIDE_FIELD_NUMBER: _ClassVar[int]
    number: int
    previous: int
    begun: BeginErasureRequest
    waiting: _containers.RepeatedScalarFieldContainer[int]
    records: int
    rewritten_bytes: int
    set_aside: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, number: _Optional[int] = ..., previous: _Optional[int] = ..., begun: _Optional[_Union[BeginErasureRequest, _Mapping]] = ..., waiting: _Optional[_Iterable[int]] = ..., records: _Optional[int] = ..., rewritten_bytes: _Optional[int] = ..., set_aside: _Optional[_Iterable[str]] = ...) -> None: ...
