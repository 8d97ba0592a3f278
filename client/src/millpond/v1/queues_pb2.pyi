from millpond.v1 import errors_pb2 as _errors_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Order(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ORDER_NONE: _ClassVar[Order]
    ORDER_KEY: _ClassVar[Order]
    ORDER_STRICT: _ClassVar[Order]

class Verdict(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    VERDICT_UNSPECIFIED: _ClassVar[Verdict]
    VERDICT_ACK: _ClassVar[Verdict]
    VERDICT_NACK: _ClassVar[Verdict]
    VERDICT_RELEASE: _ClassVar[Verdict]
    VERDICT_REJECT: _ClassVar[Verdict]
    VERDICT_EXPIRE: _ClassVar[Verdict]

class WorkState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WORK_STATE_UNSPECIFIED: _ClassVar[WorkState]
    WORK_STATE_READY: _ClassVar[WorkState]
    WORK_STATE_LEASED: _ClassVar[WorkState]
    WORK_STATE_WAITING: _ClassVar[WorkState]
    WORK_STATE_DEAD: _ClassVar[WorkState]
    WORK_STATE_SETTLED: _ClassVar[WorkState]

class WorkAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WORK_ACTION_UNSPECIFIED: _ClassVar[WorkAction]
    WORK_ACTION_PURGE: _ClassVar[WorkAction]
    WORK_ACTION_RETRY: _ClassVar[WorkAction]
    WORK_ACTION_SKIP: _ClassVar[WorkAction]
ORDER_NONE: Order
ORDER_KEY: Order
ORDER_STRICT: Order
VERDICT_UNSPECIFIED: Verdict
VERDICT_ACK: Verdict
VERDICT_NACK: Verdict
VERDICT_RELEASE: Verdict
VERDICT_REJECT: Verdict
VERDICT_EXPIRE: Verdict
WORK_STATE_UNSPECIFIED: WorkState
WORK_STATE_READY: WorkState
WORK_STATE_LEASED: WorkState
WORK_STATE_WAITING: WorkState
WORK_STATE_DEAD: WorkState
WORK_STATE_SETTLED: WorkState
WORK_ACTION_UNSPECIFIED: WorkAction
WORK_ACTION_PURGE: WorkAction
WORK_ACTION_RETRY: WorkAction
WORK_ACTION_SKIP: WorkAction

class WorkRequest(_message.Message):
    __slots__ = ("worker", "start", "credit", "settlements", "ping", "done", "revoke", "awaited", "credit_bytes")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    SETTLEMENTS_FIELD_NUMBER: _ClassVar[int]
    PING_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    worker: Worker
    start: _containers.RepeatedCompositeFieldContainer[WorkStart]
    credit: int
    settlements: _containers.RepeatedCompositeFieldContainer[Settlement]
    ping: int
    done: bool
    revoke: bool
    awaited: bool
    credit_bytes: int
    def __init__(self, worker: _Optional[_Union[Worker, _Mapping]] = ..., start: _Optional[_Iterable[_Union[WorkStart, _Mapping]]] = ..., credit: _Optional[int] = ..., settlements: _Optional[_Iterable[_Union[Settlement, _Mapping]]] = ..., ping: _Optional[int] = ..., done: bool = ..., revoke: bool = ..., awaited: bool = ..., credit_bytes: _Optional[int] = ...) -> None: ...

class Worker(_message.Message):
    __slots__ = ("group", "worker_id", "concurrency", "retries", "order", "rate", "follows_order", "keyless_free", "fair", "weight", "process", "takes_recalls")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_ORDER_FIELD_NUMBER: _ClassVar[int]
    KEYLESS_FREE_FIELD_NUMBER: _ClassVar[int]
    FAIR_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    TAKES_RECALLS_FIELD_NUMBER: _ClassVar[int]
    group: str
    worker_id: str
    concurrency: int
    retries: RetryDelays
    order: Order
    rate: float
    follows_order: bool
    keyless_free: bool
    fair: str
    weight: float
    process: str
    takes_recalls: bool
    def __init__(self, group: _Optional[str] = ..., worker_id: _Optional[str] = ..., concurrency: _Optional[int] = ..., retries: _Optional[_Union[RetryDelays, _Mapping]] = ..., order: _Optional[_Union[Order, str]] = ..., rate: _Optional[float] = ..., follows_order: bool = ..., keyless_free: bool = ..., fair: _Optional[str] = ..., weight: _Optional[float] = ..., process: _Optional[str] = ..., takes_recalls: bool = ...) -> None: ...

class RetryDelays(_message.Message):
    __slots__ = ("delays_ms",)
    DELAYS_MS_FIELD_NUMBER: _ClassVar[int]
    delays_ms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, delays_ms: _Optional[_Iterable[int]] = ...) -> None: ...

class WorkStart(_message.Message):
    __slots__ = ("handle", "topic_id", "partition", "held", "begin", "redriven_only", "leader_epoch")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    REDRIVEN_ONLY_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    handle: int
    topic_id: bytes
    partition: int
    held: _containers.RepeatedCompositeFieldContainer[HeldMessages]
    begin: int
    redriven_only: bool
    leader_epoch: int
    def __init__(self, handle: _Optional[int] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., held: _Optional[_Iterable[_Union[HeldMessages, _Mapping]]] = ..., begin: _Optional[int] = ..., redriven_only: bool = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class HeldMessages(_message.Message):
    __slots__ = ("ticket", "start", "end")
    TICKET_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ticket: int
    start: int
    end: int
    def __init__(self, ticket: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class Settlement(_message.Message):
    __slots__ = ("number", "handle", "ticket", "start", "end", "verdict", "delay_ms", "reason", "unstarted", "limit")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    UNSTARTED_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    number: int
    handle: int
    ticket: int
    start: int
    end: int
    verdict: Verdict
    delay_ms: int
    reason: str
    unstarted: bool
    limit: Limit
    def __init__(self, number: _Optional[int] = ..., handle: _Optional[int] = ..., ticket: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., verdict: _Optional[_Union[Verdict, str]] = ..., delay_ms: _Optional[int] = ..., reason: _Optional[str] = ..., unstarted: bool = ..., limit: _Optional[_Union[Limit, _Mapping]] = ...) -> None: ...

class Limit(_message.Message):
    __slots__ = ("key", "slots", "rate")
    KEY_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    key: int
    slots: int
    rate: float
    def __init__(self, key: _Optional[int] = ..., slots: _Optional[int] = ..., rate: _Optional[float] = ...) -> None: ...

class WorkResponse(_message.Message):
    __slots__ = ("leased", "settled", "ended", "pong", "redriven", "missed", "cancelled", "returned")
    class MissedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    LEASED_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    PONG_FIELD_NUMBER: _ClassVar[int]
    REDRIVEN_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIELD_NUMBER: _ClassVar[int]
    leased: _containers.RepeatedCompositeFieldContainer[LeasedMessages]
    settled: _containers.RepeatedCompositeFieldContainer[Settled]
    ended: _containers.RepeatedCompositeFieldContainer[WorkEnded]
    pong: int
    redriven: _containers.RepeatedScalarFieldContainer[int]
    missed: _containers.ScalarMap[int, int]
    cancelled: _containers.RepeatedCompositeFieldContainer[CancelledMessage]
    returned: int
    def __init__(self, leased: _Optional[_Iterable[_Union[LeasedMessages, _Mapping]]] = ..., settled: _Optional[_Iterable[_Union[Settled, _Mapping]]] = ..., ended: _Optional[_Iterable[_Union[WorkEnded, _Mapping]]] = ..., pong: _Optional[int] = ..., redriven: _Optional[_Iterable[int]] = ..., missed: _Optional[_Mapping[int, int]] = ..., cancelled: _Optional[_Iterable[_Union[CancelledMessage, _Mapping]]] = ..., returned: _Optional[int] = ...) -> None: ...

class CancelledMessage(_message.Message):
    __slots__ = ("handle", "ticket", "offset")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    handle: int
    ticket: int
    offset: int
    def __init__(self, handle: _Optional[int] = ..., ticket: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class LeasedMessages(_message.Message):
    __slots__ = ("handle", "ticket", "start", "end", "failures", "deaths", "batches", "ttl_ms", "last", "order", "fresh", "slot", "spent", "fair", "redriven")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    DEATHS_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    FRESH_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    SPENT_FIELD_NUMBER: _ClassVar[int]
    FAIR_FIELD_NUMBER: _ClassVar[int]
    REDRIVEN_FIELD_NUMBER: _ClassVar[int]
    handle: int
    ticket: int
    start: int
    end: int
    failures: int
    deaths: int
    batches: bytes
    ttl_ms: int
    last: bool
    order: Order
    fresh: bool
    slot: int
    spent: bool
    fair: bool
    redriven: bool
    def __init__(self, handle: _Optional[int] = ..., ticket: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., failures: _Optional[int] = ..., deaths: _Optional[int] = ..., batches: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., last: bool = ..., order: _Optional[_Union[Order, str]] = ..., fresh: bool = ..., slot: _Optional[int] = ..., spent: bool = ..., fair: bool = ..., redriven: bool = ...) -> None: ...

class Settled(_message.Message):
    __slots__ = ("number", "lost", "unknown", "dead", "recalled")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    DEAD_FIELD_NUMBER: _ClassVar[int]
    RECALLED_FIELD_NUMBER: _ClassVar[int]
    number: int
    lost: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    unknown: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    dead: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    recalled: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    def __init__(self, number: _Optional[int] = ..., lost: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., unknown: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., dead: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., recalled: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ...) -> None: ...

class OffsetRange(_message.Message):
    __slots__ = ("start", "end")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    start: int
    end: int
    def __init__(self, start: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class WorkEnded(_message.Message):
    __slots__ = ("handle", "error")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    handle: int
    error: _errors_pb2.ErrorDetail
    def __init__(self, handle: _Optional[int] = ..., error: _Optional[_Union[_errors_pb2.ErrorDetail, _Mapping]] = ...) -> None: ...

class DescribeWorkRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "end", "reopen")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    REOPEN_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    end: int
    reopen: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., end: _Optional[int] = ..., reopen: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ...) -> None: ...

class DescribeWorkResponse(_message.Message):
    __slots__ = ("ready", "leased", "waiting", "dead", "expired", "oldest_offset", "workers", "reasons", "settled", "full", "begun", "dead_here", "trimmed", "unjudged", "reopenable", "settings", "blocked_keys", "ordered", "ttl_ms")
    class ReasonsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    READY_FIELD_NUMBER: _ClassVar[int]
    LEASED_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    DEAD_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    OLDEST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    FULL_FIELD_NUMBER: _ClassVar[int]
    BEGUN_FIELD_NUMBER: _ClassVar[int]
    DEAD_HERE_FIELD_NUMBER: _ClassVar[int]
    TRIMMED_FIELD_NUMBER: _ClassVar[int]
    UNJUDGED_FIELD_NUMBER: _ClassVar[int]
    REOPENABLE_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_KEYS_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    ready: int
    leased: int
    waiting: int
    dead: int
    expired: int
    oldest_offset: int
    workers: _containers.RepeatedCompositeFieldContainer[ConnectedWorker]
    reasons: _containers.ScalarMap[str, int]
    settled: int
    full: bool
    begun: bool
    dead_here: int
    trimmed: bool
    unjudged: int
    reopenable: int
    settings: DeliverySettings
    blocked_keys: int
    ordered: bool
    ttl_ms: int
    def __init__(self, ready: _Optional[int] = ..., leased: _Optional[int] = ..., waiting: _Optional[int] = ..., dead: _Optional[int] = ..., expired: _Optional[int] = ..., oldest_offset: _Optional[int] = ..., workers: _Optional[_Iterable[_Union[ConnectedWorker, _Mapping]]] = ..., reasons: _Optional[_Mapping[str, int]] = ..., settled: _Optional[int] = ..., full: bool = ..., begun: bool = ..., dead_here: _Optional[int] = ..., trimmed: bool = ..., unjudged: _Optional[int] = ..., reopenable: _Optional[int] = ..., settings: _Optional[_Union[DeliverySettings, _Mapping]] = ..., blocked_keys: _Optional[int] = ..., ordered: bool = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class DeliverySettings(_message.Message):
    __slots__ = ("paused", "rate", "fair")
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    FAIR_FIELD_NUMBER: _ClassVar[int]
    paused: bool
    rate: float
    fair: bool
    def __init__(self, paused: bool = ..., rate: _Optional[float] = ..., fair: bool = ...) -> None: ...

class ConnectedWorker(_message.Message):
    __slots__ = ("worker_id", "leased", "concurrency", "client_id", "address", "order", "retries", "rate", "fair", "process")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    LEASED_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    FAIR_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    leased: int
    concurrency: int
    client_id: str
    address: str
    order: Order
    retries: RetryDelays
    rate: float
    fair: str
    process: str
    def __init__(self, worker_id: _Optional[str] = ..., leased: _Optional[int] = ..., concurrency: _Optional[int] = ..., client_id: _Optional[str] = ..., address: _Optional[str] = ..., order: _Optional[_Union[Order, str]] = ..., retries: _Optional[_Union[RetryDelays, _Mapping]] = ..., rate: _Optional[float] = ..., fair: _Optional[str] = ..., process: _Optional[str] = ...) -> None: ...

class ListWorkRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "state", "after", "limit", "reason")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    state: WorkState
    after: int
    limit: int
    reason: str
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., state: _Optional[_Union[WorkState, str]] = ..., after: _Optional[int] = ..., limit: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class ListWorkResponse(_message.Message):
    __slots__ = ("messages",)
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[ListedWork]
    def __init__(self, messages: _Optional[_Iterable[_Union[ListedWork, _Mapping]]] = ...) -> None: ...

class ListedWork(_message.Message):
    __slots__ = ("offset", "failures", "reason", "due_ms", "worker_id", "leader_epoch", "awaits_operator", "limited", "paused")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DUE_MS_FIELD_NUMBER: _ClassVar[int]
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    AWAITS_OPERATOR_FIELD_NUMBER: _ClassVar[int]
    LIMITED_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    offset: int
    failures: int
    reason: str
    due_ms: int
    worker_id: str
    leader_epoch: int
    awaits_operator: bool
    limited: bool
    paused: bool
    def __init__(self, offset: _Optional[int] = ..., failures: _Optional[int] = ..., reason: _Optional[str] = ..., due_ms: _Optional[int] = ..., worker_id: _Optional[str] = ..., leader_epoch: _Optional[int] = ..., awaits_operator: bool = ..., limited: bool = ..., paused: bool = ...) -> None: ...

class SelectWorkRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "states", "keys", "reason", "start", "end", "only_blocking", "only_failed", "own_letters", "origin", "limit")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    STATES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ONLY_BLOCKING_FIELD_NUMBER: _ClassVar[int]
    ONLY_FAILED_FIELD_NUMBER: _ClassVar[int]
    OWN_LETTERS_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    states: _containers.RepeatedScalarFieldContainer[WorkState]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    reason: str
    start: int
    end: int
    only_blocking: bool
    only_failed: bool
    own_letters: bool
    origin: MessageOrigin
    limit: int
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., states: _Optional[_Iterable[_Union[WorkState, str]]] = ..., keys: _Optional[_Iterable[bytes]] = ..., reason: _Optional[str] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., only_blocking: bool = ..., only_failed: bool = ..., own_letters: bool = ..., origin: _Optional[_Union[MessageOrigin, _Mapping]] = ..., limit: _Optional[int] = ...) -> None: ...

class MessageOrigin(_message.Message):
    __slots__ = ("partition", "offset")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class SelectWorkResponse(_message.Message):
    __slots__ = ("messages", "counts", "reasons", "oldest_offset")
    class CountsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class ReasonsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[ListedWork]
    counts: _containers.ScalarMap[int, int]
    reasons: _containers.ScalarMap[str, int]
    oldest_offset: int
    def __init__(self, messages: _Optional[_Iterable[_Union[ListedWork, _Mapping]]] = ..., counts: _Optional[_Mapping[int, int]] = ..., reasons: _Optional[_Mapping[str, int]] = ..., oldest_offset: _Optional[int] = ...) -> None: ...

class ChangeSelectedRequest(_message.Message):
    __slots__ = ("selection", "action", "leader_epoch")
    SELECTION_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    selection: SelectWorkRequest
    action: WorkAction
    leader_epoch: int
    def __init__(self, selection: _Optional[_Union[SelectWorkRequest, _Mapping]] = ..., action: _Optional[_Union[WorkAction, str]] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class ChangeSelectedResponse(_message.Message):
    __slots__ = ("changed",)
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    changed: int
    def __init__(self, changed: _Optional[int] = ...) -> None: ...

class FindWorkRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "key")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    key: bytes
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., key: _Optional[bytes] = ...) -> None: ...

