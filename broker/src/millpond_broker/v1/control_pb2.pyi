from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ControlHeard(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONTROL_HEARD_UNSPECIFIED: _ClassVar[ControlHeard]
    CONTROL_HEARD_EXTENDED: _ClassVar[ControlHeard]
    CONTROL_HEARD_FENCED: _ClassVar[ControlHeard]
    CONTROL_HEARD_IGNORED: _ClassVar[ControlHeard]
    CONTROL_HEARD_STRANGER: _ClassVar[ControlHeard]
CONTROL_HEARD_UNSPECIFIED: ControlHeard
CONTROL_HEARD_EXTENDED: ControlHeard
CONTROL_HEARD_FENCED: ControlHeard
CONTROL_HEARD_IGNORED: ControlHeard
CONTROL_HEARD_STRANGER: ControlHeard

class ControlMessage(_message.Message):
    __slots__ = ("number", "propose", "beat", "who", "bootstrap_query", "ready_to_vote", "hand_over", "coordinate", "post_batch", "lag_query", "schema_query", "transact", "about_jobs", "staged_query", "borrow", "tunnel_notice", "proposed", "beaten", "here", "bootstrap_reply", "failed", "ready", "coordinated", "lags")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PROPOSE_FIELD_NUMBER: _ClassVar[int]
    BEAT_FIELD_NUMBER: _ClassVar[int]
    WHO_FIELD_NUMBER: _ClassVar[int]
    BOOTSTRAP_QUERY_FIELD_NUMBER: _ClassVar[int]
    READY_TO_VOTE_FIELD_NUMBER: _ClassVar[int]
    HAND_OVER_FIELD_NUMBER: _ClassVar[int]
    COORDINATE_FIELD_NUMBER: _ClassVar[int]
    POST_BATCH_FIELD_NUMBER: _ClassVar[int]
    LAG_QUERY_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_QUERY_FIELD_NUMBER: _ClassVar[int]
    TRANSACT_FIELD_NUMBER: _ClassVar[int]
    ABOUT_JOBS_FIELD_NUMBER: _ClassVar[int]
    STAGED_QUERY_FIELD_NUMBER: _ClassVar[int]
    BORROW_FIELD_NUMBER: _ClassVar[int]
    TUNNEL_NOTICE_FIELD_NUMBER: _ClassVar[int]
    PROPOSED_FIELD_NUMBER: _ClassVar[int]
    BEATEN_FIELD_NUMBER: _ClassVar[int]
    HERE_FIELD_NUMBER: _ClassVar[int]
    BOOTSTRAP_REPLY_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    COORDINATED_FIELD_NUMBER: _ClassVar[int]
    LAGS_FIELD_NUMBER: _ClassVar[int]
    number: int
    propose: ControlPropose
    beat: ControlBeat
    who: ControlWho
    bootstrap_query: ControlBootstrapQuery
    ready_to_vote: ControlReadyToVote
    hand_over: ControlHandOver
    coordinate: ControlCoordinate
    post_batch: ControlPostBatch
    lag_query: ControlLagQuery
    schema_query: ControlSchemaQuery
    transact: ControlTransact
    about_jobs: ControlAboutJobs
    staged_query: ControlStagedQuery
    borrow: ControlBorrow
    tunnel_notice: ControlTunnelNotice
    proposed: ControlProposed
    beaten: ControlBeaten
    here: ControlHere
    bootstrap_reply: ControlBootstrapReply
    failed: ControlFailed
    ready: ControlReady
    coordinated: ControlCoordinated
    lags: ControlLags
    def __init__(self, number: _Optional[int] = ..., propose: _Optional[_Union[ControlPropose, _Mapping]] = ..., beat: _Optional[_Union[ControlBeat, _Mapping]] = ..., who: _Optional[_Union[ControlWho, _Mapping]] = ..., bootstrap_query: _Optional[_Union[ControlBootstrapQuery, _Mapping]] = ..., ready_to_vote: _Optional[_Union[ControlReadyToVote, _Mapping]] = ..., hand_over: _Optional[_Union[ControlHandOver, _Mapping]] = ..., coordinate: _Optional[_Union[ControlCoordinate, _Mapping]] = ..., post_batch: _Optional[_Union[ControlPostBatch, _Mapping]] = ..., lag_query: _Optional[_Union[ControlLagQuery, _Mapping]] = ..., schema_query: _Optional[_Union[ControlSchemaQuery, _Mapping]] = ..., transact: _Optional[_Union[ControlTransact, _Mapping]] = ..., about_jobs: _Optional[_Union[ControlAboutJobs, _Mapping]] = ..., staged_query: _Optional[_Union[ControlStagedQuery, _Mapping]] = ..., borrow: _Optional[_Union[ControlBorrow, _Mapping]] = ..., tunnel_notice: _Optional[_Union[ControlTunnelNotice, _Mapping]] = ..., proposed: _Optional[_Union[ControlProposed, _Mapping]] = ..., beaten: _Optional[_Union[ControlBeaten, _Mapping]] = ..., here: _Optional[_Union[ControlHere, _Mapping]] = ..., bootstrap_reply: _Optional[_Union[ControlBootstrapReply, _Mapping]] = ..., failed: _Optional[_Union[ControlFailed, _Mapping]] = ..., ready: _Optional[_Union[ControlReady, _Mapping]] = ..., coordinated: _Optional[_Union[ControlCoordinated, _Mapping]] = ..., lags: _Optional[_Union[ControlLags, _Mapping]] = ...) -> None: ...

class ControlPropose(_message.Message):
    __slots__ = ("envelope", "timeout_ms")
    ENVELOPE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    envelope: bytes
    timeout_ms: int
    def __init__(self, envelope: _Optional[bytes] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class ControlProposed(_message.Message):
    __slots__ = ("leader", "ok", "not_applied", "unknown")
    LEADER_FIELD_NUMBER: _ClassVar[int]
    OK_FIELD_NUMBER: _ClassVar[int]
    NOT_APPLIED_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    leader: int
    ok: ControlCommitted
    not_applied: ControlNotApplied
    unknown: ControlUnknown
    def __init__(self, leader: _Optional[int] = ..., ok: _Optional[_Union[ControlCommitted, _Mapping]] = ..., not_applied: _Optional[_Union[ControlNotApplied, _Mapping]] = ..., unknown: _Optional[_Union[ControlUnknown, _Mapping]] = ...) -> None: ...

class ControlCommitted(_message.Message):
    __slots__ = ("index", "applied", "refused")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    index: int
    applied: ControlValue
    refused: ControlRefused
    def __init__(self, index: _Optional[int] = ..., applied: _Optional[_Union[ControlValue, _Mapping]] = ..., refused: _Optional[_Union[ControlRefused, _Mapping]] = ...) -> None: ...

class ControlNotApplied(_message.Message):
    __slots__ = ("reason", "is_duplicate")
    REASON_FIELD_NUMBER: _ClassVar[int]
    IS_DUPLICATE_FIELD_NUMBER: _ClassVar[int]
    reason: str
    is_duplicate: bool
    def __init__(self, reason: _Optional[str] = ..., is_duplicate: bool = ...) -> None: ...

class ControlUnknown(_message.Message):
    __slots__ = ("reason", "sequence")
    REASON_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    reason: str
    sequence: int
    def __init__(self, reason: _Optional[str] = ..., sequence: _Optional[int] = ...) -> None: ...

class ControlValue(_message.Message):
    __slots__ = ("number", "data", "refused")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    number: int
    data: bytes
    refused: ControlRefusedItems
    def __init__(self, number: _Optional[int] = ..., data: _Optional[bytes] = ..., refused: _Optional[_Union[ControlRefusedItems, _Mapping]] = ...) -> None: ...

class ControlRefusedItems(_message.Message):
    __slots__ = ("items",)
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[ControlRefusedItem]
    def __init__(self, items: _Optional[_Iterable[_Union[ControlRefusedItem, _Mapping]]] = ...) -> None: ...

class ControlRefusedItem(_message.Message):
    __slots__ = ("position", "refused")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    position: int
    refused: ControlRefused
    def __init__(self, position: _Optional[int] = ..., refused: _Optional[_Union[ControlRefused, _Mapping]] = ...) -> None: ...

class ControlRefused(_message.Message):
    __slots__ = ("code", "facts")
    CODE_FIELD_NUMBER: _ClassVar[int]
    FACTS_FIELD_NUMBER: _ClassVar[int]
    code: str
    facts: _containers.RepeatedCompositeFieldContainer[ControlFact]
    def __init__(self, code: _Optional[str] = ..., facts: _Optional[_Iterable[_Union[ControlFact, _Mapping]]] = ...) -> None: ...

class ControlFact(_message.Message):
    __slots__ = ("name", "text", "number")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    name: str
    text: str
    number: int
    def __init__(self, name: _Optional[str] = ..., text: _Optional[str] = ..., number: _Optional[int] = ...) -> None: ...

class ControlBeat(_message.Message):
    __slots__ = ("broker_id", "broker_epoch", "applied_index", "feature_level", "loop_lag_ms", "digest", "clock", "logs", "unreached", "disk", "room", "withdrawn_logs", "logs_base_version", "logs_version")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    LOOP_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    LOGS_FIELD_NUMBER: _ClassVar[int]
    UNREACHED_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    ROOM_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWN_LOGS_FIELD_NUMBER: _ClassVar[int]
    LOGS_BASE_VERSION_FIELD_NUMBER: _ClassVar[int]
    LOGS_VERSION_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    broker_epoch: int
    applied_index: int
    feature_level: int
    loop_lag_ms: int
    digest: bytes
    clock: ControlClock
    logs: _containers.RepeatedCompositeFieldContainer[ControlLog]
    unreached: _containers.RepeatedScalarFieldContainer[int]
    disk: ControlDisk
    room: ControlRoom
    withdrawn_logs: _containers.RepeatedCompositeFieldContainer[ControlLogKey]
    logs_base_version: int
    logs_version: int
    def __init__(self, broker_id: _Optional[int] = ..., broker_epoch: _Optional[int] = ..., applied_index: _Optional[int] = ..., feature_level: _Optional[int] = ..., loop_lag_ms: _Optional[int] = ..., digest: _Optional[bytes] = ..., clock: _Optional[_Union[ControlClock, _Mapping]] = ..., logs: _Optional[_Iterable[_Union[ControlLog, _Mapping]]] = ..., unreached: _Optional[_Iterable[int]] = ..., disk: _Optional[_Union[ControlDisk, _Mapping]] = ..., room: _Optional[_Union[ControlRoom, _Mapping]] = ..., withdrawn_logs: _Optional[_Iterable[_Union[ControlLogKey, _Mapping]]] = ..., logs_base_version: _Optional[int] = ..., logs_version: _Optional[int] = ...) -> None: ...

class ControlLogKey(_message.Message):
    __slots__ = ("topic_id", "partition")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ...) -> None: ...

class ControlRoom(_message.Message):
    __slots__ = ("free_bytes", "used_bytes", "largest", "trouble")
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    LARGEST_FIELD_NUMBER: _ClassVar[int]
    TROUBLE_FIELD_NUMBER: _ClassVar[int]
    free_bytes: int
    used_bytes: int
    largest: _containers.RepeatedCompositeFieldContainer[ControlLogSize]
    trouble: str
    def __init__(self, free_bytes: _Optional[int] = ..., used_bytes: _Optional[int] = ..., largest: _Optional[_Iterable[_Union[ControlLogSize, _Mapping]]] = ..., trouble: _Optional[str] = ...) -> None: ...

class ControlLogSize(_message.Message):
    __slots__ = ("topic_id", "partition", "size_bytes")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    size_bytes: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., size_bytes: _Optional[int] = ...) -> None: ...

