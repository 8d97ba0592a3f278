"""The table of errors: code, class, gRPC status, and whether a retry can help.

Each class defines its row in its class statement, and `ERRORS` is the table of all rows. The details of an
error are its *facts*: keyword arguments that become attributes. The message is made from them, so that
programs never have to parse it. The errors of sends also tell whether the record may have been written
(`outcome`, rule 8).
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Any, Final, TypeVar

from millpond.wire.access_errors import Forbidden as Forbidden  # noqa: PLC0414 - a name of this module, too
from millpond.wire.access_errors import QuotaExceeded as QuotaExceeded  # noqa: PLC0414 - a name of this module, too
from millpond.wire.access_errors import Unauthenticated as Unauthenticated  # noqa: PLC0414 - a name of this module, too
from millpond.wire.error_base import MillpondError as MillpondError  # noqa: PLC0414 - a name of this module, too
from millpond.wire.error_base import Outcome as Outcome  # noqa: PLC0414 - a name of this module, too
from millpond.wire.error_base import rows
from millpond.wire.error_codes import ErrorCode
from millpond.wire.schema_errors import IncompatibleSchema as IncompatibleSchema  # noqa: PLC0414 - a name of this module, too
from millpond.wire.schema_errors import InvalidSchema as InvalidSchema  # noqa: PLC0414 - a name of this module, too
from millpond.wire.schema_errors import SchemaProtected as SchemaProtected  # noqa: PLC0414 - a name of this module, too
from millpond.wire.schema_errors import UnknownSchema as UnknownSchema  # noqa: PLC0414 - a name of this module, too


def caused(error: T, cause: MillpondError | None) -> T:
    """Return a timeout error with its cause: chained, included in the message, and retriable if the cause is.

    `cause` is None if it is not known.
    """
    if cause is not None:
        error.reason, error.retriable = _told(cause), cause.retriable
    error.__cause__ = cause  # also None, so that an exception being handled is not shown as the cause
    return error


def _told(cause: MillpondError) -> str:
    """The message of an error and of its own cause, unless the first includes the second."""
    behind = cause.__cause__
    if isinstance(cause, DeliveryTimeout | OperationTimeout) or not isinstance(behind, MillpondError):
        return str(cause)
    return f"{cause}: {_told(behind)}"


# --- topics and partitions ---------------------------------------------------------------------------


class UnknownTopic(MillpondError, code=ErrorCode.UNKNOWN_TOPIC, status="NOT_FOUND", refresh_metadata=True):
    """The topic does not exist. Producing and consuming never create topics."""

    topic: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "topic {topic!r} does not exist"


class TopicExists(MillpondError, code=ErrorCode.TOPIC_EXISTS, status="ALREADY_EXISTS"):
    """A topic with this name already exists."""

    topic: str
    message = "topic {topic!r} already exists"


class InvalidTopicName(MillpondError, code=ErrorCode.INVALID_TOPIC_NAME, status="INVALID_ARGUMENT"):
    """The topic name is reserved, or not 1 to 249 of the characters a-z, A-Z, 0-9, `.`, `_` and `-`."""

    topic: str
    reason: str
    message = "topic name {topic!r} {reason}"


class UnknownPartition(
    MillpondError, code=ErrorCode.UNKNOWN_PARTITION, status="NOT_FOUND", refresh_metadata=True
):
    """The topic has no partition with this number. `partitions` is the number of its partitions."""

    topic: str
    partition: int
    partitions: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "topic {topic!r} has no partition {partition}; it has {partitions}, numbered from 0"


class NotEnoughBrokers(MillpondError, code=ErrorCode.NOT_ENOUGH_BROKERS, status="FAILED_PRECONDITION"):
    """There are fewer brokers than requested replicas."""

    replicas: int
    brokers: int
    message = "not enough brokers: {replicas} needed (one for each replica), {brokers} available"


class OffsetOutOfRange(MillpondError, code=ErrorCode.OFFSET_OUT_OF_RANGE, status="OUT_OF_RANGE"):
    """The offset is outside of [log_start, log_end], the bounds of the log at the time of the answer."""

    topic: str
    partition: int
    offset: int
    log_start: int
    log_end: int
    message = (
        "{topic}-{partition} has no offset {offset};"
        " its records begin at {log_start} and end before {log_end}"
    )


# --- records and batches -----------------------------------------------------------------------------


class RecordTooLarge(MillpondError, code=ErrorCode.RECORD_TOO_LARGE, status="INVALID_ARGUMENT"):
    """A record or batch is larger than the limit. Sizes in bytes."""

    size_bytes: int
    limit_bytes: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "{size_bytes} bytes are more than the {limit_bytes} allowed"


class InvalidRecord(MillpondError, code=ErrorCode.INVALID_RECORD, status="INVALID_ARGUMENT"):
    """A record or batch has a field that is not allowed, such as a timestamp too far in the future."""

    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    timestamp_max: int | None = None
    """The latest timestamp allowed (ms UTC), if a later one is the reason."""
    keyless_in: str | None = None
    """The topic that takes only records with a key, if that is the reason."""
    positions: str | None = None
    """Which records of the batch it is about, counted from 0, such as `0-4,7`; None: it is not known."""
    message = "{reason}"


class CorruptBatch(MillpondError, code=ErrorCode.CORRUPT_BATCH, status="DATA_LOSS"):
    """A record batch is damaged: a checksum, a length or a column is wrong.

    `offset` is the offset of the damage, if known. Records before it are intact.
    """

    reason: str
    offset: int | None = None
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "corrupt batch: {reason}"


class UnsupportedFormat(MillpondError, code=ErrorCode.UNSUPPORTED_FORMAT, status="UNIMPLEMENTED"):
    """The data or the request is valid, but this version or installation does not support it."""

    what: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "{what}"


class DeserializationError(MillpondError, code=ErrorCode.DESERIALIZATION, status="INVALID_ARGUMENT"):
    """A deserializer failed. `record` has the raw bytes, and the consumer's position is already past it."""

    record: Any
    reason: str
    message = "cannot deserialize a record: {reason}"