class FindWorkResponse(_message.Message):
    __slots__ = ("state", "message", "batches", "begun", "has_letters", "cancelled", "parked")
    STATE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    BEGUN_FIELD_NUMBER: _ClassVar[int]
    HAS_LETTERS_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    PARKED_FIELD_NUMBER: _ClassVar[int]
    state: WorkState
    message: ListedWork
    batches: bytes
    begun: bool
    has_letters: bool
    cancelled: bool
    parked: bool
    def __init__(self, state: _Optional[_Union[WorkState, str]] = ..., message: _Optional[_Union[ListedWork, _Mapping]] = ..., batches: _Optional[bytes] = ..., begun: bool = ..., has_letters: bool = ..., cancelled: bool = ..., parked: bool = ...) -> None: ...

class DescribeEachRequest(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[DescribeWorkRequest]
    def __init__(self, requests: _Optional[_Iterable[_Union[DescribeWorkRequest, _Mapping]]] = ...) -> None: ...

class DescribeEachResponse(_message.Message):
    __slots__ = ("responses",)
    RESPONSES_FIELD_NUMBER: _ClassVar[int]
    responses: _containers.RepeatedCompositeFieldContainer[DescribeWorkResponse]
    def __init__(self, responses: _Optional[_Iterable[_Union[DescribeWorkResponse, _Mapping]]] = ...) -> None: ...

class FindEachRequest(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[FindWorkRequest]
    def __init__(self, requests: _Optional[_Iterable[_Union[FindWorkRequest, _Mapping]]] = ...) -> None: ...

class FindEachResponse(_message.Message):
    __slots__ = ("responses",)
    RESPONSES_FIELD_NUMBER: _ClassVar[int]
    responses: _containers.RepeatedCompositeFieldContainer[FindWorkResponse]
    def __init__(self, responses: _Optional[_Iterable[_Union[FindWorkResponse, _Mapping]]] = ...) -> None: ...

class CancelWorkRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "offset", "wait_ms", "offsets", "keys", "leader_epoch")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    offset: int
    wait_ms: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    leader_epoch: int
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., wait_ms: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., keys: _Optional[_Iterable[bytes]] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class CancelWorkResponse(_message.Message):
    __slots__ = ("state", "cancelled", "never_ran", "settled")
    class SettledEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bool
        def __init__(self, key: _Optional[int] = ..., value: bool = ...) -> None: ...
    STATE_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    NEVER_RAN_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    state: WorkState
    cancelled: bool
    never_ran: bool
    settled: _containers.ScalarMap[int, bool]
    def __init__(self, state: _Optional[_Union[WorkState, str]] = ..., cancelled: bool = ..., never_ran: bool = ..., settled: _Optional[_Mapping[int, bool]] = ...) -> None: ...

class ChangeWorkRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "settle", "reopen", "spares_redriven", "leader_epoch", "retry", "replaces_letters", "borrowed_keys")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    SETTLE_FIELD_NUMBER: _ClassVar[int]
    REOPEN_FIELD_NUMBER: _ClassVar[int]
    SPARES_REDRIVEN_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    REPLACES_LETTERS_FIELD_NUMBER: _ClassVar[int]
    BORROWED_KEYS_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    settle: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    reopen: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    spares_redriven: bool
    leader_epoch: int
    retry: _containers.RepeatedScalarFieldContainer[int]
    replaces_letters: bool
    borrowed_keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., settle: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., reopen: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., spares_redriven: bool = ..., leader_epoch: _Optional[int] = ..., retry: _Optional[_Iterable[int]] = ..., replaces_letters: bool = ..., borrowed_keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ChangeWorkResponse(_message.Message):
    __slots__ = ("settled", "reopened", "retried")
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    REOPENED_FIELD_NUMBER: _ClassVar[int]
    RETRIED_FIELD_NUMBER: _ClassVar[int]
    settled: int
    reopened: int
    retried: int
    def __init__(self, settled: _Optional[int] = ..., reopened: _Optional[int] = ..., retried: _Optional[int] = ...) -> None: ...

class ReceiveRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "messages_max", "lease_ms", "wait_ms", "redriven_only", "others")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_MAX_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    REDRIVEN_ONLY_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    messages_max: int
    lease_ms: int
    wait_ms: int
    redriven_only: bool
    others: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., messages_max: _Optional[int] = ..., lease_ms: _Optional[int] = ..., wait_ms: _Optional[int] = ..., redriven_only: bool = ..., others: _Optional[_Iterable[int]] = ...) -> None: ...

class ReceiveResponse(_message.Message):
    __slots__ = ("leased", "has_more", "tried")
    LEASED_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    TRIED_FIELD_NUMBER: _ClassVar[int]
    leased: _containers.RepeatedCompositeFieldContainer[LeasedMessages]
    has_more: bool
    tried: int
    def __init__(self, leased: _Optional[_Iterable[_Union[LeasedMessages, _Mapping]]] = ..., has_more: bool = ..., tried: _Optional[int] = ...) -> None: ...

class SettleRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "settlements", "begin")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    SETTLEMENTS_FIELD_NUMBER: _ClassVar[int]
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    settlements: _containers.RepeatedCompositeFieldContainer[Settlement]
    begin: int
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., settlements: _Optional[_Iterable[_Union[Settlement, _Mapping]]] = ..., begin: _Optional[int] = ...) -> None: ...