class ControlDisk(_message.Message):
    __slots__ = ("broker_id", "sync_ms", "asks", "is_slow", "needs_relief")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    SYNC_MS_FIELD_NUMBER: _ClassVar[int]
    ASKS_FIELD_NUMBER: _ClassVar[int]
    IS_SLOW_FIELD_NUMBER: _ClassVar[int]
    NEEDS_RELIEF_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    sync_ms: int
    asks: bool
    is_slow: bool
    needs_relief: bool
    def __init__(self, broker_id: _Optional[int] = ..., sync_ms: _Optional[int] = ..., asks: bool = ..., is_slow: bool = ..., needs_relief: bool = ...) -> None: ...

class ControlLog(_message.Message):
    __slots__ = ("topic_id", "partition", "partition_epoch", "log_start", "log_end", "epoch_ends", "high_watermark")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PARTITION_EPOCH_FIELD_NUMBER: _ClassVar[int]
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    LOG_END_FIELD_NUMBER: _ClassVar[int]
    EPOCH_ENDS_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    partition_epoch: int
    log_start: int
    log_end: int
    epoch_ends: _containers.RepeatedCompositeFieldContainer[ControlEpochEnd]
    high_watermark: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., partition_epoch: _Optional[int] = ..., log_start: _Optional[int] = ..., log_end: _Optional[int] = ..., epoch_ends: _Optional[_Iterable[_Union[ControlEpochEnd, _Mapping]]] = ..., high_watermark: _Optional[int] = ...) -> None: ...