# --- replication and fencing -------------------------------------------------------------------------


class NotEnoughReplicas(
    MillpondError, code=ErrorCode.NOT_ENOUGH_REPLICAS, status="UNAVAILABLE", retriable=True
):
    """The record was not written, because fewer replicas are in sync than the topic's min-insync requires."""

    topic: str
    partition: int
    in_sync: int
    needed: int
    reason: str = ""
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "{topic}-{partition} has {in_sync} replicas in sync and needs {needed}"

    def __str__(self) -> str:
        return super().__str__() + (f" ({self.reason})" if self.reason else "")


class NotEnoughReplicasAfterAppend(
    MillpondError, code=ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, status="UNAVAILABLE", retriable=True
):
    """The record was appended, but too few replicas were in sync to confirm it. It may still be committed."""

    topic: str
    partition: int
    in_sync: int
    needed: int
    outcome: Outcome = Outcome.UNKNOWN
    message = "{topic}-{partition} fell to {in_sync} replicas in sync of the {needed} needed after the append"


class NotLeader(
    MillpondError,
    code=ErrorCode.NOT_LEADER,
    status="FAILED_PRECONDITION",
    retriable=True,
    refresh_metadata=True,
):
    """The broker does not lead the partition. `leader` is the leader's broker id, if known."""

    topic: str
    partition: int
    leader: int | None = None
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "this broker does not lead {topic}-{partition}; the leader is broker {leader}"

    def __str__(self) -> str:
        if self.leader is None:
            return f"this broker does not lead {self.topic}-{self.partition}; the leader is not known"
        return super().__str__()


