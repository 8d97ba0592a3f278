"""The errors of topics, partitions and offsets."""

from __future__ import annotations

from millpond.wire.errors.base import MillpondError, Outcome
from millpond.wire.errors.codes import ErrorCode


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
    """The topic name is invalid or reserved.

    A name must consist of 1 to 249 characters from `a-z A-Z 0-9 . _ -`.
    """

    topic: str
    reason: str
    message = "topic name {topic!r} {reason}"


class UnknownPartition(
    MillpondError, code=ErrorCode.UNKNOWN_PARTITION, status="NOT_FOUND", refresh_metadata=True
):
    """The topic has no partition with this number. `partitions` is the topic's partition count."""

    topic: str
    partition: int
    partitions: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "topic {topic!r} has no partition {partition}; it has {partitions}, numbered from 0"


class TopicGrown(
    MillpondError, code=ErrorCode.TOPIC_GROWN, status="ABORTED", retriable=True, refresh_metadata=True
):
    """The topic has got more partitions since the records were assigned to theirs.

    Producers handle this themselves: they assign the records again, and keep their order.
    """

    topic: str
    partitions: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "topic {topic!r} has grown to {partitions} partitions"


class NotEnoughBrokers(MillpondError, code=ErrorCode.NOT_ENOUGH_BROKERS, status="FAILED_PRECONDITION"):
    """The requested number of replicas exceeds the number of brokers."""

    replicas: int
    brokers: int
    message = "not enough brokers: {replicas} needed (one for each replica), {brokers} available"


class OffsetOutOfRange(MillpondError, code=ErrorCode.OFFSET_OUT_OF_RANGE, status="OUT_OF_RANGE"):
    """The records at this offset were deleted or have not been written yet.

    When the error occurred, valid offsets ranged from `log_start` to `log_end`, inclusive.
    """

    topic: str
    partition: int
    offset: int
    log_start: int
    log_end: int
    message = (
        "{topic}-{partition} has no offset {offset};"
        " its records begin at {log_start} and end before {log_end}"
    )
    remedy: str | None = None
    """How a consumer can continue, if records were deleted before it read them."""

    def __str__(self) -> str:
        return super().__str__() + (f". {self.remedy}" if self.remedy else "")


class ErasureIncomplete(MillpondError, code=ErrorCode.ERASURE_INCOMPLETE, status="FAILED_PRECONDITION"):
    """An erase has begun, but some files may still hold the data.

    `remaining` says where, and what an operator has to do.
    """

    remaining: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "the erase is not complete: {remaining}"