class ControlEpochEnd(_message.Message):
    __slots__ = ("leader_epoch", "end")
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    leader_epoch: int
    end: int
    def __init__(self, leader_epoch: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class ControlClock(_message.Message):
    __slots__ = ("own_ms", "correction_ms", "is_confirmed", "is_off", "held_ms")
    OWN_MS_FIELD_NUMBER: _ClassVar[int]
    CORRECTION_MS_FIELD_NUMBER: _ClassVar[int]
    IS_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    IS_OFF_FIELD_NUMBER: _ClassVar[int]
    HELD_MS_FIELD_NUMBER: _ClassVar[int]
    own_ms: int
    correction_ms: int
    is_confirmed: bool
    is_off: bool
    held_ms: int
    def __init__(self, own_ms: _Optional[int] = ..., correction_ms: _Optional[int] = ..., is_confirmed: bool = ..., is_off: bool = ..., held_ms: _Optional[int] = ...) -> None: ...

class ControlTime(_message.Message):
    __slots__ = ("now_ms", "is_confirmed", "held_ms")
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    IS_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    HELD_MS_FIELD_NUMBER: _ClassVar[int]
    now_ms: int
    is_confirmed: bool
    held_ms: int
    def __init__(self, now_ms: _Optional[int] = ..., is_confirmed: bool = ..., held_ms: _Optional[int] = ...) -> None: ...

class ControlBeaten(_message.Message):
    __slots__ = ("heard", "controller_epoch", "version", "leader", "everywhere", "differs", "time", "disks", "logs_version")
    HEARD_FIELD_NUMBER: _ClassVar[int]
    CONTROLLER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    EVERYWHERE_FIELD_NUMBER: _ClassVar[int]
    DIFFERS_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    DISKS_FIELD_NUMBER: _ClassVar[int]
    LOGS_VERSION_FIELD_NUMBER: _ClassVar[int]
    heard: ControlHeard
    controller_epoch: int
    version: int
    leader: int
    everywhere: int
    differs: bool
    time: ControlTime
    disks: _containers.RepeatedCompositeFieldContainer[ControlDisk]
    logs_version: int
    def __init__(self, heard: _Optional[_Union[ControlHeard, str]] = ..., controller_epoch: _Optional[int] = ..., version: _Optional[int] = ..., leader: _Optional[int] = ..., everywhere: _Optional[int] = ..., differs: bool = ..., time: _Optional[_Union[ControlTime, _Mapping]] = ..., disks: _Optional[_Iterable[_Union[ControlDisk, _Mapping]]] = ..., logs_version: _Optional[int] = ...) -> None: ...

class ControlWho(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ControlHere(_message.Message):
    __slots__ = ("incarnation",)
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    incarnation: bytes
    def __init__(self, incarnation: _Optional[bytes] = ...) -> None: ...

class ControlBootstrapQuery(_message.Message):
    __slots__ = ("voters",)
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedCompositeFieldContainer[ControlVoter]
    def __init__(self, voters: _Optional[_Iterable[_Union[ControlVoter, _Mapping]]] = ...) -> None: ...

class ControlVoter(_message.Message):
    __slots__ = ("broker_id", "address")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    broker_id: int
    address: str
    def __init__(self, broker_id: _Optional[int] = ..., address: _Optional[str] = ...) -> None: ...

class ControlBootstrapReply(_message.Message):
    __slots__ = ("first", "refused", "without_you")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_YOU_FIELD_NUMBER: _ClassVar[int]
    first: bytes
    refused: str
    without_you: bool
    def __init__(self, first: _Optional[bytes] = ..., refused: _Optional[str] = ..., without_you: bool = ...) -> None: ...

class ControlReadyToVote(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ControlReady(_message.Message):
    __slots__ = ("directory_id", "reached")
    DIRECTORY_ID_FIELD_NUMBER: _ClassVar[int]
    REACHED_FIELD_NUMBER: _ClassVar[int]
    directory_id: str
    reached: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, directory_id: _Optional[str] = ..., reached: _Optional[_Iterable[int]] = ...) -> None: ...

class ControlHandOver(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ControlCoordinate(_message.Message):
    __slots__ = ("group", "request")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    group: str
    request: bytes
    def __init__(self, group: _Optional[str] = ..., request: _Optional[bytes] = ...) -> None: ...

class ControlPostBatch(_message.Message):
    __slots__ = ("topic_id", "batch", "partition")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    batch: bytes
    partition: int
    def __init__(self, topic_id: _Optional[bytes] = ..., batch: _Optional[bytes] = ..., partition: _Optional[int] = ...) -> None: ...

class ControlSchemaQuery(_message.Message):
    __slots__ = ("subject", "id")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    subject: str
    id: int
    def __init__(self, subject: _Optional[str] = ..., id: _Optional[int] = ...) -> None: ...

class ControlTunnelNotice(_message.Message):
    __slots__ = ("source", "origin")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    source: str
    origin: str
    def __init__(self, source: _Optional[str] = ..., origin: _Optional[str] = ...) -> None: ...

class ControlBorrow(_message.Message):
    __slots__ = ("topic_id", "partition", "offset", "skips_damage", "wants_keys", "wants_producers")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SKIPS_DAMAGE_FIELD_NUMBER: _ClassVar[int]
    WANTS_KEYS_FIELD_NUMBER: _ClassVar[int]
    WANTS_PRODUCERS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    offset: int
    skips_damage: bool
    wants_keys: bool
    wants_producers: bool
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., skips_damage: bool = ..., wants_keys: bool = ..., wants_producers: bool = ...) -> None: ...

class ControlAboutJobs(_message.Message):
    __slots__ = ("request",)
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    request: bytes
    def __init__(self, request: _Optional[bytes] = ...) -> None: ...

class ControlStagedQuery(_message.Message):
    __slots__ = ("topic_id", "offset", "at", "size")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    offset: int
    at: int
    size: int
    def __init__(self, topic_id: _Optional[bytes] = ..., offset: _Optional[int] = ..., at: _Optional[int] = ..., size: _Optional[int] = ...) -> None: ...

class ControlTransact(_message.Message):
    __slots__ = ("request",)
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    request: bytes
    def __init__(self, request: _Optional[bytes] = ...) -> None: ...

class ControlCoordinated(_message.Message):
    __slots__ = ("reply", "refused")
    REPLY_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    reply: bytes
    refused: ControlRefused
    def __init__(self, reply: _Optional[bytes] = ..., refused: _Optional[_Union[ControlRefused, _Mapping]] = ...) -> None: ...

class ControlFailed(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class ControlLagQuery(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[ControlReadPosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[ControlReadPosition, _Mapping]]] = ...) -> None: ...

class ControlReadPosition(_message.Message):
    __slots__ = ("topic_id", "partition", "next_offset", "leader_epoch")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partition: int
    next_offset: int
    leader_epoch: int
    def __init__(self, topic_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., next_offset: _Optional[int] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class ControlLags(_message.Message):
    __slots__ = ("lags",)
    LAGS_FIELD_NUMBER: _ClassVar[int]
    lags: _containers.RepeatedCompositeFieldContainer[ControlLag]
    def __init__(self, lags: _Optional[_Iterable[_Union[ControlLag, _Mapping]]] = ...) -> None: ...

class ControlLag(_message.Message):
    __slots__ = ("records", "timestamp")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    records: int
    timestamp: int
    def __init__(self, records: _Optional[int] = ..., timestamp: _Optional[int] = ...) -> None: ...