class FencedEpoch(
    MillpondError,
    code=ErrorCode.FENCED_EPOCH,
    status="FAILED_PRECONDITION",
    retriable=True,
    refresh_metadata=True,
):
    """The request belongs to an epoch that has ended."""

    epoch: int
    current: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "epoch {epoch} has ended; the current one is {current}"


class InvalidUpdateVersion(
    MillpondError,
    code=ErrorCode.INVALID_UPDATE_VERSION,
    status="ABORTED",
    retriable=True,
    refresh_metadata=True,
):
    """The partition has changed since the request was decided (rule 11), which must be decided again."""

    partition_epoch: int
    current: int
    message = "the request is for partition epoch {partition_epoch}, but the current one is {current}"


class IneligibleReplica(
    MillpondError,
    code=ErrorCode.INELIGIBLE_REPLICA,
    status="FAILED_PRECONDITION",
    retriable=True,
    refresh_metadata=True,
):
    """A broker cannot join the ISR or become leader, because it is fenced, stopping, or was restarted."""

    broker: int
    reason: str
    message = "broker {broker} is not eligible: {reason}"


class NotController(
    MillpondError, code=ErrorCode.NOT_CONTROLLER, status="UNAVAILABLE", retriable=True, refresh_metadata=True
):
    """The broker is not the controller, or its metadata are behind the caller's.

    `controller` is the controller's broker id, if known.
    """

    controller: int | None = None
    message = "this broker is not the controller; the controller is broker {controller}"

    def __str__(self) -> str:
        if self.controller is None:
            return "this broker is not the controller; the controller is not known"
        return super().__str__()


class OutOfOrderSequence(MillpondError, code=ErrorCode.OUT_OF_ORDER_SEQUENCE, status="FAILED_PRECONDITION"):
    """The sequence number of a batch does not follow the producer's last one in this partition (rule 17)."""

    producer_id: int
    sequence: int
    expected: int
    outcome: Outcome = Outcome.UNKNOWN
    message = "producer {producer_id} sent sequence {sequence}, expected {expected}"


class ProducerFenced(MillpondError, code=ErrorCode.PRODUCER_FENCED, status="FAILED_PRECONDITION"):
    """A newer epoch of this producer exists (rule 18): another producer has taken its `transactional_id`."""

    producer_id: int
    epoch: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    transactional_id: str = ""
    message = "producer {producer_id} epoch {epoch} was replaced by a newer one"

    def __str__(self) -> str:
        taken = f"another producer has taken the transactional id {self.transactional_id!r}: "
        return (taken if self.transactional_id else "") + super().__str__()


class TransactionAborted(MillpondError, code=ErrorCode.TRANSACTION_ABORTED, status="ABORTED"):
    """The transaction was not committed, and nothing of it counts. The producer can begin the next one."""

    transactional_id: str
    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "the transaction of {transactional_id!r} was aborted: {reason}"


class CommitFenced(MillpondError, code=ErrorCode.COMMIT_FENCED, status="FAILED_PRECONDITION"):
    """The group member no longer owns the partition whose offset it commits."""

    group: str
    message = "this member of group {group!r} no longer owns what it commits"


class LeaseLost(MillpondError, code=ErrorCode.LEASE_LOST, status="FAILED_PRECONDITION"):
    """The worker no longer had the message that it settled. It was silent for too long, and another one may
    have got it.
    """

    id: str
    message = "this worker no longer has message {id}; another worker may have it now"


class QueueFull(MillpondError, code=ErrorCode.QUEUE_FULL, status="RESOURCE_EXHAUSTED", retriable=True):
    """The workers of `group` have as many messages to settle as its `depth` allows. For `room` more there was
    room.
    """

    topic: str
    group: str
    depth: int
    room: int = 0
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = (
        "the queue of group {group!r} on topic {topic!r} is full: it may have {depth} unsettled messages"
    )


