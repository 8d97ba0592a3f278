"""The errors of consumer groups and work queues."""

from __future__ import annotations

from millpond.wire.errors.base import MillpondError, Outcome
from millpond.wire.errors.codes import ErrorCode


class CommitFenced(MillpondError, code=ErrorCode.COMMIT_FENCED, status="FAILED_PRECONDITION"):
    """The commit was rejected because this group member no longer owns the partition."""

    group: str
    message = "this member of group {group!r} cannot commit: it no longer owns the partition"


class UnknownMember(MillpondError, code=ErrorCode.UNKNOWN_MEMBER, status="NOT_FOUND"):
    """The group does not recognize this member, because it was fenced or never joined."""

    group: str
    member: str
    message = "group {group!r} does not know member {member!r}"


class InvalidGroupName(MillpondError, code=ErrorCode.INVALID_GROUP_NAME, status="INVALID_ARGUMENT"):
    """The group name is empty, too long, or contains invalid characters.

    A work queue's group name may contain only `a-z A-Z 0-9 . _ -`.
    """

    group: str
    reason: str
    message = "group name {group!r} {reason}"


class UnknownGroup(MillpondError, code=ErrorCode.UNKNOWN_GROUP, status="NOT_FOUND"):
    """The group does not exist."""

    group: str
    message = "group {group!r} does not exist"


class GroupNotEmpty(MillpondError, code=ErrorCode.GROUP_NOT_EMPTY, status="FAILED_PRECONDITION"):
    """The operation requires an empty group, but the group still has members.

    `members` lists up to five of them.
    """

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
    """The group's coordinator has just taken over and is still loading its state.

    The request had no effect.
    """

    reason: str
    message = "the group's coordinator is not ready yet: {reason}"


class LeaseLost(MillpondError, code=ErrorCode.LEASE_LOST, status="FAILED_PRECONDITION"):
    """The worker tried to settle a message after its lease had expired.

    Another worker may have received the message.
    """

    id: str
    message = "this worker no longer has message {id}; another worker may have it now"


class QueueFull(MillpondError, code=ErrorCode.QUEUE_FULL, status="RESOURCE_EXHAUSTED", retriable=True):
    """A work queue has reached its `depth` or `depth_per_key` limit for unsettled messages.

    `group` and `topic` identify the queue. `room` is the number of messages that would still have fit.
    """

    topic: str
    group: str
    depth: int
    room: int = 0
    outcome: Outcome = Outcome.NOT_WRITTEN
    positions: str | None = None
    """With `depth_per_key`: the zero-based indexes of the records whose keys are full, such as `0-4,7`."""
    message = (
        "the queue of group {group!r} on topic {topic!r} is full: its limit is {depth} unfinished messages"
    )

    def __str__(self) -> str:
        text = super().__str__()
        return text if self.positions is None else f"{text} per key. Other keys may still have room"


class RequestFailed(MillpondError, code=ErrorCode.REQUEST_FAILED, status="ABORTED"):
    """The request's handler raised an exception, whose message is in `reason`.

    The request is not retried.
    """

    topic: str
    reason: str
    outcome: Outcome = Outcome.UNKNOWN
    message = "the request to {topic!r} failed: {reason}"