class SettleResponse(_message.Message):
    __slots__ = ("settled",)
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    settled: _containers.RepeatedCompositeFieldContainer[Settled]
    def __init__(self, settled: _Optional[_Iterable[_Union[Settled, _Mapping]]] = ...) -> None: ...

class ExtendRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "held", "lease_ms")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    held: _containers.RepeatedCompositeFieldContainer[HeldMessages]
    lease_ms: int
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., held: _Optional[_Iterable[_Union[HeldMessages, _Mapping]]] = ..., lease_ms: _Optional[int] = ...) -> None: ...

class ExtendResponse(_message.Message):
    __slots__ = ("lost",)
    LOST_FIELD_NUMBER: _ClassVar[int]
    lost: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    def __init__(self, lost: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ...) -> None: ...

class AcknowledgeInTransactionRequest(_message.Message):
    __slots__ = ("group", "topic_id", "partition", "held", "producer_id", "producer_epoch")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    group: str
    topic_id: bytes
    partition: int
    held: _containers.RepeatedCompositeFieldContainer[HeldMessages]
    producer_id: int
    producer_epoch: int
    def __init__(self, group: _Optional[str] = ..., topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., held: _Optional[_Iterable[_Union[HeldMessages, _Mapping]]] = ..., producer_id: _Optional[int] = ..., producer_epoch: _Optional[int] = ...) -> None: ...

class AcknowledgeInTransactionResponse(_message.Message):
    __slots__ = ("lost",)
    LOST_FIELD_NUMBER: _ClassVar[int]
    lost: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    def __init__(self, lost: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ...) -> None: ...
