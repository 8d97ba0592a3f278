from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MeasureRequest(_message.Message):
    __slots__ = ("with_topics", "with_queues", "with_groups", "with_demand", "topic_prefix")
    WITH_TOPICS_FIELD_NUMBER: _ClassVar[int]
    WITH_QUEUES_FIELD_NUMBER: _ClassVar[int]
    WITH_GROUPS_FIELD_NUMBER: _ClassVar[int]
    WITH_DEMAND_FIELD_NUMBER: _ClassVar[int]
    TOPIC_PREFIX_FIELD_NUMBER: _ClassVar[int]
    with_topics: bool
    with_queues: bool
    with_groups: bool
    with_demand: bool
    topic_prefix: str
    def __init__(self, with_topics: bool = ..., with_queues: bool = ..., with_groups: bool = ..., with_demand: bool = ..., topic_prefix: _Optional[str] = ...) -> None: ...

class MeasureResponse(_message.Message):
    __slots__ = ("of_topics", "of_queues", "of_groups", "incomplete", "size_bytes", "disk_free_bytes", "of_tasks", "now_ms")
    OF_TOPICS_FIELD_NUMBER: _ClassVar[int]
    OF_QUEUES_FIELD_NUMBER: _ClassVar[int]
    OF_GROUPS_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    OF_TASKS_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    of_topics: _containers.RepeatedCompositeFieldContainer[TopicFigures]
    of_queues: _containers.RepeatedCompositeFieldContainer[QueueFigures]
    of_groups: _containers.RepeatedCompositeFieldContainer[GroupFigures]
    incomplete: bool
    size_bytes: int
    disk_free_bytes: int
    of_tasks: _containers.RepeatedCompositeFieldContainer[TaskFigures]
    now_ms: int
    def __init__(self, of_topics: _Optional[_Iterable[_Union[TopicFigures, _Mapping]]] = ..., of_queues: _Optional[_Iterable[_Union[QueueFigures, _Mapping]]] = ..., of_groups: _Optional[_Iterable[_Union[GroupFigures, _Mapping]]] = ..., incomplete: bool = ..., size_bytes: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., of_tasks: _Optional[_Iterable[_Union[TaskFigures, _Mapping]]] = ..., now_ms: _Optional[int] = ...) -> None: ...

class TaskFigures(_message.Message):
    __slots__ = ("topic", "task", "slices", "error")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    SLICES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    topic: str
    task: str
    slices: _containers.RepeatedCompositeFieldContainer[AttemptSlice]
    error: str
    def __init__(self, topic: _Optional[str] = ..., task: _Optional[str] = ..., slices: _Optional[_Iterable[_Union[AttemptSlice, _Mapping]]] = ..., error: _Optional[str] = ...) -> None: ...

class AttemptSlice(_message.Message):
    __slots__ = ("number", "done", "failed")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    number: int
    done: int
    failed: int
    def __init__(self, number: _Optional[int] = ..., done: _Optional[int] = ..., failed: _Optional[int] = ...) -> None: ...

class TopicFigures(_message.Message):
    __slots__ = ("topic", "messages", "size_bytes", "records_in", "scheduled", "set_aside", "late_ms", "refused", "is_estimate")
    class RefusedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    RECORDS_IN_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    SET_ASIDE_FIELD_NUMBER: _ClassVar[int]
    LATE_MS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    IS_ESTIMATE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    messages: int
    size_bytes: int
    records_in: float
    scheduled: int
    set_aside: int
    late_ms: int
    refused: _containers.ScalarMap[str, int]
    is_estimate: bool
    def __init__(self, topic: _Optional[str] = ..., messages: _Optional[int] = ..., size_bytes: _Optional[int] = ..., records_in: _Optional[float] = ..., scheduled: _Optional[int] = ..., set_aside: _Optional[int] = ..., late_ms: _Optional[int] = ..., refused: _Optional[_Mapping[str, int]] = ..., is_estimate: bool = ...) -> None: ...

class QueueFigures(_message.Message):
    __slots__ = ("topic", "group", "ready", "leased", "waiting", "dead", "workers", "oldest_ms", "full", "reasons", "dead_max", "has_deleted_letters", "processes", "unjudged", "demand", "slices", "error", "blocked_keys")
    class ReasonsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    LEASED_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    DEAD_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    OLDEST_MS_FIELD_NUMBER: _ClassVar[int]
    FULL_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    DEAD_MAX_FIELD_NUMBER: _ClassVar[int]
    HAS_DELETED_LETTERS_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    UNJUDGED_FIELD_NUMBER: _ClassVar[int]
    DEMAND_FIELD_NUMBER: _ClassVar[int]
    SLICES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_KEYS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    ready: int
    leased: int
    waiting: int
    dead: int
    workers: int
    oldest_ms: int
    full: int
    reasons: _containers.ScalarMap[str, int]
    dead_max: int
    has_deleted_letters: bool
    processes: _containers.RepeatedScalarFieldContainer[str]
    unjudged: int
    demand: DemandShare
    slices: _containers.RepeatedCompositeFieldContainer[AttemptSlice]
    error: str
    blocked_keys: int
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ..., ready: _Optional[int] = ..., leased: _Optional[int] = ..., waiting: _Optional[int] = ..., dead: _Optional[int] = ..., workers: _Optional[int] = ..., oldest_ms: _Optional[int] = ..., full: _Optional[int] = ..., reasons: _Optional[_Mapping[str, int]] = ..., dead_max: _Optional[int] = ..., has_deleted_letters: bool = ..., processes: _Optional[_Iterable[str]] = ..., unjudged: _Optional[int] = ..., demand: _Optional[_Union[DemandShare, _Mapping]] = ..., slices: _Optional[_Iterable[_Union[AttemptSlice, _Mapping]]] = ..., error: _Optional[str] = ..., blocked_keys: _Optional[int] = ...) -> None: ...