class RequestFailed(MillpondError, code=ErrorCode.REQUEST_FAILED, status="ABORTED"):
    """The handler of a request raised an exception; `reason` is its text. The request is not repeated."""

    topic: str
    reason: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "the request to {topic!r} failed: {reason}"


class UnknownMember(MillpondError, code=ErrorCode.UNKNOWN_MEMBER, status="NOT_FOUND"):
    """The group has no such member: it was fenced or never joined."""

    group: str
    member: str
    message = "group {group!r} does not know member {member!r}"


class InvalidGroupName(MillpondError, code=ErrorCode.INVALID_GROUP_NAME, status="INVALID_ARGUMENT"):
    """The group name is not 1 to 249 of the characters a-z, A-Z, 0-9, `.`, `_` and `-`."""

    group: str
    reason: str
    message = "group name {group!r} {reason}"


class UnknownGroup(MillpondError, code=ErrorCode.UNKNOWN_GROUP, status="NOT_FOUND"):
    """No group of that name exists."""

    group: str
    message = "group {group!r} does not exist"


class GroupNotEmpty(MillpondError, code=ErrorCode.GROUP_NOT_EMPTY, status="FAILED_PRECONDITION"):
    """The request needs a group without members, and this one has some. `members` names up to five."""

    group: str
    members: str
    message = "group {group!r} has members; stop them first: {members}"


class CoordinatorLoading(
    MillpondError,
    code=ErrorCode.COORDINATOR_LOADING,
    status="UNAVAILABLE",
    retriable=True,
    refresh_metadata=True,
):
    """The coordinator of the group has just taken over and is loading its state; nothing was done."""

    reason: str
    message = "the group's coordinator is not ready yet: {reason}"


# --- the client --------------------------------------------------------------------------------------


class BufferFull(MillpondError, code=ErrorCode.BUFFER_FULL, status="RESOURCE_EXHAUSTED", retriable=True):
    """The producer's buffer has no room for the record."""

    buffer_bytes: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "the producer's buffer of {buffer_bytes} bytes is full"


class DeliveryTimeout(
    MillpondError, TimeoutError, code=ErrorCode.DELIVERY_TIMEOUT, status="DEADLINE_EXCEEDED"
):
    """A record was not acknowledged in time."""

    timeout: float
    outcome: Outcome = Outcome.UNKNOWN
    reason: str = ""
    """What the call waited for, if known. This is the message of the error's `__cause__`, if it has one."""
    retriable: bool = False
    """Whether the cause is retriable."""
    message = "no acknowledgement within {timeout:g} s"

    def __str__(self) -> str:
        return _with_reason(super().__str__(), self.reason)


class OperationTimeout(
    MillpondError, TimeoutError, code=ErrorCode.OPERATION_TIMEOUT, status="DEADLINE_EXCEEDED", retriable=True
):
    """A call did not end within its `timeout`."""

    what: str
    timeout: float
    reason: str = ""
    """What the call waited for, if known. This is the message of the error's `__cause__`, if it has one."""
    retriable: bool = True
    """Whether the cause, if known, is retriable."""
    outcome: Outcome = Outcome.UNKNOWN
    message = "{what} did not end within {timeout:.3g} s"

    def __str__(self) -> str:
        return _with_reason(super().__str__(), self.reason)


T = TypeVar("T", DeliveryTimeout, OperationTimeout)


def _with_reason(text: str, reason: str) -> str:
    return f"{text}: {reason}" if reason else text


class DeliveryFailed(MillpondError, code=ErrorCode.DELIVERY_FAILED, status="ABORTED"):
    """Records failed whose results were not awaited. `count` is their number, `first` the first error."""

    count: int
    first: BaseException
    outcome = Outcome.UNKNOWN  # for all of this class
    message = "{count} records were not delivered; the first: {first}"


