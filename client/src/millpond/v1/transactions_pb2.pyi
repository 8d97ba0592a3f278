from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DelegateRequest(_message.Message):
    __slots__ = ("transactional_id", "timeout_ms", "before")
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    timeout_ms: int
    before: TransactionName
    def __init__(self, transactional_id: _Optional[str] = ..., timeout_ms: _Optional[int] = ..., before: _Optional[_Union[TransactionName, _Mapping]] = ...) -> None: ...

class DelegateResponse(_message.Message):
    __slots__ = ("identity",)
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    identity: TransactionName
    def __init__(self, identity: _Optional[_Union[TransactionName, _Mapping]] = ...) -> None: ...

class AddToTransactionRequest(_message.Message):
    __slots__ = ("transactional_id", "identity", "partitions", "groups", "is_check", "metadata_version")
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    IS_CHECK_FIELD_NUMBER: _ClassVar[int]
    METADATA_VERSION_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    identity: TransactionName
    partitions: _containers.RepeatedCompositeFieldContainer[WrittenPartitions]
    groups: _containers.RepeatedScalarFieldContainer[str]
    is_check: bool
    metadata_version: int
    def __init__(self, transactional_id: _Optional[str] = ..., identity: _Optional[_Union[TransactionName, _Mapping]] = ..., partitions: _Optional[_Iterable[_Union[WrittenPartitions, _Mapping]]] = ..., groups: _Optional[_Iterable[str]] = ..., is_check: bool = ..., metadata_version: _Optional[int] = ...) -> None: ...

class AddToTransactionResponse(_message.Message):
    __slots__ = ("transaction", "first_epoch")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    FIRST_EPOCH_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionName
    first_epoch: int
    def __init__(self, transaction: _Optional[_Union[TransactionName, _Mapping]] = ..., first_epoch: _Optional[int] = ...) -> None: ...

class FinishTransactionRequest(_message.Message):
    __slots__ = ("transactional_id", "identity", "commit")
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    identity: TransactionName
    commit: bool
    def __init__(self, transactional_id: _Optional[str] = ..., identity: _Optional[_Union[TransactionName, _Mapping]] = ..., commit: bool = ...) -> None: ...

class FinishTransactionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListProducersRequest(_message.Message):
    __slots__ = ("topic_id", "partition")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ...) -> None: ...

class ListProducersResponse(_message.Message):
    __slots__ = ("producers",)
    PRODUCERS_FIELD_NUMBER: _ClassVar[int]
    producers: _containers.RepeatedCompositeFieldContainer[ActiveProducer]
    def __init__(self, producers: _Optional[_Iterable[_Union[ActiveProducer, _Mapping]]] = ...) -> None: ...

class ActiveProducer(_message.Message):
    __slots__ = ("producer_id", "epoch", "last_sequence", "timestamp", "transaction_offset")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_OFFSET_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    epoch: int
    last_sequence: int
    timestamp: int
    transaction_offset: int
    def __init__(self, producer_id: _Optional[int] = ..., epoch: _Optional[int] = ..., last_sequence: _Optional[int] = ..., timestamp: _Optional[int] = ..., transaction_offset: _Optional[int] = ...) -> None: ...

class TakeTransactionalIdRequest(_message.Message):
    __slots__ = ("transactional_id", "instance", "timeout_ms", "is_again")
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    IS_AGAIN_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    instance: str
    timeout_ms: int
    is_again: bool
    def __init__(self, transactional_id: _Optional[str] = ..., instance: _Optional[str] = ..., timeout_ms: _Optional[int] = ..., is_again: bool = ...) -> None: ...

class TakeTransactionalIdResponse(_message.Message):
    __slots__ = ("next",)
    NEXT_FIELD_NUMBER: _ClassVar[int]
    next: TransactionName
    def __init__(self, next: _Optional[_Union[TransactionName, _Mapping]] = ...) -> None: ...

class TransactionName(_message.Message):
    __slots__ = ("producer_id", "producer_epoch")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    producer_epoch: int
    def __init__(self, producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ...) -> None: ...