class DemandShare(_message.Message):
    __slots__ = ("partitions", "running", "free", "limited", "rate", "keys", "listed_below")
    class KeysEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: LimitedKey
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[LimitedKey, _Mapping]] = ...) -> None: ...
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    FREE_FIELD_NUMBER: _ClassVar[int]
    LIMITED_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LISTED_BELOW_FIELD_NUMBER: _ClassVar[int]
    partitions: int
    running: int
    free: int
    limited: int
    rate: float
    keys: _containers.MessageMap[int, LimitedKey]
    listed_below: int
    def __init__(self, partitions: _Optional[int] = ..., running: _Optional[int] = ..., free: _Optional[int] = ..., limited: _Optional[int] = ..., rate: _Optional[float] = ..., keys: _Optional[_Mapping[int, LimitedKey]] = ..., listed_below: _Optional[int] = ...) -> None: ...

class LimitedKey(_message.Message):
    __slots__ = ("waiting", "taken", "slots", "at_once")
    WAITING_FIELD_NUMBER: _ClassVar[int]
    TAKEN_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    AT_ONCE_FIELD_NUMBER: _ClassVar[int]
    waiting: int
    taken: int
    slots: int
    at_once: int
    def __init__(self, waiting: _Optional[int] = ..., taken: _Optional[int] = ..., slots: _Optional[int] = ..., at_once: _Optional[int] = ...) -> None: ...

class GroupFigures(_message.Message):
    __slots__ = ("group", "topics", "stuck", "lag_records", "lag_ms", "incomplete", "stuck_partitions")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    STUCK_FIELD_NUMBER: _ClassVar[int]
    LAG_RECORDS_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    STUCK_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    group: str
    topics: _containers.RepeatedScalarFieldContainer[str]
    stuck: int
    lag_records: int
    lag_ms: int
    incomplete: bool
    stuck_partitions: int
    def __init__(self, group: _Optional[str] = ..., topics: _Optional[_Iterable[str]] = ..., stuck: _Optional[int] = ..., lag_records: _Optional[int] = ..., lag_ms: _Optional[int] = ..., incomplete: bool = ..., stuck_partitions: _Optional[int] = ...) -> None: ...

class ReadHistoryRequest(_message.Message):
    __slots__ = ("topic", "group")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ...) -> None: ...

class ReadHistoryResponse(_message.Message):
    __slots__ = ("steps", "series", "incomplete", "of_tasks")
    class SeriesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Series
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Series, _Mapping]] = ...) -> None: ...
    STEPS_FIELD_NUMBER: _ClassVar[int]
    SERIES_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    OF_TASKS_FIELD_NUMBER: _ClassVar[int]
    steps: _containers.RepeatedScalarFieldContainer[int]
    series: _containers.MessageMap[str, Series]
    incomplete: bool
    of_tasks: _containers.RepeatedCompositeFieldContainer[TaskSeries]
    def __init__(self, steps: _Optional[_Iterable[int]] = ..., series: _Optional[_Mapping[str, Series]] = ..., incomplete: bool = ..., of_tasks: _Optional[_Iterable[_Union[TaskSeries, _Mapping]]] = ...) -> None: ...

class TaskSeries(_message.Message):
    __slots__ = ("topic", "task", "values")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    task: str
    values: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, topic: _Optional[str] = ..., task: _Optional[str] = ..., values: _Optional[_Iterable[float]] = ...) -> None: ...

class Series(_message.Message):
    __slots__ = ("values",)
    VALUES_FIELD_NUMBER: _ClassVar[int]
    values: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, values: _Optional[_Iterable[float]] = ...) -> None: ...

class MeasureLoadRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MeasureLoadResponse(_message.Message):
    __slots__ = ("cpu", "loop_lag_seconds", "overloaded", "clients", "seconds", "clients_hidden")
    CPU_FIELD_NUMBER: _ClassVar[int]
    LOOP_LAG_SECONDS_FIELD_NUMBER: _ClassVar[int]
    OVERLOADED_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_HIDDEN_FIELD_NUMBER: _ClassVar[int]
    cpu: float
    loop_lag_seconds: float
    overloaded: bool
    clients: _containers.RepeatedCompositeFieldContainer[ClientTraffic]
    seconds: float
    clients_hidden: bool
    def __init__(self, cpu: _Optional[float] = ..., loop_lag_seconds: _Optional[float] = ..., overloaded: bool = ..., clients: _Optional[_Iterable[_Union[ClientTraffic, _Mapping]]] = ..., seconds: _Optional[float] = ..., clients_hidden: bool = ...) -> None: ...

class ClientTraffic(_message.Message):
    __slots__ = ("client_id", "requests", "batches_in", "bytes_in", "bytes_out", "deliveries")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    BATCHES_IN_FIELD_NUMBER: _ClassVar[int]
    BYTES_IN_FIELD_NUMBER: _ClassVar[int]
    BYTES_OUT_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    requests: int
    batches_in: int
    bytes_in: int
    bytes_out: int
    deliveries: int
    def __init__(self, client_id: _Optional[str] = ..., requests: _Optional[int] = ..., batches_in: _Optional[int] = ..., bytes_in: _Optional[int] = ..., bytes_out: _Optional[int] = ..., deliveries: _Optional[int] = ...) -> None: ...