class PartialDelivery(MillpondError, code=ErrorCode.PARTIAL_DELIVERY, status="ABORTED"):
    """Some records of a call failed. `result` has the others, and `failed` maps indexes to errors."""

    result: Any
    failed: dict[int, MillpondError]
    outcome = Outcome.UNKNOWN  # for all of this class
    message = "some records of the call were not delivered; see .failed"


class ClientClosed(MillpondError, code=ErrorCode.CLIENT_CLOSED, status="CANCELLED"):
    """The object is closed. Create a new one."""

    what: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "this {what} is closed"


class ForkedClient(MillpondError, code=ErrorCode.FORKED_CLIENT, status="FAILED_PRECONDITION"):
    """The object was created before a fork and used in the child process, which needs one of its own."""

    what: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "this {what} was opened before fork(); open it after the fork instead, in the child"


class ClusterUnavailable(
    MillpondError, code=ErrorCode.CLUSTER_UNAVAILABLE, status="UNAVAILABLE", retriable=True
):
    """No broker could be reached, or, if `leader_of` is set, not the leader of that partition.

    `tried` maps each address to its error.
    """

    tried: dict[str, str]
    outcome = Outcome.UNKNOWN  # for all of this class
    leader_of: str = ""
    """The partition, as `topic-partition`. Empty if any broker could have answered."""

    def __str__(self) -> str:
        tried = ", ".join(
            f"{address} ({reason})" if address else reason for address, reason in self.tried.items()
        )
        whom = f"the leader of {self.leader_of} could not" if self.leader_of else "no broker could"
        return f"{whom} be reached: {tried or 'no address is known'}"


class BrokerNotReady(
    MillpondError,
    code=ErrorCode.BROKER_NOT_READY,
    status="UNAVAILABLE",
    retriable=True,
    refresh_metadata=True,
):
    """The broker is starting or stopping, or has no capacity for the request. Nothing was done."""

    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "the broker is not ready: {reason}"


class InvalidRequest(MillpondError, code=ErrorCode.INVALID_REQUEST, status="INVALID_ARGUMENT"):
    """The request is invalid: a field is missing or out of range. Nothing was done."""

    reason: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "invalid request: {reason}"


class InternalError(MillpondError, code=ErrorCode.INTERNAL, status="INTERNAL"):
    """A broker failed unexpectedly. Its log has the details."""

    reason: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "the broker failed: {reason}"


# --- disks and configuration -------------------------------------------------------------------------


class StorageFull(MillpondError, code=ErrorCode.STORAGE_FULL, status="RESOURCE_EXHAUSTED", retriable=True):
    """The disk is full. Nothing was written. Reads still work, and writes do again once there is space."""

    path: str
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "no space left for {path}; free some and try again"


class StorageFailed(MillpondError, code=ErrorCode.STORAGE_FAILED, status="UNAVAILABLE", retriable=True):
    """The disk failed. The partition accepts no writes until it has been reopened (rule 40)."""

    path: str
    reason: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "storage failed at {path}: {reason}"


class DirectoryInUse(
    MillpondError, code=ErrorCode.DIRECTORY_IN_USE, status="FAILED_PRECONDITION", retriable=True
):
    """The directory is in use by another process, or by another object of this one."""

    path: str
    holder: str
    message = "{path} is in use by {holder}"


class NotADataDirectory(MillpondError, code=ErrorCode.NOT_A_DATA_DIRECTORY, status="FAILED_PRECONDITION"):
    """The directory has other contents or a damaged identity file. Nothing in it was changed."""

    path: str
    reason: str
    message = "{path} is not a millpond data directory: {reason}"


class InvalidConfig(MillpondError, code=ErrorCode.INVALID_CONFIG, status="INVALID_ARGUMENT"):
    """A setting is unknown or has an invalid value. `key` is its name."""

    key: str
    reason: str
    message = "{key}: {reason}"


ERRORS: Final = MappingProxyType(rows)
"""The class of every error code."""

assert set(ERRORS) == set(ErrorCode), "every code has a class"