class EndTransactionRequest(_message.Message):
    __slots__ = ("transactional_id", "instance", "transaction", "commit", "written", "metadata_version", "groups", "acknowledged", "group_epochs")
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    METADATA_VERSION_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    GROUP_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    instance: str
    transaction: TransactionName
    commit: bool
    written: _containers.RepeatedCompositeFieldContainer[WrittenPartitions]
    metadata_version: int
    groups: _containers.RepeatedScalarFieldContainer[str]
    acknowledged: _containers.RepeatedCompositeFieldContainer[AcknowledgedMessages]
    group_epochs: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, transactional_id: _Optional[str] = ..., instance: _Optional[str] = ..., transaction: _Optional[_Union[TransactionName, _Mapping]] = ..., commit: bool = ..., written: _Optional[_Iterable[_Union[WrittenPartitions, _Mapping]]] = ..., metadata_version: _Optional[int] = ..., groups: _Optional[_Iterable[str]] = ..., acknowledged: _Optional[_Iterable[_Union[AcknowledgedMessages, _Mapping]]] = ..., group_epochs: _Optional[_Iterable[int]] = ...) -> None: ...

class AcknowledgedMessages(_message.Message):
    __slots__ = ("group", "topic_id", "partitions")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class WrittenPartitions(_message.Message):
    __slots__ = ("topic_id", "partitions", "records", "leader_epochs")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    records: _containers.RepeatedScalarFieldContainer[int]
    leader_epochs: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ..., records: _Optional[_Iterable[int]] = ..., leader_epochs: _Optional[_Iterable[int]] = ...) -> None: ...

class EndTransactionResponse(_message.Message):
    __slots__ = ("next",)
    NEXT_FIELD_NUMBER: _ClassVar[int]
    next: TransactionName
    def __init__(self, next: _Optional[_Union[TransactionName, _Mapping]] = ...) -> None: ...

class ListTransactionsRequest(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class ListTransactionsResponse(_message.Message):
    __slots__ = ("ids", "open")
    IDS_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedCompositeFieldContainer[TransactionalId]
    open: _containers.RepeatedCompositeFieldContainer[OpenTransaction]
    def __init__(self, ids: _Optional[_Iterable[_Union[TransactionalId, _Mapping]]] = ..., open: _Optional[_Iterable[_Union[OpenTransaction, _Mapping]]] = ...) -> None: ...

class TransactionalId(_message.Message):
    __slots__ = ("transactional_id", "transaction", "timeout_ms", "principal", "client_id", "address", "used_ms", "last", "reason", "untold", "identity", "added", "began_ms")
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    USED_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    UNTOLD_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    BEGAN_MS_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    transaction: TransactionName
    timeout_ms: int
    principal: str
    client_id: str
    address: str
    used_ms: int
    last: str
    reason: str
    untold: int
    identity: TransactionName
    added: _containers.RepeatedCompositeFieldContainer[WrittenPartitions]
    began_ms: int
    def __init__(self, transactional_id: _Optional[str] = ..., transaction: _Optional[_Union[TransactionName, _Mapping]] = ..., timeout_ms: _Optional[int] = ..., principal: _Optional[str] = ..., client_id: _Optional[str] = ..., address: _Optional[str] = ..., used_ms: _Optional[int] = ..., last: _Optional[str] = ..., reason: _Optional[str] = ..., untold: _Optional[int] = ..., identity: _Optional[_Union[TransactionName, _Mapping]] = ..., added: _Optional[_Iterable[_Union[WrittenPartitions, _Mapping]]] = ..., began_ms: _Optional[int] = ...) -> None: ...

class OpenTransaction(_message.Message):
    __slots__ = ("transaction", "topic_id", "partition", "offset", "open_ms")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    OPEN_MS_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionName
    topic_id: bytes
    partition: int
    offset: int
    open_ms: int
    def __init__(self, transaction: _Optional[_Union[TransactionName, _Mapping]] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., open_ms: _Optional[int] = ...) -> None: ...

class AbortTransactionRequest(_message.Message):
    __slots__ = ("transactional_id", "transaction")
    TRANSACTIONAL_ID_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    transactional_id: str
    transaction: TransactionName
    def __init__(self, transactional_id: _Optional[str] = ..., transaction: _Optional[_Union[TransactionName, _Mapping]] = ...) -> None: ...

class AbortTransactionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
